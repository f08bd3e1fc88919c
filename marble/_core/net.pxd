"""What other Cython modules use of groups' logs that are continued here: their C++ objects, and Flight's streams."""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.map cimport map
from libcpp.memory cimport shared_ptr, unique_ptr
from libcpp.string cimport string
from libcpp.utility cimport pair
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch

from marble._core.bindings cimport CResult
from marble._core.raft cimport ProposalData
from marble._core.raft cimport OwnedEntries
from marble._core.rows cimport CPlainTable
from marble._core.raft cimport CFrameAppender, FrameAppender
from marble._core.threads cimport Reminder


cdef extern from "net/replication/replicator.hpp" nogil:
    cdef cppclass CStreamReader "arrow::flight::MetadataRecordBatchReader":
        pass
    cdef cppclass CRecordBatchWriter "arrow::ipc::RecordBatchWriter":
        pass
    cdef cppclass CStreamWriter "arrow::flight::MetadataRecordBatchWriter":
        pass
    ctypedef class pyarrow._flight._MetadataRecordBatchReader [object MarbleStreamReaderObject, check_size error]:
        cdef shared_ptr[CStreamReader] reader
    ctypedef class pyarrow.lib._CRecordBatchWriter [object MarbleStreamWriterObject, check_size error]:
        cdef shared_ptr[CRecordBatchWriter] writer


cdef extern from "net/replication/replicator.hpp" namespace "arrow::flight" nogil:
    cdef cppclass CChunk "arrow::flight::FlightStreamChunk":
        shared_ptr[CRecordBatch] data
        shared_ptr[CBuffer] app_metadata


cdef extern from "net/replication/group_turns.hpp" namespace "marble" nogil:
    cdef cppclass CClientTable "marble::ClientTable":
        CPlainTable table
        int64_t entry_bytes_max
        uint64_t known_at, session, sequence, term

    cdef cppclass CPlainChange "marble::PlainChange":
        const CPlainTable* table
        shared_ptr[CRecordBatch] rows

    cdef cppclass CLocalWrite "marble::LocalWrite":
        uint64_t index, term
        cbool answered()

    shared_ptr[CStreamWriter] MetadataWriterOf(const shared_ptr[CRecordBatchWriter]& writer)

    cdef cppclass CEntryRun "marble::EntryRun":
        uint64_t first, end
        int64_t bytes
        shared_ptr[OwnedEntries] rows

    cdef cppclass CReport "marble::Report":
        cbool lent
        vector[CEntryRun] runs
        uint64_t persisted, commit
        vector[pair[uint64_t, uint64_t]] matches
        vector[uint64_t] lost
        cbool heard, unwritten

    cdef cppclass CAnswered "marble::Answered":
        double seconds
        int64_t writes, bytes

    cdef cppclass CCounts "marble::Counts":
        vector[CAnswered] answered
        vector[pair[double, int64_t]] confirmed
        map[uint64_t, pair[uint64_t, uint64_t]] messages

    cdef cppclass CCallAnswer "marble::CallAnswer":
        uint64_t number, index
        int64_t value
        uint32_t outcome

    const uint32_t kDone, kElsewhere, kFailed

    cdef cppclass CCallbacks "marble::Callbacks":
        void* self
        void (*news)(void* self) noexcept
        cbool (*roll)(void* self, uint64_t full) noexcept
        void (*failed)(void* self, const char* what) noexcept

    cdef cppclass CStreamCallbacks "marble::StreamCallbacks":
        void* self
        void (*changed)(void* self) noexcept
        cbool (*receive)(void* self, uint32_t sender, const shared_ptr[CBuffer]* metadata,
                         const shared_ptr[CRecordBatch]* rows) noexcept

    cdef cppclass CCallersSyncs "marble::CallersSyncs":
        void Run()
        void End()

    cdef cppclass CPeerStreams "marble::PeerStreams":
        CPeerStreams(uint32_t node, uint64_t cluster, int64_t entry_bytes_max, CStreamCallbacks callbacks)
        void ReadAnswers(uint64_t node, uint32_t lane, shared_ptr[CStreamWriter] writer, shared_ptr[CStreamReader] reader)
        void Serve(uint64_t sender, CStreamReader* reader, CStreamWriter* writer)
        void BreakStuck()
        CCallersSyncs syncs

    vector[shared_ptr[CBuffer]] SplitPackets(const shared_ptr[CBuffer]& message)
    CResult[shared_ptr[CBuffer]] JoinPackets(const vector[shared_ptr[CBuffer]]& packets)

    cdef cppclass COutcome "marble::Replicator::Outcome":
        uint64_t index
        CCallAnswer answer
        string why

    cdef cppclass CReplicator "marble::Replicator":
        CReplicator(uint32_t group, uint32_t node, CPeerStreams* streams, uint32_t lane, shared_ptr[CFrameAppender] segment,
                    CCallbacks callbacks)
        void Hold()
        cbool TryHold()
        void Release()
        void Lead(uint64_t term, uint64_t last, uint64_t commit, int voters, int64_t message_bytes_max)
        void Follow(uint64_t leader, uint64_t term, uint64_t last, uint64_t last_term, uint64_t commit)
        uint64_t Stop()
        vector[uint64_t] TakeLeft()
        uint64_t Append(const vector[const ProposalData*]& entries, uint64_t time_us)
        cbool AddPeer(uint64_t node, cbool votes, uint64_t match)
        void DropPeer(uint64_t node)
        void Matched(uint64_t node, cbool votes, uint64_t index)
        CStatus Take(CReport* report)
        CCounts TakeCounts()
        cbool Reaches()
        cbool TakeHeard()
        vector[uint64_t] Unapplied(uint64_t first, uint64_t last)
        vector[uint64_t] TakeCertain(uint64_t first, uint64_t last)
        void Applied(const vector[COutcome]& outcomes)
        cbool SendOwn()
        cbool Sync()
        void Accept(cbool accepts, uint64_t time_us, int64_t read_at_us)
        @staticmethod
        int64_t SteadyUs()
        void Rest(cbool asleep)
        void EndClients()
        void Watch(int by)
        uint64_t answered()
        uint64_t LastWrite(uint64_t index, const vector[uint32_t]& slots)

    vector[uint32_t] SlotsOfLookUp "marble::LastWrites::OfLookUp"(uint32_t table, const vector[string]& keys)
    vector[uint64_t] Confirm "marble::GroupTurns::Confirm"(const vector[CReplicator*]& groups, uint32_t patience_ms)

    cdef cppclass COwnChanges "marble::OwnChanges":
        CReplicator* group
        vector[CPlainChange] parts
        uint64_t known_at

    vector[CLocalWrite] WriteOwn "marble::GroupTurns::Write"(vector[COwnChanges] changes, int64_t entry_bytes_max)


cdef extern from "net/replication/own_writers.hpp" namespace "marble" nogil:
    cdef cppclass COwnWriter "marble::OwnWriters::Place":
        pass

    cdef cppclass COwnWriters "marble::OwnWriters":
        CLocalWrite Write(COwnWriter* me, COwnChanges changes, int64_t entry_bytes_max)
        void Leave(COwnWriter* me)


cdef extern from "net/replication/own_readers.hpp" namespace "marble" nogil:
    cdef cppclass COwnReader "marble::OwnReaders::Place":
        pass

    cdef cppclass COwnReaders "marble::OwnReaders":
        uint64_t Confirm(COwnReader* me, CReplicator* group, uint32_t patience_ms)
        void Leave(COwnReader* me)


cdef class PeerStreams:
    cdef unique_ptr[CPeerStreams] core
    cdef readonly object owner


cdef class Replicator:
    cdef unique_ptr[CReplicator] core
    cdef COwnWriters writers
    cdef COwnReaders readers
    cdef readonly object owner
    cdef FrameAppender segment
    cdef PeerStreams streams
    cdef Reminder reminder
