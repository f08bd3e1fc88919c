"""Python's side of ``frame_appender.hpp``: where a log's last segment ends, shared by two writers.

Ownership: the descriptor is the log's; it stays open while anybody writes.
Thread safety: all of it; see the header.
"""


cdef extern from "raft/frame_appender.hpp" namespace "marble" nogil:
    cdef cppclass CWrittenFrame "marble::WrittenFrame":
        uint32_t group
        uint64_t first, end, segment, offset, length
        shared_ptr[CBuffer] bytes

    uint64_t ZerosBehind(uint64_t end, uint64_t room, uint64_t nbytes, uint64_t segment_bytes_max)
    CStatus RowsOfFrame(const shared_ptr[CBuffer]& bytes, shared_ptr[CRecordBatch]* rows)

    cdef cppclass CSegmentEnd "marble::SegmentEnd":
        int descriptor
        uint64_t segment, end, chain, file_end, first_frame


    cdef cppclass CWriter "marble::FrameAppender":
        CWriter(uint64_t segment_bytes_max)
        void Lock()
        cbool TryLock()
        void Unlock()
        CSegmentEnd end()
        void set_end(const CSegmentEnd& end)
        CResult[cbool] WriteStates(vector[StateRow] states)
        vector[CWrittenFrame] TakeWritten()
        void WaitForWritten(double seconds)
        void Fail(const string& why)
        string failure()
        void WaitForSpace(cbool wait)
        cbool lacks_space()
        pair[uint64_t, double] TakeSyncs()


cdef CWriter* writer_of(FrameAppender self) noexcept nogil:
    return <CWriter*>self.core.get()


cdef list listed(vector[CWrittenFrame] frames):
    return [(frame.group, frame.first, frame.end, frame.segment, frame.offset, frame.length, wrap_buffer(frame.bytes)) for frame in frames]


def zeros_behind(uint64_t end, uint64_t room, uint64_t nbytes, uint64_t segment_bytes_max):
    return ZerosBehind(end, room, nbytes, segment_bytes_max)


def rows_of_frame(frame):
    """The entries in the bytes of a frame that `FrameAppender.take_written` gave."""
    cdef shared_ptr[CRecordBatch] rows
    raise_status(RowsOfFrame(unwrap_buffer(frame).ValueOrDie(), &rows))
    return wrap_batch(rows)


@cython.final
cdef class FrameAppender:
    """Appends frames of entries to the last segment of a log."""

    def __cinit__(self, uint64_t segment_bytes_max):
        self.core = <shared_ptr[CFrameAppender]&>make_shared[CWriter](segment_bytes_max)

    def __enter__(self):
        """Keep everybody else from writing."""
        if not writer_of(self).TryLock():
            with nogil:
                writer_of(self).Lock()
        return self

    def __exit__(self, *_):
        writer_of(self).Unlock()

    def end(self):
        """Where the segment ends, its chain, and where its file does; while it is entered."""
        cdef CSegmentEnd end = writer_of(self).end()
        return end.end, end.chain, end.file_end

    def set_end(self, int descriptor, uint64_t segment, uint64_t end, uint64_t chain, uint64_t file_end, uint64_t first_frame):
        """Go on there, in the file `descriptor`; -1: there is none. While it is entered."""
        cdef CSegmentEnd place
        place.descriptor, place.segment, place.end, place.chain = descriptor, segment, end, chain
        place.file_end, place.first_frame = file_end, first_frame
        writer_of(self).set_end(place)

    def take_written(self):
        """What was written since the last call, in order: (group, first index, end, segment, offset, length, bytes)."""
        return listed(writer_of(self).TakeWritten())

    def look(self):
        cdef CWriter* writer = writer_of(self)
        cdef vector[CWrittenFrame] frames
        cdef CSegmentEnd end
        with nogil:
            writer.Lock()
            frames, end = writer.TakeWritten(), writer.end()
            writer.Unlock()
        return listed(frames), (end.end, end.chain, end.file_end)

    def write_states(self, states):
        cdef vector[StateRow] rows
        cdef CResult[cbool] written
        for group, state in states.items():
            rows.push_back(StateRow(group, kHardState, state.commit, state.term, state.vote, 0))
        with nogil:
            written = writer_of(self).WriteStates(rows)
        return written.status().ok() and written.ValueOrDie()

    def wait_for_written(self, double seconds):
        """Wait until `take_written` has something to give, or `failure` says why nothing comes; for `seconds` at most."""
        with nogil:
            writer_of(self).WaitForWritten(seconds)

    def fail(self, str why):
        """Let nothing be written from now on. The first reason stays."""
        writer_of(self).Fail(why.encode("utf-8", "replace"))

    @property
    def failure(self):
        """Why nothing can be written any more; empty if that is not so."""
        return writer_of(self).failure().decode("utf-8", "replace")

    def wait_for_space(self, bint wait):
        """Whether a write waits from now on while the disk is full, instead of failing."""
        writer_of(self).WaitForSpace(wait)

    @property
    def lacks_space(self):
        """Whether a write waits for that."""
        return writer_of(self).lacks_space()

    def take_syncs(self):
        """How many syncs there were since the last call, and how long they took in all, in seconds."""
        cdef pair[uint64_t, double] syncs = writer_of(self).TakeSyncs()
        return syncs.first, syncs.second
