"""The end of a group's log in memory, from which entries are written, sent and applied. The caller holds the log's lock.

Invariant: the runs and then the unsealed entries are the log from ``first()`` to its last index.
"""

cdef struct UnsealedEntry:
    ProposalData entry
    uint64_t term, time_us


# A frame of the log has at most 64 MiB, including its columns.
cdef int64_t WRITE_BYTES_MAX = 16 << 20


@cython.final
cdef class EntryBuffer:
    cdef deque[EntryRun] runs
    cdef vector[UnsealedEntry] unsealed  # A leader's latest entries. They become one run when they are first needed.
    cdef uint64_t end  # Of the runs.
    cdef int64_t nbytes  # Of the runs.
    cdef CStatus failure  # An allocation has failed, and the node must stop.

    cdef uint64_t first(self) noexcept nogil:
        return self.end if self.runs.empty() else self.runs.front().first

    cdef void restart(self, uint64_t end) noexcept nogil:
        self.runs.clear()
        self.unsealed.clear()
        self.end, self.nbytes = end, 0

    cdef EntriesRef checked(self, CResult[EntriesRef] made) noexcept nogil:
        if made.ok():
            return made.ValueOrDie()
        self.failure = made.status()
        return EntriesRef()

    cdef void push(self, EntriesRef rows) noexcept nogil:
        cdef EntryRun run
        if rows.get() != NULL:
            run.first, run.end, run.bytes, run.rows = self.end, self.end + rows.get().rows, rows.get().payload_bytes(), rows
            self.runs.push_back(run)
            self.end = run.end
            self.nbytes += run.bytes

    cdef void seal(self, uint32_t group, uint64_t bytes_max) noexcept nogil:
        cdef vector[const ProposalData*] entries
        cdef uint64_t nbytes = 0
        cdef size_t k
        cdef UnsealedEntry* each
        for k in range(self.unsealed.size()):
            each = &self.unsealed[k]
            entries.push_back(&each.entry)
            nbytes += each.entry.size()
            if k + 1 == self.unsealed.size() or each[1].term != each.term or nbytes + each[1].entry.size() > bytes_max:
                self.push(self.checked(BuildEntries(group, self.end, each.term, each.time_us, entries)))
                entries.clear()
                nbytes = 0
        self.unsealed.clear()

    cdef void overwrite(self, uint64_t first, EntriesRef rows) noexcept nogil:
        """Replaces the sealed log from index `first` on by the same range of `rows`."""
        cdef EntryRun cut
        while not self.runs.empty() and self.runs.back().end > first:
            cut = self.runs.back()
            self.runs.pop_back()
            self.nbytes -= cut.bytes
        if cut.rows.get() != NULL and cut.first < first:
            self.end = cut.first
            self.push(self.slice(cut.rows, cut.first, first))
        self.end = first
        self.push(self.slice(rows, first, rows.get().index[0] + rows.get().rows))

    cdef EntriesRef slice(self, EntriesRef rows, uint64_t first, uint64_t end) noexcept nogil:
        cdef vector[Entries] parts
        if <int64_t>(end - first) == rows.get().rows:
            return rows
        parts.push_back(rows.get().Slice(first - rows.get().index[0], end - first))
        return self.checked(JoinEntries(parts))

    cdef size_t locate(self, uint64_t index) noexcept nogil:
        """The position of the run that has entry `index`, or comes after it."""
        cdef size_t low = 0, high = self.runs.size(), middle
        while low < high:
            middle = (low + high) // 2
            if self.runs[middle].end <= index:
                low = middle + 1
            else:
                high = middle
        return low

    cdef EntriesRef read(self, uint64_t first, uint64_t end) noexcept nogil:
        """The sealed entries ``[first, end)``, which are all here."""
        cdef vector[Entries] parts
        cdef size_t at = self.locate(first)
        cdef EntryRun* run
        if not self.failure.ok():
            return EntriesRef()
        if end <= self.runs[at].end:
            return self.slice(self.runs[at].rows, first, end)
        while first < end:
            run = &self.runs[at]
            parts.push_back(run.rows.get().Slice(first - run.first, min(end, run.end) - first))
            first, at = run.end, at + 1
        return self.checked(JoinEntries(parts))

    cdef vector[EntryRun] next_write(self, uint64_t first) noexcept nogil:
        """The runs of one write from `first` on, where a run begins."""
        cdef vector[EntryRun] runs
        cdef int64_t nbytes = 0
        cdef size_t at
        for at in range(self.locate(first), self.runs.size()):
            nbytes += self.runs[at].bytes
            if nbytes > WRITE_BYTES_MAX and not runs.empty():
                break
            runs.push_back(self.runs[at])
        return runs

    cdef void forget(self, uint64_t end, int64_t kept_bytes) noexcept nogil:
        """Drops runs before index `end` while more than `kept_bytes` are here."""
        while not self.runs.empty() and self.runs.front().end <= end and self.nbytes > kept_bytes:
            self.nbytes -= self.runs.front().bytes
            self.runs.pop_front()
