"""Python's side of ``fast_path.hpp``, for who brings threads, links and disks of his own: the simulator, and tests.

Ownership, thread safety, invariants: head of ``fast_path.hpp``.
"""


cdef extern from "raft/line_order.hpp" namespace "marble" nogil:
    """
    static std::vector<uint64_t> Told(marble::LineOrder& order, const std::vector<uint64_t>& indexes) {
      std::vector<marble::PartAnswer> quick;
      for (const uint64_t index : indexes) quick.push_back({0, index});
      std::vector<uint64_t> told;
      order.Tell(quick, [&](uint64_t index) { told.push_back(index); });
      return told;
    }
    """
    cdef cppclass CLineOrder "marble::LineOrder":
        cbool Takes()
        cbool MayGoQuickly()
        void Refuse()
        void WentQuickly()
        void GoesSlowly()
        void Written(uint64_t index)
        optional[uint64_t] End(cbool owes_quick, cbool lost)

    vector[uint64_t] Told "Told"(CLineOrder& order, const vector[uint64_t]& indexes)


cdef extern from "raft/fast_path.hpp" namespace "marble" nogil:
    cdef cppclass CEntryRun "marble::EntryRun":
        uint64_t first, end
        int64_t bytes
        shared_ptr[OwnedEntries] rows
        cbool empty()

    cdef cppclass CFastPathLog "marble::FastPathLog":
        vector[CEntryRun] NextWrite()
        void TakeBack()
        void Persisted(uint64_t index)
        CResult[vector[CEntryRun]] TakeNew()
        uint64_t last()
        uint64_t given()
        uint64_t persisted()

    cdef cppclass CStamps "marble::Stamps":
        cbool IsNext(uint64_t session, uint64_t sequence, uint64_t applied)
        cbool IsFirst(uint64_t session, uint64_t sequence, uint64_t applied)
        cbool Lasts(uint64_t used_us, uint64_t now_us)

    cdef cppclass CLastWrites "marble::LastWrites":
        uint64_t Before(uint64_t index, const vector[uint32_t]& slots)

    vector[uint32_t] OfWrite "marble::LastWrites::OfWrite"(const CPlainTable& table, const CRecordBatch& rows)
    vector[uint32_t] OfTable "marble::LastWrites::OfTable"(uint32_t table)
    vector[uint32_t] OfLookUp "marble::LastWrites::OfLookUp"(uint32_t table, const vector[string]& keys)
    vector[uint32_t] OfScan "marble::LastWrites::OfScan"(uint32_t table)

    cdef cppclass CQuestions "marble::Questions":
        uint64_t AddRead()
        void GiveUp()
        uint64_t last()
        cbool confirms(uint64_t question)
        cbool gave_up(uint64_t question)

    cdef cppclass CPeer "marble::FastPathLeader::Peer":
        uint64_t node, match
        cbool in_step

    cdef cppclass CReply "marble::FastPathLeader::Reply":
        uint64_t node, question, read_index

    cdef cppclass CFastPathLeader "marble::FastPathLeader":
        CFastPathLeader(uint32_t group, uint64_t term, uint64_t last, uint64_t commit, int voters, int64_t message_bytes_max,
                        uint64_t last_question)
        CFastPathLog log
        CQuestions questions
        CLastWrites last_writes
        CStamps stamps
        void AddPeer(uint64_t node, cbool votes, uint64_t match)
        void DropPeer(uint64_t node)
        uint64_t Append(ProposalData entry, uint64_t time_us, cbool certain, const vector[uint32_t]& slots)
        CStatus Cut()
        CResult[CEntryRun] NextAppend(uint64_t node)
        void Matched(uint64_t node, cbool votes, uint64_t index)
        cbool Owes(uint64_t node)
        void Told(uint64_t node)
        cbool Answered(uint64_t node, uint64_t index, cbool waits)
        vector[uint64_t] TakeSlow()
        cbool Advance()
        uint64_t AddRead()
        uint64_t NextQuestion(uint64_t node)
        cbool TakeWord(uint64_t node, uint64_t question, cbool follows)
        cbool LoseWord(uint64_t node)
        cbool AddAsker(uint64_t node, uint64_t question)
        vector[CReply] TakeReplies()
        const vector[CPeer]& peers()
        uint64_t term()
        uint64_t last()
        uint64_t commit()

    cdef cppclass CFastPathFollower "marble::FastPathFollower":
        CFastPathFollower(uint32_t group, uint64_t leader, uint64_t term, uint64_t last, uint64_t last_term, uint64_t commit,
                          uint64_t last_question)
        CFastPathLog log
        CQuestions questions
        cbool Follows(uint64_t leader, uint64_t term, uint64_t previous, uint64_t previous_term)
        void Append(CEntryRun run)
        cbool Commit(uint64_t index)
        uint64_t NextQuestion()
        cbool TakeWord(uint64_t node, uint64_t question, uint64_t read_index)
        uint64_t read_index()
        uint64_t leader()
        uint64_t term()
        uint64_t commit()


def slots_of_change(PlainTable table not None, rows=None):
    cdef shared_ptr[CRecordBatch] batch
    if rows is None:
        return OfTable(table.core.id)
    batch_of(rows, &batch)
    return OfWrite(table.core, batch.get()[0])


def slots_of_read(uint32_t table, keys=None):
    return OfScan(table) if keys is None else OfLookUp(table, keys)


cdef list batches_of(vector[CEntryRun]& runs):
    return [(run.bytes, wrap_batch(run.rows.get().Batch())) for run in runs]


cdef class _Log:
    """What both kinds do with the entries of their log, and with their questions."""

    cdef CFastPathLog* log
    cdef CQuestions* questions

    cdef int cut(self) except -1:
        """Make what was taken in a part of the log."""
        return 0

    def next_write(self):
        self.cut()
        cdef vector[CEntryRun] runs = self.log.NextWrite()
        return batches_of(runs)

    def take_back(self):
        self.log.TakeBack()

    def persisted(self, uint64_t index):
        self.log.Persisted(index)

    def take_new(self):
        self.cut()
        cdef CResult[vector[CEntryRun]] runs = self.log.TakeNew()
        raise_status(runs.status())
        return [wrap_batch(run.rows.get().Batch()) for run in runs.ValueOrDie()]

    def give_up(self):
        self.questions.GiveUp()

    def confirms(self, uint64_t question):
        return self.questions.confirms(question)

    def gave_up(self, uint64_t question):
        return self.questions.gave_up(question)

    @property
    def last_question(self):
        return self.questions.last()

    @property
    def given_index(self):
        return self.log.given()

    @property
    def persisted_index(self):
        return self.log.persisted()


@cython.final
cdef class FastPathLeader(_Log):
    """The log of a leader while nothing changes."""

    cdef unique_ptr[CFastPathLeader] core

    def __cinit__(self, uint32_t group, uint64_t term, uint64_t last, uint64_t commit, int voters, int64_t message_bytes_max,
                  uint64_t last_question=0):
        self.core.reset(new CFastPathLeader(group, term, last, commit, voters, message_bytes_max, last_question))
        self.log, self.questions = &self.core.get().log, &self.core.get().questions

    cdef int cut(self) except -1:
        raise_status(self.core.get().Cut())
        return 0

    def add_peer(self, uint64_t node, cbool votes, uint64_t match):
        self.core.get().AddPeer(node, votes, match)

    def drop_peer(self, uint64_t node):
        self.core.get().DropPeer(node)

    def append(self, Proposal proposal not None, uint64_t time_us, cbool certain=False, slots=()):
        return self.core.get().Append(proposal.value, time_us, certain, slots)

    def is_next(self, uint64_t session, uint64_t sequence, uint64_t applied):
        return self.core.get().stamps.IsNext(session, sequence, applied)

    def is_first(self, uint64_t session, uint64_t sequence, uint64_t applied):
        return self.core.get().stamps.IsFirst(session, sequence, applied)

    def lasts(self, uint64_t used_us, uint64_t now_us):
        return self.core.get().stamps.Lasts(used_us, now_us)

    def last_write(self, uint64_t index, vector[uint32_t] slots):
        return self.core.get().last_writes.Before(index, slots)

    def next_append(self, uint64_t node):
        self.cut()
        cdef CResult[CEntryRun] run = self.core.get().NextAppend(node)
        raise_status(run.status())
        cdef CEntryRun found = run.ValueOrDie()
        return None if found.empty() else wrap_batch(found.rows.get().Batch())

    def matched(self, uint64_t node, cbool votes, uint64_t index):
        self.core.get().Matched(node, votes, index)

    def owes(self, uint64_t node):
        return self.core.get().Owes(node)

    def told(self, uint64_t node):
        self.core.get().Told(node)

    def answered(self, uint64_t node, uint64_t index, cbool waits=False):
        return self.core.get().Answered(node, index, waits)

    def take_slow(self):
        return self.core.get().TakeSlow()

    def advance(self):
        return self.core.get().Advance()

    def add_read(self):
        return self.core.get().AddRead()

    def next_question(self, uint64_t node):
        return self.core.get().NextQuestion(node)

    def take_word(self, uint64_t node, uint64_t question, cbool follows):
        return self.core.get().TakeWord(node, question, follows)

    def lose_word(self, uint64_t node):
        return self.core.get().LoseWord(node)

    def add_asker(self, uint64_t node, uint64_t question):
        return self.core.get().AddAsker(node, question)

    def take_replies(self):
        cdef vector[CReply] replies = self.core.get().TakeReplies()
        return [(reply.node, reply.question, reply.read_index) for reply in replies]

    @property
    def matches(self):
        cdef vector[CPeer] peers = self.core.get().peers()
        return {peer.node: peer.match for peer in peers}

    @property
    def term(self):
        return self.core.get().term()

    @property
    def last_index(self):
        return self.core.get().last()

    @property
    def commit_index(self):
        return self.core.get().commit()


@cython.final
cdef class FastPathFollower(_Log):
    """The log of a follower while nothing changes."""

    cdef unique_ptr[CFastPathFollower] core

    def __cinit__(self, uint32_t group, uint64_t leader, uint64_t term, uint64_t last, uint64_t last_term, uint64_t commit,
                  uint64_t last_question=0):
        self.core.reset(new CFastPathFollower(group, leader, term, last, last_term, commit, last_question))
        self.log, self.questions = &self.core.get().log, &self.core.get().questions

    def follows(self, uint64_t leader, uint64_t term, uint64_t previous, uint64_t previous_term):
        return self.core.get().Follows(leader, term, previous, previous_term)

    def append(self, uint64_t first, batch, int64_t nbytes):
        cdef CEntryRun run
        cdef shared_ptr[CRecordBatch] rows
        batch_of(batch, &rows)
        run.rows = make_shared[OwnedEntries](rows)
        run.first, run.end, run.bytes = first, first + <uint64_t>rows.get().num_rows(), nbytes
        self.core.get().Append(run)

    def commit(self, uint64_t index):
        return self.core.get().Commit(index)

    def add_read(self):
        return self.questions.AddRead()

    def next_question(self):
        return self.core.get().NextQuestion()

    def take_word(self, uint64_t node, uint64_t question, uint64_t read_index):
        return self.core.get().TakeWord(node, question, read_index)

    @property
    def read_index(self):
        return self.core.get().read_index()

    @property
    def leader(self):
        return self.core.get().leader()

    @property
    def term(self):
        return self.core.get().term()

    @property
    def last_index(self):
        return self.core.get().log.last()

    @property
    def commit_index(self):
        return self.core.get().commit()


@cython.final
cdef class LineOrder:
    cdef CLineOrder core

    @property
    def takes(self):
        return self.core.Takes()

    @property
    def may_go_quickly(self):
        return self.core.MayGoQuickly()

    def refuse(self):
        self.core.Refuse()

    def went_quickly(self):
        self.core.WentQuickly()

    def goes_slowly(self):
        self.core.GoesSlowly()

    def written(self, uint64_t index):
        self.core.Written(index)

    def tell(self, vector[uint64_t] quick):
        return Told(self.core, quick)

    def end(self, cbool owes_quick, cbool lost):
        cdef optional[uint64_t] end = self.core.End(owes_quick, lost)
        return end.value() if end.has_value() else None
