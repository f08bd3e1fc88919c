"""Python's side of ``replicator.hpp`` and ``peer_streams.hpp``, which say who may do what, and when.

Ownership: a `Replicator` keeps its `owner`, its streams and the log's appender; threads that run in it keep it. Whoever makes `PeerStreams`
keeps the replicators that use them until the last stream has ended.
Thread safety: as the headers say. The methods of a `Replicator` before `send` are for who has entered it.
"""


cdef extern from "net/replication/table_writes.hpp" namespace "marble" nogil:
    cdef enum class CEnded "marble::TableWrites::Ended":
        kClosed
        kOther
        kLost
        kBroken

    cdef cppclass CTableWrites "marble::TableWrites":
        @staticmethod
        CEnded Serve(CReplicator* group, const CClientTable& table, uint64_t used_us, CStreamReader* reader, CStreamWriter* writer,
                     CChunk* next)


cdef int64_t CLOCK_READING_US_MAX = 100
cdef int CLOCK_READINGS_MAX = 8


def join_packets(packets):
    """One message of several packets, as peers are sent them."""
    cdef vector[shared_ptr[CBuffer]] values
    for packet in packets:
        values.push_back(unwrap_buffer(packet).ValueOrDie())
    cdef CResult[shared_ptr[CBuffer]] joined = JoinPackets(values)
    raise_status(joined.status())
    return wrap_buffer(joined.ValueOrDie())


def split_packets(message):
    """The packets of such a message; none if it is no such message."""
    return [wrap_buffer(packet) for packet in SplitPackets(unwrap_buffer(message).ValueOrDie())]


def confirm(replicators, double patience_s):
    cdef vector[CReplicator*] groups
    cdef vector[uint64_t] indexes
    cdef COwnReaders* readers
    cdef COwnReader me
    cdef uint32_t patience_ms = <uint32_t>(1000 * patience_s)
    kept = tuple(replicators)
    for replicator in kept:
        groups.push_back((<Replicator?>replicator).core.get())
    if groups.size() == 1:
        readers = &(<Replicator>kept[0]).readers
        with nogil:
            indexes.push_back(readers.Confirm(&me, groups[0], patience_ms))
        readers.Leave(&me)
    else:
        with nogil:
            indexes = Confirm(groups, patience_ms)
    return indexes


def write_own(entries, int64_t entry_bytes_max):
    cdef vector[COwnChanges] changes
    cdef vector[CLocalWrite] writes
    cdef CPlainChange part
    cdef COwnWriters* writers
    cdef COwnWriter me
    kept = tuple(entries)
    for replicator, parts, known_at in kept:
        changes.resize(changes.size() + 1)
        changes.back().group, changes.back().known_at = (<Replicator?>replicator).core.get(), known_at
        for table, batch in parts:
            part.table, part.rows = &(<PlainTable?>table).core, unwrap_batch(batch).ValueOrDie()
            changes.back().parts.push_back(part)
    if changes.size() == 1:
        writers = &(<Replicator>kept[0][0]).writers
        with nogil:
            writes.push_back(writers.Write(&me, changes[0], entry_bytes_max))
        writers.Leave(&me)
    else:
        with nogil:
            writes = WriteOwn(changes, entry_bytes_max)
    return [(each.index, each.term, each.answered()) if each.index else None for each in writes]


cdef void on_news(void* self) noexcept with gil:
    owner = (<Replicator>self).owner
    try:
        owner.news()
    except BaseException as error:
        owner.failed(error)


cdef void remind(void* self) noexcept nogil:
    (<Replicator>self).reminder.actions.bell.Ring((<Replicator>self).reminder.number)


cdef cbool on_roll(void* self, uint64_t full) noexcept with gil:
    owner = (<Replicator>self).owner
    try:
        owner.roll(full)
        return True
    except BaseException as error:
        owner.failed(error)
        return False


cdef void on_failed(void* self, const char* what) noexcept with gil:
    (<Replicator>self).owner.failed(OSError((<bytes>what).decode("utf-8", "replace")))


cdef void on_changed(void* self) noexcept with gil:
    (<PeerStreams>self).owner.changed()


cdef cbool on_receive(void* self, uint32_t sender, const shared_ptr[CBuffer]* metadata,
                      const shared_ptr[CRecordBatch]* rows) noexcept with gil:
    owner = (<PeerStreams>self).owner
    try:
        owner.receive(sender, wrap_buffer(metadata[0]).to_pybytes(), None if rows[0].get() == NULL else wrap_batch(rows[0]))
        return True
    except BaseException as error:
        owner.refused(sender, error)
        return False


@cython.final
cdef class PeerStreams:
    """Streams between this node and its peers, on which its groups replicate."""

    def __cinit__(self, uint32_t node, uint64_t cluster, int64_t entry_bytes_max, owner not None):
        cdef CStreamCallbacks callbacks
        callbacks.self = <void*>self
        callbacks.changed, callbacks.receive = on_changed, on_receive
        self.owner = owner
        self.core.reset(new CPeerStreams(node, cluster, entry_bytes_max, callbacks))

    def read_answers(self, uint64_t node, uint32_t lane, _CRecordBatchWriter writer not None, _MetadataRecordBatchReader reader not None):
        with nogil:
            self.core.get().ReadAnswers(node, lane, MetadataWriterOf(writer.writer), reader.reader)

    def serve(self, uint64_t sender, _MetadataRecordBatchReader reader not None, _CRecordBatchWriter writer not None):
        with nogil:
            self.core.get().Serve(sender, reader.reader.get(), MetadataWriterOf(writer.writer).get())

    def break_stuck(self):
        with nogil:
            self.core.get().BreakStuck()

    def sync_for_callers(self):
        with nogil:
            self.core.get().syncs.Run()

    def end_syncs(self):
        self.core.get().syncs.End()


@cython.final
cdef class Replicator:
    """Continues the log of a group while its core lends it."""

    def __cinit__(self, uint32_t group, uint32_t node, FrameAppender segment not None, owner not None, PeerStreams streams=None,
                  uint32_t lane=0):
        cdef CCallbacks callbacks
        callbacks.self = <void*>self
        callbacks.news, callbacks.roll, callbacks.failed = on_news, on_roll, on_failed
        if isinstance(getattr(owner, "news", None), Reminder):
            self.reminder, callbacks.news = owner.news, remind
        self.owner = owner
        self.segment = segment
        self.streams = streams
        cdef CPeerStreams* shared = NULL
        if streams is not None:
            shared = streams.core.get()
        self.core.reset(new CReplicator(group, node, shared, lane, segment.core, callbacks))

    def hold(self):
        # Nobody holds it for long, and others would take the GIL meanwhile, and keep it.
        if not self.core.get().TryHold():
            with nogil:
                self.core.get().Hold()

    def release(self):
        self.core.get().Release()

    def lead(self, uint64_t term, uint64_t last, uint64_t commit, int voters, int64_t message_bytes_max):
        self.core.get().Lead(term, last, commit, voters, message_bytes_max)

    def follow(self, uint64_t leader, uint64_t term, uint64_t last, uint64_t last_term, uint64_t commit):
        self.core.get().Follow(leader, term, last, last_term, commit)

    def stop(self):
        return self.core.get().Stop()

    def take_left(self):
        return self.core.get().TakeLeft()

    def append(self, proposals, uint64_t time_us):
        cdef vector[const ProposalData*] entries
        for proposal in proposals:
            entries.push_back(&(<Proposal?>proposal).value)
        return self.core.get().Append(entries, time_us)

    def add_peer(self, uint64_t node, cbool votes, uint64_t match):
        return self.core.get().AddPeer(node, votes, match)

    def drop_peer(self, uint64_t node):
        self.core.get().DropPeer(node)

    def matched(self, uint64_t node, cbool votes, uint64_t index):
        self.core.get().Matched(node, votes, index)

    def take(self):
        cdef CReport report
        raise_status(self.core.get().Take(&report))
        if not report.lent:
            return None
        return (
            [wrap_batch(run.rows.get().Batch()) for run in report.runs],
            report.persisted,
            report.commit,
            dict(report.matches),
            list(report.lost),
            report.heard,
            report.unwritten,
        )

    def take_counts(self):
        # Whoever counts holds this lock for a moment only. To let go of Python's for it would take longer, when many threads want that.
        cdef CCounts counts = self.core.get().TakeCounts()
        answered = [(each.seconds, each.writes, each.bytes) for each in counts.answered]
        return answered, counts.confirmed, counts.messages

    def applied(self, uint64_t first, results):
        cdef vector[COutcome] outcomes
        cdef CCallAnswer outcome
        cdef uint64_t index
        cdef uint64_t last = first + <uint64_t>len(results) - 1
        for index in self.core.get().TakeCertain(first, last):
            result = results[index - first]
            # Whether a stamp is new is a client's word.
            if result.error_code is not None and not result.index:
                raise InvariantError(f"entry {index} was acknowledged, and then refused: {result.message}")
        for index in self.core.get().Unapplied(first, last):
            result = results[index - first]
            failed = result.error_code is not None
            outcome.index, outcome.value, outcome.outcome = result.index or index, result.value, kFailed if failed else kDone
            if result.error_code == UnavailableError.code:
                # It was not done, and may come again: elsewhere it waits for who holds its rows.
                outcome.outcome, failed = kElsewhere, False
            outcomes.resize(outcomes.size() + 1)
            outcomes.back().index, outcomes.back().answer = index, outcome
            if failed:
                outcomes.back().why = self.owner.explain(result)
        if not outcomes.empty():
            self.core.get().Applied(outcomes)

    def reaches(self):
        return self.core.get().Reaches()

    def take_heard(self):
        return self.core.get().TakeHeard()

    def accept(self, cbool accepts, clock):
        # A pause between the two readings would skew this group's clock against those of the node's other groups.
        cdef int64_t read_at_us = 0
        cdef uint64_t time_us = 0
        for _ in range(CLOCK_READINGS_MAX):
            read_at_us = CReplicator.SteadyUs()
            time_us = clock()
            if CReplicator.SteadyUs() - read_at_us <= CLOCK_READING_US_MAX:
                break
        self.core.get().Accept(accepts, time_us, read_at_us)

    def rest(self, cbool asleep):
        self.core.get().Rest(asleep)

    def end_clients(self):
        with nogil:
            self.core.get().EndClients()

    def watch(self, int by):
        self.core.get().Watch(by)

    @property
    def answered(self):
        return self.core.get().answered()

    def last_write(self, uint64_t index, uint32_t table, vector[string] keys):
        with nogil:
            index = self.core.get().LastWrite(index, SlotsOfLookUp(table, keys))
        return index

    def take_writes(self, PlainTable table not None, int64_t entry_bytes_max, uint64_t known_at, uint64_t session, uint64_t sequence,
                    uint64_t used_us, uint64_t term, _MetadataRecordBatchReader reader not None, _CRecordBatchWriter writer not None):
        cdef CClientTable client
        cdef CChunk chunk
        cdef CEnded ended
        client.table, client.entry_bytes_max, client.known_at = table.core, entry_bytes_max, known_at
        client.session, client.sequence, client.term = session, sequence, term
        with nogil:
            ended = CTableWrites.Serve(self.core.get(), client, used_us, reader.reader.get(), MetadataWriterOf(writer.writer).get(), &chunk)
        if ended == CEnded.kClosed:
            return "closed", None, None
        if ended == CEnded.kLost:
            return "lost", None, None
        if ended == CEnded.kBroken:
            return "broken", None, None
        metadata = None if chunk.app_metadata.get() == NULL else wrap_buffer(chunk.app_metadata)
        return "other", None if chunk.data.get() == NULL else wrap_batch(chunk.data), metadata

    def send(self):
        cdef cbool beside
        with nogil:
            beside = self.core.get().SendOwn()
        return beside

    def sync(self):
        cdef cbool news
        with nogil:
            news = self.core.get().Sync()
        return news
