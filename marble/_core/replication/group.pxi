"""The replication state of one group, and its interface.

Any thread may step a message that has the current term and fits the current role. Every other message goes to
`marble.raft` first, which changes term or role by a command and then steps it here.

Thread safety: each Python method takes the log's lock, and runs no Python code while it holds that.
"""


cdef RaftMessage new_message(Replication self, uint8_t kind, uint32_t peer) noexcept nogil:
    cdef RaftMessage message
    memset(&message, 0, sizeof(message))
    message.kind, message.peer, message.term = kind, peer, self.term
    return message


cdef tuple fields_of(Replication self, const RaftMessage& message):
    """The arguments of `marble.raft.messages.Message`."""
    cdef uint64_t first = message.log_index + 1, end = first + message.count
    span, changes = None, ()
    if message.kind == APPEND_ENTRIES:
        span = self.log.entries.span(first, end)
        changes = tuple([index for index in self.log.change_indexes if first <= index < end])
    return (
        message.kind, message.peer, message.term, message.log_index, message.log_term, message.commit, span,
        message.reject, message.reject_hint, message.context, changes,
    )


cdef void leave_role(Replication self, uint64_t term, uint32_t leader) noexcept nogil:
    """Drops all that was addressed to, or known of, the previous leader or term."""
    self.term, self.leader = term, leader
    self.members.clear()
    self.responses.clear()
    self.unsent.clear()
    self.noop_index = self.verified_index = self.leader_commit = self.withheld_ack = self.confirm_due = 0
    self.transferring = self.heard = False
    fail_rounds(self)


cdef int track_members(Replication self, members, bint active) except -1:
    cdef Progress member
    progress = {}
    self.members.clear()
    for node in members[0]:
        member = self.progress.get(node)
        if member is None:
            member = Progress(node, self.log.last_index + 1, self.inflight_messages_max, self.inflight_bytes_max)
            member.recent_active = active
        member.votes, member.votes_outgoing = node in members[1], node in members[2]
        progress[node] = member
        self.members.push_back(<PyObject*>member)
    self.progress = progress
    return 0


cdef class Replication:
    def __cinit__(self):
        self.log = RaftLog()
        self.progress = {}

    cdef bint leads(self) noexcept nogil:
        return not self.members.empty()

    cdef Progress member(self, uint32_t node):
        return self.progress.get(node)

    cdef void store(self, uint64_t first, void* payloads) noexcept nogil:
        """A follower's log was replaced from index `first` on."""

    cdef void route(self, Progress peer) noexcept nogil:
        """Sets ``streamed`` and ``window`` of a peer before its next message is made."""

    cdef void collect(self) noexcept nogil:
        """Moves messages without entries to `unsent`."""
        cdef RaftMessage message
        while self.next_message(&message):
            self.unsent.push_back(message)

    # Events.

    cdef Step handle(self, const RaftMessage& message, const NewEntries* entries) noexcept nogil:
        if message.term != self.term:
            return OTHER_TERM_OR_ROLE
        cdef PyObject* peer = find_member(self, message.peer)
        cdef bint from_leader = message.peer == self.leader and not self.leads()
        if message.kind == APPEND_ENTRIES and from_leader:
            return on_append(self, message, entries[0])
        if message.kind == APPEND_ENTRIES_RESPONSE and peer != NULL:
            return on_append_response(self, <Progress>peer, message)
        if message.kind == CONFIRM and from_leader:
            self.confirm_due = max(self.confirm_due, message.context)
        elif message.kind == CONFIRM_RESPONSE and peer != NULL:
            on_confirm_response(self, <Progress>peer, message.context)
        elif message.kind == READ_INDEX and self.leads():
            on_read_index(self, message)
        elif message.kind == READ_INDEX_RESPONSE and from_leader:
            on_read_index_response(self, message)
        else:
            return OTHER_TERM_OR_ROLE
        return STEPPED

    cdef int handle_python(self, message, void* payloads) except -1:
        cdef RaftMessage native = new_message(self, message.kind, message.sender)
        cdef NewEntries entries
        cdef EntrySpan span = message.entries
        cdef Step result = STEPPED
        native.term, native.log_index, native.log_term = message.term, message.log_index, message.log_term
        native.commit, native.reject, native.reject_hint = message.commit, message.reject, message.reject_hint
        native.context = message.context
        if span is not None:
            entries.first, entries.terms, entries.sizes = span._first, span._terms, span._sizes
            entries.changes, entries.payloads = message.changes, payloads
        with self.log.lock:
            result = self.handle(native, &entries)
        if result == ACK_BEYOND_LOG:
            raise ProtocolError(
                f"node {native.peer} acknowledges entry {native.log_index}, but the log ends at {self.log.last_index}"
            )
        if result == COMMITTED_CONFLICT:
            raise InvariantError(
                f"an entry of the leader differs from the one committed here (commit index {self.log.commit_index}): "
                "two histories were committed"
            )
        return 0

    cdef uint64_t append_entry(self, uint64_t size, bint change) noexcept nogil:
        self.log.push(self.term, size, change)
        probe_all(self)
        return self.log.last_index

    cdef void finish_write(self, bint durable) noexcept nogil:
        self.log.finish_write(durable)
        if self.leads() and (<Progress>find_member(self, self.node)).maybe_update(self.log.persisted_index):
            advance_commit(self)

    cdef uint64_t begin_round(self) noexcept nogil:
        """The round that confirms a read which arrives now; 0 if no leader is known."""
        if not self.leader:
            return 0
        self.round_wanted = self.round_started + 1
        return self.round_wanted

    cdef ReadState round_state(self, uint64_t round) noexcept nogil:
        # A later round confirms a read just as well, even in another term.
        if round <= self.round_confirmed:
            return READ_CONFIRMED
        return READ_FAILED if round <= self.round_failed else READ_WAITS

    cdef void retry_round(self) noexcept nogil:
        cdef PyObject* member
        for member in self.members:
            (<Progress>member).round_sent = 0
        self.request_due = round_is_open(self) and not self.leads()
        self.round_ticks = 0

    # Messages.

    cdef bint wants_append(self, Progress peer) noexcept nogil:
        self.route(peer)
        return has_append_for(self, peer)

    cdef bint next_append(self, Progress peer, uint64_t end_max, RaftMessage* message) noexcept nogil:
        return take_append(self, peer, end_max, message)

    cdef bint next_message(self, RaftMessage* message) noexcept nogil:
        """The next message without entries. None speaks for a term that a crash could still undo."""
        return self.durable_term == self.term and (next_response(self, message) or next_read_message(self, message))

    cdef bint has_messages_locked(self) noexcept nogil:
        """Whether `take_messages` has something to return."""
        cdef PyObject* member
        for member in self.members:
            if self.wants_append(<Progress>member) and not (<Progress>member).streamed:
                return True
        return not self.unsent.empty()

    def has_messages(self):
        with self.log.lock:
            self.collect()
            return self.has_messages_locked()

    def take_messages(self, budget=None):
        cdef RaftMessage message
        cdef Progress peer
        cdef uint64_t first = 0, end = 0
        cdef bint idle = False
        messages = []
        with self.log.lock:
            self.collect()
            messages += [fields_of(self, message) for message in self.unsent]
            self.unsent.clear()
        for peer in self.progress.values():
            while True:
                with self.log.lock:
                    if not self.wants_append(peer) or peer.streamed:
                        break
                    first = peer.next_index
                    end = first if first < self.log.first_index else append_end(self, peer)
                    idle = peer.inflight.empty()
                if budget is not None and first < end and first <= self.log.commit_index:
                    end = budget(first, end, idle)
                with self.log.lock:
                    if peer.next_index == first and not peer.streamed and self.next_append(peer, end, &message):
                        messages.append(fields_of(self, message))
        return messages

    def take_commit_notices(self):
        cdef Progress peer
        messages = []
        with self.log.lock:
            for peer in self.progress.values():
                if peer.node == self.node or peer.flow != REPLICATE or peer.next_index < self.log.first_index:
                    continue
                if peer.can_bump_commit(self.log.commit_index):
                    messages.append(fields_of(self, empty_append(self, peer)))
        return messages

    def step(self, message, rows=None):
        self.handle_python(message, NULL)

    # Commands of `marble.raft`.

    def open(self, config, uint64_t term, uint64_t first_round):
        cdef uint32_t node = config.id
        cdef uint64_t append_bytes_max = config.append_bytes_max
        cdef uint64_t messages_max = config.inflight_messages_max, bytes_max = config.inflight_bytes_max
        self.follow(term, 0)
        with self.log.lock:
            self.node, self.append_bytes_max = node, append_bytes_max
            self.inflight_messages_max, self.inflight_bytes_max = messages_max, bytes_max
            self.durable_term, self.snapshot_index = term, 0
            self.due_index, self.behind = self.log.commit_index, False
            self.withheld_after, self.withheld_index = UINT64_MAX, 0
            if not self.round_wanted:  # A group that is opened again keeps counting.
                self.round_wanted = self.round_started = self.round_failed = first_round

    def follow(self, uint64_t term, uint32_t leader):
        with self.log.lock:
            if term != self.term or leader != self.leader:
                leave_role(self, term, leader)
                self.progress = {}

    def lead(self, members):
        cdef Progress own
        nodes = members.all, members.voters, members.outgoing
        with self.log.lock:
            leave_role(self, self.term, self.node)
            self.progress = {}
            track_members(self, nodes, False)
            own = self.progress[self.node]
            own.match_index, own.recent_active = self.log.persisted_index, True
            own.become_replicate()
            own.next_index = self.noop_index = self.log.last_index + 1
        self.append_own(None)

    def set_members(self, members):
        nodes = members.all, members.voters, members.outgoing
        with self.log.lock:
            # New members count as active, or the next quorum check would find them silent before the first message.
            track_members(self, nodes, True)
            probe_all(self)
            # A smaller quorum may already have more.
            advance_commit(self)
            confirm_round(self)

    def set_transferring(self, bint transferring):
        with self.log.lock:
            self.transferring = transferring

    def set_snapshot(self, uint64_t index):
        with self.log.lock:
            self.snapshot_index = index

    def term_persisted(self, uint64_t term):
        with self.log.lock:
            self.durable_term = term

    def append(self, vector[uint64_t] sizes):
        with self.log.lock:
            for size in sizes:
                self.append_entry(size, False)
            return self.log.last_index + 1 - sizes.size()

    def append_own(self, members):
        with self.log.lock:
            return self.append_entry(0, members is not None)

    def end_write(self):
        with self.log.lock:
            self.finish_write(True)

    @property
    def uncommitted_bytes(self):
        with self.log.lock:
            return self.log.size_of(max(self.log.commit_index + 1, self.noop_index), UINT64_MAX)

    def probe(self, uint32_t node, bint at_once):
        cdef Progress peer = self.member(node)
        if peer is None or node == self.node:
            return
        with self.log.lock:
            if peer.flow == REPLICATE or (peer.flow == PROBE and at_once):
                peer.become_probe()
                peer.append_due = at_once

    def request_append(self, uint32_t node):
        with self.log.lock:
            request_append(self.member(node))

    def report_snapshot(self, uint32_t node, bint ok):
        cdef Progress peer = self.member(node)
        with self.log.lock:
            if peer is not None and peer.flow == SNAPSHOT:
                if not ok:
                    peer.pending_snapshot = 0
                peer.become_probe()
                peer.paused = True  # Until it answers the snapshot or a heartbeat.

    def heartbeat_commit(self, uint32_t node):
        cdef Progress peer = self.member(node)
        with self.log.lock:
            # After its match index the peer may have other entries.
            peer.sent_commit = min(peer.match_index, self.log.commit_index)
            return peer.sent_commit

    def on_heartbeat_response(self, uint32_t node, uint64_t backlog):
        cdef Progress peer = self.member(node)
        with self.log.lock:
            peer.recent_active, peer.paused, peer.backlog = True, False, backlog
            # Even with a full window one empty message goes: its response shows whether the others arrived.
            if peer.match_index < self.log.last_index or peer.flow == PROBE:
                request_append(peer)

    def on_heartbeat(self, uint64_t commit):
        self.log.commit_to(commit)
        with self.log.lock:
            fall_behind(self, 0)
            backlog = backlog_of(self)
            self.due_index = max(self.due_index, self.log.commit_index)
            return backlog

    def on_snapshot(self, uint64_t index, uint64_t term):
        cdef bint restores
        with self.log.lock:
            restores = index > self.log.commit_index and not self.log.has(index, term)
            if restores:
                restore_log(self.log, index, term)
                self.store(index + 1, NULL)
            # If the log leads up to the snapshot, the entries after it stay (Raft figure 13, step 6).
            self.log.commit_index = max(self.log.commit_index, index)
            fall_behind(self, self.log.commit_index)
            acknowledge(self, self.log.commit_index)
            return restores

    def take_heard(self):
        with self.log.lock:
            heard, self.heard = self.heard, False
            return heard

    @property
    def backlog(self):
        return backlog_of(self)

    def withhold_changes(self, bint withholds):
        with self.log.lock:
            if not withholds:
                # A leader that has sent a snapshot does not ask again.
                if self.withheld_ack:
                    acknowledge(self, self.withheld_ack)
                self.withheld_after, self.withheld_index, self.withheld_ack = UINT64_MAX, 0, 0
            elif self.withheld_after == UINT64_MAX:
                self.withheld_after = self.log.last_index

    def watch(self, int by):
        with self.log.lock:
            self.watchers += by

    def begin_read(self):
        with self.log.lock:
            return self.begin_round()

    def read_index(self, uint64_t number):
        cdef ReadState state
        with self.log.lock:
            state = self.round_state(number)
            return None if state == READ_WAITS else self.confirmed_index if state == READ_CONFIRMED else 0

    def retry_reads(self, int after_ticks=0):
        with self.log.lock:
            if round_is_open(self):
                self.round_ticks += 1
                if self.round_ticks > after_ticks:
                    self.retry_round()
