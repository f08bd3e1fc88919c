"""What other extension modules use of memtables, sstables and their readers."""
from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.string cimport string
from libcpp.string_view cimport string_view
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CArray, CArrayData, CBuffer, CDataType, CRecordBatch, CSchema

from marble._core.rows cimport CKeyCodec


cdef extern from "lsm/memtable_state.hpp" namespace "marble" nogil:
    cdef cppclass CLayout "const marble::Layout":
        shared_ptr[CSchema] schema
        shared_ptr[CSchema] get_schema
        vector[int] key
        shared_ptr[CKeyCodec] codec
        int PositionInKey(int column) noexcept

    cdef cppclass CState "const marble::State":
        shared_ptr[CLayout] layout
        vector[int] runs  # Of another element type in truth: only its size is asked for.
        uint64_t index
        uint64_t CountEntries() noexcept
        uint64_t AboutBytes() noexcept
        CStatus CountRows(int64_t* out) noexcept
        CStatus CountBytes(uint64_t* out) noexcept
        CStatus GetMany(const CRecordBatch& keys, shared_ptr[CRecordBatch]* out, shared_ptr[CArray]* found) noexcept


cdef extern from "lsm/memtable.hpp" namespace "marble" nogil:
    cdef cppclass CMemtable "marble::MemtableCore":
        CLayout& layout() noexcept
        shared_ptr[CState] Take() noexcept
        CStatus Upsert(const CRecordBatch& batch, uint64_t index, const shared_ptr[CBuffer]& indexes) noexcept
        CStatus Delete(const CRecordBatch& keys, uint64_t index, int64_t* deleted) noexcept


cdef class Memtable:
    cdef shared_ptr[CMemtable] table


cdef class Snapshot:
    cdef shared_ptr[CState] state


cdef Snapshot snapshot_of(const shared_ptr[CState]& state)


cdef extern from "lsm/sstable.hpp" namespace "marble" nogil:
    cdef cppclass CIndexHead "marble::IndexHead":
        uint64_t blocks, rows, tombstones, first_index, last_index, has_ttl
        int64_t ttl_min, ttl_max

    cdef cppclass CFileSeal "marble::FileSeal":
        uint64_t size

    cdef cppclass CCacheStats "marble::BlockCache::Stats":
        uint64_t bytes, blocks, hits, misses, guest_bytes

    cdef cppclass CBlockCache "marble::BlockCache":
        uint64_t bytes_max() noexcept
        CCacheStats Count() noexcept
        void ExpireChecks() noexcept

    cdef cppclass CColumnMapping "marble::ColumnMapping":
        vector[int] from_places "from"
        shared_ptr[CRecordBatch] defaults

    cdef cppclass CTableFile "const marble::TableFile":
        const string& name() noexcept
        const shared_ptr[CLayout]& layout() noexcept
        const shared_ptr[CLayout]& written() noexcept
        const CFileSeal& seal() noexcept
        const CIndexHead& head() noexcept
        const shared_ptr[CBuffer]& buffer() noexcept
        size_t blocks() noexcept
        string_view first_key() noexcept
        string_view last_key() noexcept
        CStatus ReadZones(shared_ptr[CRecordBatch]* out) noexcept
        CStatus CheckZones() noexcept
        CStatus Verify(string* name) noexcept


# As `raise_status`, but a corrupt file raises CorruptionError.
cdef int raise_read_status(const CStatus& status) except -1


cdef class BlockCache:
    cdef shared_ptr[CBlockCache] cache


cdef class SSTable:
    cdef shared_ptr[CTableFile] file
    cdef shared_ptr[CRecordBatch] zones  # Once somebody has asked for them.
    cdef dict renamed  # Of a file that is shown in other columns than it was written in: former names to present fields.


cdef extern from "lsm/point.hpp" namespace "marble":
    cdef cppclass CSource "const marble::Source":
        vector[shared_ptr[CArrayData]] columns

    cdef cppclass CPointHit "marble::PointHit":
        CSource* source
        uint32_t row

    PyObject* point_value "marble::PointValue"(
        const CDataType& type, CSource& source, int column, uint32_t row) except? NULL


cdef extern from "lsm/merge_cursor.hpp" namespace "marble" nogil:
    cdef cppclass CScanOptions "marble::ScanOptions":
        vector[int] columns
        vector[int] dictionaries
        uint64_t batch_rows_max
        uint64_t batch_bytes_max
        string lower
        cbool has_upper
        string upper
        cbool reverse
        uint64_t limit
        cbool versions
        cbool drop_tombstones

    cdef cppclass CScanBatch "marble::ScanBatch":
        shared_ptr[CRecordBatch] rows
        shared_ptr[CArray] indexes
        shared_ptr[CArray] deleted

    cdef cppclass CMergeCursor "marble::MergeCursor":
        const shared_ptr[CSchema]& schema() noexcept
        CStatus Next(CScanBatch* out) noexcept
        void Close() noexcept

    CStatus make_scan "marble::MakeScan"(
        shared_ptr[CState] state, CScanOptions options, shared_ptr[CMergeCursor]* out) noexcept


ctypedef vector[shared_ptr[CTableFile]] Files
ctypedef vector[shared_ptr[CBuffer]] Bitmaps


cdef extern from "lsm/lsm.hpp" namespace "marble" nogil:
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
