"""What a filter is and says, asked of Arrow's own expression in place, and applying it to rows.

Ownership: an expression is borrowed for the length of a call; what is returned are copies. A RowFilter has its own.
Thread safety: expressions and filters are immutable; any thread may ask. The GIL is kept where an answer takes a microsecond.
Invariants: `key_bounds` gives bounds only where a row passes if and only if its key lies in them (``key_filter.hpp``).
"""


# `cimport pyarrow._compute` brings tables of functions along, most of which nobody uses here.
cdef extern from *:
    """
    #pragma GCC diagnostic ignored "-Wunused-variable"
    """


cdef extern from "rows/key_filter.hpp" namespace "marble" nogil:
    cdef cppclass CKeyBounds "marble::KeyBounds":
        string lower
        cbool has_upper
        string upper

    cbool find_bounds "marble::KeyFilter::Find"(
        const CExpression& filter, const CKeyCodec& codec, CKeyBounds* out) except +

    CStatus type_of_rows "marble::TypeOfRows"(
        const CExpression& expression, const CSchema& schema, shared_ptr[CDataType]* out) noexcept


cdef extern from "arrow/python/pyarrow.h" namespace "arrow::py::internal":
    int check_status(const CStatus& status) except -1


cdef extern from "rows/conjuncts.hpp" namespace "marble" nogil:
    cdef cppclass CConjunct "marble::Conjunct":
        string column
        string op
        shared_ptr[CScalar] value
        shared_ptr[CArray] values

    CStatus find_conjuncts "marble::ConjunctFinder::Find"(const CExpression& filter, vector[CConjunct]* out) noexcept


cdef extern from "arrow/python/pyarrow.h" namespace "arrow::py":
    object wrap_scalar(const shared_ptr[CScalar]& scalar)


cdef extern from "rows/row_filter.hpp" namespace "marble" nogil:
    cdef cppclass CRowFilter "const marble::RowFilter":
        CStatus Apply(const shared_ptr[CRecordBatch]& batch, shared_ptr[CRecordBatch]* out) noexcept

    CStatus make_filter "marble::RowFilter::Make"(
        const CExpression& filter, shared_ptr[CSchema] schema, const vector[int]& columns,
        shared_ptr[CRowFilter]* out) noexcept

    cbool columns_of "marble::ColumnsOf"(const CExpression& expression, vector[string]* out) except +


def key_bounds(Expression filter not None, key_schema):
    cdef shared_ptr[CSchema] schema
    cdef shared_ptr[CKeyCodec] codec
    cdef CKeyBounds bounds
    schema_of(key_schema, &schema)
    raise_status(make_codec(schema, &codec))
    if not find_bounds(filter.unwrap(), codec.get()[0], &bounds):
        return None
    return bounds.lower, bounds.upper if bounds.has_upper else None


def conjuncts(Expression filter not None):
    cdef vector[CConjunct] found
    raise_status(find_conjuncts(filter.unwrap(), &found))
    result = []
    for conjunct in found:
        value = wrap_array(conjunct.values) if conjunct.value.get() == NULL else wrap_scalar(conjunct.value)
        result.append((conjunct.column.decode(), conjunct.op.decode(), value))
    return result


def expression_type(Expression expression not None, schema):
    cdef shared_ptr[CSchema] c_schema
    cdef shared_ptr[CDataType] type_
    cdef CStatus status
    schema_of(schema, &c_schema)
    status = type_of_rows(expression.unwrap(), c_schema.get()[0], &type_)
    if not status.ok() and not status.IsOutOfMemory():
        raise UsageError(status.message().decode("utf-8", "replace"))
    raise_status(status)
    return wrap_type(type_)


def columns_in(Expression expression not None):
    cdef vector[string] names
    if not columns_of(expression.unwrap(), &names):
        return None
    return {name.decode("utf-8", "surrogateescape") for name in names}


@cython.final
cdef class RowFilter:
    cdef shared_ptr[CRowFilter] filter

    def __cinit__(self, Expression filter not None, schema, columns):
        cdef shared_ptr[CSchema] c_schema
        cdef vector[int] numbers
        schema_of(schema, &c_schema)
        for name in columns:
            numbers.push_back(schema.get_field_index(name))
            if numbers.back() < 0:
                raise UsageError(f"there is no column {name!r}")
        check_status(make_filter(filter.unwrap(), c_schema, numbers, &self.filter))

    def apply(self, batch):
        cdef shared_ptr[CRecordBatch] rows, left
        cdef CStatus status
        batch_of(batch, &rows)
        with nogil:
            status = self.filter.get().Apply(rows, &left)
        check_status(status)
        return wrap_batch(left)
