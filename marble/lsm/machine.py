"""Tables as a replicated state machine.

Rule 1: state changes in `TableMachine.apply` only, by one thread; readers see what it has published, and nothing else.
Rule 2: the applied index and the state of all tables are published together, by one assignment, after a whole run of
entries: a reader never sees a state without its index, nor half an entry.
Rule 3: apply is deterministic. Wrong content is an error `Result`, the same on every replica, and changes nothing;
damaged content (a checksum that does not match) is this replica's misfortune alone and raises `CorruptionError`.
For applying, time is the highest `time_us` of the entries so far, never a clock's. Only reads of the present look at `clock`.
Rule 4: where rows are stored is no part of the state: flushes and compactions put files in the place of memtables and of
other files beside `apply` (`marble.lsm.store`), under the lock, and readers cannot tell.
Rule 5: an entry that names a session and a sequence is executed once (`marble.model.sessions`): a repeat gives the first
`Result` and changes nothing.
"""

from __future__ import annotations

import math
import threading
from array import array
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.lsm import BlockCache, ChangedTable, Snapshot, TableOutcome, apply_step
from marble._core.raft import entry_heads, payload_at, verify_entries
from marble._core.rows import PlainTable
from marble.errors import (
    ConditionError,
    CorruptionError,
    InvariantError,
    MovedError,
    UnavailableError,
    UsageError,
    check,
)
from marble.lsm import payload
from marble.lsm.apply import apply_operations
from marble.lsm.catalog import Catalog
from marble.lsm.conditions import check_conditions
from marble.lsm.damage import Damage
from marble.lsm.files import TableFiles
from marble.lsm.held_keys import by_origin, check_whole_free
from marble.lsm.history import PublishedState, StateHistory
from marble.lsm.joint_changes import JointChanges, with_parts
from marble.lsm.keyrange import KeyRange
from marble.lsm.lease_lines import LeaseLines
from marble.lsm.levels import Levels
from marble.lsm.moments import Moment, Moments
from marble.lsm.outcomes import Outcomes
from marble.lsm.snapshot import EncodedTable, TableState, restored
from marble.lsm.store import CompactionTask, IndexTask, Store, StorePolicy
from marble.lsm.tree import ImmutableLayers, TableData, Tree
from marble.lsm.view import TableView
from marble.lsm.write_runs import RUN_MAX, SMALL_KINDS, apply_changes, apply_run, begins_run
from marble.model.alteration import Alteration, altered, carried
from marble.model.features import LATEST_LEVEL, LEVEL_OF, FeatureLevel
from marble.model.joint_changes import HeldPart, Keys
from marble.model.key_ranges import CLOSED, KeyRanges, moved
from marble.model.leases import HeldLease, LeaseAction, Leases
from marble.model.machine import FileRef, Pace, Result
from marble.model.partitioning import Partitioning
from marble.model.refusals import TABLE_DROPPED
from marble.model.schema import TableInfo, check_whole
from marble.model.sessions import Head, Sessions
from marble.model.table_options import TableOptions, expired_until
from marble.model.together import partitioning_beside
from marble.model.whole_numbers import ALTERED_BY_OTHERS, FloatPromise
from marble.types import CREATIONS, EntryKind

LEASE_HELD_US: Final = 10_000
"""When to ask again for a lease that a transaction demands which is still to be decided."""

_IDLE_KINDS: Final = frozenset(
    {EntryKind.NOOP, EntryKind.MEMBERSHIP, EntryKind.OPEN_SESSION, EntryKind.CLOSE_SESSION, EntryKind.COMMAND}
)
"""They change no table, and come also where nobody writes."""


class TableMachine:
    """All tables of one Raft group: a `marble.model.machine.StoredMachine`, and a `HealingMachine`.

    Thread safety: `apply`, `capture` and `restore` on one thread; `compact` on one; `collect`, and what `capture` returned, on
    one; everything else on any.

    Parameters
    ----------
    files
        Where the tables' files are; nothing of it is touched before the first call. None: the tables are in memory only, and
        snapshots hold all rows.
    policy
        How they are kept there.
    retention
        For how many entries back the state is kept for `read(at_index=)`. It keeps their memory and files, too.
    on_command
        Called with index and bytes of each COMMAND when it is applied, in order, on the applying thread and before the
        state is published. It must be deterministic if it keeps state, and an exception of it stops this replica.
        Repeats within a session are not handed on.
    on_capture
        Called by `capture`: returns what `on_command` has kept, as bytes that go into the snapshot. What is built from
        commands and has no `on_capture` is not in snapshots: commands before one are not handed on again after a restart.
    on_restore
        Called by `restore` with what `on_capture` returned (nothing, if there was none): forget everything, and begin
        from there. An exception of it stops this replica.
    """

    spill = False
    """Whether the next `capture` is to bring all memtables into files, however small."""

    clock: Callable[[], int] | None = None
    """The cluster's time in microseconds since 1970. Reads of the present hide rows that have expired by then."""

    def __init__(
        self,
        on_command: Callable[[int, bytes], None] | None = None,
        on_capture: Callable[[], bytes] | None = None,
        on_restore: Callable[[bytes], None] | None = None,
        *,
        files: TableFiles | None = None,
        policy: StorePolicy | None = None,
        retention: int = 0,
    ) -> None:
        self._on_command = on_command
        self._on_capture = on_capture
        self._on_restore = on_restore
        self._retention = retention
        self._lock = threading.Lock()
        """Held for whatever is published, and for any assignment to `_trees` or what lies below a memtable."""
        self._store: Store | None = None
        self._damage: Damage | None = None
        self._history = StateHistory(retention, self._lock)
        self._unplanned = False
        """Whether there may be something to compact."""
        self._expiry_us = math.inf
        """When there will be, although nothing is written: see `Store.next_expiry_us`."""
        self._frozen_bytes = self._debt_bytes = 0
        self._live: list[FileRef] | None = None
        """What `live` gives, until files come or go: each tick may ask, and there may be thousands of tables."""
        self._failed = False
        self._begun: tuple[int, list[Result]] | None = None
        """A run of entries in which a damaged file was met: where it begins, and the results so far."""
        # The applying thread's own: ahead of what is published while a run of entries is being applied.
        self._catalog = Catalog()
        self._trees: dict[int, Tree] = {}
        self._active_bytes = 0
        self._touched: set[int] = set()
        self._sessions = Sessions()
        self._leases, self.lease_lines = Leases(), LeaseLines(self._lease_left_s)
        self.outcomes = Outcomes()
        """For who reads changes out of the log."""
        self.joint = JointChanges(
            self._tree, self._judge, self._do, self._look, self._do_at_once, self._show, self.outcomes.note_idle
        )
        """What is known here of transactions over several groups."""
        self.moments = Moments()
        self.begins_closed = False
        """Whether the first table answers for no keys before it is told for which: the group is a partition's that may get a range."""
        self._time_us = 0
        self._feature_level = 0
        self._dated_from = 0
        """The entry from which on all replicas know of each row when it was written: see `marble.lsm.conditions`."""
        self._encoded: dict[int, EncodedTable] = {}
        """See `TableState`."""
        self._appliers = self._appliers_by_kind()
        if files is not None:
            self.keep_in(files, policy)

    def _appliers_by_kind(self) -> dict[EntryKind, Callable[[int, int, pa.Buffer], int]]:
        return {
            **dict.fromkeys((EntryKind.NOOP, EntryKind.MEMBERSHIP), lambda index, table, payload: 0),
            **{kind: partial(self._operate, kind) for kind in payload.OPERATION_KINDS},
            EntryKind.TRANSACTION: self._transact,
            **{kind: partial(self._transact_if, kind) for kind in (EntryKind.CONDITIONAL, EntryKind.ADJUSTMENT)},
            EntryKind.CREATE_TABLE: self._create_table,
            EntryKind.CREATE_PARTITIONED: self._create_partitioned,
            EntryKind.MOVE_PARTITIONS: self._move_partitions,
            EntryKind.PREFER_PARTITIONS: self._prefer_partitions,
            EntryKind.PARTITION_LOADS: self._load_partitions,
            EntryKind.CREATE_RANGED: self._create_ranged,
            EntryKind.SPLIT_RANGE: self._split_range,
            EntryKind.SET_SPAN: self._set_span,
            EntryKind.FILL_SPAN: self._fill_span,
            EntryKind.CREATE_KEEPING: self._create_keeping,
            EntryKind.CREATE_TOGETHER: self._create_together,
            EntryKind.DROP_TABLE: self._drop_table,
            EntryKind.ALTER_TABLE: self._alter_table,
            EntryKind.INDEX_TABLE: self._index_table,
            EntryKind.ALTER_PARTITIONED: self._alter_partitioned,
            EntryKind.ALTER_TO_FLOATS: partial(self._alter_partitioned, floats=True),
            EntryKind.ALTER_JOINTLY: self._alter_jointly,
            EntryKind.COMMAND: self._command,
            EntryKind.LEASE: self._lease,
            EntryKind.JOINT: lambda index, table, data: self.joint.take(index, self._time_us, data),
        }

    def keep_in(self, files: TableFiles, policy: StorePolicy | None = None) -> None:
        """Keep the tables in `files` from now on. Only before the first entry."""
        check(self.applied_index == 0 and self._store is None, "a machine chooses its files before its first entry")
        self._use(Store(files, policy or StorePolicy(), self._edit))

    def _use(self, store: Store) -> None:
        self._store, self._damage = store, Damage(store, self._all_trees)

    @property
    def applied_index(self) -> int:
        """Index of the last entry whose effect readers see; 0 before the first."""
        return self._history.present.applied_index

    @property
    def time_us(self) -> int:
        """The highest time of the entries applied, microseconds since 1970 UTC."""
        return self._history.present.time_us

    @property
    def feature_level(self) -> int:
        """See `marble.model.machine.FeatureMachine`."""
        return self._feature_level

    @property
    def is_blank(self) -> bool:
        """See `marble.model.machine.FeatureMachine`."""
        return self._catalog.next_id == 1

    @property
    def table_count(self) -> int:
        """See `marble.model.machine.FeatureMachine`."""
        return len(self._catalog.by_name)

    def lease(self, name: str) -> HeldLease | None:
        """The lease as the last entry about it left it; its time may be over. Any thread."""
        return self._leases.get(name)

    def _lease_left_s(self, name: str) -> float:
        held = self.lease(name)
        return 0.0 if held is None else (held.until_us - self.time_us) / 1_000_000

    @property
    def session_count(self) -> int:
        """Sessions that are open."""
        return self._history.present.session_count

    @property
    def sessions_are_roomy(self) -> bool:
        """Whether no session will have to go soon to make room for others."""
        return self._sessions.roomy

    def last_sequence(self, session: int) -> int:
        """The highest number of a write in `session`, at least as of `applied_index` when it was asked before; 0: there is none."""
        return self._sessions.last_sequence(session)

    def session_used_us(self, session: int) -> int | None:
        """When `session` was last used, by the log's time, as of the same moment as `last_sequence`; None if there is none."""
        return self._sessions.used_us(session, self._time_us)

    @property
    def retention(self) -> int:
        """For how many entries back the state is kept."""
        return self._retention

    @property
    def catalog(self) -> Catalog:
        """Which tables there are: another value whenever that has changed."""
        return self._history.present.catalog

    def tables(self) -> list[TableInfo]:
        """All tables, in order of their names."""
        return self._history.present.catalog.tables()

    def table(self, table: str | int) -> TableInfo:
        """The table with this name or id. Raises UsageError, with the nearest name, if there is none."""
        return self._history.present.catalog.get(table)

    def read(self, table: str | int, at_index: int | None = None) -> TableView:
        """One state of the table with this name or id.

        Parameters
        ----------
        table
            The table.
        at_index
            After which entry; None: the last one applied.

        Raises
        ------
        UsageError
            There is no such table, or none at that entry; or that state is not kept (any more), or has not been reached.
        CorruptionError
            A file of the table is missing, or so damaged that it could not even be opened; it is named.
        """
        if at_index is not None:
            return self._view(self._history.at(at_index), table)
        state = self._history.present
        view = self._view(state, table)
        return view if view.expired_until is None else self._as_of_now(view, state)

    def _as_of_now(self, view: TableView, state: PublishedState) -> TableView:
        """`view` without the rows that have expired since the last entry."""
        if view.expired_until is None or self.clock is None:
            return view
        until = expired_until(view.info.schema, view.info.options, max(state.time_us, self.clock()))
        return TableView(view.index, view.info, view.snapshot, until, view.blame, view.keys_for)

    def read_moment(self, table: str | int, moment: Moment, made: Sequence[HeldPart] = ()) -> TableView:
        """The table as it was at `moment`, which has come, with these parts of transactions `made`.

        Raises as `read`, or UnavailableError if nobody knows that state.
        """
        state = moment.state.result(0)
        view = self._view(state, table)
        # Each partition's last entry before the moment has another time.
        until = expired_until(view.info.schema, view.info.options, max(state.time_us, moment.time_us))
        view = replace(view, expired_until=until)
        if not made:
            return view
        data = with_parts(state.tables[view.info.id], view.info, made, state.applied_index, moment.time_us)
        return replace(view, snapshot=data.reader, keys_for=data.keys_for if view.info.indexes else None)

    def read_all(self, tables: Iterable[int], *, gone_ok: bool = False) -> dict[int, TableView]:
        """The present state of the tables with these ids, all after the same entry. Raises as `read`.

        `gone_ok`: tables that are not there are left out.
        """
        state = self._history.present
        return {
            table: self._as_of_now(self._view(state, table), state)
            for table in tables
            if not gone_ok or state.catalog.has(table)
        }

    def _view(self, state: PublishedState, table: str | int) -> TableView:
        view = state.views.get(table) if isinstance(table, int) else None
        if view is None:
            info = check_whole(self._info(state, table))
            if info.id in state.views:
                return state.views[info.id]
            data = state.tables[info.id]
            reader = data.reader if isinstance(data, TableData) else data
            until = expired_until(info.schema, info.options, state.time_us)
            found = data.keys_for if isinstance(data, TableData) and info.indexes else None
            view = state.views[info.id] = TableView(state.applied_index, info, reader, until, self.blame, found)
        return view

    def _info(self, state: PublishedState, table: str | int) -> TableInfo:
        """What the table was in `state`, of which somebody may have an id that it got later."""
        present = self._history.present.catalog
        if state.catalog is not present and isinstance(table, int) and present.has(table):
            found = state.catalog.same(present.get(table))
            if found is not None:
                return found
        return state.catalog.get(table)

    def apply(self, entries: pa.RecordBatch) -> list[Result]:
        """Apply the rows of `entries` (schema `marble.model.schema.ENTRY_SCHEMA`), which follow `applied_index`.

        Returns
        -------
        list of Result
            One for each row. ``value`` is the number of rows written (WRITE), of rows that were there and are no longer
            (DELETE, DELETE_RANGE), the sum of these (TRANSACTION, CONDITIONAL, ADJUSTMENT), the table's id (CREATE_TABLE, DROP_TABLE, and
            its new one for ALTER_TABLE), the session's number (OPEN_SESSION), or 0. A creation that repeats an existing definition
            gives that table's id.
            An entry that repeats one of its session gives the first one's Result, with its index; one of a session that
            is not known, or so old that its answer is not, gives ``session_expired`` and is not executed.

        Raises
        ------
        CorruptionError
            If an entry is not what its proposer sent: nothing of `entries` becomes visible. Or a file that an entry needs is
            damaged or missing: when it is healed the same call goes on where this one ended.
        InvariantError
            If the entries do not follow `applied_index`, are of a kind that this version does not know, or an earlier
            call failed.
        """
        if entries.num_rows == 0:
            return []
        check(not self._failed, "an earlier apply failed half way: this replica's tables cannot be trusted any more")
        self._failed = True
        heads = entry_heads(entries)
        first, last = heads[0][0], heads[-1][0]
        (begun, done), self._begun = self._begun or (self.applied_index + 1, []), None
        check(
            begun <= first <= begun + len(done) and last == first + entries.num_rows - 1,
            f"entries {first} to {last} ({entries.num_rows} rows) do not follow applied index {self.applied_index}",
        )
        results = done[first - begun :]
        check(
            len(results) <= entries.num_rows, f"of entries from {first} on more were done than come again, up to {last}"
        )
        verify_entries(entries)
        ending = self.moments.begin(max(head[4] for head in heads))
        try:
            self._apply_all(entries, heads, results, ending)
        finally:
            self.moments.forget(ending)  # There are none left, unless it failed.
        self._publish(last)
        # Whoever hears of a change may look at once.
        self.outcomes.reached(last, self._time_us)
        self.lease_lines.tell()
        self._failed = False
        return results

    def _apply_all(
        self, entries: pa.RecordBatch, heads: Sequence[Head], results: list[Result], ending: list[Moment]
    ) -> None:
        """Apply those that have no result yet. `ending`: moments of which each is over before some entry of these."""
        first, last = heads[0][0], heads[-1][0]
        while (row := len(results)) < len(heads):
            if ending:
                self._end_moments(ending, heads[row][4], first + row - 1)
            done = [] if ending or heads[row][1] not in SMALL_KINDS else self._apply_run(entries, heads, row)
            if not done:
                _, kind, session, sequence, time_us, table = heads[row]
                self._time_us = max(self._time_us, time_us)
                data = payload_at(entries, row)
                try:
                    done = [self._apply_one(kind, first + row, session, sequence, table, data)]
                except CorruptionError as error:
                    if self.blame(error):
                        # Nothing of this entry was done: it reads before it writes.
                        self._begun, self._failed = (first, results), False
                    raise
                if kind in _IDLE_KINDS:
                    self.outcomes.note_idle(first + row)
            for result, (index, _, _, _, time_us, _) in zip(done, heads[row : row + len(done)], strict=True):
                self._time_us = max(self._time_us, time_us)
                self.outcomes.note(index, result, time_us, self._time_us)
            results += done
            if self._retention and first + len(results) - 1 < last:
                self._publish(first + len(results) - 1)

    def _end_moments(self, ending: list[Moment], time_us: int, applied: int) -> None:
        """An entry of `time_us` comes next, after entry `applied`."""
        while ending and ending[0].time_us < max(self._time_us, time_us):
            if applied > self.applied_index:
                self._publish(applied)
            ending.pop(0).state.set_result(self._history.present)

    def _apply_run(self, entries: pa.RecordBatch, heads: Sequence[Head], row: int) -> list[Result]:
        """Apply as many as can be done together; none: that at `row` is to be applied by itself."""
        try:
            return self._apply_writes(entries, heads, row) or self._apply_changes(entries, heads, row)
        except CorruptionError:
            return []  # Nothing was done. By itself the first of them says so again, and can be done later.

    def _apply_writes(self, entries: pa.RecordBatch, heads: Sequence[Head], row: int) -> list[Result]:
        tree = self._trees.get(heads[row][5])
        if self._retention or not begins_run(heads, row) or tree is None or tree.info.partitioning is not None:
            return []
        before = tree.memory_bytes
        results = apply_run(entries, heads, row, tree, self._sessions, self._time_us, self.outcomes.replaced)
        if results:
            self._touched.add(tree.info.id)
            self._active_bytes += tree.memory_bytes - before
        return results

    def _apply_changes(self, entries: pa.RecordBatch, heads: Sequence[Head], row: int) -> list[Result]:
        end, most = row, min(row + (1 if self._retention else RUN_MAX), len(heads))
        while (
            end < most and (kind := heads[end][1]) in SMALL_KINDS and self._feature_level >= LEVEL_OF.get(kind, 0)  # type: ignore[call-overload]
        ):
            end += 1
        results, done = apply_changes(
            entries,
            heads,
            row,
            end,
            self._changed,
            self._trees,
            self._sessions,
            self._time_us,
            self._dated_from,
            self._leases,
        )
        self._note_changed(heads[row][0], done)
        return results

    def _note_changed(self, first: int, done: Sequence[TableOutcome]) -> None:
        """Kernels have made changes from entry `first` on."""
        sums, replaced = [], []
        for each in done:
            tree = self._trees[each.table]
            self._touched.add(each.table)
            self._active_bytes += tree.took(each)
            if left := each.sums:
                sums.append((tree.info.origin, *left))
            if former := each.replaced:
                replaced.append((tree.info.origin, *former))
        if sums:
            self.outcomes.note_sums(first, sums)
        if replaced:
            self.outcomes.replaced.note_run(max(each.last for each in done), replaced)

    def _publish(self, applied_index: int) -> None:
        with self._lock:
            tables = self._history.present.tables
            if self._touched:
                tables, settled = dict(tables), False
                for id_ in self._touched:
                    tree = self._trees.get(id_)
                    if tree is None:
                        tables.pop(id_, None)
                    else:
                        settled |= tree.settle()
                        tables[id_] = tree.data()
                self._touched.clear()
                if settled:
                    self._account()
            self._history.publish(
                PublishedState(applied_index, self._time_us, len(self._sessions), self._catalog, tables)
            )

    def jump(self, index: int, ids: int = 0) -> None:
        """Go on behind entry `index`, as if all up to there had done nothing: whoever knows something of an older one asks anew.

        So many `ids` of tables are passed over.
        """
        check(index > self.applied_index, f"entry {index} is not behind applied index {self.applied_index}")
        self._catalog = replace(self._catalog, next_id=self._catalog.next_id + ids)
        if self._dated_from:
            self._dated_from = index
        self._publish(index)

    def capture(self) -> TableState:
        """The state as of `applied_index`, to be written on any thread while this machine goes on.

        Raises InvariantError if an earlier call failed.
        """
        check(not self._failed, "an earlier apply failed half way: this replica's tables cannot be trusted any more")
        commands = b"" if self._on_capture is None else self._on_capture()
        trees = dict(self._trees)
        with self._lock:
            if self._store is not None:
                self._active_bytes, before, spill, self.spill = 0, self._history.present, self.spill, False
                frozen = {tree.info.id: tree.data() for tree in self._store.freeze(trees.values(), spill=spill)}
                self._history.publish(replace(before, tables={**before.tables, **frozen}))
                self._account()
            state = self._history.present
        replaced = self.outcomes.replaced
        keeps = any(info.options.keep_before for info in state.catalog.tables())
        unwritten = replaced.capture(state.applied_index, used=keeps)
        kept = self.outcomes.encode() if self.outcomes.durable else b""

        def flush(tables: Mapping[int, TableData], pace: Pace | None) -> Mapping[int, Levels]:
            if self._store is None:
                return {}
            if kept:
                self._store.files.keep_outcomes(kept)
                replaced.write(self._store.files, unwritten)
            return self._store.flush(tables, trees, pace)

        self._encoded = {id_: each for id_, each in self._encoded.copy().items() if id_ in state.tables}
        captured = TableState(
            state.applied_index,
            state.time_us,
            (self._feature_level, self._dated_from),
            state.catalog,
            state.tables,
            self._sessions.state(),
            self._leases.state(state.time_us),
            list(self.joint.state()),
            commands,
            flush,
            self._encoded,
        )
        return captured if self._store is None else self._store.holding(captured)

    def restore(self, index: int, batches: Iterable[pa.RecordBatch]) -> None:
        """Replace the whole state by what a `TableState` of entry `index` gave out. Files are adopted as they are.

        Readers see the old state or the new one; both are in memory while the new one is built.

        Raises
        ------
        CorruptionError
            `batches` are not such a state, or a file is missing or damaged. The old one stays.
        InvariantError
            `index` lies before `applied_index`.
        """
        self._restore(index, batches, salvage=False)

    def _restore(self, index: int, batches: Iterable[pa.RecordBatch], *, salvage: bool) -> None:
        check(index >= self.applied_index, f"a snapshot of entry {index} would undo entries up to {self.applied_index}")
        found = restored(index, batches, None if self._store is None else self._store.files, salvage)
        self._begun = None
        self._failed = True
        if self._on_restore is not None:
            self._on_restore(found.commands)
        self._sessions, self._time_us = found.sessions, found.time_us
        self._feature_level, self._dated_from = found.level
        self._leases = found.leases
        self._catalog, self._encoded = found.catalog, {}
        with self._lock:
            self._trees = found.trees
        self.joint.restore(found.joint)
        self._touched.clear()
        with self._lock:
            self._history.restart(
                PublishedState(index, found.time_us, len(found.sessions), self._catalog, _published(found.trees))
            )
            self._account()
        files = self._store.files if self._store is not None and self.outcomes.durable else None
        self.outcomes.restart(index, self._time_us, b"" if files is None else files.kept_outcomes())
        self.outcomes.replaced.restart(index, files)
        self.lease_lines.tell_all()
        self.moments.begin(self._time_us)
        self.moments.forget()
        self._failed = False

    def let_go(self) -> None:
        """Have no tables any more: its group has ended. Whoever still knows of the machine would keep their memory and mapped files."""
        self._catalog, self._encoded, self._sessions = Catalog(), {}, Sessions()
        self.moments.forget()
        with self._lock:
            self._trees = {}
            self._history.restart(PublishedState(self.applied_index, self._time_us, 0, self._catalog, _published({})))
            self._account()

    def salvage(self, index: int, batches: Iterable[pa.RecordBatch]) -> None:
        """As `restore`, also if files are missing or damaged."""
        self._restore(index, batches, salvage=True)

    def rebuild(self, index: int, batches: Iterable[pa.RecordBatch], entries: Iterable[pa.RecordBatch]) -> None:
        """Build the state anew from one at `index` and the entries that follow it; see `HealingMachine.rebuild`."""
        if index >= self.applied_index:
            self.restore(index, batches)
            return
        beside = TableMachine(retention=self._retention)
        if self._store is not None:
            beside._use(self._store)
        beside._restore(index, batches, salvage=False)
        for batch in entries:
            beside.apply(batch)
        check(beside.applied_index == self.applied_index, f"entries up to {beside.applied_index} were rebuilt")
        if self._begun is not None and self._begun[0] + len(self._begun[1]) - 1 != self.applied_index:
            self._begun = None  # What was done of those entries is not in the state that was built.
        self._sessions, self._time_us, self._catalog = beside._sessions, beside._time_us, beside._catalog
        self._feature_level, self._dated_from = beside._feature_level, beside._dated_from
        self._leases = beside._leases
        self.joint.held, self.joint.decided = beside.joint.held, beside.joint.decided
        with self._lock:
            self._trees = beside._trees
            self._history.publish(replace(beside._history.present))
            self._account()

    # -- files -------------------------------------------------------------------------------------------------------

    @property
    def memory_bytes(self) -> int:
        """About how much is in memory only and not in files; 0 without files."""
        if self._store is None:
            return 0
        return self._active_bytes + self._frozen_bytes + self.outcomes.replaced.noted_bytes

    @property
    def table_bytes(self) -> dict[int, int]:
        """About how much each table takes, by id, in memory and in files."""
        tables = self._history.present.tables
        return {id_: data.nbytes if isinstance(data, TableData) else data.bytes_about for id_, data in tables.items()}

    @property
    def backlog_bytes(self) -> int:
        """How far files lag behind: what is in memory only, and what of level 0 should long have been merged."""
        return self.memory_bytes + self._debt_bytes

    @property
    def store(self) -> Store | None:
        """The tables' files."""
        return self._store

    def plan_compaction(self) -> CompactionTask | IndexTask | None:
        """What is to be compacted next, if anything."""
        if self._store is None or not self.compaction_due:
            return None
        with self._lock:
            trees, self._unplanned, time_us = self._trees_with_files(), False, self._history.present.time_us
        task = self._store.plan(trees, time_us)
        if task is None:
            self._expiry_us = self._store.next_expiry_us(trees, time_us)
        else:
            self._unplanned = True
        return task

    @property
    def compaction_due(self) -> bool:
        """Whether `compact` may find something to do."""
        return self._unplanned or self._history.present.time_us >= self._expiry_us

    def compact(self, pace: Pace | None = None) -> bool:
        """Make the files fewer by one step; see `marble.model.machine.StoredMachine.compact`."""
        task = self.plan_compaction()
        if task is not None:
            task.run(pace)
        return task is not None

    def collect(self, kept: Callable[[], Collection[str]]) -> int:
        """Remove the files that neither are named by `kept` nor part of the state or of one that somebody holds."""
        if self._store is None:
            return 0
        return self._store.collect(kept, self._all_trees)

    def blame(self, error: CorruptionError) -> bool:
        """Note that a file is damaged, if `error` says so of one of this machine's; returns whether it does."""
        return self._damage is not None and self._damage.blame(error)

    def scrub(self, after: str, pace: Pace | None = None) -> tuple[str, int, CorruptionError | None]:
        """Check the file that comes after `after`; see `HealingMachine.scrub`."""
        return ("", 0, None) if self._damage is None else self._damage.scrub(after, pace)

    def live(self) -> list[FileRef]:
        """The files that the present state consists of."""
        with self._lock:
            if self._live is None:
                self._live = [file.ref for tree in self._trees.values() for file in tree.below.levels]
            return [*self._live]

    def damaged(self) -> list[FileRef]:
        """The files of the present state that are damaged or missing."""
        return [] if self._damage is None else self._damage.found()

    def healed(self, name: str) -> None:
        """The file with this name is there again and sound: use it. Raises CorruptionError if it is not."""
        if self._damage is not None:
            self._damage.healed(name)

    def _all_trees(self) -> list[Tree]:
        with self._lock:
            return list(self._trees.values())

    def _trees_with_files(self) -> list[Tree]:
        """Of thousands of tables most have none. Under the lock."""
        return [tree for tree in self._trees.values() if any(tree.below.levels.levels)]

    def _edit(self, tree: Tree, change: Callable[[ImmutableLayers], ImmutableLayers | None]) -> bool:
        """Replace what lies below the memtable of `tree`, also for readers, whose content stays the same."""
        with self._lock:
            if self._trees.get(tree.info.id) is not tree or (below := tree.edit(change)) is None:
                return False
            state = self._history.present
            shown = state.tables.get(tree.info.id)
            if isinstance(shown, TableData):
                tables = {**state.tables, tree.info.id: TableData(shown.active, below, shown.shapes, shown.entries)}
                self._history.publish(replace(state, tables=tables))
            self._account()
        return True

    def _account(self) -> None:
        """Count what lags behind. Under the lock."""
        store = self._store
        if store is None:
            return
        trees, self._live = self._trees.values(), None
        self._active_bytes = sum(tree.memory_bytes for tree in trees)
        self._frozen_bytes = sum(frozen.nbytes for tree in trees for frozen in tree.below.frozen)
        self._debt_bytes = sum(store.backlog_bytes(tree.below.levels) for tree in self._trees_with_files())
        self._unplanned = True

    # -- entries -----------------------------------------------------------------------------------------------------

    def _apply_one(self, kind: int, index: int, session: int, sequence: int, table: int, data: pa.Buffer) -> Result:
        if kind == EntryKind.OPEN_SESSION:
            return self._sessions.open(session or index, self._time_us)
        if kind == EntryKind.CLOSE_SESSION:
            self._sessions.close(session)
            return Result(0)
        if session == 0 or sequence == 0:
            return self._execute(kind, index, table, data)
        known = self._sessions.recall(session, sequence, self._time_us)
        if known is not None:
            return known
        result = self._execute(kind, index, table, data)
        if result.error_code != UnavailableError.code:  # Else it may come again under this number.
            self._sessions.remember(session, sequence, index, result)
        return result

    def _execute(self, kind: int, index: int, table: int, data: pa.Buffer) -> Result:
        applier = self._appliers.get(kind)  # type: ignore[call-overload]
        if applier is None:
            raise InvariantError(
                f"entry {index} is of kind {kind}, which this version of marble cannot apply: upgrade it"
            )
        if kind in LEVEL_OF:
            self._reach(LEVEL_OF[EntryKind(kind)], index)
        try:
            return Result(applier(index, table, data))
        except (UsageError, ConditionError, MovedError, UnavailableError) as error:
            return Result(error_code=error.code, message=str(error))

    def checked(self, table: int) -> PlainTable | None:
        """What kernels know of a table that has its rows here. Any thread."""
        tree = self._trees.get(table)
        return None if tree is None or tree.info.partitioning is not None else tree.checked

    def _changed(self, table: int) -> ChangedTable | None:
        tree = self._trees.get(table)
        return None if tree is None or tree.info.partitioning is not None else tree.changed()

    def _operate(self, kind: EntryKind, index: int, table: int, data: pa.Buffer) -> int:
        return self._do([payload.Operation(kind, table, data)], index)

    def _transact(self, index: int, table: int, data: pa.Buffer) -> int:
        return self._do(payload.decode_transaction(data), index)

    def _transact_if(self, kind: EntryKind, index: int, table: int, data: pa.Buffer) -> int:
        conditions, operations = payload.decode_conditional(data, kind)
        self._judge(conditions)
        return self._do(operations, index)

    def _judge(self, conditions: Sequence[payload.Condition]) -> None:
        check_conditions(conditions, self._tree, self._leases, self._time_us, self._dated_from)

    def _look(self, data: pa.Buffer) -> dict[int, Keys] | None:
        """See `marble.lsm.joint_changes.JointChanges`."""
        found = apply_step(data, 0, self._dated_from, self._time_us, self._changed)
        return None if found is None else by_origin(found, self._catalog.get)

    def _do_at_once(self, data: pa.Buffer, index: int) -> int | None:
        """See `marble.lsm.joint_changes.JointChanges`."""
        done = apply_step(data, index, self._dated_from, self._time_us, self._changed)
        if done is None:
            return None
        [rows], outcomes = done
        self._note_changed(index, outcomes)
        return rows

    def _reach(self, level: int, index: int) -> None:
        """Entry `index` needs `level`, so that all replicas have it from there on."""
        check(level <= LATEST_LEVEL, f"entry {index} needs a later version of marble: upgrade this node")
        if not self._feature_level:
            self._dated_from = index
        self._feature_level = max(self._feature_level, level)

    def _tree(self, table: int) -> Tree:
        return self._trees[check_whole(self._catalog.get(table)).id]

    def _do(self, operations: Sequence[payload.Operation], index: int) -> int:
        applied = apply_operations(operations, self._tree, index, self._time_us)
        self._touched.update(applied.touched)
        self._active_bytes += sum(applied.touched.values())
        if applied.sums:
            left = [(table, array("Q", [index]) * rows.num_rows, rows) for table, rows in applied.sums]
            self.outcomes.note_sums(index, left)
        if applied.replaced:
            self.outcomes.replaced.note(index, applied.replaced)
        return applied.rows

    def _create_table(self, index: int, table: int, data: pa.Buffer) -> int:
        if table:
            self._reach(table, index)
        return self._create(*payload.decode_create_table(data))

    def _create_partitioned(self, index: int, table: int, data: pa.Buffer) -> int:
        return self._create(*payload.decode_partitioned(data))

    def _create_keeping(self, index: int, table: int, data: pa.Buffer) -> int:
        if table not in CREATIONS:
            raise UsageError(f"an entry of kind {table} makes no table")
        return self._appliers[EntryKind(table)](index, 0, data)

    def _create_together(self, index: int, table: int, data: pa.Buffer) -> int:
        name, schema, key, options, by, home, id_ = payload.decode_create_together(data)
        if not home:
            return self._create(name, schema, key, options, id_=id_)
        beside = partitioning_beside(name, schema, key, by, self._catalog.at_home(home))
        return self._create(name, schema, key, options, beside)

    def _create(
        self,
        name: str,
        schema: pa.Schema,
        key: tuple[str, ...],
        options: TableOptions,
        partitioning: Partitioning | None = None,
        id_: int | None = None,
    ) -> int:
        few = self._feature_level < FeatureLevel.MANY_TABLES
        catalog, info = self._catalog.create(name, schema, key, options, partitioning, id_, few=few)
        if info.id not in self._trees:
            if self.begins_closed:
                info = replace(info, span=CLOSED)
                catalog = catalog.revised(info)
            with self._lock:
                self._trees[info.id] = Tree(info, self._store is not None)
            self._touched.add(info.id)
        self._catalog = catalog
        return info.id

    def _show(self, info: TableInfo) -> None:
        """Have the table `info`, which is as before but for what it takes, known to all who read it and write into it."""
        self._catalog = self._catalog.revised(info)
        with self._lock:
            self._trees[info.id].reshaped(info)
        self._touched.add(info.id)

    def _load_partitions(self, index: int, table: int, data: pa.Buffer) -> int:
        self._catalog = self._catalog.load(payload.decode_loads(data))
        return 0

    def _create_ranged(self, index: int, table: int, data: pa.Buffer) -> int:
        name, schema, key, options, partitioning = payload.decode_partitioned(data)
        return self._create(name, schema, key, options, replace(partitioning, ranges=KeyRanges()))

    def _split_range(self, index: int, table: int, data: pa.Buffer) -> int:
        self._catalog = self._catalog.split(*payload.decode_split(data))
        return 0

    def _set_span(self, index: int, table: int, data: pa.Buffer) -> int:
        """Answer for other keys of a table, and forget the rows of those that have gone."""
        span, tree = payload.decode_span(data), self._tree(table)
        if tree.info.span is not None and span.step <= tree.info.span.step:
            return 0
        check_whole_free(tree.info)
        before = tree.memory_bytes
        if tree.info.span is not None and tree.info.span.closed and not span.closed:
            self.outcomes.opened = {**self.outcomes.opened, tree.info.origin: index}
        if span.upper is not None:
            tree.delete_range(KeyRange(span.upper), index, self._time_us)
        self._show(replace(tree.info, span=span))
        self._active_bytes += tree.memory_bytes - before
        return 0

    def _fill_span(self, index: int, table: int, data: pa.Buffer) -> int:
        tree = self._tree(table)
        info, before = tree.info, tree.memory_bytes
        if info.span is None or not info.span.closed:
            raise moved(info.name)
        written = info.as_of(table)
        # As they are: what merging and stamping made of them is in them.
        filled = carried(payload.decode_rows(data, written), written, info)
        if info.promised is not None:
            info.promised.check(info.name, filled)
        rows = tree.write(filled, index)
        self._touched.add(info.id)
        self._active_bytes += tree.memory_bytes - before
        return rows

    def _move_partitions(self, index: int, table: int, data: pa.Buffer) -> int:
        moves = payload.decode_moves(data)
        self._catalog = self._catalog.move(moves)
        return sum(map(len, moves.values()))

    def _prefer_partitions(self, index: int, table: int, data: pa.Buffer) -> int:
        self._catalog = self._catalog.prefer(*payload.decode_preference(data))
        return 0

    def _drop_table(self, index: int, table: int, data: pa.Buffer) -> int:
        name = payload.decode_drop_table(data)
        if table and self._catalog.get(name).id != table:
            raise UsageError(f"the table {name!r} {TABLE_DROPPED}, and another one has its name")
        check_whole_free(self._catalog.get(name))
        catalog, info = self._catalog.drop(name)
        self.outcomes.drop(index, info)  # First: who follows it looks there when the catalog lacks it.
        self._catalog = catalog
        with self._lock:
            del self._trees[info.id]
            self._live = None
        self._touched.add(info.id)
        return info.id

    def _alter_table(self, index: int, table: int, data: pa.Buffer) -> int:
        return self._alter(index, table, payload.decode_alter_table(data))

    def _alter_partitioned(self, index: int, table: int, data: pa.Buffer, floats: bool = False) -> int:
        id_, change = payload.decode_alter_partitioned(data)
        return self._alter(index, table, change, id_ or None, floats)

    def _alter_jointly(self, index: int, table: int, data: pa.Buffer) -> int:
        """Take a step of `marble.model.whole_numbers`, which the catalog and its partitions have in one kind of entries."""
        number, change = payload.decode_alter_partitioned(data)
        if not table:
            self._catalog = self._catalog.passed(number)
            return self._catalog.next_id
        if self._catalog.get(table).partitioning is None:
            return self._promise(index, table, number, change)
        if number != self._catalog.next_id:
            return 0
        return self._alter(index, table, change, number, floats=True, agreed=True)

    def _promise(self, index: int, table: int, number: int, change: Alteration) -> int:
        """Find that all integers fit into these columns of floats, and take no others from now on; or let go of that."""
        tree = self._tree(table)
        info, held = tree.info, tree.info.promised
        if not change.widen:
            if held is None or held.number != number:
                return 0
            promised = None
        else:
            if held is not None and held.number == number and held.columns.equals(change.widen):
                return 0
            if info.id != table or number < self._catalog.next_id or (held is not None and held.number >= number):
                raise UsageError(f"table {info.name!r} {ALTERED_BY_OTHERS}: try again")
            check_whole_free(info)
            altered(info, change, number, index, floats=True)
            tree.view(index, self._time_us).check_floats(change.widen)
            promised = FloatPromise(number, change.widen)
        self._show(replace(info, promised=promised))
        return 0

    def _alter(
        self,
        index: int,
        table: int,
        change: Alteration,
        id_: int | None = None,
        floats: bool = False,
        agreed: bool = False,
    ) -> int:
        check_whole_free(self._catalog.get(table))
        catalog, info, before = self._catalog.alter(table, change, index, id_, floats=floats, agreed=agreed)
        if floats:
            self._trees[before.id].view(index, self._time_us).check_floats(change.widen)
        with self._lock:
            self._trees[info.id] = self._trees.pop(before.id).altered(info)
        self._touched |= {before.id, info.id}
        self._catalog = catalog
        return info.id

    def _index_table(self, index: int, table: int, data: pa.Buffer) -> int:
        """Add or drop an index. Returns whether that changed anything."""
        columns, dropped = payload.decode_index(data)
        catalog, info = self._catalog.index(table, columns, dropped=dropped)
        if catalog is self._catalog:
            return 0
        self._catalog = catalog
        tree = self._trees.get(info.id)
        if tree is not None:
            with self._lock:
                tree.reshaped(info)
                self._account()
            self._touched.add(info.id)
        return 1

    def _lease(self, index: int, table: int, data: pa.Buffer) -> int:
        request = payload.decode_lease(data)
        self.lease_lines.note(request.name)
        if request.action is LeaseAction.TAKE and self.joint.holds_lease(request.name):
            known = self._leases.get(request.name)
            if known is None or known.holder != request.holder:
                return -LEASE_HELD_US
        return self._leases.act(request, index, self._time_us)

    def _command(self, index: int, table: int, data: pa.Buffer) -> int:
        operation = payload.decode_command(data)
        if self._on_command is not None:
            self._on_command(index, operation)
        return 0


def caches_of(machines: Iterable[object]) -> set[BlockCache]:
    """Those through which these machines read files. A node's groups mostly share one."""
    stores = (machine.store for machine in machines if isinstance(machine, TableMachine))
    return {store.files.cache for store in stores if store is not None}


def _published(trees: Mapping[int, Tree]) -> dict[int, Snapshot | TableData]:
    return {id_: tree.data() for id_, tree in trees.items()}
