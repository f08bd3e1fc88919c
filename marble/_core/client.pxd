"""What other Cython modules use of a stream of writes: its C++ object, which may be a line of another stream."""
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp cimport bool as cbool
from libcpp.memory cimport shared_ptr
from libcpp.string cimport string
from libcpp.vector cimport vector
from pyarrow.includes.common cimport CStatus
from pyarrow.includes.libarrow cimport CBuffer, CRecordBatch

from marble._core.rows cimport CKeyCodec


cdef extern from "client/pipeline.hpp" nogil:
    cdef cppclass CStreamReader "arrow::flight::MetadataRecordBatchReader":
        pass
    cdef cppclass CStreamWriter "arrow::ipc::RecordBatchWriter":
        pass
    ctypedef class pyarrow._flight._MetadataRecordBatchReader [object MarbleStreamReaderObject, check_size error]:
        cdef shared_ptr[CStreamReader] reader
    ctypedef class pyarrow.lib._CRecordBatchWriter [object MarbleStreamWriterObject, check_size error]:
        cdef shared_ptr[CStreamWriter] writer


cdef extern from "client/pipeline.hpp" namespace "marble" nogil:
    cdef cppclass CCaller "marble::Caller":
        uint64_t index
        cbool answered()
        cbool late()
        void Wait()
        void Leave()

    cdef enum class CEvent "marble::Pipeline::Event":
        kAnswers
        kOpen
        kEnded
        kClosed
        kRests

    cdef cppclass CMessage "marble::Pipeline::Message":
        uint64_t session, sequence
        int64_t bytes
        double deadline
        cbool open
        vector[uint64_t] tickets

    cdef cppclass CAnswer "marble::Pipeline::Answer":
        vector[uint64_t] tickets
        uint64_t index

    cdef cppclass CDebt "marble::Pipeline::Debt":
        cbool any
        double deadline, heard
        int64_t bytes

    int64_t BytesOf(const CRecordBatch& rows)

    cdef cppclass CLineStream "marble::LineStream":
        pass

    cdef cppclass CFailure "marble::Failure":
        int code
        string message, extra
    CFailure Explain(const CStatus& status)

    cdef cppclass CPipeline "marble::Pipeline":
        shared_ptr[CKeyCodec] codec
        int WaitForRoom(int64_t bytes, double slice_s)
        uint64_t Add(shared_ptr[CRecordBatch] rows, int64_t bytes, double deadline, shared_ptr[CCaller] caller)
        shared_ptr[CCaller] NewCaller(double patience_s)
        cbool Abandon(CCaller* caller)
        cbool MaySend()
        int64_t unanswered_bytes()
        void Send()
        CEvent Next()
        vector[CAnswer] TakeAnswers()
        void Attach(shared_ptr[CStreamWriter] writer, shared_ptr[CStreamReader] reader, uint64_t session, uint64_t sequence,
                    int64_t gather_max)
        vector[CMessage] Detach(shared_ptr[CBuffer]* last, CStatus* why, uint64_t* sequence)
        void PutBack(vector[CMessage] messages)
        vector[CMessage] TakeWaiting()
        double FirstDeadline()
        vector[uint64_t] Settle(const CMessage& message, uint64_t index)
        void Pause(double seconds)
        void Close(cbool abort)
        void CancelStream()
        cbool aborted()
        CDebt Owed()
        void AttachTo(shared_ptr[CLineStream] stream, uint64_t line, uint32_t kind, uint32_t group, uint32_t table, uint64_t session, uint64_t sequence,
                      int64_t gather_max)
        void EndLine(cbool refused)
        cbool refused()
        void Renew()
        cbool rests()
        cbool idle()


cdef class Pipeline:
    cdef shared_ptr[CPipeline] core
    cdef dict _futures
    cdef dict _errors
    cdef object shared  # The stream that it is a line of, if it is one.
    cdef uint64_t line
    cdef object _at_end
    cdef object _start
    cdef object _wake
    cdef double _timeout_s
    cdef readonly bint sleeps
    cdef bint _has_sender

    cdef int _abandon(self, uint64_t ticket, CCaller* caller) except -1
    cdef uint64_t _add(self, shared_ptr[CRecordBatch] rows, double timeout_s, shared_ptr[CCaller] caller, future) except 0
    cdef object _write(self, shared_ptr[CRecordBatch] rows, double patience_s)
    cdef int _tell(self, vector[uint64_t]& tickets, uint64_t index) except -1
    cdef int end_line(self, cbool refused) except -1
    cdef int _send(self) except -1
    cdef int tell(self) except -1


cdef int wait_for(CCaller* caller) except -1
cdef int64_t unread_bytes_max() except -1
cdef int send_aside(send) except -1
