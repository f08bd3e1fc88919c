"""What the applying thread shares with readers: the published state, and the timestamps that readers wait for.

Thread safety: any thread, with or without the GIL.
"""


cdef cppclass PublishedTable:
    uint64_t index  # the applied index when it was published
    int64_t watermark_us
    vector[shared_ptr[CState]] states  # of the memtable, and then of each secondary index


@cython.final
cdef class Publication:
    cdef cython.pymutex lock
    cdef uint64_t index, time_us
    cdef size_t session_count
    cdef unordered_map[uint32_t, PublishedTable] tables  # those that have changed since `forget`
    cdef PreparedList prepared
    cdef uint64_t prepared_at  # the applied index when they last changed

    @property
    def applied_index(self):
        with self.lock:
            return self.index

    def position(self):
        cdef uint64_t index = 0, time_us = 0
        with self.lock:
            index, time_us = self.index, self.time_us
        return index, time_us

    def since(self, uint64_t known):
        cdef uint64_t index = 0, time_us = 0
        cdef size_t session_count = 0
        cdef vector[pair[uint32_t, PublishedTable]] tables
        cdef PreparedList prepared
        cdef cbool prepared_changed = False
        # Python objects are made afterwards: that may run a finalizer, which may read.
        with self.lock:
            index, time_us, session_count = self.index, self.time_us, self.session_count
            for each in self.tables:
                if each.second.index > known:
                    tables.push_back(each)
            if self.prepared_at > known:
                prepared, prepared_changed = self.prepared, True
        changed = []
        for each in tables:
            changed.append((each.first, [snapshot_of(state) for state in each.second.states], each.second.watermark_us))
        return index, time_us, session_count, changed, wrap_prepared(prepared) if prepared_changed else None

    def forget(self):
        with self.lock:
            self.tables.clear()

    cdef int publish(
        self, uint64_t index, uint64_t time_us, size_t session_count, const vector[TableRef]& changed, PreparedList* prepared
    ) except -1 nogil:
        """`prepared` is NULL if they have not changed."""
        cdef CWritableTable* table
        cdef PublishedTable* published
        cdef size_t i, j
        with self.lock:
            for i in range(changed.size()):
                table = changed[i].get()
                published = &self.tables[table.table.id]
                published.index, published.watermark_us = index, table.watermark_us
                published.states.resize(1 + table.indexes.size())
                published.states[0] = table.memtable.get().Take()
                for j in range(table.indexes.size()):
                    published.states[1 + j] = table.indexes[j].entries.get().Take()
            if prepared != NULL:
                self.prepared, self.prepared_at = prepared[0], index
            self.index, self.time_us, self.session_count = index, time_us, session_count
        return 0


@cython.final
cdef class TimeGate:
    cdef cython.pymutex lock
    cdef uint64_t reached_us, awaited_us

    def __cinit__(self):
        self.awaited_us = UINT64_MAX

    def hold(self, time_us):
        cdef uint64_t awaited_us = min(max(time_us, 0), UINT64_MAX), reached_us = 0
        with self.lock:
            reached_us = self.reached_us
            if awaited_us > reached_us:
                self.awaited_us = min(self.awaited_us, awaited_us)
        return reached_us

    def advance(self, uint64_t time_us, awaited):
        cdef uint64_t awaited_us = min(min(awaited), UINT64_MAX) if awaited else UINT64_MAX
        with self.lock:
            self.reached_us, self.awaited_us = max(self.reached_us, time_us), awaited_us

    cdef cbool passes(self, uint64_t time_us) noexcept nogil:
        """Advance to `time_us`, unless a reader waits for an earlier timestamp."""
        cdef cbool is_open = False
        with self.lock:
            is_open = time_us <= self.awaited_us
            if is_open:
                self.reached_us = max(self.reached_us, time_us)
        return is_open
