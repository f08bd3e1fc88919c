"""Tables as a replicated state machine. See docs/design/apply.md.

Invariants:
- One thread at a time applies entries. Readers see only what it has published.
- The applied index and the state of all tables are published together, so a reader never sees half an entry.
- Applying is deterministic, and time is the highest timestamp in the log. An invalid entry gets an error `Result` and changes nothing.
  A corrupt entry or file concerns this replica alone, and raises `CorruptionError`.
- Where rows are stored is no part of the state: flushes and compactions run concurrently, and readers cannot tell.
- An entry with a session and a sequence is executed once (`marble.model.sessions`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from marble._core.apply import Applier, CommittedEntries
from marble._core.lsm import BlockCache, Snapshot
from marble._core.rows import PlainTable
from marble.errors import CorruptionError, InvariantError, check
from marble.lsm.catalog import Catalog
from marble.lsm.catalog_entries import CatalogEntries
from marble.lsm.damage import Damage
from marble.lsm.expiry import Swept
from marble.lsm.files import TableFiles
from marble.lsm.history import PublishedState, StateHistory
from marble.lsm.joint_changes import JointChanges, held_parts, with_locks, with_parts
from marble.lsm.lease_lines import LeaseLines
from marble.lsm.levels import Levels
from marble.lsm.moments import Moment
from marble.lsm.sessions import Sessions
from marble.lsm.snapshot import EncodedTable, TableState, restored
from marble.lsm.staging import KEPT_FOR_SUBSCRIBERS_S, Staging
from marble.lsm.store import CompactionTask, IndexTask, Store, StorePolicy
from marble.lsm.tree import ImmutableLayers, TableData, Tree, expired_in, file_names
from marble.lsm.view import TableView
from marble.lsm.working_state import WorkingState
from marble.model.features import FeatureLevel
from marble.model.joint_changes import HeldPart
from marble.model.leases import HeldLease
from marble.model.machine import FileRef, Pace, Result
from marble.model.schema import TableInfo, check_whole
from marble.types import INDEX_MAX


class TableMachine:
    """All tables of one Raft group: a `marble.model.machine.StoredMachine`, and a `HealingMachine`.

    Thread safety: `apply`, `applier`, `capture` and `restore` on one thread at a time; `compact` on one; `collect`, and what
    `capture` returned, on one; everything else on any.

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
        self._on_capture = on_capture
        self._on_restore = on_restore
        self._retention = retention
        self._working = working = WorkingState()
        self._applier, self._publication, self._lock = working.applier, working.applier.publication, working.lock
        self._applier.needs_python = retention > 0  # The state after each entry is kept in Python.
        self._store: Store | None = None
        self._damage: Damage | None = None
        self._history = StateHistory(retention, self._lock)
        self._unplanned = False
        """Whether there may be something to compact."""
        self._swept: dict[int, Swept] = {}
        """By the original id of each table."""
        self._frozen_bytes = self._debt_bytes = 0
        self._live: list[FileRef] | None = None
        """What `live` gives, until files come or go: each tick may ask, and there may be thousands of tables."""
        self._begun: tuple[int, list[Result]] | None = None
        """A run of entries in which a damaged file was met: where it begins, and the results so far."""
        self.lease_lines = LeaseLines(self._lease_left_s)
        self._entries = CatalogEntries(working, self.lease_lines, on_command)
        self.outcomes = working.outcomes
        """What change feeds need to know about applied entries, as of the last `notify`."""
        self.joint = JointChanges(working, self._present)
        """The distributed transactions that this group takes part in."""
        self.moments = working.moments
        self._encoded: dict[int, EncodedTable] = {}
        """See `TableState`."""
        if files is not None:
            self.keep_in(files, policy)

    def keep_in(self, files: TableFiles, policy: StorePolicy | None = None) -> None:
        """Keep the tables in `files` from now on. Only before the first entry."""
        check(self.applied_index == 0 and self._store is None, "a machine chooses its files before its first entry")
        self._use(Store(files, policy or StorePolicy(), self._edit))

    def _use(self, store: Store) -> None:
        self._store, self._damage = store, Damage(store, self._all_trees)
        self._working.has_files = True

    @property
    def applier(self) -> Applier:
        """Applies data entries without the GIL; see ``marble/_core/apply.pxd``. Call `notify` afterwards."""
        return self._applier

    @property
    def begins_closed(self) -> bool:
        """Whether the first table serves no keys until it is given a range, as in a partition that waits for a split."""
        return self._entries.begins_closed

    @begins_closed.setter
    def begins_closed(self, closed: bool) -> None:
        self._entries.begins_closed = closed

    @property
    def _trees(self) -> dict[int, Tree]:
        return self._working.trees

    @property
    def applied_index(self) -> int:
        """Index of the last entry whose effect readers see; 0 before the first."""
        return self._publication.applied_index

    @property
    def time_us(self) -> int:
        """The highest time of the entries applied, microseconds since 1970 UTC."""
        return self._publication.position()[1]

    @property
    def feature_level(self) -> int:
        """See `marble.model.machine.FeatureMachine`."""
        return self._applier.feature_level

    @property
    def is_blank(self) -> bool:
        """See `marble.model.machine.FeatureMachine`."""
        return self._working.catalog.next_id == 1

    @property
    def catalog_version(self) -> int:
        """See `marble.model.machine.StateMachine`."""
        return self.catalog.next_id

    @property
    def table_count(self) -> int:
        """See `marble.model.machine.FeatureMachine`."""
        return len(self._working.catalog.by_name)

    def lease(self, name: str) -> HeldLease | None:
        """The lease as the last entry about it left it; its time may be over. Any thread."""
        return self._working.leases.get(name)

    def _lease_left_s(self, name: str) -> float:
        held = self.lease(name)
        return 0.0 if held is None else (held.until_us - self.time_us) / 1_000_000

    @property
    def session_count(self) -> int:
        """Sessions that are open."""
        return self._present().session_count

    def session_used_us(self, session: int) -> int | None:
        """When `session` was last used, by the log's time; None if there is none."""
        return self._working.sessions.used_us(session, self._applier.time_us)

    @property
    def retention(self) -> int:
        """For how many entries back the state is kept."""
        return self._retention

    @property
    def catalog(self) -> Catalog:
        """Which tables there are: another value whenever that has changed."""
        return self._present().catalog

    @property
    def staging(self) -> Staging:
        """The staged transactions that are pending, and the latest that have committed."""
        return self._history.present.staging

    @property
    def staged_after(self) -> int:
        """Subscribers need the entries after this log index to get a staged transaction that is pending or recent."""
        staging = self.staging
        if not self.outcomes.followed or not (staging.pending or staging.commits):
            return INDEX_MAX
        recent = staging.commits_in(self.outcomes.before(KEPT_FOR_SUBSCRIBERS_S) + 1, INDEX_MAX)
        begins = [each.begin for each in staging.pending.values()] + [each.begin for each in recent]
        return min(begins, default=INDEX_MAX)

    def tables(self) -> list[TableInfo]:
        """All tables, in order of their names."""
        return self._present().catalog.tables()

    def table(self, table: str | int) -> TableInfo:
        """The table with this name or id. Raises UsageError, with the nearest name, if there is none."""
        return self._present().catalog.get(table)

    def unlocked_table(self, table: int) -> TableInfo:
        """As `table`, without its row locks. Cheaper after each write: only Python changes the rest of the catalog."""
        state = self._history.present
        return (state.unlocked or state.catalog).get(table)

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
            self._present()
            return self._view(self._history.at(at_index), table)
        state = self._present()
        view = self._view(state, table)
        return view if view.expired_until is None else self._as_of_now(view, state)

    def _as_of_now(self, view: TableView, state: PublishedState) -> TableView:
        """`view` without the rows that have expired since the last entry."""
        if view.expired_until is None or self.clock is None:
            return view
        until = self._expired_until(state, view.info, self.clock())
        return TableView(view.index, view.info, view.snapshot, until, view.blame, view.keys_for, view.joint_index)

    def _expired_until(self, state: PublishedState, info: TableInfo, time_us: int) -> int | None:
        return expired_in(info, _visible(state, info), max(state.time_us, time_us))

    def read_to_sweep(self, table: int) -> TableView | None:
        """As `read`; None while the table stores rows that readers do not see, of a staged transaction, a split or a restore."""
        state = self._present()
        view = self._as_of_now(self._view(state, table), state)
        is_closed = view.info.span is not None and view.info.span.closed
        return None if is_closed or view.info.origin in state.staging.before else view

    def contents(self, table: int) -> Snapshot | TableData | None:
        """What the table with this current id holds: the same object until it changes."""
        return self._present().tables.get(table)

    def read_moment(self, table: str | int, moment: Moment, made: Sequence[HeldPart] = ()) -> TableView:
        """The table as it was at `moment`, which has come, with these parts of transactions `made`.

        Raises as `read`, or UnavailableError if nobody knows that state.
        """
        state = moment.state.result(0)
        view = self._view(state, table)
        # Each partition's last entry before the moment has another time.
        view = replace(view, expired_until=self._expired_until(state, view.info, moment.time_us))
        if not made:
            return view
        # A staged part has no operations: its rows are in the table already.
        data = with_parts(state.tables[view.info.id], view.info, made, state.applied_index, moment.time_us)
        until = expired_in(view.info, data, max(state.time_us, moment.time_us))
        found = data.keys_for if view.info.indexes else None
        return replace(view, snapshot=data.reader, expired_until=until, keys_for=found)

    def read_all(self, tables: Iterable[int], *, gone_ok: bool = False) -> dict[int, TableView]:
        """The present state of the tables with these ids, all after the same entry. Raises as `read`.

        `gone_ok`: tables that are not there are left out.
        """
        state = self._present()
        return {
            table: self._as_of_now(self._view(state, table), state)
            for table in tables
            if not gone_ok or state.catalog.has(table)
        }

    def checked(self, table: int) -> PlainTable | None:
        """The native description of the table with this current id, if its rows are in this group."""
        return self._working.checked(table)

    def _view(self, state: PublishedState, table: str | int) -> TableView:
        view = state.views.get(table) if isinstance(table, int) else None
        if view is None:
            info = check_whole(self._info(state, table))
            if info.id in state.views:
                return state.views[info.id]
            data = _visible(state, info)
            reader = data.reader if isinstance(data, TableData) else data
            until = expired_in(info, data, state.time_us)
            found = data.keys_for if isinstance(data, TableData) and info.indexes else None
            view = state.views[info.id] = TableView(
                state.applied_index, info, reader, until, self.blame, found, state.joint_index
            )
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
        count, applier = entries.num_rows, self._applier
        if count == 0:
            return []
        self._check_not_failed()
        applier.failed = True
        committed = CommittedEntries(entries)
        first, last = committed.first, committed.last
        results = [] if self._begun is None and first == self.applied_index + 1 else self._resume(first, last, count)
        if last != first + count - 1:
            raise InvariantError(f"entries {first} to {last} ({count} rows) do not follow each other")
        ending = self.moments.begin(committed.latest_us)
        try:
            if ending or self._retention:
                self._apply_each(committed, results, ending)
            applier.run(committed, results, count, self._working, self._entries.execute)
        except CorruptionError as error:
            if self.blame(error):
                # The entry that needed the file has been rolled back.
                self._begun, applier.needs_python, applier.failed = (first, results), True, False
            raise
        finally:
            if ending:
                self.moments.forget(ending)
        self._publish(last)
        self.notify()
        self.lease_lines.tell()
        applier.failed = False
        return results

    def _check_not_failed(self) -> None:
        if self._applier.failed:
            raise InvariantError("an earlier apply failed half way: this replica's tables cannot be trusted any more")

    def _resume(self, first: int, last: int, count: int) -> list[Result]:
        """The results of those entries from `first` on that were applied before a corrupt file stopped the last call."""
        begun, done = self._begun or (self.applied_index + 1, [])
        self._forget_begun()
        check(
            begun <= first <= begun + len(done),
            f"entries {first} to {last} ({count} rows) do not follow applied index {self.applied_index}",
        )
        results = done[first - begun :]
        check(len(results) <= count, f"of entries from {first} on more were done than come again, up to {last}")
        return results

    def _forget_begun(self) -> None:
        self._begun, self._applier.needs_python = None, self._retention > 0

    def _apply_each(self, committed: CommittedEntries, results: list[Result], ending: list[Moment]) -> None:
        """Apply entries one at a time while the states between them are needed: for ``retention``, or for the moments `ending`."""
        while (ending or self._retention) and (index := committed.first + len(results)) <= committed.last:
            time_us = max(self._applier.time_us, committed.time_us(len(results)))
            while ending and ending[0].time_us < time_us:
                if index - 1 > self.applied_index:
                    self._publish(index - 1)
                ending.pop(0).state.set_result(self._present())
            self._applier.run(committed, results, len(results) + 1, self._working, self._entries.execute)
            if self._retention and index < committed.last:
                self._publish(index)

    def notify(self) -> None:
        """Bring ``outcomes`` up to the applied index, and wake the threads that wait for it. Any thread."""
        with self._working.notes_lock:
            index, time_us = self._publication.position()
            if index > self.outcomes.last:
                self._working.collect_notes()
                self.outcomes.reached(index, time_us)
                self.moments.expire(time_us)

    # -- publishing --------------------------------------------------------------------------------------------------

    def _present(self) -> PublishedState:
        """What readers see. A state that the applier has published without Python is wrapped when it is first asked for."""
        state = self._history.present
        if state.applied_index == self._publication.applied_index:
            return state
        with self._lock:
            state = self._history.present
            if state.applied_index != self._publication.applied_index:
                self._history.publish(state := self._wrap(state, state.unlocked or state.catalog, state.staging, {}))
        return state

    def _wrap(
        self, before: PublishedState, catalog: Catalog, staging: Staging, replaced: Mapping[int, Tree | None]
    ) -> PublishedState:
        """The applier's published state, which follows `before`. Python has `replaced` or removed some tables. Under the lock."""
        index, time_us, session_count, changed, prepared = self._publication.since(before.applied_index)
        tables = before.tables
        if changed or replaced:
            tables = {**tables}
            for id_, snapshots, watermark_us in changed:
                if id_ not in replaced:
                    shown = tables[id_]
                    tables[id_] = (
                        shown.with_memtables(snapshots, watermark_us) if isinstance(shown, TableData) else snapshots[0]
                    )
            for id_, tree in replaced.items():
                if tree is None:
                    tables.pop(id_, None)
                else:
                    tables[id_] = tree.data()
        held = before.held if prepared is None else held_parts(prepared, before)
        locked = before.catalog if prepared is None and catalog is before.unlocked else with_locks(catalog, held)
        joint_index = self._applier.joint_index  # It may be ahead of `index`, which only costs a reader a retry.
        return PublishedState(index, time_us, session_count, locked, tables, held, catalog, staging, joint_index)

    def _publish(self, applied_index: int) -> None:
        working = self._working
        for id_ in self._applier.take_stale():
            if id_ in working.trees:
                working.trees[id_].rebuild_indexes()
                working.touched.add(id_)
        with self._lock:
            replaced: dict[int, Tree | None] = {}
            if working.touched:
                replaced = {id_: working.trees.get(id_) for id_ in working.touched}
                working.touched.clear()
                settled = [tree.settle() for tree in replaced.values() if tree is not None]
                if any(settled) or working.files_changed:
                    working.files_changed = False
                    self._account()
            self._applier.publish(applied_index)
            self._history.publish(self._wrap(self._history.present, working.catalog, working.staging, replaced))
            self._publication.forget()

    def _publish_anew(self, index: int) -> PublishedState:
        """Publish a state that has replaced the whole working state. The caller adds it to the history. Under the lock."""
        working = self._working
        self._applier.publish(index)
        self._publication.forget()
        self._account()
        self._applier.joint_index = index * (self.feature_level >= FeatureLevel.TRANSACTIONS_OVER_PARTITIONS)
        return self._wrap(PublishedState(), working.catalog, working.staging, working.trees)

    def jump(self, index: int, ids: int = 0) -> None:
        """Go on behind entry `index`, as if all up to there had done nothing: whoever knows something of an older one asks anew.

        So many `ids` of tables are passed over.
        """
        check(index > self.applied_index, f"entry {index} is not behind applied index {self.applied_index}")
        self._working.catalog = replace(self._working.catalog, next_id=self._working.catalog.next_id + ids)
        if self._applier.dated_from:
            self._applier.dated_from = index
        self._publish(index)

    def capture(self) -> TableState:
        """The state as of `applied_index`, to be written on any thread while this machine goes on.

        Raises InvariantError if an earlier call failed.
        """
        self._check_not_failed()
        self.notify()
        commands = b"" if self._on_capture is None else self._on_capture()
        trees = dict(self._trees)
        with self._lock:
            before = self._present()
            self._publication.forget()  # It would keep the memtables that are frozen now.
            if self._store is not None:
                spill, self.spill = self.spill, False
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
            (self._applier.feature_level, self._applier.dated_from),
            state.catalog,
            state.tables,
            self._working.sessions.state(),
            self._working.leases.state(state.time_us),
            list(self.joint.state()),
            commands,
            flush,
            self._encoded,
            staging=state.staging,
            unsealed=self.joint.unsealed,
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
        applier = self._applier
        self._forget_begun()
        applier.failed = True
        if self._on_restore is not None:
            self._on_restore(found.commands)
        self._working.reset(found.catalog, found.trees, found.sessions, found.leases, found.time_us)
        applier.feature_level, applier.dated_from = found.level
        self._encoded, self._swept = {}, {}
        self._working.set_staging(found.staging)
        self.joint.restore(found.joint, index, found.unsealed)
        files = self._store.files if self._store is not None and self.outcomes.durable else None
        with self._working.notes_lock:
            with self._lock:
                self._history.restart(self._publish_anew(index))
            applier.forget_notes(index)
            self.outcomes.restart(index, found.time_us, b"" if files is None else files.kept_outcomes())
            self.outcomes.replaced.restart(index, files)
        self.lease_lines.tell_all()
        self.moments.begin(found.time_us)
        self.moments.forget()
        applier.failed = False

    def let_go(self) -> None:
        """Have no tables any more: its group has ended. Whoever still knows of the machine would keep their memory and mapped files."""
        self._working.reset(Catalog(), {}, Sessions(), self._working.leases, self._applier.time_us)
        self._encoded = {}
        self.moments.forget()
        with self._lock:
            self._history.restart(self._publish_anew(self.applied_index))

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
            self._forget_begun()  # What was done of those entries is not in the state that was built.
        built, applier = beside._working, beside._applier
        self._working.reset(built.catalog, built.trees, built.sessions, built.leases, applier.time_us)
        self._applier.feature_level, self._applier.dated_from = applier.feature_level, applier.dated_from
        self._working.set_staging(built.staging)
        self.joint.restore(beside.joint.rows(), self.applied_index, beside.joint.unsealed)
        with self._lock:
            self._history.publish(self._publish_anew(self.applied_index))

    # -- files -------------------------------------------------------------------------------------------------------

    @property
    def memory_bytes(self) -> int:
        """About how much is in memory only and not in files; 0 without files."""
        if self._store is None:
            return 0
        return self._applier.memory_bytes + self._frozen_bytes + self.outcomes.replaced.noted_bytes

    @property
    def table_bytes(self) -> dict[int, int]:
        """About how much each table takes, by id, in memory and in files."""
        tables = self._present().tables
        return {id_: data.nbytes if isinstance(data, TableData) else data.bytes_about for id_, data in tables.items()}

    @property
    def backlog_bytes(self) -> int:
        """How far files lag behind: what is in memory only, and what is due to be compacted."""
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
            trees, self._unplanned = self._trees_with_files(), False
        if (task := self._store.plan(trees, self._swept)) is not None:
            self._unplanned = True
        return task

    @property
    def compaction_due(self) -> bool:
        """Whether `compact` may find something to do."""
        return self._unplanned

    def note_swept(self, table: TableInfo, swept: Swept) -> None:
        """Let compactions drop the expired rows of `table` that have been deleted."""
        with self._lock:
            if (tree := self._trees.get(table.id)) is not None:
                self._swept[table.origin] = swept
                oldest = (file.ttl_min for file in tree.below.levels)
                self._unplanned |= any(each is not None and each <= swept.until for each in oldest)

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
        return self._store.collect(kept, self._file_names)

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

    def _file_names(self) -> set[str]:
        """Of the files that the tables need now, or would need after a staged transaction aborts."""
        with self._lock:
            trees = [(tree.below.levels, tree.shapes) for tree in self._trees.values()]
            staging = self._working.staging
        return file_names(trees) | staging.file_names()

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
                edited = TableData(shown.active, below, shown.shapes, shown.entries, shown.watermark_us)
                self._history.publish(replace(state, tables={**state.tables, tree.info.id: edited}))
            self._account()
        return True

    def _account(self) -> None:
        """Count what lags behind. Under the lock."""
        store = self._store
        if store is None:
            return
        trees, self._live = self._trees.values(), None
        self._frozen_bytes = sum(frozen.nbytes for tree in trees for frozen in tree.below.frozen)
        self._debt_bytes = sum(store.backlog_bytes(tree.below.levels) for tree in self._trees_with_files())
        self._unplanned = True


def caches_of(machines: Iterable[object]) -> set[BlockCache]:
    """Those through which these machines read files. A node's groups mostly share one."""
    stores = (machine.store for machine in machines if isinstance(machine, TableMachine))
    return {store.files.cache for store in stores if store is not None}


def _visible(state: PublishedState, info: TableInfo) -> Snapshot | TableData:
    """What readers see of a table, which is without the stages of a pending transaction."""
    return state.staging.before.get(info.origin, state.tables[info.id])
