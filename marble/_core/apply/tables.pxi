"""Bindings of the kernels that change one table: ``writable_table.hpp``, ``operations.hpp`` and what they include."""


cdef extern from "apply/operations.hpp" namespace "marble" nogil:
    const uint8_t kWrite, kDelete, kDeleteRange, kTransaction, kConditional, kAdjustment, kJoint, kExpire, kAdd, kOpenSession, kCloseSession
    const uint32_t kLeases

    cdef cppclass CChangePart "marble::ChangePart":
        uint8_t kind
        uint32_t table
        shared_ptr[CBuffer] payload
        vector[string] columns
        uint64_t since
        cbool is_condition() noexcept

    cdef cppclass CKeyRange "marble::KeyRange":
        string lower
        optional[string] upper

    cdef cppclass CRefusal "marble::Refusal":
        const char* code
        int column
        uint64_t number
        shared_ptr[CRecordBatch] given, stored
        string text

    cdef cppclass CStagedCommit "marble::StagedCommit":
        uint32_t origin
        uint64_t begin, commit

    cdef cppclass CEntryContext "marble::EntryContext":
        uint64_t index, time_us, dated_from
        cbool dry_run, owns_locks, holds_gil
        int64_t kept_bytes
        CRefusal refusal
        vector[CStagedCommit] staged_commits
        CStatus Refuse(CRefusal why) except +
        void CountWork(int64_t nbytes) noexcept
        void AcquireGil() noexcept

    cdef cppclass CStoredFile "marble::StoredFile":
        shared_ptr[CTableFile] file
        CStatus corruption
        size_t run
        string name, first_key, last_key
        int64_t rows
        uint64_t last_index
        optional[int64_t] ttl_min, ttl_max

    cdef cppclass CLowerLayers "marble::LowerLayers":
        vector[shared_ptr[CState]] frozen
        vector[CStoredFile] files
        void Seal() except +

    cdef cppclass CRowLocks "marble::RowLocks":
        void Clear() noexcept
        void Set(const vector[string]& keys, cbool locked) except +
        void Set(const CKeyRange& keys, cbool locked) except +

    cdef cppclass CIndexedRows "marble::IndexedRows":
        shared_ptr[CRecordBatch] rows
        shared_ptr[CBuffer] indexes
        uint32_t table

    cdef cppclass CTakenNotes "marble::TakenNotes":
        vector[uint64_t] idle
        vector[pair[uint64_t, uint64_t]] late
        uint64_t lost_before
        vector[CIndexedRows] sums, before

    cdef cppclass COutcomeNotes "marble::OutcomeNotes":
        uint64_t noted_until
        cbool empty() noexcept
        int64_t bytes() noexcept
        void AddIdle(uint64_t index) except +
        void AddLate(uint64_t index, uint64_t time_us) except +
        CStatus Take(CTakenNotes* out) noexcept

    cdef cppclass CGrant "marble::LeaseTable::Grant":
        uint64_t token, until_us

    cdef cppclass CLeaseTable "marble::LeaseTable":
        CPlainTable table
        unordered_map[string, CGrant] grants
        CStatus Check(const CChangePart& part, CEntryContext* context) noexcept

    cdef cppclass CSecondaryIndex "marble::SecondaryIndex":
        shared_ptr[CMemtable] entries
        vector[int] columns

    cdef cppclass CPreviousSchema "marble::PreviousSchema":
        CPlainTable table
        CColumnMapping mapping

    cdef cppclass CWritableTable "marble::WritableTable":
        CPlainTable table
        uint32_t origin
        unordered_map[uint32_t, CPreviousSchema] previous
        shared_ptr[CSchema] nullable_schema
        shared_ptr[CRecordBatch] defaults
        optional[CKeyRange] readable
        vector[pair[int, int64_t]] integer_limits
        cbool keeps_before
        int64_t before_bytes_max, range_bytes_max, index_room, watermark_us
        CRowLocks locks
        shared_ptr[CMemtable] memtable
        vector[CSecondaryIndex] indexes
        vector[string] dropped
        void SetLayers(shared_ptr[CLowerLayers] layers) noexcept
        int64_t memory_bytes() noexcept
        void SetMemoryBytes(int64_t nbytes) noexcept
        void CountIn(shared_ptr[atomic[int64_t]] total) noexcept
        cbool Open() noexcept
        cbool changed() noexcept
        CStatus Close(COutcomeNotes* notes) noexcept
        cbool Begin() noexcept
        void Commit() noexcept
        void Rollback() noexcept

    const int64_t kJoinBytesMax
    CStatus Damaged(const string& file, uint64_t offset, const string& problem) except +
    CStatus KeysOfPart(const CChangePart& part, const CPlainTable& table, vector[string]* keys, vector[CKeyRange]* ranges) noexcept
    CStatus ReadParts(uint8_t kind, uint32_t table, shared_ptr[CBuffer] payload, CEntryContext* context, vector[CChangePart]* parts) noexcept
    CStatus ExecutePart(const CChangePart& part, CWritableTable* table, CEntryContext* context, int64_t* rows) noexcept
    CStatus CheckPreparable(const CChangePart& part, const CWritableTable& table, CEntryContext* context) noexcept
    cbool LocksWholeTables(const vector[CChangePart]& parts) except +
    CStatus PurgeFrom(const string& lower, CWritableTable* table, CEntryContext* context) noexcept
    CStatus MergeAgain(
        const CPlainTable& table, const CRecordBatch& stored, const CRecordBatch& written, CEntryContext* context,
        shared_ptr[CRecordBatch]* out) noexcept
    cbool IsRefusal(const CStatus& status) noexcept


Refusal = namedtuple("Refusal", "code column number given stored text", defaults=(-1, 0, None, None, ""))


cdef object take_refusal(CRefusal* refusal):
    given = None if refusal.given.get() == NULL else wrap_batch(refusal.given)
    stored = None if refusal.stored.get() == NULL else wrap_batch(refusal.stored)
    refusal.given.reset()
    refusal.stored.reset()
    return Refusal(refusal.code.decode(), refusal.column, refusal.number, given, stored, refusal.text.decode())


cdef CKeyRange key_range(bytes lower, bytes upper) except *:
    cdef CKeyRange keys
    keys.lower = lower
    if upper is not None:
        keys.upper = <string>upper
    return keys


cdef list ranges_of(vector[CKeyRange]& ranges):
    return [(each.lower, each.upper.value() if each.upper.has_value() else None) for each in ranges]


cdef CStoredFile stored_file(file, size_t run) except *:
    cdef CStoredFile stored
    stored.name, stored.run, stored.first_key, stored.last_key = file.name.encode(), run, file.first_key, file.last_key
    stored.rows, stored.last_index = file.rows - file.tombstones, file.last_index
    if file.ttl_min is not None:
        stored.ttl_min = <int64_t>file.ttl_min
    if file.ttl_max is not None:
        stored.ttl_max = <int64_t>file.ttl_max
    if (error := file.damage) is None:
        stored.file = (<SSTable?>file.table).file
    else:
        stored.corruption = Damaged(str(error.path or "").encode(), error.offset or 0, error.problem.encode())
    return stored


ctypedef shared_ptr[CWritableTable] TableRef


@cython.final
cdef class TableWriter:
    cdef TableRef core

    def __cinit__(self):
        self.core = make_shared[CWritableTable]()

    def define(self, PlainTable table not None, uint32_t origin, defaults, *, readable, integer_limits, before_limits):
        cdef CWritableTable* core = self.core.get()
        core.table, core.origin, core.integer_limits = table.core, origin, integer_limits
        batch_of(defaults, &core.defaults)
        core.nullable_schema = core.defaults.get().schema()
        core.readable.reset()
        if readable is not None:
            core.readable = key_range(readable[0], readable[1])
        core.keeps_before = before_limits is not None
        core.before_bytes_max, core.range_bytes_max = before_limits or (0, 0)

    def add_previous(self, PlainTable table not None, places, defaults):
        cdef CPreviousSchema previous
        previous.table, previous.mapping.from_places = table.core, places
        batch_of(defaults, &previous.mapping.defaults)
        self.core.get().previous[table.core.id] = previous

    def set_memtable(self, Memtable memtable not None, indexes, int64_t index_room):
        cdef CWritableTable* core = self.core.get()
        cdef CSecondaryIndex index
        core.memtable, core.index_room = memtable.table, index_room
        core.indexes.clear()
        for entries, columns in indexes:
            index.entries, index.columns = (<Memtable?>entries).table, columns
            core.indexes.push_back(index)

    def set_layers(self, frozen, runs):
        cdef shared_ptr[CLowerLayers] layers = make_shared[CLowerLayers]()
        for snapshot in frozen:
            layers.get().frozen.push_back((<Snapshot?>snapshot).state)
        for number, run in enumerate(runs):
            for file in run:
                layers.get().files.push_back(stored_file(file, number))
        layers.get().Seal()
        self.core.get().SetLayers(layers)

    @property
    def memory_bytes(self):
        return self.core.get().memory_bytes()

    @memory_bytes.setter
    def memory_bytes(self, int64_t nbytes):
        self.core.get().SetMemoryBytes(nbytes)

    @property
    def watermark_us(self):
        return self.core.get().watermark_us

    @watermark_us.setter
    def watermark_us(self, int64_t time_us):
        self.core.get().watermark_us = time_us


def keys_of_parts(uint8_t kind, uint32_t table, payload, find):
    cdef vector[CChangePart] parts
    cdef CEntryContext context
    cdef vector[string] keys
    cdef vector[CKeyRange] ranges
    cdef PlainTable written
    cdef PyThreadState* released
    cdef CStatus status = ReadParts(kind, table, unwrap_buffer(payload).ValueOrDie(), &context, &parts)
    found = []
    for part in parts:
        written = <PlainTable?>find(part.table)
        keys.clear()
        ranges.clear()
        released = release_gil(part.payload.get().size())
        status = KeysOfPart(part, written.core, &keys, &ranges)
        take_gil(released)
        if not status.ok():
            break
        found.append((part.table, keys, ranges_of(ranges)))
    if not status.ok() and not status.IsOutOfMemory():
        raise UsageError("an entry's payload is malformed")
    raise_status(status)
    return found


def merge_rows(PlainTable table not None, stored, written):
    cdef shared_ptr[CRecordBatch] stored_rows, written_rows, merged
    cdef CEntryContext context
    batch_of(stored, &stored_rows)
    batch_of(written, &written_rows)
    cdef PyThreadState* released = release_gil(TotalBufferSize(written_rows.get()[0]))
    cdef CStatus status = MergeAgain(table.core, stored_rows.get()[0], written_rows.get()[0], &context, &merged)
    take_gil(released)
    if IsRefusal(status):
        return take_refusal(&context.refusal)
    raise_status(status)
    return wrap_batch(merged)
