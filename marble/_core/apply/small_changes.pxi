"""Small changes applied without a look of Python's at each: the face of ``small_changes.hpp``, where the rules stand.

Ownership: a `ChangedTable` shares the memtable and the files that it was made of. Thread safety: for the thread that applies entries.
Invariants: none beyond those of ``small_changes.hpp``.
"""


# Of entries whose changes are made with Python's lock: to merge their rows may take some ms.
cdef int64_t LOCKED_BYTES_MAX = 256 * 1024


cdef extern from "apply/change_parts.hpp" namespace "marble" nogil:
    cdef cppclass CChangePart "marble::ChangePart":
        uint8_t kind
        uint32_t table
        shared_ptr[CBuffer] payload
        vector[string] columns
        uint64_t since

    const uint8_t kJoint
    CResult[vector[CChangePart]] PartsOf(uint8_t kind, uint32_t table, shared_ptr[CBuffer] payload) except +
    cbool IsCertain(const CChangePart& part, const CPlainTable& table) except +
    CResult[shared_ptr[CBuffer]] EncodePayload(const CRecordBatch& batch)
    CResult[shared_ptr[CBuffer]] EncodeParts(const vector[CChangePart]& parts, cbool conditional)


cdef extern from "apply/joint_steps.hpp" namespace "marble" nogil:
    cdef cppclass CJointStep "marble::JointStep":
        uint8_t kind
        uint64_t transaction
        uint32_t group, sender
        vector[uint64_t] times, numbers

    CResult[shared_ptr[CBuffer]] EncodeStepRow(const CJointStep& step) except +
    cbool ReadStep(const shared_ptr[CBuffer]& payload, CJointStep* step) except +
    cbool HaveSameOperations(const shared_ptr[CBuffer]& one, const shared_ptr[CBuffer]& other) except +
    cbool CheckPart(const CChangePart& part, const CPlainTable& table, vector[string]* keys) except +


cdef extern from "apply/small_changes.hpp" namespace "marble" nogil:
    cdef cppclass CChangedTable "marble::ChangedTable":
        CPlainTable table
        shared_ptr[CMemtable] memtable
        vector[shared_ptr[CState]] frozen
        shared_ptr[CLsmReader] files
        uint64_t files_until
        unordered_set[string] held
        shared_ptr[CSchema] before

    cdef cppclass CDatedRows "marble::DatedRows":
        shared_ptr[CRecordBatch] rows
        shared_ptr[CBuffer] indexes

    cdef cppclass CTableOutcome "marble::TableOutcome":
        uint32_t table
        uint64_t last
        int64_t bytes
        CDatedRows written, sums, replaced

    cdef cppclass CFailedCondition "marble::FailedCondition":
        size_t change
        int number, column
        uint32_t table
        shared_ptr[CRecordBatch] asked, row
        uint8_t kind
        uint64_t since, written

    cdef enum class Stop "marble::ChangeRun::Stop":
        kEnd
        kTable
        kLease
        kFiles
        kOthers

    cdef cppclass CChangeRun "marble::ChangeRun":
        CChangeRun(shared_ptr[CRecordBatch] batch, int64_t row, int64_t end, uint64_t dated_from, uint64_t time_us) except +
        CChangeRun(uint64_t dated_from, uint64_t time_us) except +
        Stop Go(cbool reads_files) except +
        Stop Try(const vector[CChangePart]& parts, cbool reads_files) except +
        void MakeAll(uint64_t index) except +
        cbool FindKeys(vector[pair[uint32_t, vector[string]]]* keys) except +
        uint32_t lacks()
        void Add(uint32_t id, const CChangedTable* table) except +
        pair[string, uint64_t] lease() except +
        void Vouch() except +
        CStatus Finish() except +
        vector[int64_t] rows()
        const vector[CTableOutcome]& outcomes()
        const vector[CFailedCondition]& failures()


cdef shared_ptr[CBuffer] encoded_rows(const shared_ptr[CRecordBatch]& batch) except *:
    cdef CResult[shared_ptr[CBuffer]] encoded
    cdef PyThreadState* released = release_gil(TotalBufferSize(batch.get()[0]))
    encoded = EncodePayload(batch.get()[0])
    take_gil(released)
    raise_status(encoded.status())
    return encoded.ValueOrDie()


def encode_parts(parts, cbool conditional):
    cdef vector[CChangePart] values
    values.resize(len(parts))
    cdef size_t i = 0
    cdef int column
    cdef int64_t nbytes = 0
    cdef shared_ptr[CRecordBatch] batch
    for kind, table, payload, columns, since in parts:
        values[i].kind, values[i].table, values[i].since = kind, table, since
        if is_batch(payload):
            batch_of(payload, &batch)
            values[i].payload = encoded_rows(batch)
        else:
            values[i].payload = unwrap_buffer(payload).ValueOrDie()
        if type(columns) is int:
            for column in range(columns, batch.get().num_columns()):
                values[i].columns.push_back(batch.get().schema().get().field(column).get().name())
        else:
            for name in columns:
                values[i].columns.push_back(name.encode())
        nbytes += values[i].payload.get().size()
        i += 1
    if nbytes > INT32_MAX:
        raise UsageError(f"a transaction of {nbytes:,} bytes cannot be one entry: split it")
    cdef CResult[shared_ptr[CBuffer]] encoded
    cdef PyThreadState* released = release_gil(nbytes)
    encoded = EncodeParts(values, conditional)
    take_gil(released)
    raise_status(encoded.status())
    return wrap_buffer(encoded.ValueOrDie())


def encode_step_row(uint8_t kind, uint64_t transaction, uint32_t group, times, numbers, uint32_t sender):
    cdef CJointStep step
    step.kind, step.transaction, step.group, step.times, step.numbers, step.sender = kind, transaction, group, times, numbers, sender
    cdef CResult[shared_ptr[CBuffer]] encoded = EncodeStepRow(step)
    raise_status(encoded.status())
    return wrap_buffer(encoded.ValueOrDie())


def read_step(payload):
    cdef CJointStep step
    if not ReadStep(unwrap_buffer(payload).ValueOrDie(), &step):
        return None
    return step.kind, step.transaction, step.group, step.times, step.numbers, step.sender


def have_same_operations(one, other):
    cdef shared_ptr[CBuffer] first = unwrap_buffer(one).ValueOrDie(), second = unwrap_buffer(other).ValueOrDie()
    cdef cbool same
    if first.get().size() <= LOCKED_BYTES_MAX:
        return HaveSameOperations(first, second)
    with nogil:
        same = HaveSameOperations(first, second)
    return same


def keys_of_parts(uint8_t kind, uint32_t table, payload, find):
    return checked_parts(kind, table, payload, find, True)


def tables_of_parts(uint8_t kind, payload, find):
    found = checked_parts(kind, 0, payload, find, False)
    return None if found is None else {table for table, _ in found}


def is_certain(uint8_t kind, uint32_t table, payload, find):
    cdef CResult[vector[CChangePart]] parts = PartsOf(kind, table, unwrap_buffer(payload).ValueOrDie())
    cdef PlainTable plain
    if not parts.ok():
        return False
    cdef vector[CChangePart] wanted = parts.ValueOrDie()
    for part in wanted:
        plain = find(part.table)
        if plain is None or not IsCertain(part, plain.core):
            return False
    return True


cdef list checked_parts(uint8_t kind, uint32_t table, payload, find, cbool with_keys):
    cdef shared_ptr[CBuffer] data = unwrap_buffer(payload).ValueOrDie()
    cdef CResult[vector[CChangePart]] parts = PartsOf(kind, table, data)
    cdef vector[string] keys
    cdef vector[string]* wanted_keys = &keys if with_keys else NULL
    cdef PlainTable plain
    cdef cbool right
    if not parts.ok():
        return None
    cdef vector[CChangePart] wanted = parts.ValueOrDie()
    found = []
    for part in wanted:
        keys.clear()
        plain = find(part.table)
        if plain is None:
            return None
        if data.get().size() > LOCKED_BYTES_MAX:
            with nogil:
                right = CheckPart(part, plain.core, wanted_keys)
        else:
            right = CheckPart(part, plain.core, wanted_keys)
        if not right:
            return None
        found.append((part.table, keys))
    return found


@cython.final
cdef class ChangedTable:
    cdef CChangedTable core

    def __cinit__(self, PlainTable table not None, Memtable memtable not None, frozen, Reader files, uint64_t files_until, held, before):
        self.core.table, self.core.memtable = table.core, memtable.table
        for snapshot in frozen:
            self.core.frozen.push_back((<Snapshot?>snapshot).state)
        if files is not None:
            self.core.files, self.core.files_until = files.reader, files_until
        for key in held:
            self.core.held.insert(<string>key)
        if before is not None:
            schema_of(before, &self.core.before)


cdef object dated(const CDatedRows& rows):
    return None if rows.rows.get() == NULL else (wrap_buffer(rows.indexes), wrap_batch(rows.rows))


@cython.final
cdef class TableOutcome:
    cdef CTableOutcome core

    @property
    def table(self):
        return self.core.table

    @property
    def last(self):
        return self.core.last

    @property
    def nbytes(self):
        return self.core.bytes

    @property
    def written(self):
        return dated(self.core.written)

    @property
    def sums(self):
        return dated(self.core.sums)

    @property
    def replaced(self):
        return dated(self.core.replaced)


cdef class _Run:
    """A run, and the tables that it was given, which live as long."""

    cdef unique_ptr[CChangeRun] core
    cdef object find, is_held
    cdef list held
    cdef cbool unlocked  # It goes on without Python's lock, and so may read files.

    def __cinit__(self, find not None, is_held=None):
        self.find, self.is_held, self.held, self.unlocked = find, is_held, [], False

    cdef cbool goes_on(self, Stop stop) except *:
        """Whether what was missing is there now."""
        if stop == Stop.kFiles:
            self.unlocked = True
            return True
        if stop == Stop.kLease and self.is_held is not None:
            name, token = self.core.get().lease()
            if self.is_held(name.decode(), token):
                self.core.get().Vouch()
                return True
        if stop != Stop.kTable:
            return False
        changed = self.find(self.core.get().lacks())
        if changed is None:
            return False
        self.held.append(changed)
        self.core.get().Add(self.core.get().lacks(), &(<ChangedTable?>changed).core)
        return True

    cdef object finish(self):
        raise_status(self.core.get().Finish())
        outcomes = []
        cdef size_t i
        cdef TableOutcome outcome
        for i in range(self.core.get().outcomes().size()):
            outcome = TableOutcome.__new__(TableOutcome)
            outcome.core = self.core.get().outcomes()[i]
            outcomes.append(outcome)
        return self.core.get().rows(), outcomes

    cdef dict failures(self):
        found = {}
        cdef size_t i
        cdef const CFailedCondition* each
        for i in range(self.core.get().failures().size()):
            each = &self.core.get().failures()[i]
            row = None if each.row.get() == NULL else wrap_batch(each.row)
            found[each.change] = each.table, (each.number, each.kind, wrap_batch(each.asked), each.column, row, each.since, each.written)
        return found


def apply_small_changes(entries, int64_t row, int64_t end, uint64_t dated_from, uint64_t time_us, find, is_held=None):
    cdef shared_ptr[CRecordBatch] batch
    cdef Stop stop = Stop.kTable
    batch_of(entries, &batch)
    cdef _Run run = _Run(find, is_held)
    run.core.reset(new CChangeRun(batch, row, end, dated_from, time_us))
    run.unlocked = TotalBufferSize(batch.get()[0]) > LOCKED_BYTES_MAX
    while True:
        if run.unlocked:
            # A file may keep its reader waiting, and many rows take their time.
            with nogil:
                stop = run.core.get().Go(True)
        else:
            stop = run.core.get().Go(False)
        if not run.goes_on(stop):
            return *run.finish(), run.failures()


def apply_step(payload, uint64_t index, uint64_t dated_from, uint64_t time_us, find):
    cdef CResult[vector[CChangePart]] parts = PartsOf(kJoint, 0, unwrap_buffer(payload).ValueOrDie())
    cdef vector[pair[uint32_t, vector[string]]] keys
    cdef Stop stop = Stop.kOthers
    if not parts.ok():
        return None
    cdef vector[CChangePart] wanted = parts.ValueOrDie()
    cdef _Run run = _Run(find)
    run.core.reset(new CChangeRun(dated_from, time_us))
    while True:
        if run.unlocked:
            with nogil:
                stop = run.core.get().Try(wanted, True)
        else:
            stop = run.core.get().Try(wanted, False)
        if not run.goes_on(stop):
            break
    if stop != Stop.kEnd:
        return None
    if index == 0:
        return keys if run.core.get().FindKeys(&keys) else None
    run.core.get().MakeAll(index)
    return run.finish()
