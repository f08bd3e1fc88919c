"""Memtables and files of one table read as one: the face of ``lsm.hpp`` and what it includes, where the rules stand.

Ownership: a Reader and what it makes share C++ objects that keep alive whatever they read; files may be deleted while
their mappings are in use.
Thread safety: every call releases the GIL for its work. Readers are immutable; steps of one scan take turns.
Invariants: each object holds its C++ object from ``__cinit__`` or from the only function that makes it, and for good.
"""


cdef extern from "arrow/array/util.h" namespace "arrow" nogil:
    shared_ptr[CArray] make_array "arrow::MakeArray"(const shared_ptr[CArrayData]& data)


cdef extern from "lsm/scan_parts.hpp" namespace "marble" nogil:
    cdef cppclass CScanParts "marble::ScanParts":
        CScanParts(shared_ptr[CLsmReader] reader, CScanOptions range) except +
        cbool more() noexcept
        CStatus Next(uint64_t rows, uint64_t rest, shared_ptr[CMergeCursor]* out) noexcept


cdef extern from "lsm/ranges_cursor.hpp" namespace "marble" nogil:
    cdef cppclass CRangesCursor "marble::RangesCursor":
        CRangesCursor(shared_ptr[CLsmReader] reader, CScanOptions options, int times, int64_t expired_until) except +
        void Add(string lower, cbool has_upper, string upper) except +
        CStatus Next(shared_ptr[CRecordBatch]* out) noexcept


cdef int states_of(tuple snapshots, vector[shared_ptr[CState]]* out) except -1:
    for snapshot in snapshots:
        if not isinstance(snapshot, Snapshot):
            raise UsageError(f"expected a Snapshot, got {type(snapshot).__name__}")
        out.push_back((<Snapshot>snapshot).state)
    return 0


cdef object scalar_at(CLayout* layout, CPointHit& hit, tuple key, int column):
    """One value of the row that has `key`. Files have the key's columns only encoded."""
    cdef int position = layout.PositionInKey(column)
    if position < 0:
        return wrap_array(make_array(hit.source.columns[column]))[hit.row]
    values = (key[position],)
    cdef CResult[shared_ptr[CArray]] made = ArrayOf(<PyObject*>values, layout.schema.get().field(column).get().type())
    raise_status(made.status())
    return wrap_array(made.ValueOrDie())[0]


@cython.final
cdef class Reader:
    def __cinit__(self, memtables, files=(), *, maker=None):
        cdef vector[shared_ptr[CState]] states
        cdef vector[Files] levels
        self.memtables = tuple(memtables)
        if maker is _MAKER:
            self.files = files
            return
        # A level without files is no level.
        self.files = tuple(filter(None, map(tuple, files)))
        states_of(self.memtables, &states)
        for level in self.files:
            levels.push_back(Files())
            for file in level:
                if not isinstance(file, SSTable):
                    raise UsageError(f"expected an SSTable, got {type(file).__name__}")
                levels.back().push_back((<SSTable>file).file)
        raise_status(make_reader(move(states), move(levels), &self.reader))

    def with_memtables(self, memtables):
        cdef vector[shared_ptr[CState]] states
        cdef Reader other = Reader.__new__(Reader, memtables, self.files, maker=_MAKER)
        states_of(other.memtables, &states)
        raise_status(self.reader.get().WithStates(move(states), &other.reader))
        return other

    @property
    def schema(self):
        return wrap_schema(self.reader.get().layout().get().schema)

    @property
    def key_schema(self):
        return wrap_schema(self.reader.get().layout().get().codec.get().schema())

    @property
    def get_schema(self):
        return wrap_schema(self.reader.get().layout().get().get_schema)

    @property
    def row_count(self):
        return self.count_rows()

    def count_rows(self, lower=None, upper=None):
        cdef CScanOptions options
        cdef CStatus status
        cdef uint64_t rows = 0
        scan_options(&options, self.schema, 65536, (), lower, upper, False, None)
        with nogil:
            status = self.reader.get().CountRows(options, &rows)
        raise_read_status(status)
        return rows

    def get_many(self, keys, columns=None):
        cdef shared_ptr[CRecordBatch] c_keys
        cdef shared_ptr[CRecordBatch] rows
        cdef shared_ptr[CArray] found
        cdef vector[int] numbers
        cdef CStatus status
        batch_of(keys, &c_keys)
        column_numbers(self.schema, columns, &numbers)
        with nogil:
            status = self.reader.get().GetMany(c_keys.get()[0], numbers, &rows, &found)
        if status.IsCapacityError():
            raise OverflowError(status.message().decode())
        raise_read_status(status)
        return wrap_batch(rows), wrap_array(found)

    def find_indexes(self, keys):
        cdef shared_ptr[CRecordBatch] c_keys
        cdef CStatus status
        batch_of(keys, &c_keys)
        indexes = pa.allocate_buffer(8 * c_keys.get().num_rows())
        cdef uint64_t* out = <uint64_t*><size_t>indexes.address
        with nogil:
            status = self.reader.get().FindIndexes(c_keys.get()[0], out)
        raise_read_status(status)
        return pa.Array.from_buffers(pa.uint64(), c_keys.get().num_rows(), [None, indexes])

    @staticmethod
    def get_each(asked):
        cdef vector[shared_ptr[CLsmReader]] readers
        cdef vector[shared_ptr[CRecordBatch]] keys, rows
        cdef vector[shared_ptr[CArray]] found
        cdef vector[vector[int]] columns
        cdef CStatus status
        cdef size_t at
        for reader, wanted in asked:
            readers.push_back((<Reader?>reader).reader)
            keys.push_back(shared_ptr[CRecordBatch]())
            batch_of(wanted, &keys.back())
            columns.push_back(range(readers.back().get().layout().get().schema.get().num_fields()))
        rows.resize(keys.size())
        found.resize(keys.size())
        with nogil:
            for at in range(keys.size()):
                status = readers[at].get().GetMany(keys[at].get()[0], columns[at], &rows[at], &found[at])
                if not status.ok():
                    break
        if status.IsCapacityError():
            raise OverflowError(status.message().decode())
        raise_read_status(status)
        return [(wrap_batch(rows[at]), wrap_array(found[at])) for at in range(keys.size())]

    def get_row(self, tuple names, tuple key, int ttl_column=-1, int64_t expired_until=0):
        cdef CPointHit hit
        cdef CStatus status
        cdef string encoded
        cdef PyObject* value
        cdef int column, position
        cdef CLayout* layout = self.reader.get().layout().get()
        if not encode_key(layout.codec.get()[0], key, &encoded):
            return False
        # The memtables answer sooner than the GIL is given back and fetched again. A file may keep its reader waiting.
        if not self.reader.get().FindInMemory(encoded, &hit) and self.reader.get().has_files():
            with nogil:
                status = self.reader.get().FindInFiles(encoded, &hit)
            raise_read_status(status)
        if hit.source == NULL:
            return None
        if len(names) != layout.schema.get().num_fields():
            raise UsageError(f"the table has {layout.schema.get().num_fields()} columns, got {len(names)} names")
        if ttl_column >= 0:
            time = scalar_at(layout, hit, key, ttl_column)
            if time.is_valid and (time.as_py() if time.type == pa.int64() else time.value) <= expired_until:
                return None
        row = {}
        for column in range(<int>len(names)):
            position = layout.PositionInKey(column)
            if position >= 0:
                given = key[position]
                # A moment is equal in any time zone, and a decimal with any number of places.
                row[names[column]] = given if isinstance(given, (int, str, bytes)) else scalar_at(layout, hit, key, column).as_py()
                continue
            value = point_value(layout.schema.get().field(column).get().type().get()[0], hit.source[0], column, hit.row)
            if value == NULL:
                row[names[column]] = scalar_at(layout, hit, key, column).as_py()
            else:
                row[names[column]] = <object>value
                Py_DECREF(<object>value)
        return row

    cdef int look_at_zones(self, object may_match, bytes lower, bytes upper, shared_ptr[CLsmReader]* out) except -1:
        """Ask `may_match` of each file in the bounds which of its blocks a scan must read: `out` reads no others."""
        cdef vector[Bitmaps] wanted
        cdef Bitmaps bitmaps
        for level in self.files:
            bitmaps.clear()
            for file in level:
                info = file.info
                if (upper is not None and info.first_key >= upper) or (lower is not None and info.last_key < lower):
                    bitmaps.push_back(shared_ptr[CBuffer]())
                    continue
                zones = file.zone_maps()
                mask = may_match(zones)
                check(len(mask) == zones.num_rows, "a zone predicate has an answer for each block")
                # Anew, so that its bits begin with a byte; what is not known may match.
                mask = pa.array([bit is not False for bit in mask.to_pylist()], pa.bool_())
                bitmaps.push_back(unwrap_buffer(mask.buffers()[1]).ValueOrDie())
            wanted.push_back(bitmaps)
        raise_status(self.reader.get().WithWanted(move(wanted), out))
        return 0

    cdef int row_options(
        self, CScanOptions* out, object batch_rows_max, object columns, object lower, object upper, object reverse, object limit,
        object dictionaries
    ) except -1:
        """Check what a scan of rows was asked for."""
        scan_options(out, self.schema, batch_rows_max, columns, lower, upper, reverse, limit)
        column_numbers(self.schema, dictionaries, &out.dictionaries)
        for column in out.dictionaries:
            if not is_text(self.reader.get().layout().get().schema.get().field(column).get().type().get()[0]):
                raise UsageError(f"only texts have dictionaries, got {dictionaries}")
        return 0

    def scan(
        self, batch_rows_max=65536, columns=None, lower=None, upper=None, *, reverse=False, limit=None, may_match=None,
        batch_bytes_max=None, dictionaries=()
    ):
        cdef CScanOptions options
        cdef CStatus status
        cdef Scan scan = Scan.__new__(Scan, _MAKER)
        cdef shared_ptr[CLsmReader] reader = self.reader
        self.row_options(&options, batch_rows_max, columns, lower, upper, reverse, limit, dictionaries)
        if batch_bytes_max is not None:
            if batch_bytes_max < 1:
                raise UsageError(f"batch_bytes_max must be at least 1, got {batch_bytes_max}")
            options.batch_bytes_max = batch_bytes_max
        if may_match is not None:
            self.look_at_zones(may_match, lower, upper, &reader)
        with nogil:
            status = reader.get().Scan(options, &scan.cursor)
        raise_read_status(status)
        return scan

    def scan_ranges(
        self, list ranges not None, batch_rows_max=65536, columns=None, *, reverse=False, limit_each=None, may_match=None,
        batch_bytes_max=None, expired=None
    ):
        cdef CScanOptions options
        cdef RangesScan scan = RangesScan.__new__(RangesScan, _MAKER)
        cdef shared_ptr[CLsmReader] reader = self.reader
        cdef bytes lower, upper
        cdef int times = -1
        cdef int64_t expired_until = 0
        self.row_options(&options, batch_rows_max, columns, None, None, reverse, limit_each, ())
        if batch_bytes_max is not None:
            options.batch_bytes_max = batch_bytes_max
        if may_match is not None and ranges:
            self.look_at_zones(may_match, ranges[0][0], ranges[len(ranges) - 1][1], &reader)
        if expired is not None:
            times, expired_until = list(columns).index(expired[0]), expired[1]
        scan.cursor = make_shared[CRangesCursor](reader, options, times, expired_until)
        for lower, upper in reversed(ranges) if reverse else ranges:
            scan.cursor.get().Add(lower or b"", upper is not None, upper or b"")
        return scan

    def scan_parts(self, batch_rows_max=65536, columns=None, lower=None, upper=None, *, may_match=None, dictionaries=()):
        cdef CScanOptions options
        cdef ScanParts parts = ScanParts.__new__(ScanParts, _MAKER)
        cdef shared_ptr[CLsmReader] reader = self.reader
        self.row_options(&options, batch_rows_max, columns, lower, upper, False, None, dictionaries)
        if may_match is not None:
            self.look_at_zones(may_match, lower, upper, &reader)
        parts.parts = make_shared[CScanParts](reader, options)
        return parts

    def scan_versions(self, batch_rows_max=65536, lower=None, upper=None, *, drop_tombstones=False):
        cdef CScanOptions options
        cdef CStatus status
        cdef VersionScan scan = VersionScan.__new__(VersionScan, _MAKER)
        scan_options(&options, self.schema, batch_rows_max, None, lower, upper, False, None)
        options.versions = True
        options.drop_tombstones = bool(drop_tombstones)
        with nogil:
            status = self.reader.get().Scan(options, &scan.cursor)
        raise_read_status(status)
        return scan


cdef class _Cursor:
    """What all scans of a Reader have in common."""
    cdef shared_ptr[CMergeCursor] cursor

    def __cinit__(self, maker=None):
        if maker is not _MAKER:
            raise TypeError(f"a {type(self).__name__} comes from a Reader")

    @property
    def schema(self):
        return wrap_schema(self.cursor.get().schema())

    def close(self):
        with nogil:
            self.cursor.get().Close()

    def __iter__(self):
        return self

    cdef int read(self, CScanBatch* batch) except -1:
        cdef CStatus status
        with nogil:
            status = self.cursor.get().Next(batch)
        raise_read_status(status)
        if batch.rows.get() == NULL:
            raise StopIteration
        return 0


@cython.final
cdef class Scan(_Cursor):
    def __next__(self):
        cdef CScanBatch batch
        self.read(&batch)
        return wrap_batch(batch.rows)


@cython.final
cdef class VersionScan(_Cursor):
    def __next__(self):
        cdef CScanBatch batch
        self.read(&batch)
        return wrap_batch(batch.rows), wrap_array(batch.indexes), wrap_array(batch.deleted)


@cython.final
cdef class RangesScan:
    cdef shared_ptr[CRangesCursor] cursor

    def __cinit__(self, maker=None):
        if maker is not _MAKER:
            raise TypeError("a RangesScan comes from a Reader")

    def __iter__(self):
        return self

    def __next__(self):
        cdef shared_ptr[CRecordBatch] rows
        cdef CStatus status
        with nogil:
            status = self.cursor.get().Next(&rows)
        raise_read_status(status)
        if rows.get() == NULL:
            raise StopIteration
        return wrap_batch(rows)


@cython.final
cdef class ScanParts:
    cdef shared_ptr[CScanParts] parts

    def __cinit__(self, maker=None):
        if maker is not _MAKER:
            raise TypeError("ScanParts come from a Reader")

    @property
    def more(self):
        return self.parts.get().more()

    def take(self, rows, rest=None):
        cdef CStatus status
        cdef uint64_t count = rows
        cdef uint64_t least = count // 2 if rest is None else rest
        cdef Scan scan = Scan.__new__(Scan, _MAKER)
        with nogil:
            status = self.parts.get().Next(count, least, &scan.cursor)
        raise_status(status)
        return None if scan.cursor.get() == NULL else scan
