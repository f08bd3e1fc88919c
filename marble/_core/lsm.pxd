"""What other Cython modules use of a table's reader: its C++ object."""
from libc.stdint cimport uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.string cimport string
from libcpp.vector cimport vector
from marble._core.memtable cimport CLayout, CState
from marble._core.point_face cimport CPointHit
from marble._core.scan_face cimport CMergeCursor, CScanOptions
from marble._core.sstable cimport CTableFile
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CArray, CBuffer, CDataType, CRecordBatch

ctypedef vector[shared_ptr[CTableFile]] Files
ctypedef vector[shared_ptr[CBuffer]] Bitmaps


cdef extern from "lsm.hpp" namespace "marble" nogil:
    cdef cppclass CLsmReader "const marble::LsmReader":
        const shared_ptr[CLayout]& layout() noexcept
        CStatus GetMany(
            const CRecordBatch& keys, const vector[int]& columns, shared_ptr[CRecordBatch]* out,
            shared_ptr[CArray]* found) noexcept
        CStatus FindIndexes(const CRecordBatch& keys, uint64_t* out) noexcept
        CStatus WithWanted(vector[Bitmaps] wanted, shared_ptr[CLsmReader]* out) noexcept
        CStatus Scan(CScanOptions options, shared_ptr[CMergeCursor]* out) noexcept
        CStatus CountRows(CScanOptions options, uint64_t* out) noexcept
        cbool FindInMemory(const string& key, CPointHit* out) noexcept
        cbool has_files() noexcept
        CStatus FindInFiles(const string& key, CPointHit* out) noexcept
        CStatus WithStates(vector[shared_ptr[CState]] states, shared_ptr[CLsmReader]* out) noexcept

    cbool is_text "marble::IsText"(const CDataType& type) noexcept

    CStatus make_reader "marble::LsmReader::Make"(
        vector[shared_ptr[CState]] states, vector[Files] levels, shared_ptr[CLsmReader]* out) noexcept


cdef class Reader:
    cdef shared_ptr[CLsmReader] reader
    cdef readonly tuple memtables
    cdef readonly tuple files

    cdef int look_at_zones(self, object may_match, bytes lower, bytes upper, shared_ptr[CLsmReader]* out) except -1
    cdef int row_options(
        self, CScanOptions* out, object batch_rows_max, object columns, object lower, object upper, object reverse, object limit,
        object dictionaries
    ) except -1
