"""Primary keys as bytes that sort as the keys do: the face of ``key_codec.hpp``, where the layout is written down.

Ownership: an encoded column owns a copy of its bytes; the batch may go.
Thread safety: codec and columns are immutable, any thread may use them; many rows are walked with the GIL released.
Invariants: a `KeyColumn` and a `KeyCodec` always hold a C++ object, since neither can be made or left without one.
"""


cdef extern from "rows/key_value.hpp" namespace "marble":
    cbool encode_key_start "marble::EncodeKeyStart"(const CKeyCodec& codec, object values, string* key) except +
    PyObject* c_type_of_all "marble::TypeOfAll"(object values) noexcept


cdef extern from "rows/partition.hpp" namespace "marble" nogil:
    void c_divide "marble::DivideKeys"(
        const CKeyColumn& keys, int64_t partitions, vector[int64_t]* rows, vector[int64_t]* ends) except +
    void c_divide_at "marble::DivideAt"(
        const CKeyColumn& keys, const vector[string]& starts, vector[int64_t]* rows, vector[int64_t]* ends) except +
    CResult[int64_t] one_partition "marble::OnePartition"(const CKeyCodec& codec, const CRecordBatch& rows, int64_t partitions) except +
    CResult[int64_t] one_range "marble::OneRange"(const CKeyCodec& codec, const CRecordBatch& rows, const vector[string]& starts) except +
    int64_t PartitionOfKey(const string& key, int64_t partitions) noexcept
    cbool c_all_within "marble::AllWithin"(const CKeyColumn& keys, string_view lower, const string_view* upper) noexcept


cdef extern from "rows/key_sort.hpp" namespace "marble" nogil:
    vector[int64_t] SortedRows(const CKeyColumn& keys) except +


cdef extern from "rows/key_decode.hpp" namespace "marble" nogil:
    CStatus decode_keys "marble::KeyDecoder::DecodeBatch"(
        const CKeyCodec& codec, const vector[string]& keys, shared_ptr[CRecordBatch]* out) noexcept


cdef extern from "rows/change_rows.hpp" namespace "marble" nogil:
    CResult[shared_ptr[CRecordBatch]] c_change_rows "marble::ChangeRows"(
        const CKeyCodec& codec, const shared_ptr[CSchema]& schema, const CRecordBatch& rows, const shared_ptr[CArray]& before,
        const string& operation, const shared_ptr[CArray]& indexes)


cdef extern from "arrow/buffer.h" nogil:
    shared_ptr[CBuffer] BufferOfNumbers "arrow::Buffer::FromVector"(vector[int64_t] numbers)


cdef object order_of(vector[int64_t]& rows):
    count = rows.size()
    return pa.Array.from_buffers(pa.int64(), count, [None, wrap_buffer(BufferOfNumbers(move(rows)))])


@cython.final
cdef class KeyColumn:
    cdef shared_ptr[CKeyColumn] column

    def __cinit__(self, maker=None):
        if maker is not _MAKER:
            raise TypeError("a KeyColumn comes from KeyCodec.encode")

    @property
    def width(self):
        return self.column.get().width or None

    @property
    def nbytes(self):
        return self.column.get().nbytes()

    def __len__(self):
        return self.column.get().rows

    def order(self):
        cdef vector[int64_t] rows
        with nogil:
            rows = SortedRows(self.column.get()[0])
        return order_of(rows)

    def divide(self, int64_t partitions):
        if partitions < 1:
            raise ValueError(f"there is at least one partition, not {partitions}")
        cdef vector[int64_t] rows, ends
        with nogil:
            c_divide(self.column.get()[0], partitions, &rows, &ends)
        return order_of(rows), [end for end in ends]

    def divide_at(self, starts):
        if not starts or starts[0]:
            raise ValueError("the first range begins before all keys")
        cdef vector[string] c_starts = starts
        cdef vector[int64_t] rows, ends
        with nogil:
            c_divide_at(self.column.get()[0], c_starts, &rows, &ends)
        return order_of(rows), [end for end in ends]

    def within(self, bytes lower not None, bytes upper):
        cdef string from_ = lower
        cdef string to = upper or b""
        cdef string_view first = string_view(from_.data(), from_.size())
        cdef string_view last = string_view(to.data(), to.size())
        cdef const string_view* end = &last
        if upper is None:
            end = NULL
        return c_all_within(self.column.get()[0], first, end)

    def to_pylist(self):
        cdef CKeyColumn* column = self.column.get()
        cdef int64_t row
        keys = []
        for row in range(column.rows):
            keys.append(PyBytes_FromStringAndSize(<const char*>column.data(row), <Py_ssize_t>column.size(row)))
        return keys


@cython.final
cdef class KeyCodec:
    cdef shared_ptr[CKeyCodec] codec

    # The C++ object is made in __cinit__, so that not even a subclass that forgets __init__ can be without one.
    def __cinit__(self, schema):
        cdef shared_ptr[CSchema] c_schema
        schema_of(schema, &c_schema)
        raise_status(make_codec(c_schema, &self.codec))

    @property
    def schema(self):
        return wrap_schema(self.codec.get().schema())

    @property
    def width(self):
        return self.codec.get().width() or None

    def encode(self, batch):
        cdef shared_ptr[CRecordBatch] c_batch
        cdef CStatus status
        batch_of(batch, &c_batch)
        cdef KeyColumn column = KeyColumn.__new__(KeyColumn, _MAKER)
        cdef PyThreadState* released = release_gil(TotalBufferSize(c_batch.get()[0]))
        status = self.codec.get().Encode(c_batch.get()[0], &column.column)
        take_gil(released)
        raise_status(status)
        return column

    def partition_of_each(self, batches, by):
        cdef shared_ptr[CRecordBatch] rows
        cdef vector[string] starts
        cdef int64_t partitions = 0
        if isinstance(by, int):
            partitions = by
        else:
            starts = by
        if partitions < 1 and (starts.empty() or not starts[0].empty()):
            raise UsageError(f"{by!r} says of no partitions which keys they have")
        found = []
        for batch in batches:
            batch_of(batch, &rows)
            place = one_partition(self.codec.get()[0], rows.get()[0], partitions) if partitions else one_range(
                self.codec.get()[0], rows.get()[0], starts)
            raise_status(place.status())
            found.append(place.ValueOrDie())
        return found

    def partition_of_values(self, tuple values not None, int64_t partitions):
        cdef string key
        return PartitionOfKey(key, partitions) if partitions > 0 and encode_key(self.codec.get()[0], values, &key) else -1

    def change_rows(self, schema, rows, before, str operation not None, indexes):
        cdef shared_ptr[CSchema] c_schema
        cdef shared_ptr[CRecordBatch] c_rows
        cdef shared_ptr[CArray] c_before, c_indexes = unwrap_array(indexes).ValueOrDie()
        cdef string c_operation = operation.encode()
        cdef CResult[shared_ptr[CRecordBatch]] found
        schema_of(schema, &c_schema)
        batch_of(rows, &c_rows)
        if before is not None:
            c_before = unwrap_array(before).ValueOrDie()
        cdef PyThreadState* released = release_gil(TotalBufferSize(c_rows.get()[0]))
        found = c_change_rows(self.codec.get()[0], c_schema, c_rows.get()[0], c_before, c_operation, c_indexes)
        take_gil(released)
        raise_status(found.status())
        return wrap_batch(found.ValueOrDie())

    def encode_prefix(self, batch, *, open_end=False):
        schema = self.schema
        count = batch.num_columns if isinstance(batch, pa.RecordBatch) else 0
        if not 1 <= count <= len(schema):
            raise UsageError(f"a beginning of the key is a batch of 1 to {len(schema)} of its columns, from the first on")
        keys = KeyCodec(pa.schema([schema.field(i) for i in range(count)])).encode(batch).to_pylist()
        if not open_end:
            return keys
        last = schema.field(count - 1)
        if last.type not in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()):
            raise UsageError(f"only text and bytes can go on: key column {last.name!r} has type {last.type}")
        return [key[:-2] for key in keys]

    def encode_values(self, tuple values not None):
        cdef string key
        if not encode_key_start(self.codec.get()[0], values, &key):
            return None
        return key

    def decode(self, keys):
        cdef vector[string] c_keys
        cdef shared_ptr[CRecordBatch] batch
        cdef CStatus status
        for key in keys:
            if not isinstance(key, bytes):
                raise UsageError(f"an encoded key is bytes, got {key!r}")
            c_keys.push_back(key)
        with nogil:
            status = decode_keys(self.codec.get()[0], c_keys, &batch)
        raise_status(status)
        return wrap_batch(batch)


def type_of_all(values):
    if not isinstance(values, (list, tuple)):
        raise TypeError(f"expected a list or a tuple, got {type(values).__name__}")
    cdef PyObject* found = c_type_of_all(values)
    return None if found == NULL else <object>found


def prefix_end(bytes prefix):
    start = prefix.rstrip(b"\xff")
    return start[:-1] + bytes([start[-1] + 1]) if start else None
