"""What kernels know of a table whose small writes need no look of Python's: the face of ``plain_table.hpp``.

Ownership: an object shares the schema it was made from. Thread safety: immutable. Invariants: none beyond that.
"""


cdef extern from "rows/plain_table.hpp" namespace "marble" nogil:
    int64_t BytesOfBuffers(const CRecordBatch& rows)


cdef extern from "rows/entry_keys.hpp" namespace "marble" nogil:
    CResult[vector[size_t]] WritesPerEntry(const CKeyCodec& codec, const CRecordBatch& rows, const vector[int64_t]& lengths) except +


cdef extern from "rows/plain_values.hpp" namespace "marble":
    CResult[shared_ptr[CRecordBatch]] RowOfDict(const CPlainTable& table, PyObject* names, PyObject* row)
    CResult[shared_ptr[CRecordBatch]] KeysOf(const CPlainTable& table, const shared_ptr[CSchema]& schema, PyObject* keys)
    CResult[shared_ptr[CRecordBatch]] AskedOf(const CPlainTable& table, uint8_t kind, PyObject* key, PyObject* values)


# More is looked at where others may run meanwhile.
cdef int64_t PLAIN_BYTES_MAX = 64 * 1024
cdef int64_t KEYS_MAX = 1024


def bytes_of_buffers(batch not None):
    return BytesOfBuffers(unwrap_batch(batch).ValueOrDie().get()[0])


cdef shared_ptr[CRecordBatch] small_rows(PlainTable table, batch) except *:
    cdef shared_ptr[CRecordBatch] rows
    if not is_batch(batch):
        return rows
    rows = unwrap_batch(batch).ValueOrDie()
    return shared_ptr[CRecordBatch]() if BytesOfBuffers(rows.get()[0]) > PLAIN_BYTES_MAX else right_rows(table, rows)


cdef shared_ptr[CRecordBatch] right_rows(PlainTable table, shared_ptr[CRecordBatch] rows) except *:
    cdef CResult[shared_ptr[CRecordBatch]] aligned = aligned_batch(rows)
    raise_status(aligned.status())
    rows = aligned.ValueOrDie()
    return rows if table.core.Fits(rows.get()[0]) else shared_ptr[CRecordBatch]()


cdef object made(const CResult[shared_ptr[CRecordBatch]]& batch):
    raise_status(batch.status())
    cdef shared_ptr[CRecordBatch] rows = (<CResult[shared_ptr[CRecordBatch]]&>batch).ValueOrDie()
    return None if rows.get() == NULL else wrap_batch(rows)


@cython.final
cdef class PlainTable:
    def __cinit__(self, uint32_t table, schema, key, bytes lower=None, bytes upper=None, *,
                  deletes=False, expiry=None, operators=(), lacking=None, rows_max=None, appends=False):
        self.core.id, self.core.appends = table, appends
        if rows_max is not None:
            self.core.rows_max = rows_max
        if expiry is not None:
            self.core.expiry.column, self.core.expiry.ttl_us, self.core.expiry.unit_ns = expiry[:3]
            self.core.expiry.stamped, self.core.expiry.by_watermark = expiry[3:]
        for number in operators:
            self.core.operators.push_back(<MergeOperator><uint8_t>number)
        if lacking is not None:
            self.core.lacking = unwrap_batch(lacking).ValueOrDie()
        if deletes:
            self.core.kind = kDelete
        schema_of(schema, &self.core.schema)
        self.names = tuple(schema.names)
        schema_of(pa.schema([schema.field(column) for column in key]), &self.key_schema)
        self.core.key = key
        raise_status(make_codec(self.key_schema, &self.core.codec))
        if lower is not None:
            self.core.lower = <string>lower
        if upper is not None:
            self.core.upper = <string>upper

    def writes_per_entry(self, rows not None, lengths):
        cdef CResult[vector[size_t]] counts = WritesPerEntry(self.core.codec.get()[0], unwrap_batch(rows).ValueOrDie().get()[0], lengths)
        raise_status(counts.status())
        return counts.ValueOrDie()

    def rows_of(self, rows):
        if type(rows) is dict:
            return made(RowOfDict(self.core, <PyObject*>self.names, <PyObject*>rows))
        return None if small_rows(self, rows).get() == NULL else rows

    def takes(self, batch):
        return right_rows(self, unwrap_batch(batch).ValueOrDie()).get() != NULL

    def keys_of(self, keys):
        if type(keys) is list and len(keys) > KEYS_MAX:
            return None
        return made(KeysOf(self.core, self.key_schema, <PyObject*>keys))

    def asked_of(self, uint8_t kind, key, dict values not None):
        return made(AskedOf(self.core, kind, <PyObject*>key, <PyObject*>values))
