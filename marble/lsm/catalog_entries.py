"""Applies the entries that are no data entries: catalog changes, sessions, leases and commands."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import pyarrow as pa

from marble.errors import ConditionError, InvariantError, MovedError, Reason, UnavailableError, UsageError, check
from marble.lsm import payload
from marble.lsm.held_keys import held
from marble.lsm.lease_lines import LeaseLines
from marble.lsm.tree import Tree
from marble.lsm.working_state import WorkingState
from marble.model.alteration import Alteration, altered, carried
from marble.model.features import LATEST_LEVEL, FeatureLevel
from marble.model.key_ranges import CLOSED, KeyRanges, moved
from marble.model.leases import LEASES, LeaseAction
from marble.model.machine import Result
from marble.model.partitioning import Partitioning
from marble.model.refusals import table_dropped
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions, check_layout
from marble.model.together import check_alike, partitioning_beside
from marble.model.whole_numbers import FloatPromise
from marble.types import CREATIONS, EntryKind

LEASE_HELD_US: Final = 10_000
"""When to ask again for a lease on which a prepared transaction has a condition."""

_IDLE_KINDS: Final = frozenset(
    {EntryKind.NOOP, EntryKind.MEMBERSHIP, EntryKind.OPEN_SESSION, EntryKind.CLOSE_SESSION, EntryKind.COMMAND}
)
"""They change no table, and also occur in a group that is not written to."""


class CatalogEntries:
    """Executes every entry that the native applier does not. For the applying thread.

    Attributes
    ----------
    begins_closed
        Whether a new table serves no keys until it is given a range.
    """

    def __init__(
        self, working: WorkingState, lease_lines: LeaseLines, on_command: Callable[[int, bytes], None] | None
    ) -> None:
        self.begins_closed = False
        self._working = working
        self._applier = working.applier
        self._lease_lines = lease_lines
        self._on_command = on_command
        self._appliers = self._appliers_by_kind()

    def _appliers_by_kind(self) -> dict[EntryKind, Callable[[int, int, pa.Buffer], int]]:
        return {
            **dict.fromkeys((EntryKind.NOOP, EntryKind.MEMBERSHIP), lambda index, table, payload: 0),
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
        }

    def execute(self, kind: int, index: int, session: int, table: int, data: pa.Buffer) -> Result:
        """Apply one entry that is no duplicate. Raises InvariantError if its kind is unknown."""
        if kind in _IDLE_KINDS:
            self._applier.note_idle(index)
        if kind == EntryKind.OPEN_SESSION:
            return self._working.sessions.open(session or index, self._applier.time_us)
        if kind == EntryKind.CLOSE_SESSION:
            self._working.sessions.close(session)
            return Result(0)
        applier = self._appliers.get(kind)  # type: ignore[call-overload]
        if applier is None:
            raise InvariantError(
                f"entry {index} is of kind {kind}, which this version of marble cannot apply: upgrade it"
            )
        try:
            return Result(applier(index, table, data))
        except (UsageError, ConditionError, MovedError, UnavailableError) as error:
            return Result.of_error(error)

    def _check_unlocked(self, info: TableInfo) -> None:
        if self._working.is_locked(info):
            raise held(info.name)

    def _create_table(self, index: int, table: int, data: pa.Buffer) -> int:
        if table:
            check(table <= LATEST_LEVEL, f"entry {index} needs a later version of marble: upgrade this node")
            self._applier.reach(table, index)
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
        beside = partitioning_beside(name, schema, key, by, other := self._working.catalog.at_home(home))
        check_alike(name, by, options, other)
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
        if partitioning is not None:
            check_layout(name, schema, options, partitioning.by, partitioning.count, partitioning.ranges is not None)
        few = self._applier.feature_level < FeatureLevel.MANY_TABLES
        catalog, info = self._working.catalog.create(name, schema, key, options, partitioning, id_, few=few)
        if info.id not in self._working.trees:
            if self.begins_closed:
                info = replace(info, span=CLOSED)
                catalog = catalog.revised(info)
            with self._working.lock:
                self._working.add_tree(Tree(info, self._working.has_files))
        self._working.catalog = catalog
        return info.id

    def _load_partitions(self, index: int, table: int, data: pa.Buffer) -> int:
        self._working.catalog = self._working.catalog.load(payload.decode_loads(data))
        return 0

    def _create_ranged(self, index: int, table: int, data: pa.Buffer) -> int:
        name, schema, key, options, partitioning = payload.decode_partitioned(data)
        return self._create(name, schema, key, options, replace(partitioning, ranges=KeyRanges()))

    def _split_range(self, index: int, table: int, data: pa.Buffer) -> int:
        self._working.catalog = self._working.catalog.split(*payload.decode_split(data))
        return 0

    def _set_span(self, index: int, table: int, data: pa.Buffer) -> int:
        """Answer for other keys of a table, and forget the rows of those that have gone."""
        span, tree = payload.decode_span(data), self._working.tree(table)
        if tree.info.span is not None and span.step <= tree.info.span.step:
            return 0
        self._check_unlocked(tree.info)
        if tree.info.span is not None and tree.info.span.closed and not span.closed:
            self._working.outcomes.opened = {**self._working.outcomes.opened, tree.info.origin: index}
        if span.upper is not None:
            self._applier.purge(tree.info.id, span.upper, index, self._working)
        self._working.revise(replace(tree.info, span=span))
        return 0

    def _fill_span(self, index: int, table: int, data: pa.Buffer) -> int:
        tree = self._working.tree(table)
        info = tree.info
        if info.span is None or not info.span.closed:
            raise moved(info.name)
        written = info.as_of(table)
        # As they are: what merging and stamping made of them is in them.
        filled = carried(payload.decode_rows(data, written), written, info)
        if info.promised is not None:
            info.promised.check(info.name, filled)
        rows = tree.write(filled, index)
        self._working.touched.add(info.id)
        return rows

    def _move_partitions(self, index: int, table: int, data: pa.Buffer) -> int:
        moves = payload.decode_moves(data)
        self._working.catalog = self._working.catalog.move(moves)
        return sum(map(len, moves.values()))

    def _prefer_partitions(self, index: int, table: int, data: pa.Buffer) -> int:
        self._working.catalog = self._working.catalog.prefer(*payload.decode_preference(data))
        return 0

    def _drop_table(self, index: int, table: int, data: pa.Buffer) -> int:
        name = payload.decode_drop_table(data)
        if table and self._working.catalog.get(name).id != table:
            raise table_dropped(name, ", and another one has its name")
        self._check_unlocked(self._working.catalog.get(name))
        catalog, info = self._working.catalog.drop(name)
        self._working.outcomes.drop(index, info)  # First: who follows it looks there when the catalog lacks it.
        self._working.catalog = catalog
        with self._working.lock:
            self._working.remove_tree(info.id)
        self._working.files_changed = True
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
            self._working.catalog = self._working.catalog.passed(number)
            return self._working.catalog.next_id
        if self._working.catalog.get(table).partitioning is None:
            return self._promise(index, table, number, change)
        if number != self._working.catalog.next_id:
            return 0
        return self._alter(index, table, change, number, floats=True, agreed=True)

    def _promise(self, index: int, table: int, number: int, change: Alteration) -> int:
        """Find that all integers fit into these columns of floats, and take no others from now on; or let go of that."""
        tree = self._working.tree(table)
        info, kept = tree.info, tree.info.promised
        if not change.widen:
            if kept is None or kept.number != number:
                return 0
            promised = None
        else:
            if kept is not None and kept.number == number and kept.columns.equals(change.widen):
                return 0
            if (
                info.id != table
                or number < self._working.catalog.next_id
                or (kept is not None and kept.number >= number)
            ):
                busy = f"table {info.name!r} is being altered by another client: try again"
                raise UsageError(busy).because(Reason.ALTERED_BY_OTHERS)
            self._check_unlocked(info)
            altered(info, change, number, index, floats=True)
            tree.view(index, self._applier.time_us).check_floats(change.widen)
            promised = FloatPromise(number, change.widen)
        self._working.revise(replace(info, promised=promised))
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
        self._check_unlocked(self._working.catalog.get(table))
        catalog, info, before = self._working.catalog.alter(table, change, index, id_, floats=floats, agreed=agreed)
        if floats:
            self._working.trees[before.id].view(index, self._applier.time_us).check_floats(change.widen)
        with self._working.lock:
            self._working.add_tree(self._working.remove_tree(before.id).altered(info))
        self._working.catalog = catalog
        return info.id

    def _index_table(self, index: int, table: int, data: pa.Buffer) -> int:
        """Add or drop an index. Returns whether that changed anything."""
        columns, dropped = payload.decode_index(data)
        catalog, info = self._working.catalog.index(table, columns, dropped=dropped)
        if catalog is self._working.catalog:
            return 0
        self._working.catalog = catalog
        tree = self._working.trees.get(info.id)
        if tree is not None:
            with self._working.lock:
                tree.reshaped(info)
            self._working.files_changed = True
            self._working.touched.add(info.id)
        return 1

    def _lease(self, index: int, table: int, data: pa.Buffer) -> int:
        request = payload.decode_lease(data)
        self._lease_lines.note(request.name)
        if request.action is LeaseAction.TAKE and self._working.is_locked(LEASES, request.name.encode()):
            known = self._working.leases.get(request.name)
            if known is None or known.holder != request.holder:
                return -LEASE_HELD_US
        try:
            return self._working.leases.act(request, index, self._applier.time_us)
        finally:
            self._working.copy_lease(request.name)

    def _command(self, index: int, table: int, data: pa.Buffer) -> int:
        operation = payload.decode_command(data)
        if self._on_command is not None:
            self._on_command(index, operation)
        return 0
