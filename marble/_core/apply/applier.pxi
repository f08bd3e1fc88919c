"""The loop over committed entries: request deduplication, then the conditions and operations of each entry, all or nothing.

`apply_entries` runs no Python. It stops before an entry that needs Python, and says why. `apply` then returns to its caller, while `run`
does what is needed and continues.

Thread safety: one thread at a time, except for `publication`, `take_notes` and `memory_bytes`.
"""


cdef extern from "raft/entry_batch.hpp" namespace "marble" nogil:
    const shared_ptr[CSchema]& EntrySchema() except +
    CStatus OpenEntries(const CRecordBatch& batch, const CSchema& expected, Entries* out) except +
    int64_t FirstDamaged(const Entries& entries) noexcept


cdef enum Stop:
    DONE
    NOT_NATIVE  # no data entry, the first of its feature level, or a request that is refused by its session
    NOTES_FULL  # Python has to take the before-images that have piled up.
    UNKNOWN_TABLE  # `failed_part` names a table, or a previous schema, that is not registered.
    DROPS_FILES  # The entry is executed but not committed: Python has to keep compactions away from its files.
    FAILED  # `status` is a refusal of `failed_part`, or an error of this replica.
    STAGING  # The last entry is applied, and Python has to learn of its `staging_change` before the next one.
    BROKEN  # The memtables lack some rows of the entries that were applied; `status` says why.


cdef enum Mode:
    APPLY
    PREPARE  # Try the entry and roll it back.
    COMMIT_PREPARED  # The conditions held when it was prepared, and its keys have been locked since.
    APPLY_STAGE  # Its transaction has locked the tables.


cdef enum StagingChange:
    NO_CHANGE
    BEGUN
    COMMITTED
    ABORTED


cdef uint8_t[256] KIND_LEVELS = [features.LEVEL_OF.get(kind, 0) for kind in range(256)]

# Constructing a Result costs a third of applying a small write.
cdef tuple SMALL_RESULTS = tuple(map(Result, range(64)))


cdef inline cbool is_data_entry(uint8_t kind) noexcept nogil:
    return kind in (kWrite, kDelete, kDeleteRange, kTransaction, kConditional, kAdjustment, kJoint, kExpire)


cdef inline cbool has_request_id(const Entries* entries, int64_t row) noexcept nogil:
    return entries.session[row] != 0 and entries.sequence[row] != 0 and entries.kind[row] != kOpenSession and entries.kind[row] != kCloseSession


cdef inline uint64_t latest_time(const Entries* entries) noexcept nogil:
    cdef uint64_t latest_us = 0
    cdef int64_t row
    for row in range(entries.rows):
        latest_us = max(latest_us, entries.time_us[row])
    return latest_us


cdef list kept_rows(vector[CIndexedRows]& pieces):
    return [(piece.table, wrap_buffer(piece.indexes), wrap_batch(piece.rows)) for piece in pieces]


@cython.final
cdef class CommittedEntries:
    cdef shared_ptr[OwnedEntries] owned
    cdef readonly uint64_t first, last, latest_us

    def __cinit__(self, batch):
        cdef shared_ptr[CRecordBatch] rows
        cdef Entries entries
        batch_of(batch, &rows)
        raise_status(OpenEntries(rows.get()[0], EntrySchema().get()[0], &entries))
        if entries.rows == 0:
            raise UsageError("a batch without entries has no place in the log")
        cdef PyThreadState* released = release_gil(entries.offsets[entries.rows] - entries.offsets[0])
        cdef int64_t row = FirstDamaged(entries)
        take_gil(released)
        if row >= 0:
            raise CorruptionError(
                f"entry {entries.index[row]} of term {entries.term[row]}, group {entries.group[row]} "
                "does not match its checksum: it was damaged after it was proposed"
            )
        self.owned = make_shared[OwnedEntries](rows)
        self.first, self.last, self.latest_us = entries.index[0], entries.index[entries.rows - 1], latest_time(&entries)

    def time_us(self, int64_t row):
        if not 0 <= row < self.owned.get().rows:
            raise IndexError(f"row {row} of a batch of {self.owned.get().rows} entries")
        return self.owned.get().time_us[row]


cdef class Applier:
    cdef void apply(self, const shared_ptr[OwnedEntries]& entries, vector[EntryResult]* results) noexcept nogil:
        pass

    def apply_without_gil(self, batch):
        cdef shared_ptr[CRecordBatch] rows
        cdef Entries entries
        cdef vector[EntryResult] results
        batch_of(batch, &rows)
        raise_status(OpenEntries(rows.get()[0], EntrySchema().get()[0], &entries))
        cdef shared_ptr[OwnedEntries] owned = make_shared[OwnedEntries](rows)
        with nogil:
            self.apply(owned, &results)
        return [result_of(result) for result in results]


cdef object result_of(EntryResult result):
    if result.first_index == 0 and 0 <= result.value < len(SMALL_RESULTS):
        return SMALL_RESULTS[result.value]
    return Result(result.value, None, "", result.first_index)


@cython.final
cdef class TableApplier(Applier):
    cdef readonly Publication publication
    cdef readonly TwoPhaseState two_phase
    cdef SessionTable sessions
    cdef public int feature_level
    cdef public cbool needs_python, failed
    cdef atomic[uint64_t] last_joint
    cdef TimeGate gate
    cdef unordered_map[uint32_t, TableRef] tables  # by table id, also that of a previous schema
    cdef CLeaseTable leases
    cdef COutcomeNotes notes
    cdef shared_ptr[atomic[int64_t]] total_bytes
    cdef vector[TableRef] unpublished  # may have a table twice
    cdef vector[uint32_t] stale  # tables whose secondary indexes are due to be rebuilt

    # The current run.
    cdef CEntryContext context
    cdef vector[TableRef] opened
    cdef uint64_t last_done

    # The current entry.
    cdef vector[CChangePart] parts
    cdef vector[CWritableTable*] touched
    cdef int64_t rows
    cdef CStatus status
    cdef CChangePart* failed_part  # NULL: the entry as a whole
    cdef int failed_position  # among its conditions, or among several operations; else -1

    # The current entry, if it is a two-phase commit step.
    cdef CJointStep step
    cdef StepEffect step_effect
    cdef int64_t step_value  # its result, unless that is `rows`; else -1
    cdef StagingChange staging_change

    def __cinit__(self, SessionTable sessions not None, TimeGate gate not None, PlainTable leases not None):
        self.sessions, self.gate, self.leases.table, self.publication = sessions, gate, leases.core, Publication()
        self.two_phase = TwoPhaseState()
        self.total_bytes = make_shared[atomic[int64_t]](0)

    # -- state that Python sets ------------------------------------------------------------------------------------------

    @property
    def time_us(self):
        return self.context.time_us

    @property
    def dated_from(self):
        return self.context.dated_from

    @dated_from.setter
    def dated_from(self, uint64_t index):
        self.context.dated_from = index

    @property
    def joint_index(self):
        return self.last_joint.load()

    @joint_index.setter
    def joint_index(self, uint64_t index):
        self.last_joint.store(index)

    def set_staged_commits(self, commits):
        cdef CStagedCommit each
        self.context.staged_commits.clear()
        for each.origin, each.begin, each.commit in commits:
            self.context.staged_commits.push_back(each)

    @property
    def memory_bytes(self):
        return self.total_bytes.get().load()

    def reach(self, int level, uint64_t index):
        if self.feature_level == 0:
            self.context.dated_from = index
        self.feature_level = max(self.feature_level, level)

    def reset(self, SessionTable sessions not None, uint64_t time_us):
        for each in self.tables:
            each.second.get().CountIn(shared_ptr[atomic[int64_t]]())
        self.tables.clear()
        self.unpublished.clear()
        self.stale.clear()
        self.two_phase.clear()
        self.sessions, self.context.time_us = sessions, time_us

    def forget_notes(self, uint64_t index):
        cdef CTakenNotes forgotten
        raise_status(self.notes.Take(&forgotten))
        self.notes.noted_until = self.last_done = index

    def add_table(self, uint32_t table, TableWriter writer not None):
        self.tables[table] = writer.core
        if table == writer.core.get().table.id:
            writer.core.get().locks.Clear()  # It may come from another applier.
        writer.core.get().CountIn(self.total_bytes)

    def remove_table(self, TableWriter writer not None):
        cdef CWritableTable* table = writer.core.get()
        table.CountIn(shared_ptr[atomic[int64_t]]())
        self.tables.erase(table.table.id)
        for each in table.previous:
            self.tables.erase(each.first)

    def set_lease(self, str name, lease):
        cdef string key = name.encode()
        if lease is None:
            self.leases.grants.erase(key)
        else:
            self.leases.grants[key].token, self.leases.grants[key].until_us = lease.token, lease.until_us
        return self.leases.grants.size()

    def clear_leases(self):
        self.leases.grants.clear()

    def note_idle(self, uint64_t index):
        self.notes.AddIdle(index)

    def take_notes(self):
        cdef CTakenNotes taken
        cdef CStatus status
        if self.notes.empty():
            return None
        cdef PyThreadState* released = release_gil(self.notes.bytes())
        status = self.notes.Take(&taken)
        take_gil(released)
        raise_status(status)
        return taken.idle, taken.late, kept_rows(taken.sums), taken.lost_before, kept_rows(taken.before)

    def take_stale(self):
        if self.stale.empty():
            return ()
        stale = set(self.stale)
        self.stale.clear()
        return stale

    def publish(self, uint64_t index):
        self.publish_tables(index)

    # -- without Python --------------------------------------------------------------------------------------------------

    cdef void apply(self, const shared_ptr[OwnedEntries]& owned, vector[EntryResult]* results) noexcept nogil:
        cdef OwnedEntries* entries = owned.get()
        cdef uint64_t applied = self.publication.index
        if self.needs_python or self.failed or not self.stale.empty() or entries.rows == 0:
            return
        if entries.index[0] != applied + 1 or entries.index[entries.rows - 1] != applied + entries.rows:
            return
        if FirstDamaged(entries[0]) >= 0 or not self.gate.passes(latest_time(entries)):
            return
        cdef size_t before = results.size()
        self.failed = True
        self.context.holds_gil = False
        self.apply_entries(entries, 0, entries.rows, results)
        self.parts.clear()
        if not self.end_run():
            results.resize(before)
            return
        if results.size() > before:
            self.publish_tables(applied + results.size() - before)
        self.failed = False

    cdef int apply_entries(self, OwnedEntries* entries, int64_t first, int64_t end, vector[EntryResult]* results) except -1 nogil:
        """Returns a `Stop`."""
        cdef int64_t row
        cdef uint64_t time_us
        cdef int stop
        for row in range(first, end):
            time_us = self.context.time_us
            stop = self.apply_entry(entries, row, results)
            if stop != DONE:
                self.context.time_us = time_us
                return stop
            if self.staging_change != NO_CHANGE:
                return STAGING
        return DONE

    cdef int apply_entry(self, OwnedEntries* entries, int64_t row, vector[EntryResult]* results) except -1 nogil:
        cdef uint8_t kind = entries.kind[row]
        cdef uint64_t index = entries.index[row], session = entries.session[row], sequence = entries.sequence[row]
        cdef KeptResult kept
        cdef EntryResult result
        cdef shared_ptr[CBuffer] payload
        cdef int stop
        if not is_data_entry(kind) or KIND_LEVELS[kind] > self.feature_level:
            return NOT_NATIVE
        if self.context.kept_bytes + self.notes.bytes() > kJoinBytesMax:
            return NOTES_FULL
        self.context.index, self.context.time_us = index, max(self.context.time_us, entries.time_us[row])
        cdef cbool has_id = has_request_id(entries, row)
        cdef Request request = self.sessions.look_up(session, sequence, self.context.time_us, &kept) if has_id else NEW
        if request == REFUSED_OR_UNKNOWN:
            return NOT_NATIVE
        if request == SUCCEEDED:
            self.sessions.mark_used(session, self.context.time_us)
            result.value, result.first_index = kept.value, kept.index
        else:
            payload = entries.Payload(row)
            stop = self.execute_step(payload) if kind == kJoint else self.execute(kind, entries.table[row], payload, APPLY)
            if stop != DONE:
                return stop
            if kind == kJoint:
                self.finish_step(payload, True)
            if has_id:
                self.sessions.record(session, sequence, index, self.rows, self.context.time_us)
            result.value, result.first_index = self.rows, 0
        results.push_back(result)
        self.note_done(entries, row, request != NEW)
        return DONE

    cdef int note_done(self, OwnedEntries* entries, int64_t row, cbool is_idle) except -1 nogil:
        """The log alone shows neither that an entry had no effect, nor that it ran at a later timestamp than its own."""
        self.last_done = entries.index[row]
        if is_idle:
            self.notes.AddIdle(self.last_done)
        if entries.time_us[row] < self.context.time_us:
            self.notes.AddLate(self.last_done, self.context.time_us)
        return 0

    cdef int execute(self, uint8_t kind, uint32_t table, const shared_ptr[CBuffer]& payload, Mode mode) except -1 nogil:
        """Execute all parts of an entry, or none, and set `rows`. Returns a `Stop`."""
        self.failed_part = NULL
        self.rows, self.context.dry_run, self.context.owns_locks = 0, mode == PREPARE, mode in (COMMIT_PREPARED, APPLY_STAGE)
        self.status = ReadParts(kind, table, payload, &self.context, &self.parts)
        cdef int stop = self.execute_parts(mode) if self.status.ok() else <int>FAILED
        if stop != DONE or mode == PREPARE:
            self.rollback()
            return stop
        return self.commit_unless_dropping()

    cdef int execute_parts(self, Mode mode) except -1 nogil:
        """In order, so that a condition sees the operations before it."""
        cdef size_t i
        cdef int stop = DONE, operations = 0, conditions_done = 0, operations_done = 0
        for i in range(self.parts.size()):
            operations += not self.parts[i].is_condition()
            if mode == APPLY_STAGE and not self.is_staged_table(self.parts[i].table):
                return self.refuse("not_locked", 0)
        for i in range(self.parts.size()):
            if self.parts[i].is_condition():
                stop = DONE if mode == COMMIT_PREPARED else self.execute_part(i, conditions_done)
                conditions_done += 1
            else:
                stop = self.check_tables(i, mode) if operations_done == 0 else <int>DONE
                if stop == DONE:
                    stop = self.execute_part(i, operations_done if operations > 1 else -1)
                operations_done += 1
            if stop != DONE:
                return stop
        return DONE

    cdef int check_tables(self, size_t first, Mode mode) except -1 nogil:
        """The refusals that take precedence over those of any operation."""
        cdef CWritableTable* table = NULL
        cdef size_t i
        for i in range(first, self.parts.size()):
            if self.parts[i].is_condition() or not (mode == PREPARE or self.parts[i].kind == kAdd):
                continue
            self.failed_part, self.failed_position = &self.parts[i], -1
            if not self.begin(self.parts[i].table, &table):
                return UNKNOWN_TABLE
            if mode == PREPARE:
                self.status = CheckPreparable(self.parts[i], table[0], &self.context)
            if not self.status.ok():
                return FAILED
        return DONE

    cdef cbool is_staged_table(self, uint32_t id) noexcept nogil:
        """Whether the transaction of `step` has locked it. A table that is not registered is dealt with when it is used."""
        place = self.tables.find(id)
        if place == self.tables.end():
            return True
        cdef Prepared* prepared = self.two_phase.prepared[self.two_phase.position(self.step.transaction)].get()
        return locks_table(prepared, dereference(place).second.get().origin)

    cdef int execute_part(self, size_t i, int position) except -1 nogil:
        cdef CChangePart* part = &self.parts[i]
        cdef CWritableTable* table = NULL
        self.failed_part, self.failed_position = part, position
        if part.table == kLeases and part.is_condition():
            self.status = self.leases.Check(part[0], &self.context)
        elif self.begin(part.table, &table):
            self.status = ExecutePart(part[0], table, &self.context, &self.rows)
        else:
            return UNKNOWN_TABLE
        return DONE if self.status.ok() else FAILED

    cdef int begin(self, uint32_t id, CWritableTable** table) except -1 nogil:
        """Find the table with this id, and set its savepoint for the current entry. Returns False if it is not registered."""
        place = self.tables.find(id)
        if place == self.tables.end():
            return False
        table[0] = dereference(place).second.get()
        if table[0].Open():
            self.opened.push_back(dereference(place).second)
        if table[0].Begin():
            self.touched.push_back(table[0])
        return True

    cdef int commit_unless_dropping(self) noexcept nogil:
        for table in self.touched:
            if not table.dropped.empty():
                return DROPS_FILES
        self.commit()
        return DONE

    cdef void commit(self) noexcept nogil:
        for table in self.touched:
            table.Commit()
        self.touched.clear()

    cdef void rollback(self) noexcept nogil:
        for table in self.touched:
            table.Rollback()
        self.touched.clear()

    cdef int end_run(self) except -1 nogil:
        """Roll back an unfinished entry, and move all others into the memtables. Returns False, with `status`, if that failed."""
        cdef CWritableTable* table
        cdef size_t i
        self.rollback()
        for i in range(self.opened.size()):
            table = self.opened[i].get()
            self.status = table.Close(&self.notes)
            if not self.status.ok():
                return False
            if table.changed():
                self.unpublished.push_back(self.opened[i])
            if table.index_room < 0:
                self.stale.push_back(table.table.id)
        self.opened.clear()
        self.context.kept_bytes, self.notes.noted_until = 0, max(self.notes.noted_until, self.last_done)
        return True

    cdef int publish_tables(self, uint64_t index) except -1 nogil:
        cdef PreparedList* prepared = NULL
        if self.two_phase.prepared_changed:
            prepared = &self.two_phase.prepared
        self.publication.publish(index, self.context.time_us, self.sessions.places.size(), self.unpublished, prepared)
        self.unpublished.clear()
        self.two_phase.prepared_changed = False
        return 0

    # -- two-phase commit ------------------------------------------------------------------------------------------------

    cdef int execute_step(self, const shared_ptr[CBuffer]& payload) except -1 nogil:
        """Execute a step's rows, and note for `finish_step` what else it does. Returns a `Stop`."""
        cdef CJointStep* step = &self.step
        cdef uint64_t time_us = self.context.time_us
        self.failed_part = NULL
        self.step_effect, self.step_value = NO_EFFECT, 0
        self.status = ReadStep(payload, step)
        if not self.status.ok() or not is_valid_step(step):
            step.kind = 0
            return FAILED if self.status.IsOutOfMemory() else self.refuse("malformed_step", 0)
        if FORGET < step.kind < BEGIN:
            return self.refuse("no_entry_step", step.kind)
        cdef size_t position = self.two_phase.position(step.transaction)
        cdef Prepared* prepared = NULL
        if position < self.two_phase.prepared.size():
            prepared = self.two_phase.prepared[position].get()
        cdef Decision* known = self.two_phase.decision(step.transaction, time_us)
        cdef Staging staging = NOT_STAGED if prepared == NULL else prepared.staging
        if not self.context.holds_gil and (step.kind == BEGIN or (staging != NOT_STAGED and step.kind in (MAKE, DROP))):
            return NOT_NATIVE
        if step.kind in (HOLD, BEGIN):
            return self.prepare_step(payload, prepared)
        if step.kind in (STAGE, SEAL):
            if staging != OPEN:
                self.step_value = prepared.time_us if staging == SEALED and step.kind == SEAL else 0
                return DONE
            self.step_effect, self.step_value = TOUCH, time_us
            return self.execute(kJoint, 0, payload, APPLY_STAGE) if step.kind == STAGE else <int>DONE
        if step.kind == MAKE:
            return self.commit_step(payload, prepared)
        if step.kind == DROP:
            # With a time, it only ends a staged transaction that has been idle since then.
            if prepared != NULL and (step.times.empty() or (staging == OPEN and prepared.time_us == step.times[0])):
                self.step_effect = RELEASE
        elif step.kind == FORGET:
            self.step_effect = FORGET_DECISIONS
        elif known != NULL:
            self.step_value = 0 if known.groups.empty() else known.time_us
        elif step.kind == ASK:
            self.step_effect = RECORD_DECISION  # It is aborted from here on.
        else:
            return self.decide_step(payload)
        return DONE

    cdef int prepare_step(self, const shared_ptr[CBuffer]& payload, Prepared* prepared) except -1 nogil:
        if prepared != NULL:
            self.step_value = prepared.time_us
            return DONE
        if self.two_phase.prepared.size() >= HELD_MAX:
            return self.refuse("too_many_prepared", HELD_MAX)
        self.step_effect, self.step_value = LOCK, self.context.time_us
        cdef int stop = self.execute(kJoint, 0, payload, PREPARE)
        if stop == DONE and self.step.kind == BEGIN and not LocksWholeTables(self.parts):
            self.failed_part = NULL
            return self.refuse("not_locked", 0)
        return stop

    cdef int decide_step(self, const shared_ptr[CBuffer]& payload) except -1 nogil:
        cdef uint64_t time_us = self.context.time_us, first_us = self.step.times[0], last_us = self.step.times[1]
        if time_us < last_us:
            return self.refuse("clock_behind", last_us - time_us)
        if time_us > first_us and time_us - first_us > DECIDE_US:
            return DONE
        self.step_effect, self.step_value = RECORD_DECISION, time_us
        return self.execute(kJoint, 0, payload, APPLY)

    cdef int commit_step(self, const shared_ptr[CBuffer]& payload, Prepared* prepared) except -1 nogil:
        if prepared == NULL or prepared.staging == OPEN:
            return self.refuse("not_prepared", 0)
        if self.context.time_us < self.step.times[0]:
            return self.refuse("clock_behind", self.step.times[0] - self.context.time_us)
        self.context.CountWork(payload.get().size())
        if not HaveSameOperations(payload, prepared.payload):
            return self.refuse("other_operations", 0)
        self.step_effect, self.step_value = RELEASE, -1
        return self.execute(kJoint, 0, payload, COMMIT_PREPARED)

    cdef int refuse(self, const char* code, uint64_t number) except -1 nogil:
        cdef CRefusal refusal
        refusal.code, refusal.number = code, number
        self.status = self.context.Refuse(refusal)
        return FAILED

    cdef int finish_step(self, const shared_ptr[CBuffer]& payload, cbool succeeded) except -1 nogil:
        """Do what `execute_step` has noted, and set `rows` to the result. A refused step does no more than release its locks."""
        cdef CJointStep* step = &self.step
        cdef uint64_t time_us = self.context.time_us
        cdef size_t position
        if step.kind != 0:
            self.two_phase.expire(time_us)
        if self.step_effect == RELEASE:
            position = self.two_phase.position(step.transaction)
            self.set_locked(self.two_phase.prepared[position].get(), False)
            if self.two_phase.prepared[position].get().staging != NOT_STAGED:
                self.staging_change = COMMITTED if step.kind == MAKE else ABORTED
            self.two_phase.end(position, step.times[0] if step.kind == MAKE else 0)
        if not succeeded:
            return 0
        if self.step_effect == LOCK:
            self.lock_keys(payload, time_us, OPEN if step.kind == BEGIN else NOT_STAGED)
            self.staging_change = BEGUN if step.kind == BEGIN else NO_CHANGE
        elif self.step_effect == TOUCH:
            self.touch(SEALED if step.kind == SEAL else OPEN)
        elif self.step_effect == FORGET_DECISIONS:
            self.two_phase.forget(step.numbers)
        elif self.step_effect == RECORD_DECISION and step.kind == ASK:
            self.two_phase.record(step.transaction, time_us + DECIDE_US, vector[uint64_t]())
        elif self.step_effect == RECORD_DECISION:
            self.two_phase.record(step.transaction, time_us, step.numbers)
        if step.kind == MAKE or (step.kind == DECIDE and self.step_effect != NO_EFFECT):
            self.last_joint.store(self.context.index)
        elif step.kind != STAGE or self.step_effect == NO_EFFECT:
            self.notes.AddIdle(self.context.index)
        if self.step_value >= 0:
            self.rows = self.step_value
        return 0

    cdef int touch(self, Staging staging) except -1 nogil:
        """The staged transaction of `step` has taken a step. Its record is replaced, since readers share it."""
        cdef size_t position = self.two_phase.position(self.step.transaction)
        cdef PreparedRef touched = make_shared[Prepared](self.two_phase.prepared[position].get()[0])
        touched.get().index, touched.get().time_us, touched.get().staging = self.context.index, self.context.time_us, staging
        self.set_locked(self.two_phase.prepared[position].get(), False)
        self.two_phase.prepared[position] = touched
        self.two_phase.prepared_changed = True
        return self.set_locked(touched.get(), True)

    cdef int lock_keys(self, const shared_ptr[CBuffer]& payload, uint64_t time_us, Staging staging) except -1 nogil:
        """Keep the transaction of `step` as prepared. Its `parts` are valid, and their tables are registered."""
        cdef PreparedRef added = make_shared[Prepared]()
        cdef Prepared* prepared = added.get()
        cdef CStatus status = CopyPayload(payload.get()[0], &prepared.payload)
        cdef CWritableTable* table
        cdef CPlainTable* written
        cdef LockedKeys* locked
        cdef size_t i
        prepared.transaction, prepared.coordinator = self.step.transaction, self.step.group
        prepared.index, prepared.time_us, prepared.staging = self.context.index, time_us, staging
        prepared.locked.resize(self.parts.size())
        for i in range(self.parts.size()):
            locked, written = &prepared.locked[i], &self.leases.table
            locked.table = locked.origin = self.parts[i].table
            if locked.table != kLeases:
                table = self.tables[locked.table].get()
                locked.origin = table.origin
                written = &table.table if locked.table == table.table.id else &table.previous[locked.table].table
            if status.ok():
                status = KeysOfPart(self.parts[i], written[0], &locked.keys, &locked.ranges)
        if not status.ok():
            with gil:
                raise_status(status)
        self.two_phase.prepared.push_back(added)
        self.two_phase.prepared_changed = True
        return self.set_locked(prepared, True)

    cdef int set_locked(self, Prepared* prepared, cbool is_locked) except -1 nogil:
        cdef LockedKeys* locked
        cdef CRowLocks* locks
        cdef size_t i, j
        for i in range(prepared.locked.size()):
            # They are unlocked in reverse order, which is the cheapest.
            locked = &prepared.locked[i if is_locked else prepared.locked.size() - 1 - i]
            if locked.table == kLeases:
                continue
            locks = &self.tables[locked.table].get().locks
            locks.Set(locked.keys, is_locked)
            for j in range(locked.ranges.size()):
                locks.Set(locked.ranges[j], is_locked)
        return 0

    # -- with Python -----------------------------------------------------------------------------------------------------

    def run(self, CommittedEntries committed not None, list results not None, int64_t end, host, execute_other):
        cdef OwnedEntries* entries = committed.owned.get()
        cdef vector[EntryResult] done
        cdef int stop = DONE
        end = min(end, entries.rows)
        self.context.holds_gil = True
        try:
            while len(results) < end:
                done.clear()
                stop = self.apply_with_gil(entries, len(results), end, &done)
                for result in done:
                    results.append(result_of(result))
                if stop == BROKEN:
                    raise_status(self.status)
                elif stop == NOTES_FULL:
                    self.close_tables()
                    host.collect_notes()
                elif stop == STAGING:
                    self.close_tables()
                    self.tell_staging(host)
                elif stop != DONE:
                    self.resolve(stop, entries, results, host, execute_other)
        finally:
            self.close_tables()

    def restore_prepared(self, payload, uint64_t index, uint64_t time_us, bint is_open, host):
        cdef shared_ptr[CBuffer] data = unwrap_buffer(payload).ValueOrDie()
        raise_status(ReadStep(data, &self.step))
        raise_status(ReadParts(kJoint, 0, data, &self.context, &self.parts))
        for part in self.parts:
            if part.table != kLeases and not self.tables.count(part.table) and not host.register_previous(part.table):
                raise CorruptionError(f"a prepared transaction locks table {part.table}, which does not exist")
        self.context.index = index
        self.lock_keys(data, time_us, NOT_STAGED if self.step.kind != BEGIN else OPEN if is_open else SEALED)
        self.parts.clear()

    def execute_operations(self, payload, uint64_t index, host):
        cdef shared_ptr[CBuffer] data = unwrap_buffer(payload).ValueOrDie()
        self.context.index, self.context.holds_gil = index, True
        outcome = None
        try:
            while outcome is None:
                outcome = self.outcome(self.execute_with_gil(data), kJoint, data, host)
        finally:
            self.close_tables()
        if type(outcome) is not int:
            raise outcome

    def purge(self, uint32_t table, string lower, uint64_t index, host):
        cdef CWritableTable* target = NULL
        cdef int stop
        self.context.index, self.context.holds_gil = index, True
        try:
            while self.begin(table, &target):
                self.status = PurgeFrom(lower, target, &self.context)
                stop = self.commit_unless_dropping() if self.status.ok() else <int>FAILED
                self.context.AcquireGil()
                if self.outcome(stop, kDeleteRange, shared_ptr[CBuffer](), host) is not None:
                    return
        finally:
            self.close_tables()

    # A kernel may release the GIL during these two, which take it back. They are ``nogil`` so that the compiler keeps Python out.

    cdef int apply_with_gil(self, OwnedEntries* entries, int64_t first, int64_t end, vector[EntryResult]* results) except -1 nogil:
        cdef int stop
        try:
            stop = self.apply_entries(entries, first, end, results)
            if stop == DONE and not self.end_run():
                return BROKEN
            return stop
        finally:
            self.context.AcquireGil()

    cdef int execute_with_gil(self, const shared_ptr[CBuffer]& step) except -1 nogil:
        try:
            return self.execute(kJoint, 0, step, COMMIT_PREPARED)
        finally:
            self.context.AcquireGil()

    cdef int tell_staging(self, host) except -1:
        cdef StagingChange change = self.staging_change
        cdef Prepared* prepared
        self.staging_change = NO_CHANGE
        if change == BEGUN:
            prepared = self.two_phase.prepared.back().get()
            origins = {each.origin for each in prepared.locked if each.origin != kLeases}
            host.begin_staging(self.step.transaction, self.context.index, origins)
        else:
            host.end_staging(self.step.transaction, self.context.index, change == COMMITTED)
        return 0

    cdef int close_tables(self) except -1:
        self.parts.clear()
        return 0 if self.end_run() else raise_status(self.status)

    cdef int resolve(self, int stop, OwnedEntries* entries, list results, host, execute_other) except -1:
        """Do what the next entry needs from Python. Appends its result, unless it has to be executed again."""
        cdef int64_t row = len(results)
        cdef uint8_t kind = entries.kind[row]
        cdef uint64_t index = entries.index[row], session = entries.session[row], sequence = entries.sequence[row]
        cdef cbool has_id = has_request_id(entries, row)
        self.context.time_us = max(self.context.time_us, entries.time_us[row])
        result = self.sessions.recall(session, sequence, self.context.time_us) if has_id else None
        if result is None:
            if KIND_LEVELS[kind]:
                self.reach(KIND_LEVELS[kind], index)
            if not is_data_entry(kind):
                self.close_tables()
                result = execute_other(kind, index, session, entries.table[row], wrap_buffer(entries.Payload(row)))
            else:
                outcome = None if stop == NOT_NATIVE else self.outcome(stop, kind, entries.Payload(row), host)
                if outcome is None:
                    return 0
                if kind == kJoint:
                    self.finish_step(entries.Payload(row), type(outcome) is int)
                result = Result(self.rows) if type(outcome) is int else Result(0, outcome.code, str(outcome))
            # A request that is refused for now may be retried with the same id.
            if has_id and result.error_code != UnavailableError.code:
                self.sessions.remember(session, sequence, index, result)
        results.append(result)
        return self.note_done(entries, row, result.error_code is not None or result.index != 0)

    cdef object outcome(self, int stop, uint8_t kind, const shared_ptr[CBuffer]& payload, host):
        """What came of `execute`: a row count, the error that refuses the entry, or None if it has to be executed again."""
        cdef CChangePart* part = self.failed_part
        if stop == DONE:
            return self.rows
        if stop == DROPS_FILES:
            dropped = {table.table.id: [name.decode() for name in table.dropped] for table in self.touched if not table.dropped.empty()}
            committed = host.drop_files(dropped)
            if committed:
                self.commit()
            self.close_tables()
            return self.rows if committed else None
        if stop == UNKNOWN_TABLE:
            if host.register_previous(part.table):
                return None
            refusal = Refusal("no_table")
        elif IsRefusal(self.status):
            refusal = take_refusal(&self.context.refusal)
        else:
            return raise_read_status(self.status)
        if part == NULL:
            return host.explain(refusal, (kind, 0, wrap_buffer(payload), (), 0), None)
        described = part.kind, part.table, wrap_buffer(part.payload), tuple([name.decode() for name in part.columns]), part.since
        return host.explain(refusal, described, None if self.failed_position < 0 else self.failed_position)
