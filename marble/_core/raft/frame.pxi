"""Frames: the sealed units of which a log segment is made, and the loops over the rows in them.

Layout of a frame (all of it is one encapsulated Arrow IPC message; docs/reference/file-formats.md has the bytes)::

    FF FF FF FF | int32 metadata length | flatbuffer, padded | body of a record batch, each buffer padded
    '------------------- a multiple of 64 bytes -------------'--- a multiple of 64 bytes (none in a header) ---'

The flatbuffer carries the metadata key ``marble.seal``: ``marble-seal:`` and six numbers of 16 lower-case hex digits:
length, segment, position, synced, chain, checksum. The checksum is XXH3-64 of the whole frame with its own digits as '0'.

Ownership: `encode_frame` copies rows once, into one buffer of which both the frame and the batch it returns are slices.
`copy_frame` and `decode_frame` put the frame into memory of its own (64-byte aligned, so that payloads decode in place).
Thread safety: pure functions, and a gatherer for one thread; the GIL is released while rows are copied and bytes are hashed.

Invariants:

1. Nothing of a frame but its prefix and its seal is interpreted before the checksum was found right.
2. No function reads beyond the buffer it is given, whatever the bytes say.
3. Every frame is a multiple of 64 bytes, and so is the offset of every payload buffer in it.
4. A batch that `check_entries` accepted can be encoded; nothing else is handed to `encode_frame`.
"""


cdef extern from "raft/frame.hpp" namespace "marble" nogil:
    const int64_t kAlignment
    const int64_t kMetadataBytesMax
    const int64_t kSealBytes
    const int64_t kFrameOverheadBytesMax
    const int64_t kFrameRowBytesMax

    cdef cppclass CSeal "marble::Seal":
        uint64_t length, segment, position, synced, chain, checksum
        int64_t metadata_bytes

    const uint8_t kHardState
    const uint8_t kSnapshot

    cdef struct StateRow:
        uint32_t group
        uint8_t kind
        uint64_t index, term, session, sequence

    cdef cppclass EntryColumns(Entries):
        const char* Open(const CRecordBatch& batch)

    cdef cppclass CRun "marble::FrameRun":
        uint32_t group
        uint8_t state
        int64_t row, end

    CStatus EncodeHeader(const string& format, CSeal* seal, shared_ptr[CBuffer]* out)
    CStatus EncodeFrame(const vector[StateRow]& states, const vector[Entries]& ranges, CSeal* seal,
                        shared_ptr[CBuffer]* out, shared_ptr[CRecordBatch]* out_batch)
    int64_t CheckFrame(const uint8_t* frame, int64_t available, uint64_t segment, uint64_t position, int64_t bytes_max,
                       CSeal* seal) noexcept
    CStatus CopyFrame(const uint8_t* frame, int64_t length, shared_ptr[CBuffer]* out)
    CResult[shared_ptr[OwnedEntries]] OpenFrame(const shared_ptr[CBuffer]& frame)
    void FindRuns(const EntryColumns& columns, vector[CRun]* runs)
    const char* CheckEntries(const Entries& columns, uint32_t group, int64_t row, int64_t end) noexcept


FRAME_ALIGNMENT = kAlignment
FRAME_METADATA_BYTES_MAX = kMetadataBytesMax
SEAL_MAGIC = b"marble-seal:"
SEAL_BYTES = kSealBytes
FRAME_OVERHEAD_BYTES_MAX = kFrameOverheadBytesMax
FRAME_ROW_BYTES_MAX = kFrameRowBytesMax


@cython.final
cdef class Seal:
    """What a sound frame says of itself."""

    cdef readonly uint64_t length, segment, position, synced, chain, checksum
    cdef readonly int64_t metadata_bytes

    def __repr__(self):
        return (
            f"Seal(length={self.length}, segment={self.segment}, position={self.position}, synced={self.synced}, "
            f"chain={self.chain:016x}, checksum={self.checksum:016x})"
        )


cdef shared_ptr[CRecordBatch] unwrap(batch) except *:
    cdef CResult[shared_ptr[CRecordBatch]] result = unwrap_batch(batch)
    if not result.ok():
        raise TypeError(f"expected a pyarrow.RecordBatch, got {type(batch).__name__}")
    return result.ValueOrDie()


cdef int raise_unless_encoded(const CStatus& status) except -1:
    if not status.ok():
        raise InvariantError(f"a frame cannot be made: {status.ToString().decode(errors='replace')}")
    return 0


cdef int raise_unless_read(const CStatus& status) except -1:
    """A lack of memory must not pass for damage."""
    if status.IsOutOfMemory():
        raise MemoryError(status.ToString().decode(errors="replace"))
    if not status.ok():
        raise InvariantError(f"entries cannot be read: {status.ToString().decode(errors='replace')}")
    return 0


def encode_header(str version, uint64_t segment, uint64_t chain):
    cdef CSeal seal
    cdef shared_ptr[CBuffer] out
    cdef string text = version.encode()
    seal.segment, seal.position, seal.synced, seal.chain = segment, 0, 0, chain
    raise_unless_encoded(EncodeHeader(text, &seal, &out))
    return wrap_buffer(out), seal.checksum


cdef vector[StateRow] state_rows(hard_states, snapshots) except *:
    cdef vector[StateRow] rows
    for group, term, vote, commit in hard_states:
        rows.push_back(StateRow(group, kHardState, commit, term, vote, 0))
    for group, index, term, last in snapshots:
        rows.push_back(StateRow(group, kSnapshot, index, term, 0, last))
    return rows


cdef vector[Entries] entry_ranges(ranges, vector[shared_ptr[CRecordBatch]]* held) except *:
    """The result points into the batches that are added to `held`."""
    cdef vector[Entries] rows
    for batch, row, end in ranges:
        held.push_back(unwrap(batch))
        if not 0 <= row < end <= held.back().get().num_rows():
            raise InvariantError(f"rows {row} to {end} of a batch of {batch.num_rows}")
        rows.push_back(Entries.Of(held.back().get()[0]).Slice(row, end - row))
    return rows


def encode_frame(list hard_states, list ranges, uint64_t segment, uint64_t position, uint64_t synced, uint64_t chain,
                 snapshots=()):
    cdef vector[shared_ptr[CRecordBatch]] held
    cdef vector[StateRow] states = state_rows(hard_states, snapshots)
    cdef vector[Entries] rows = entry_ranges(ranges, &held)
    cdef CSeal seal
    cdef shared_ptr[CBuffer] out
    cdef shared_ptr[CRecordBatch] out_batch
    seal.segment, seal.position, seal.synced, seal.chain = segment, position, synced, chain
    raise_unless_encoded(EncodeFrame(states, rows, &seal, &out, &out_batch))
    return wrap_buffer(out), wrap_batch(out_batch), seal.checksum


cdef class _View:
    """A buffer held for the length of a call."""

    cdef Py_buffer view

    def __cinit__(self, data):
        PyObject_GetBuffer(data, &self.view, PyBUF_SIMPLE)

    def __dealloc__(self):
        PyBuffer_Release(&self.view)


def check_frame(data, int64_t offset, uint64_t segment, uint64_t position, int64_t bytes_max):
    cdef _View held = _View(data)
    cdef CSeal found
    cdef Seal seal
    cdef int64_t verdict
    cdef int64_t available = held.view.len - offset
    if offset < 0 or available < 0:
        raise IndexError(f"offset {offset} of {held.view.len} bytes")
    cdef PyThreadState* released = release_gil(min(available, bytes_max))
    verdict = CheckFrame(<const uint8_t*>held.view.buf + offset, available, segment, position, bytes_max, &found)
    take_gil(released)
    if verdict > 0:
        return verdict
    if verdict < 0:
        return 0
    seal = Seal.__new__(Seal)
    seal.length, seal.segment, seal.position = found.length, found.segment, found.position
    seal.synced, seal.chain, seal.checksum = found.synced, found.chain, found.checksum
    seal.metadata_bytes = found.metadata_bytes
    return seal


def copy_frame(data, int64_t offset, Seal seal not None):
    cdef _View held = _View(data)
    cdef int64_t length = <int64_t>seal.length
    cdef shared_ptr[CBuffer] out
    if offset < 0 or length > held.view.len - offset or not 0 < seal.metadata_bytes <= length:
        raise IndexError(f"a frame of {length} bytes at {offset} of {held.view.len}")
    cdef PyThreadState* released = release_gil(length)
    cdef CStatus copied = CopyFrame(<const uint8_t*>held.view.buf + offset, length, &out)
    take_gil(released)
    raise_unless_read(copied)
    return wrap_buffer(out)


def decode_frame(data, int64_t offset, Seal seal not None):
    return wrap_batch(open_frame(copy_frame(data, offset, seal)).get().Batch())


cdef shared_ptr[OwnedEntries] open_frame(buffer) except *:
    cdef CResult[shared_ptr[OwnedEntries]] result = OpenFrame(unwrap_buffer(buffer).ValueOrDie())
    if not result.ok():
        raise CorruptionError(f"a sound frame holds no batch: {result.status().ToString().decode(errors='replace')}")
    return result.ValueOrDie()


cdef int open_columns(const shared_ptr[CRecordBatch]& batch, EntryColumns* columns) except -1:
    cdef const char* problem
    cdef PyThreadState* released = release_gil(batch.get().num_rows() * 4)
    problem = columns.Open(batch.get()[0])
    take_gil(released)
    if problem != NULL:
        raise InvariantError(f"not a batch of entries: {problem.decode()}")
    return 0


def check_entries(batch, uint32_t group):
    cdef shared_ptr[CRecordBatch] rows = unwrap(batch)
    cdef EntryColumns columns
    cdef const char* problem
    open_columns(rows, &columns)
    if columns.rows == 0:
        raise InvariantError("no entries")
    cdef int64_t largest = 0, i
    cdef PyThreadState* released = release_gil(columns.rows * 32)
    problem = CheckEntries(columns, group, 0, columns.rows)
    for i in range(columns.rows):
        largest = max(largest, <int64_t>(columns.offsets[i + 1] - columns.offsets[i]))
    take_gil(released)
    if problem != NULL:
        raise InvariantError(f"entries of group {group}: {problem.decode()}")
    cdef int64_t last = columns.rows - 1
    return columns.index[0], columns.term[0], columns.term[last], <int64_t>(columns.offsets[last + 1] - columns.offsets[0]), largest


def frame_runs(batch):
    cdef shared_ptr[CRecordBatch] rows = unwrap(batch)
    cdef EntryColumns columns
    cdef vector[CRun] found
    cdef CRun run
    cdef const char* problem
    open_columns(rows, &columns)
    cdef PyThreadState* released = release_gil(columns.rows * 16)
    FindRuns(columns, &found)
    take_gil(released)
    result = []
    for run in found:
        if run.state:
            result.append((run.group, run.state, run.row, run.end, columns.index[run.row]))
            continue
        problem = CheckEntries(columns, run.group, run.row, run.end)
        if problem != NULL:
            raise CorruptionError(f"entries of group {run.group}: {problem.decode()}")
        result.append((run.group, 0, run.row, run.end, columns.index[run.row]))
    return result


def terms_and_sizes(batch, int64_t row, int64_t end):
    cdef shared_ptr[CRecordBatch] rows = unwrap(batch)
    cdef EntryColumns columns
    cdef int64_t i
    open_columns(rows, &columns)
    if not 0 <= row < end <= columns.rows:
        raise IndexError(f"rows {row} to {end} of {columns.rows}")
    cdef bytes terms = PyBytes_FromStringAndSize(<const char*>(columns.term + row), (end - row) * 8)
    cdef bytes sizes = PyBytes_FromStringAndSize(NULL, (end - row) * 8)
    cdef uint64_t* out = <uint64_t*><char*>sizes
    cdef PyThreadState* released = release_gil((end - row) * 8)
    for i in range(row, end):
        out[i - row] = <uint64_t>(columns.offsets[i + 1] - columns.offsets[i])
    take_gil(released)
    return terms, sizes


cdef int64_t clipped_end(const Entries& columns, int64_t row, int64_t end, int64_t bytes_max) noexcept:
    cdef int64_t limit = columns.offsets[row] + min(max(bytes_max, 0), INT64_MAX - columns.offsets[row])
    cdef int64_t low = row + 1, high = end, middle
    while low < high:
        middle = (low + high + 1) // 2
        if columns.offsets[middle] <= limit:
            low = middle
        else:
            high = middle - 1
    return low


@cython.final
cdef class EntryGatherer:
    cdef readonly uint64_t end
    cdef readonly bint full
    cdef uint32_t group
    cdef int64_t nbytes, bytes_max
    cdef vector[shared_ptr[OwnedEntries]] sources
    cdef vector[Entries] parts

    def __init__(self, uint32_t group, uint64_t first, int64_t bytes_max):
        self.group, self.end, self.bytes_max = group, first, bytes_max

    def add(self, source, int64_t row, int64_t count):
        cdef shared_ptr[OwnedEntries] owned = open_frame(source) if is_buffer(source) else open_batch(source)
        cdef Entries* rows = owned.get()
        if row < 0 or not 0 < count <= rows.rows - row:
            raise InvariantError("fewer entries")
        cdef int64_t stop = clipped_end(rows[0], row, row + count, self.bytes_max - self.nbytes)
        cdef const char* problem = CheckEntries(rows[0], self.group, row, stop)
        if problem != NULL:
            raise InvariantError(f"entries of group {self.group}: {problem.decode()}")
        if rows.index[row] != self.end:
            raise InvariantError("entries of other indexes")
        cdef int64_t nbytes = self.nbytes + rows.offsets[stop] - rows.offsets[row]
        self.full = nbytes >= self.bytes_max or stop < row + count
        if nbytes <= self.bytes_max or self.parts.empty():
            self.sources.push_back(owned)
            self.parts.push_back(rows.Slice(row, stop - row))
            self.nbytes = nbytes
            self.end += stop - row

    def batch(self):
        cdef OwnedEntries* only
        cdef shared_ptr[CRecordBatch] rows
        if self.parts.size() == 1:
            only = self.sources[0].get()
            rows = only.Batch()
            if self.parts[0].rows < only.rows:
                rows = rows.get().Slice(self.parts[0].index - only.index, self.parts[0].rows)
            return wrap_batch(rows)
        cdef PyThreadState* released = release_gil(self.nbytes)
        cdef CResult[shared_ptr[OwnedEntries]] joined = JoinEntries(self.parts)
        take_gil(released)
        raise_unless_read(joined.status())
        return wrap_batch(joined.ValueOrDie().get().Batch())


cdef shared_ptr[OwnedEntries] open_batch(batch) except *:
    cdef shared_ptr[CRecordBatch] rows = unwrap(batch)
    cdef EntryColumns columns
    open_columns(rows, &columns)
    return make_shared[OwnedEntries](rows)
