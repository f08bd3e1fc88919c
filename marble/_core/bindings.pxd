"""Conversions between pyarrow's objects and Arrow C++, and helpers that all extension modules use.

They go through Arrow's C++ API for pyarrow, because ``cimport pyarrow.lib`` adds unused tables to each module. A module
must call `import_pyarrow` once when it is imported.

Kernels return Invalid for a wrong call and OutOfMemory as it is. Any other status is a bug in marble.
"""
from cpython.pystate cimport PyThreadState
from libc.stdint cimport int64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.string cimport string
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CArray, CBuffer, CDataType, CRecordBatch, CSchema


cdef extern from "arrow/result.h" namespace "arrow" nogil:
    cdef cppclass CResult "arrow::Result"[T]:
        cbool ok()
        CStatus status()
        T ValueOrDie()


cdef extern from "arrow/python/pyarrow.h" namespace "arrow::py":
    int import_pyarrow() except -1
    cbool is_array(object array)
    cbool is_batch(object batch)
    cbool is_buffer(object buffer)
    cbool is_schema(object schema)
    CResult[shared_ptr[CRecordBatch]] unwrap_batch(object batch)
    CResult[shared_ptr[CBuffer]] unwrap_buffer(object buffer)
    CResult[shared_ptr[CSchema]] unwrap_schema(object schema)
    CResult[shared_ptr[CArray]] unwrap_array(object array)
    CResult[shared_ptr[CDataType]] unwrap_type "arrow::py::unwrap_data_type"(object type)
    object wrap_array(const shared_ptr[CArray]& array)
    object wrap_batch(const shared_ptr[CRecordBatch]& batch)
    object wrap_buffer(const shared_ptr[CBuffer]& buffer)
    object wrap_schema(const shared_ptr[CSchema]& schema)
    object wrap_type "arrow::py::wrap_data_type"(const shared_ptr[CDataType]& type)


cdef extern from "arrow/util/byte_size.h" namespace "arrow::util" nogil:
    int64_t TotalBufferSize(const CRecordBatch& batch)


# Releases the GIL around C++ work that takes longer than a context switch. The work must not throw.
cdef extern from "threads/gil.hpp" namespace "marble" nogil:
    PyThreadState* release_gil "marble::ReleaseGil" (int64_t nbytes) noexcept
    void take_gil "marble::TakeGil" (PyThreadState* released) noexcept


cdef extern from "rows/aligned.hpp" namespace "marble":
    CResult[shared_ptr[CRecordBatch]] aligned_batch "marble::AlignedBatch"(shared_ptr[CRecordBatch] batch)


cdef inline int raise_status(const CStatus& status) except -1:
    """Raise what `status` stands for; return 0 if it is OK. Needs the GIL, allocates only when raising."""
    if status.ok():
        return 0
    from marble.errors import InvariantError, UsageError

    message = status.message().decode("utf-8", "replace")
    if status.IsInvalid() or status.IsTypeError():
        raise UsageError(message)
    if status.IsOutOfMemory():
        raise MemoryError(message)
    raise InvariantError(message)


cdef inline string copy_of(const CBuffer& buffer) noexcept nogil:
    return string(<const char*>buffer.data(), buffer.size())


cdef inline int batch_of(object batch, shared_ptr[CRecordBatch]* out) except -1:
    """Take the C++ batch out of a pyarrow.RecordBatch, its buffers aligned."""
    if not is_batch(batch):
        from marble.errors import UsageError

        raise UsageError(f"expected a pyarrow.RecordBatch, got {type(batch).__name__}")
    cdef CResult[shared_ptr[CRecordBatch]] aligned = aligned_batch(unwrap_batch(batch).ValueOrDie())
    raise_status(aligned.status())
    out[0] = aligned.ValueOrDie()
    return 0


cdef inline int schema_of(object schema, shared_ptr[CSchema]* out) except -1:
    """Take the C++ schema out of a pyarrow.Schema."""
    if not is_schema(schema):
        from marble.errors import UsageError

        raise UsageError(f"expected a pyarrow.Schema, got {type(schema).__name__}")
    out[0] = unwrap_schema(schema).ValueOrDie()
    return 0


cdef inline int refuse(str message) except -1:
    """Raise a UsageError. It is imported only then: every scan comes by here."""
    from marble.errors import UsageError

    raise UsageError(message)


cdef inline int column_numbers(object schema, object columns, vector[int]* out) except -1:
    """Look names of columns up; None stands for all."""
    names = schema.names
    if isinstance(columns, (str, bytes)):
        refuse(f"columns is a sequence of names, got {columns!r}: write [{columns!r}]")
    wanted = names if columns is None else list(columns)
    for name in wanted:
        if name not in names:
            refuse(f"column {name!r} is not in the table; its columns are {names}")
        out.push_back(names.index(name))
    if len(set(wanted)) != len(wanted):
        refuse(f"a column is named twice in {wanted}")
    return 0
