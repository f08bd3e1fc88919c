"""Batches of a few values, made without giving the interpreter's lock back.

Layout: none of its own. Ownership: the arrays and batches are pyarrow's. Thread safety: pure, with the GIL.
Invariants: head of ``python_values.hpp``. pyarrow gives the lock back for each array and batch that it makes of Python's values,
so that threads with small calls spend most of their time on handing it to each other.
"""


cdef extern from "rows/first_row.hpp" namespace "marble":
    PyObject* FirstRow(const CRecordBatch& batch, PyObject* names) except? NULL


def begin_alike(one, other, int columns):
    cdef shared_ptr[CRecordBatch] first = unwrap_batch(one).ValueOrDie()
    cdef shared_ptr[CRecordBatch] second = unwrap_batch(other).ValueOrDie()
    cdef int i
    for i in range(columns):
        if not first.get().column(i).get().Equals(second.get().column(i).get()[0]):
            return False
    return True


def first_row(batch):
    cdef shared_ptr[CRecordBatch] rows = unwrap_batch(batch).ValueOrDie()
    cdef PyObject* found = FirstRow(rows.get()[0], <PyObject*>batch.schema.names)
    if found == NULL:
        return None
    row = <object>found
    Py_DECREF(row)
    return row


def column_of(values, type_):
    if type(values) is not list and type(values) is not tuple:
        return None
    cdef CResult[shared_ptr[CDataType]] wanted = unwrap_type(type_)
    raise_status(wanted.status())
    cdef CResult[shared_ptr[CArray]] made = ArrayOf(<PyObject*>values, wanted.ValueOrDie())
    raise_status(made.status())
    cdef shared_ptr[CArray] column = made.ValueOrDie()
    return None if column.get() == NULL else wrap_array(column)


def batch_of_columns(columns, schema):
    cdef shared_ptr[CSchema] c_schema
    cdef vector[shared_ptr[CArray]] arrays
    cdef CResult[shared_ptr[CArray]] array
    schema_of(schema, &c_schema)
    if <size_t>len(columns) != <size_t>c_schema.get().num_fields():
        raise UsageError(f"{len(columns)} columns are not those of {schema}")
    for column in columns:
        if type(column) is list or type(column) is tuple:
            array = ArrayOf(<PyObject*>column, c_schema.get().field(<int>arrays.size()).get().type())
        else:
            array = unwrap_array(column)
        raise_status(array.status())
        if array.ValueOrDie().get() == NULL:
            raise UsageError(f"{column} are no values of {schema.field(arrays.size())}")
        arrays.push_back(array.ValueOrDie())
    cdef int64_t rows = arrays[0].get().length() if arrays.size() else 0
    cdef shared_ptr[CRecordBatch] batch = CRecordBatch.Make(c_schema, rows, arrays)
    cdef CStatus status = batch.get().Validate()
    raise_status(status)
    return wrap_batch(batch)
