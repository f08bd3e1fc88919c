"""How threads wait for a stream, and how those that must not block get their sending done."""

cdef extern from "pthread.h" nogil:
    ctypedef unsigned long pthread_t
    pthread_t pthread_self()
    int pthread_setname_np(pthread_t thread, const char* name)


cdef extern from "client/call_stream.hpp" nogil:
    cdef cppclass CStreamReader "arrow::flight::MetadataRecordBatchReader":
        pass

    cdef cppclass CStreamWriter "arrow::ipc::RecordBatchWriter":
        pass

    ctypedef class pyarrow._flight._MetadataRecordBatchReader [object MarbleStreamReaderObject, check_size error]:
        cdef shared_ptr[CStreamReader] reader

    ctypedef class pyarrow.lib._CRecordBatchWriter [object MarbleStreamWriterObject, check_size error]:
        cdef shared_ptr[CStreamWriter] writer


cdef extern from "client/call_stream.hpp" namespace "marble" nogil:
    const int kNeverBlocks

    cdef cppclass CCaller "marble::Caller":
        cbool answered()
        cbool late()
        void Wait()
        void Leave()

    cdef cppclass CFailure "marble::Failure":
        int code
        string message, extra

    CFailure Explain(const CStatus& status)


# Any connection takes this much without making its sender wait, even if the other end is gone.
cdef int64_t UNREAD_BYTES_MAX = 32 << 10

# By the codes of Flight's statuses (arrow::flight::FlightStatusCode).
cdef tuple FLIGHT_ERRORS = (
    fl.FlightInternalError,
    fl.FlightTimedOutError,
    fl.FlightCancelledError,
    fl.FlightUnauthenticatedError,
    fl.FlightUnauthorizedError,
    fl.FlightUnavailableError,
    fl.FlightServerError,
)


cdef object error_of(const CStatus& status):
    """What pyarrow would raise for `status`; None if it is no error."""
    if status.ok():
        return None
    cdef CFailure failure = Explain(status)
    message = failure.message.decode("utf-8", "replace")
    if failure.code >= 0:
        return FLIGHT_ERRORS[failure.code](message, failure.extra)
    return OSError(message) if failure.code == -1 else pa.ArrowException(message)


cdef int wait_for(CCaller* caller) except -1:
    """Whether `caller` has its answer in time. It waits no more after this."""
    try:
        while not caller.answered():
            PyErr_CheckSignals()
            if caller.late():
                return 0
            with nogil:
                caller.Wait()
        return 1
    finally:
        caller.Leave()


cdef int64_t unread_bytes_max() except -1:
    """How much may be unanswered when this thread sends, if it runs an event loop and so must not wait; else 0."""
    # A program that uses no asyncio is spared its import.
    running = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return 0 if running is None or running() is None else UNREAD_BYTES_MAX


cdef int send_aside(send) except -1:
    """Has a thread call `send`. Unlike `threading`, this waits for no start, and Ctrl-C cannot cut it short."""
    try:
        start_new_thread(_send_as_named, (send,))
    except RuntimeError:
        send()
    return 0


def _send_as_named(send):
    pthread_setname_np(pthread_self(), "marble-send")
    send()
