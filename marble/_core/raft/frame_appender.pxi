"""Binds ``frame_appender.hpp``, the log's writer, and lets it write to a file that is implemented in Python.

Ownership: the appender owns the file that it is given, and closes it.
Thread safety: see the header. An injected file is called with the GIL, on the thread that writes.
"""


cdef extern from "raft/segment_file.hpp" nogil:
    cdef struct iovec:
        void* iov_base
        size_t iov_len

    cdef cppclass CSegmentFile "marble::SegmentFile":
        pass

    cdef cppclass CSystemSegmentFile "marble::SystemSegmentFile"(CSegmentFile):
        CSystemSegmentFile(int descriptor)


cdef extern from "raft/frame_appender.hpp" namespace "marble" nogil:
    cdef cppclass CWrittenFrame "marble::WrittenFrame":
        uint32_t group
        uint64_t first, end, first_term, last_term, segment, offset, length
        int64_t row
        size_t source
        shared_ptr[CBuffer] bytes

    cdef struct CLogEnd "marble::LogEnd":
        uint64_t segment, offset, chain

    cdef cppclass CEntryRunToWrite "marble::EntryRun":
        shared_ptr[OwnedEntries] rows

    cdef enum class COutcome "marble::FrameAppender::Outcome":
        kWritten, kFull, kNoSpace

    uint64_t ZerosBehind(uint64_t end, uint64_t room, uint64_t nbytes, uint64_t segment_bytes_max)
    CStatus RowsOfFrame(const shared_ptr[CBuffer]& bytes, shared_ptr[CRecordBatch]* rows)

    cdef cppclass CWriter "marble::FrameAppender":
        CWriter(uint64_t segment_bytes_max, int64_t frame_bytes_max)
        CResult[COutcome] Write(const vector[CEntryRunToWrite]& runs, cbool waits)
        CResult[cbool] WriteStates(vector[StateRow] states)
        vector[CWrittenFrame] TakeWritten()
        void Fail(const string& why)
        string failure()
        int error_number()
        void WaitForSpace(cbool wait)
        cbool lacks_space()
        pair[uint64_t, double] TakeSyncs()
        void Lock()
        cbool TryLock()
        void Unlock()
        CLogEnd end()
        uint64_t room()
        cbool begun()
        CStatus Open(unique_ptr[CSegmentFile] file, const CLogEnd& end, uint64_t opening)
        CStatus Create(unique_ptr[CSegmentFile] file, const string& format, uint64_t segment, uint64_t chain,
                       const vector[StateRow]& base)
        void Close()
        CResult[cbool] WriteLocked(const vector[StateRow]& states, const vector[Entries]& ranges, vector[CWrittenFrame]* written)


cdef int64_t call_injected(void* appender, str method, tuple arguments) noexcept:
    """Calls the injected file. An exception cannot pass through C++, so it is kept for `FrameAppender.raise_failure`."""
    cdef FrameAppender owner = <FrameAppender>appender
    try:
        result = getattr(owner.injected, method)(*arguments)
    except BaseException as error:
        owner.injected_error = error
        return -(error.errno if isinstance(error, OSError) and error.errno else EIO)
    return result or 0


cdef cppclass InjectedSegmentFile(CSegmentFile):
    void* appender  # Not a reference: the appender owns this object.

    int64_t Write(const iovec* parts, int count, uint64_t offset) noexcept with gil:
        copies = []
        for i in range(count):
            copies.append(PyBytes_FromStringAndSize(<const char*>parts[i].iov_base, parts[i].iov_len))
        return call_injected(this.appender, "write", (copies, offset))

    int64_t Truncate(uint64_t size) noexcept with gil:
        return call_injected(this.appender, "truncate", (size,))

    int64_t Sync() noexcept with gil:
        return call_injected(this.appender, "sync", ())

    int64_t Size() noexcept with gil:
        return call_injected(this.appender, "size", ())

    string Describe(int number) noexcept with gil:
        error = (<FrameAppender>this.appender).injected_error
        return f"{type(error).__name__}: {error}".encode("utf-8", "replace")


cdef CWriter* writer_of(FrameAppender self) noexcept nogil:
    return <CWriter*>self.core.get()


cdef CSegmentFile* segment_file(FrameAppender owner, file) except NULL:
    cdef InjectedSegmentFile* injected
    if isinstance(file, int):
        return new CSystemSegmentFile(file)
    injected = new InjectedSegmentFile()
    injected.appender = <void*>owner
    owner.injected = file
    return injected


cdef tuple place_of(const CWrittenFrame& frame):
    return frame.first, frame.end, frame.segment, frame.offset, frame.length, frame.row


def zeros_behind(uint64_t end, uint64_t room, uint64_t nbytes, uint64_t segment_bytes_max):
    return ZerosBehind(end, room, nbytes, segment_bytes_max)


def rows_of_frame(frame):
    cdef shared_ptr[CRecordBatch] rows
    raise_status(RowsOfFrame(unwrap_buffer(frame).ValueOrDie(), &rows))
    return wrap_batch(rows)


@cython.final
cdef class FrameAppender:
    def __cinit__(self, uint64_t segment_bytes_max, int64_t frame_bytes_max):
        self.core = <shared_ptr[CFrameAppender]&>make_shared[CWriter](segment_bytes_max, frame_bytes_max)

    def __enter__(self):
        if not writer_of(self).TryLock():
            with nogil:
                writer_of(self).Lock()
        return self

    def __exit__(self, *_):
        writer_of(self).Unlock()

    def open(self, file, uint64_t segment, uint64_t offset, uint64_t chain, uint64_t opening):
        cdef unique_ptr[CSegmentFile] opened
        opened.reset(segment_file(self, file))
        if not writer_of(self).Open(move(opened), CLogEnd(segment, offset, chain), opening).ok():
            self.raise_failure()

    def create(self, file, str version, uint64_t segment, uint64_t chain, hard_states, snapshots):
        cdef unique_ptr[CSegmentFile] opened
        opened.reset(segment_file(self, file))
        cdef vector[StateRow] base = state_rows(hard_states, snapshots)
        cdef string text = version.encode()
        cdef CStatus status
        with nogil:
            status = writer_of(self).Create(move(opened), text, segment, chain, base)
        if not status.ok():
            self.raise_failure()

    def close(self):
        with nogil:
            writer_of(self).Close()

    def end(self):
        cdef CLogEnd end = writer_of(self).end()
        return end.segment, end.offset, end.chain

    @property
    def room(self):
        return writer_of(self).room()

    @property
    def begun(self):
        return writer_of(self).begun()

    def write_locked(self, hard_states, snapshots, ranges):
        cdef vector[shared_ptr[CRecordBatch]] held
        cdef vector[StateRow] states = state_rows(hard_states, snapshots)
        cdef vector[Entries] rows = entry_ranges(ranges, &held)
        cdef vector[CWrittenFrame] frames
        cdef CResult[cbool] written
        with nogil:
            written = writer_of(self).WriteLocked(states, rows, &frames)
        if not written.ok():
            self.raise_failure()
        if not written.ValueOrDie():
            return None
        return [(frame.source, place_of(frame), wrap_buffer(frame.bytes)) for frame in frames]

    def write_entries(self, batches):
        cdef vector[CEntryRunToWrite] runs
        cdef CResult[COutcome] outcome
        for batch in batches:
            runs.resize(runs.size() + 1)
            runs[runs.size() - 1].rows = open_batch(batch)
        with nogil:
            outcome = writer_of(self).Write(runs, True)
        if not outcome.ok():
            self.raise_failure()
        return outcome.ValueOrDie() == COutcome.kWritten

    def write_states(self, hard_states):
        cdef vector[StateRow] rows = state_rows(hard_states, ())
        cdef CResult[cbool] written
        with nogil:
            written = writer_of(self).WriteStates(rows)
        if not written.ok():
            self.raise_failure()
        return written.ValueOrDie()

    def take_written(self, by_group):
        cdef vector[CWrittenFrame] frames = writer_of(self).TakeWritten()
        for frame in frames:
            by_group[frame.group].append((place_of(frame), frame.first_term, frame.last_term, wrap_buffer(frame.bytes)))

    def durable_end(self):
        cdef CWriter* writer = writer_of(self)
        cdef CLogEnd end
        with nogil:
            writer.Lock()
            end = writer.end()
            writer.Unlock()
        return end.segment, end.offset, end.chain

    def fail(self, str why):
        writer_of(self).Fail(why.encode("utf-8", "replace"))

    @property
    def failure(self):
        return writer_of(self).failure().decode("utf-8", "replace")

    def raise_failure(self):
        cdef int number = writer_of(self).error_number()
        if number:
            raise self.injected_error or OSError(number, self.failure)
        if self.failure:
            raise InvariantError(self.failure)

    def wait_for_space(self, bint wait):
        writer_of(self).WaitForSpace(wait)

    @property
    def lacks_space(self):
        return writer_of(self).lacks_space()

    def take_syncs(self):
        cdef pair[uint64_t, double] syncs = writer_of(self).TakeSyncs()
        return syncs.first, syncs.second
