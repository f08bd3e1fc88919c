"""The rows of one table in memory: the face of ``memtable.hpp`` and what it includes, where layout and rules stand.

Ownership: a Memtable, a Snapshot and a MemtableScan each share C++ objects that keep alive whatever they read, so each may
outlive the others.
Thread safety: every call releases the GIL for its work, if that is more than a moment's. Snapshots are immutable; writes, and steps of one scan, take
turns.
Invariants: each object holds its C++ object from ``__cinit__`` or from the only function that makes it, and for good.
"""


cdef extern from "lsm/memtable.hpp" namespace "marble" nogil:
    CStatus make_memtable "marble::MemtableCore::Make"(
        shared_ptr[CSchema] schema, const vector[string]& key, cbool keep_tombstones,
        shared_ptr[CMemtable]* out) noexcept
    CStatus resume_memtable "marble::MemtableCore::Resume"(
        shared_ptr[CState] state, cbool keep_tombstones, shared_ptr[CMemtable]* out) noexcept


cdef extern from "lsm/column_mapping.hpp" namespace "marble" nogil:
    CStatus make_layout "marble::Layout::Make"(
        shared_ptr[CSchema] schema, const vector[string]& key, shared_ptr[CLayout]* out) noexcept
    CStatus map_state "marble::MapState"(
        const CState& state, shared_ptr[CLayout] layout, const CColumnMapping& mapping,
        shared_ptr[CState]* out) noexcept


cdef int scan_options(
    CScanOptions* out, object schema, object batch_rows_max, object columns, object lower, object upper,
    object reverse, object limit
) except -1:
    """Check what a scan was asked for, and put it down for C++."""
    if batch_rows_max < 1:
        refuse(f"batch_rows_max must be at least 1, got {batch_rows_max}")
    if limit is not None and limit < 0:
        refuse(f"limit must be at least 0, got {limit}")
    for name, bound in (("lower", lower), ("upper", upper)):
        if bound is not None and not isinstance(bound, bytes):
            refuse(f"{name} is an encoded key, bytes, or None, got {bound!r}")
    column_numbers(schema, columns, &out.columns)
    out.batch_rows_max = batch_rows_max
    if lower is not None:
        out.lower = lower
    if upper is not None:
        out.has_upper = True
        out.upper = upper
    out.reverse = bool(reverse)
    if limit is not None:
        out.limit = limit
    return 0


@cython.final
cdef class Memtable:
    def __cinit__(self, schema, key, cbool keep_tombstones=False):
        cdef shared_ptr[CSchema] c_schema
        cdef vector[string] names
        schema_of(schema, &c_schema)
        if isinstance(key, (str, bytes)):
            raise UsageError(f"the key is a sequence of column names, got {key!r}: write [{key!r}]")
        for name in key:
            if not isinstance(name, str):
                raise UsageError(f"the key is a sequence of column names, got {name!r} in it")
            names.push_back(name.encode())
        raise_status(make_memtable(c_schema, names, keep_tombstones, &self.table))

    @staticmethod
    def resumed(Snapshot snapshot not None, cbool keep_tombstones=False):
        cdef Memtable memtable = Memtable.__new__(Memtable, snapshot.schema, snapshot.key)
        raise_status(resume_memtable(snapshot.state, keep_tombstones, &memtable.table))
        return memtable

    @property
    def schema(self):
        return wrap_schema(self.table.get().layout().schema)

    @property
    def key(self):
        return tuple(self.key_schema.names)

    @property
    def key_schema(self):
        return wrap_schema(self.table.get().layout().codec.get().schema())

    @property
    def get_schema(self):
        return wrap_schema(self.table.get().layout().get_schema)

    def upsert(self, batch, uint64_t index, indexes=None):
        cdef shared_ptr[CRecordBatch] c_batch
        cdef shared_ptr[CBuffer] c_indexes
        cdef CStatus status
        batch_of(batch, &c_batch)
        if indexes is not None:
            if indexes.size != 8 * c_batch.get().num_rows():
                raise UsageError(f"{indexes.size} bytes of indexes for {c_batch.get().num_rows()} rows")
            c_indexes = unwrap_buffer(indexes).ValueOrDie()
        cdef PyThreadState* released = release_gil(TotalBufferSize(c_batch.get()[0]))
        status = self.table.get().Upsert(c_batch.get()[0], index, c_indexes)
        take_gil(released)
        raise_status(status)
        return c_batch.get().num_rows()

    def delete(self, keys, uint64_t index):
        cdef shared_ptr[CRecordBatch] c_keys
        cdef CStatus status
        cdef int64_t deleted = 0
        batch_of(keys, &c_keys)
        with nogil:
            status = self.table.get().Delete(c_keys.get()[0], index, &deleted)
        raise_status(status)
        return deleted

    def snapshot(self):
        return snapshot_of(self.table.get().Take())


cdef Snapshot snapshot_of(const shared_ptr[CState]& state):
    cdef Snapshot snapshot = Snapshot.__new__(Snapshot, _MAKER)
    snapshot.state = state
    return snapshot


@cython.final
cdef class Snapshot:
    def __cinit__(self, maker=None):
        if maker is not _MAKER:
            raise TypeError("a Snapshot comes from Memtable.snapshot")

    @property
    def schema(self):
        return wrap_schema(self.state.get().layout.get().schema)

    @property
    def key(self):
        return tuple(wrap_schema(self.state.get().layout.get().codec.get().schema()).names)

    @property
    def index(self):
        return self.state.get().index

    @property
    def run_count(self):
        return self.state.get().runs.size()

    @property
    def row_count(self):
        cdef CStatus status
        cdef int64_t rows = 0
        with nogil:
            status = self.state.get().CountRows(&rows)
        raise_status(status)
        return rows

    @property
    def entry_count(self):
        return self.state.get().CountEntries()

    @property
    def bytes_about(self):
        return self.state.get().AboutBytes()

    @property
    def nbytes(self):
        cdef CStatus status
        cdef uint64_t total = 0
        with nogil:
            status = self.state.get().CountBytes(&total)
        raise_status(status)
        return total

    def get_many(self, keys):
        cdef shared_ptr[CRecordBatch] c_keys
        cdef shared_ptr[CRecordBatch] rows
        cdef shared_ptr[CArray] found
        cdef CStatus status
        batch_of(keys, &c_keys)
        with nogil:
            status = self.state.get().GetMany(c_keys.get()[0], &rows, &found)
        if status.IsCapacityError():
            raise OverflowError(status.message().decode())
        raise_status(status)
        return wrap_batch(rows), wrap_array(found)

    def mapped(self, schema, places, defaults):
        cdef shared_ptr[CSchema] c_schema
        cdef vector[string] names
        cdef shared_ptr[CLayout] layout
        cdef CColumnMapping mapping
        cdef CStatus status
        cdef Snapshot snapshot = Snapshot.__new__(Snapshot, _MAKER)
        schema_of(schema, &c_schema)
        for name in self.key:
            names.push_back(name.encode())
        raise_status(make_layout(c_schema, names, &layout))
        mapping.from_places = places
        batch_of(defaults, &mapping.defaults)
        with nogil:
            status = map_state(self.state.get()[0], layout, mapping, &snapshot.state)
        raise_status(status)
        return snapshot

    def scan(self, batch_rows_max=65536, columns=None, lower=None, upper=None, *, reverse=False, limit=None):
        cdef CScanOptions options
        cdef MemtableScan scan = MemtableScan.__new__(MemtableScan, _MAKER)
        scan_options(&options, self.schema, batch_rows_max, columns, lower, upper, reverse, limit)
        raise_status(make_scan(self.state, options, &scan.cursor))
        return scan


@cython.final
cdef class MemtableScan:
    cdef shared_ptr[CMergeCursor] cursor

    def __cinit__(self, maker=None):
        if maker is not _MAKER:
            raise TypeError("a MemtableScan comes from Snapshot.scan")

    @property
    def schema(self):
        return wrap_schema(self.cursor.get().schema())

    def close(self):
        with nogil:
            self.cursor.get().Close()

    def __iter__(self):
        return self

    def __next__(self):
        cdef CScanBatch batch
        cdef CStatus status
        with nogil:
            status = self.cursor.get().Next(&batch)
        raise_status(status)
        if batch.rows.get() == NULL:
            raise StopIteration
        return wrap_batch(batch.rows)
