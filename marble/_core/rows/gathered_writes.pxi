"""Small writes of this process on their way to the log: those that wait at the same time share an entry.

Ownership: `GatheredWrites` keeps batches and futures until they are taken.
Thread safety: any thread; Python's lock guards what is shared, which no method leaves half changed where it may give it back.
Invariants:
1. Writes are taken in the order in which they were added; an entry has only such as follow each other, and as ``entry_keys.hpp`` allows.
2. What was taken once takes no more.
"""


cdef extern from "rows/joined_columns.hpp" namespace "marble" nogil:
    CResult[shared_ptr[CRecordBatch]] CopyBatches(const vector[shared_ptr[CRecordBatch]]& batches)


cdef extern from "rows/plain_table.hpp" namespace "marble" nogil:
    int64_t BytesOfBuffers(const CRecordBatch& rows)
    int64_t OverheadMax(const CRecordBatch& rows)


cdef extern from "rows/entry_keys.hpp" namespace "marble" nogil:
    cdef cppclass EntryKeys:
        bint Admit(const CKeyCodec& codec, const CRecordBatch& rows) except +


# A larger write is worth an entry of its own.
cdef int64_t WRITE_BYTES_MAX = 16 * 1024
# What the objects of a small write take in memory, beside its values.
cdef int64_t OBJECT_BYTES = 1024


@cython.final
cdef class _Shared:
    """The writes that will be one entry."""

    cdef PlainTable table
    cdef vector[shared_ptr[CRecordBatch]] parts
    cdef EntryKeys keys
    cdef list futures
    cdef object group, term, lane
    cdef int64_t nbytes


@cython.final
cdef class GatheredWrites:
    cdef list _entries
    cdef object _future
    cdef int64_t _bytes_max, _entry_bytes_max
    cdef readonly int64_t nbytes

    def __cinit__(self, int64_t bytes_max, int64_t entry_bytes_max, future):
        self._entries = []
        self._future = future
        self._bytes_max = bytes_max
        # Joined rows take no more than twice what they took apart, beside what is counted for columns.
        self._entry_bytes_max = min(entry_bytes_max, 1024 * 1024) // 2

    cdef shared_ptr[CRecordBatch] _rows(self, PlainTable table, batch) except *:
        """Null: they are not small and right, or there is no room."""
        cdef shared_ptr[CRecordBatch] rows, none
        if self._entries is None or not is_batch(batch):
            return none
        rows = unwrap_batch(batch).ValueOrDie()
        cdef int64_t nbytes = BytesOfBuffers(rows.get()[0])
        if (nbytes > WRITE_BYTES_MAX or nbytes + OverheadMax(rows.get()[0]) > self._entry_bytes_max
                or self.nbytes + nbytes + OBJECT_BYTES > self._bytes_max):
            return none
        cdef CResult[shared_ptr[CRecordBatch]] aligned = aligned_batch(rows)
        raise_status(aligned.status())
        rows = aligned.ValueOrDie()
        return rows if table.core.Fits(rows.get()[0]) else none

    cdef bint _add_to(self, _Shared entry, const shared_ptr[CRecordBatch]& rows) except -1:
        cdef int64_t nbytes = BytesOfBuffers(rows.get()[0])
        cdef bint fits = entry.nbytes + nbytes <= self._entry_bytes_max
        if not (fits and entry.keys.Admit(entry.table.core.codec.get()[0], rows.get()[0])) and not entry.parts.empty():
            return False
        entry.parts.push_back(rows)
        entry.nbytes += nbytes
        self.nbytes += nbytes + OBJECT_BYTES
        return True

    def add(self, group, PlainTable table not None, batch, term=None, lane=None):
        cdef _Shared last
        cdef shared_ptr[CRecordBatch] rows = self._rows(table, batch)
        if rows.get() == NULL:
            return None
        future = self._future()
        # What makes objects may run anything, and so let another thread take all of this. What follows makes none.
        cdef _Shared fresh = _Shared.__new__(_Shared)
        fresh.table, fresh.futures, fresh.nbytes = table, [], OverheadMax(rows.get()[0])
        fresh.group, fresh.term, fresh.lane = group, term, lane
        if self._entries is None:
            return None
        last = <_Shared>self._entries[-1] if self._entries else None
        if last is None or last.table is not table or last.lane is not lane or not self._add_to(last, rows):
            last = fresh
            self._add_to(last, rows)
            self._entries.append(last)
        last.futures.append(future)
        return future

    def join(self, batch, future):
        cdef _Shared last = <_Shared>self._entries[-1] if self._entries else None
        if last is None or last.futures[-1] is not future:
            return False
        cdef shared_ptr[CRecordBatch] rows = self._rows(last.table, batch)
        return rows.get() != NULL and self._add_to(last, rows)

    def take(self):
        cdef _Shared each
        cdef CResult[shared_ptr[CRecordBatch]] joined
        cdef PyThreadState* released
        entries, self._entries = self._entries, None
        found = []
        for each in entries or ():
            released = release_gil(each.nbytes)
            joined = CopyBatches(each.parts)
            take_gil(released)
            raise_status(joined.status())
            found.append((each.group, each.table.core.id, wrap_batch(joined.ValueOrDie()), each.futures, each.term, each.lane))
        return found

    @property
    def taken(self):
        return self._entries is None
