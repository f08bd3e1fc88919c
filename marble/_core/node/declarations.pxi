"""The C++ types that this module's files share."""

cdef extern from "time.h":
    const int CLOCK_BOOTTIME


cdef extern from "Python.h" nogil:
    PyThreadState* PyEval_SaveThread()
    void PyEval_RestoreThread(PyThreadState* state)


cdef extern from "node/peer_channel.hpp" nogil:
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


cdef extern from "raft/entry_batch.hpp" namespace "marble" nogil:
    const uint64_t kIndexMax
    const uint8_t kJoint, kLease, kMembership

    ctypedef shared_ptr[OwnedEntries] EntriesRef

    cdef cppclass EntryRun:
        uint64_t first, end
        int64_t bytes
        EntriesRef rows

    void SetChecksum(ProposalData* entry)
    CResult[EntriesRef] BuildEntries(uint32_t group, uint64_t first, uint64_t term, uint64_t time_us,
                                     const vector[const ProposalData*]& entries)
    CResult[EntriesRef] JoinEntries(const vector[Entries]& parts)


cdef extern from "raft/frame_appender.hpp" namespace "marble" nogil:
    cdef enum class WriteOutcome "marble::FrameAppender::Outcome":
        kWritten, kFull, kNoSpace

    cdef cppclass LogWriter "marble::FrameAppender":
        uint64_t segment()
        CResult[WriteOutcome] Write(const vector[EntryRun]& runs, cbool waits)
        vector[CResult[WriteOutcome]] WriteEach(const vector[vector[EntryRun]]& groups, cbool waits)


cdef extern from "node/row_entries.hpp" namespace "marble" nogil:
    const uint8_t kWrite, kDelete

    int64_t BytesOfBuffers(const CRecordBatch& rows)
    cbool EncodeRows(const CPlainTable& table, const shared_ptr[CRecordBatch]& rows, int64_t bytes_max, ProposalData* entry)


cdef extern from "node/mailbox.hpp" namespace "marble" nogil:
    cdef cppclass Bell:
        void Ring()
        void Wait()

    # While one exists, the threads that this one rings for stay asleep: they would only wait for its lock.
    cdef cppclass DeferredWakeups "marble::Bell::Later":
        pass

    cdef cppclass ObjectRef:
        pass

    ObjectRef KeepObject(object value)
    PyObject* ObjectOf(const ObjectRef& reference)
    double SteadySeconds()

    cdef enum class ReplyStatus(uint8_t):
        kApplied, kRefused, kOvertaken, kOutOfOrder, kSkipped, kTimedOut, kDeposed, kStopped

    cdef cppclass Reply:
        ReplyStatus status
        uint64_t tag, ordinal, index, term
        int64_t value
        ObjectRef error

    cdef cppclass Mailbox:
        shared_ptr[Bell] bell
        cbool resends
        void Expect(size_t count, double timeout_s, shared_ptr[atomic[int64_t]] waking)
        cbool Wait()
        cbool late()
        void Leave()
        void Attend(cbool on)
        vector[Reply] Take()
        size_t size()
        void Charge(int64_t nbytes)
        cbool IsFull()
        void WaitForRoom()
        void Close()

    cdef cppclass WriteOrder:
        cbool IsRefused()
        void Refuse()

    cdef cppclass Request:
        ProposalData entry
        shared_ptr[Mailbox] mailbox
        shared_ptr[WriteOrder] order
        uint64_t tag, ordinal, term, round, index
        int64_t bytes, count
        double arrived, appended, deadline
        void Answer(Reply reply)


cdef extern from "node/peer_channel.hpp" namespace "marble" nogil:
    const uint8_t kReject

    cdef struct Route:
        uint64_t cluster
        uint32_t sender "from", to

    cdef struct WireMessage:
        uint32_t group
        uint8_t kind, flags
        unsigned short priority
        uint64_t term, log_index, log_term, commit, reject_hint, context

    cdef cppclass PeerMessage:
        WireMessage head
        EntriesRef rows

    cdef cppclass PeerPacket:
        shared_ptr[CBuffer] metadata
        shared_ptr[CRecordBatch] batch

    cdef struct QueueLimits:
        int64_t bytes_max
        size_t messages_max
        double in_flight_s

    cdef cppclass PeerQueue:
        PeerQueue(QueueLimits limits)
        cbool Put(const vector[PeerMessage]& messages, double now)
        size_t DropAll()
        void Open()
        void Close(cbool for_good)
        void Wake()
        cbool empty()
        int64_t bytes()
        size_t TakeDropped()
        void Wait(double timeout_s)
        cbool Take()
        const vector[PeerMessage]& taken() const
        int64_t taken_bytes()
        CResult[vector[PeerPacket]] Packets(const Route& route, int64_t batch_bytes_min)
        void Written(double now)
        void Release()

    cdef cppclass PeerChannel:
        cbool broken()
        void Break()
        void Enqueue(const PeerMessage& message)
        void Flush()
        void BreakIfStuck()

    cdef cppclass FlightChannel(PeerChannel):
        FlightChannel(Route route, shared_ptr[CStreamWriter] writer, shared_ptr[CStreamReader] cancellable)
        void End()

    shared_ptr[CStreamWriter] MetadataWriterOf(const shared_ptr[CRecordBatchWriter]& writer)
    CResult[vector[PeerPacket]] EncodePackets(const Route& route, const vector[PeerMessage]& messages, int64_t batch_bytes_min)
    CResult[vector[PeerMessage]] DecodePacket(const Route& route, const shared_ptr[CBuffer]& metadata, const CRecordBatch* batch,
                                              int64_t entry_bytes_max)
    CStatus ReadPeerMessages(CStreamReader* reader, const Route& route, int64_t entry_bytes_max,
                             vector[PeerMessage]* messages, cbool* is_open)


ctypedef shared_ptr[PeerChannel] ChannelRef

# Borrowed `Replicator` objects, which live as long as their node.
ctypedef vector[PyObject*] Groups


cdef void add_group(Groups* groups, PyObject* group) noexcept nogil:
    if find(groups.begin(), groups.end(), group) == groups.end():
        groups.push_back(group)


cdef EntriesRef entries_of(batch) except *:
    """`batch` has the entry schema, and was checked."""
    cdef shared_ptr[CRecordBatch] rows
    batch_of(batch, &rows)
    return make_shared[OwnedEntries](rows)
