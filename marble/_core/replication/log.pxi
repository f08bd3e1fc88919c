"""Positions in the log of one group. Payloads are kept elsewhere.

    first_index .. persisted_index .. written_index .. last_index
                   durable            in a write in flight

Invariants:
1. ``applied_index <= min(commit_index, persisted_index)`` and ``persisted_index <= written_index <= last_index``. After
   `restore`, applied and persisted index lag behind ``first_index`` until the snapshot is durable and loaded.
2. ``commit_index`` never falls, and entries up to it are never truncated.
3. A truncation also shortens the writes in flight. A write that finishes late therefore counts only for entries that were
   not replaced since, even if a third write put equal entries back (the ABA race of etcd's asynchronous writes).
4. ``commit_index`` is never below the last but one membership entry, because a leader appends such an entry only after it
   has applied the previous one. So even after a restart a node does not campaign two memberships behind.
"""


cdef class RaftLog:
    def __cinit__(self):
        self.entries = TermIndex()
        self.first_index = 1

    def open(self, TermIndex entries not None, uint64_t commit_index, uint64_t applied_index, changes=()):
        cdef uint64_t first = entries._first, last = entries._end() - 1
        if not first - 1 <= applied_index <= last:
            raise CorruptionError(
                f"applied index {applied_index} does not lie in the log [{first}, {last}]: "
                "part of the log is gone; restore this node from its peers"
            )
        if commit_index > last:
            # A commit index is stored only after its entries are durable.
            raise CorruptionError(
                f"commit index {commit_index} was stored, but the log ends at {last}: "
                "committed entries are gone; restore this node from its peers"
            )
        cdef vector[uint64_t] kept = [index for index in changes if index >= first]
        with self.lock:
            self.entries, self.change_indexes = entries, kept
            self.writes.clear()
            self.first_index = first
            self.last_index = self.written_index = self.persisted_index = last
            self.applied_index = applied_index
            self.commit_index = max(commit_index, applied_index, last_but_one(kept))

    cdef uint64_t term_of(self, uint64_t index) noexcept nogil:
        """0 if the term is not known."""
        return self.entries._term(index) if self.first_index - 1 <= index <= self.last_index else 0

    cdef bint has(self, uint64_t index, uint64_t term) noexcept nogil:
        """The consistency check of Raft §5.3."""
        return self.first_index - 1 <= index <= self.last_index and self.entries._term(index) == term

    cdef uint64_t size_of(self, uint64_t first, uint64_t end) noexcept nogil:
        """Bytes of those entries in ``[first, end)`` that are in the log."""
        first, end = max(first, self.first_index), min(end, self.last_index + 1)
        return self.entries._sum_before(end) - self.entries._sum_before(first) if first < end else 0

    cdef uint64_t last_at_most(self, uint64_t index, uint64_t term) noexcept nogil:
        """The highest index at which this log can match another one whose entry `index` has `term`."""
        return index if index < self.first_index - 1 else self.entries._last_at_most(index, term)

    cdef uint64_t applicable(self) noexcept nogil:
        return min(self.commit_index, self.persisted_index)

    cdef uint64_t next_change(self, uint64_t after) noexcept nogil:
        """The first membership entry after index `after`; 0 if there is none."""
        cdef size_t at = count_up_to(self.change_indexes, 0, self.change_indexes.size(), after)
        return self.change_indexes[at] if at < self.change_indexes.size() else 0

    cdef void push(self, uint64_t term, uint64_t size, bint change) noexcept nogil:
        self.entries._push(term, size)
        self.last_index += 1
        if change:
            self.change_indexes.push_back(self.last_index)

    cdef void overwrite(self, uint64_t first, const NewEntries& entries) noexcept nogil:
        """Replaces the log from index `first` on by the same range of `entries`."""
        cdef size_t k
        self.entries._truncate(first)
        self.last_index = first - 1
        self.persisted_index = min(self.persisted_index, first - 1)
        self.written_index = min(self.written_index, first - 1)
        for k in range(self.writes.size()):
            self.writes[k] = min(self.writes[k], first - 1)
        self.change_indexes.resize(count_up_to(self.change_indexes, 0, self.change_indexes.size(), first - 1))
        for k in range(first - entries.first, entries.terms.size()):
            self.push(entries.terms[k], entries.sizes[k], False)
        for k in range(entries.changes.size()):
            if entries.changes[k] >= first:
                self.change_indexes.push_back(entries.changes[k])
        self.commit_index = max(self.commit_index, last_but_one(self.change_indexes))

    cdef void start_write(self, uint64_t last) noexcept nogil:
        self.writes.push_back(last)
        self.written_index = last

    cdef void finish_write(self, bint durable) noexcept nogil:
        """Ends the oldest write. Unless it is `durable`, it was the only one, and its entries are written again."""
        if durable:
            self.persisted_index = max(self.persisted_index, self.writes.front())
        else:
            self.written_index = max(self.persisted_index, self.first_index - 1)
        self.writes.pop_front()

    @property
    def last_term(self):
        with self.lock:
            return self.term_of(self.last_index)

    @property
    def applicable_index(self):
        with self.lock:
            return self.applicable()

    @property
    def changes(self):
        with self.lock:
            return self.change_indexes

    @property
    def writing(self):
        with self.lock:
            return not self.writes.empty()

    @property
    def restoring(self):
        return self.applied_index + 1 < self.first_index

    @property
    def has_change_to_apply(self):
        with self.lock:
            return self.restoring or 0 < self.next_change(self.applied_index) <= self.commit_index

    def term_at(self, index):
        with self.lock:
            return self.entries.term_at(index)

    def term_or_zero(self, uint64_t index):
        with self.lock:
            return self.term_of(index)

    def matches(self, uint64_t index, uint64_t term):
        with self.lock:
            return self.has(index, term)

    def is_up_to_date(self, last_index, last_term):
        with self.lock:
            return (last_term, last_index) >= (self.term_of(self.last_index), self.last_index)

    def span(self, first, end):
        with self.lock:
            return self.entries.span(first, end)

    def bytes(self, uint64_t first, uint64_t end):
        with self.lock:
            return self.size_of(first, end)

    def terms(self):
        with self.lock:
            return self.entries.span(self.first_index, self.last_index + 1).terms()

    def commit_to(self, uint64_t index):
        with self.lock:
            if index <= self.last_index:
                self.commit_index = max(self.commit_index, index)
                return
        raise InvariantError(
            f"entry {index} is committed, but this log, which had acknowledged it, ends at {self.last_index}: "
            "its directory is an older copy, or its disk has lost writes. Replace the node"
        )

    def begin_write(self):
        with self.lock:
            first = self.written_index + 1
            self.start_write(self.last_index)
            return first, self.last_index + 1

    def snapshot_persisted(self, uint64_t index):
        with self.lock:
            self.persisted_index = max(self.persisted_index, index)

    def applied(self, uint64_t index):
        with self.lock:
            if index <= max(self.applicable(), self.first_index - 1):
                self.applied_index = max(self.applied_index, index)
                return
        raise InvariantError(f"entry {index} was applied, but only {self.applicable_index} is committed and durable")

    def purge(self, uint64_t index):
        if index > self.applied_index:
            raise InvariantError(f"entry {index} was purged, but only {self.applied_index} is applied")
        with self.lock:
            if index >= self.first_index:
                self.entries.purge(index + 1)
                self.first_index = index + 1
                self.change_indexes = [each for each in self.change_indexes if each > index]


cdef uint64_t last_but_one(const vector[uint64_t]& values) noexcept nogil:
    return values[values.size() - 2] if values.size() > 1 else 0


cdef int restore_log(RaftLog log, uint64_t index, uint64_t term) except -1:
    """Restarts the log after a snapshot that it does not lead up to."""
    # Only the committed part of the old log still counts as durable.
    log.persisted_index = min(log.persisted_index, log.commit_index)
    log.entries = TermIndex(index + 1, term)
    for k in range(log.writes.size()):
        log.writes[k] = 0
    log.change_indexes.clear()
    log.first_index = index + 1
    log.last_index = log.written_index = log.commit_index = index
    return 0
