"""A workload of what streaming operators keep: updates, watermarks, null keys, expiry, and a queue with consumers.

Sweeps and purges are planned by production code, from the state of any replica, and proposed late.

Invariants:
- Each replica stores and shows the rows of `OperatorModel` at its applied index.
- A subscriber's copy of a table equals what the table stores, and each before-image is the copy's row.
- No purge passes a consumer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.rows import KeyCodec
from marble.errors import CorruptionError, Reason, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.expiry import expired_keys
from marble.lsm.machine import TableMachine
from marble.lsm.queues import Backlog
from marble.model import changes
from marble.model.conditions import ConditionKind
from marble.model.queues import CONSUMERS_KEY, CONSUMERS_SCHEMA, PURGED, consumers_name, position_in, position_row
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.model.table_options import POSITION, TableOptions
from marble.node.changes import ChangeCursor
from marble.replica.futures import promise
from marble.testing.changes import SmallReads
from marble.testing.context import SimulationContext
from marble.testing.invariants import hold
from marble.testing.node import SimulatedNode
from marble.testing.operator_model import PREFIX, QUEUE, OperatorModel, Row, Rows, key_of
from marble.types import EntryKind, Role

TTL_US: Final = 1_500_000
KEYS: Final = (None, *range(12))
CONSUMERS: Final = consumers_name(QUEUE)

_STATE: Final = pa.schema(dict.fromkeys(("k", "n", "m", "at"), pa.int64()))
_EXPIRING: Final = TableOptions(ttl_column="at", ttl_us=TTL_US, nullable_key=("k",))
_TABLES: Final[dict[str, tuple[pa.Schema, Iterable[str], TableOptions]]] = {
    PREFIX + "state": (_STATE, "k", replace(_EXPIRING, ttl_watermark=True, keep_before=True)),
    PREFIX + "sums": (_STATE, "k", replace(_EXPIRING, merge=(("n", "sum"),))),
    QUEUE: (
        pa.schema([("n", pa.int64()), *POSITION]),
        POSITION.names,
        TableOptions(append_only=True, queue_bytes_max=1 << 30),
    ),
    CONSUMERS: (CONSUMERS_SCHEMA, CONSUMERS_KEY, TableOptions()),
}


class OperatorState:
    """Of group 0. See the head of this module."""

    def __init__(self, context: SimulationContext, nodes: dict[int, SimulatedNode]) -> None:
        self._context, self._loop, self._nodes = context, context.loop, nodes
        self._model = OperatorModel()
        self._copies: dict[tuple[str, bool], tuple[int, Rows]] = {}
        """By table and whether it asks for before-images, each subscriber's position and rows."""
        if context.plan.load.operators and not context.restored:
            context.witnesses[0] = (*context.witnesses[0], self._model)
            context.repeat(context.plan.load.operators, self._act)

    def _act(self) -> None:
        node = self._loop.random.choice([*self._nodes.values()])
        if not node.alive:
            return
        machine = node.replicas[0].machine
        for name, (schema, key, options) in _TABLES.items():
            if name not in machine.catalog.by_name:
                body = payload.encode_create_table(name, schema, [*key], options)
                self._propose(Proposal(*payload.creation_of(body), body))
                return
        acts: list[Callable[[SimulatedNode, TableMachine], None]] = [self._change] * 4
        acts += [self._sweep, self._purge, self._consume, self._check_rows, self._follow, self._follow]
        try:
            with node.files.undisturbed():
                self._loop.random.choice(acts)(node, machine)
        except CorruptionError as error:
            if not node.excuses(error):
                raise

    def _propose(self, proposal: Proposal) -> None:
        def send() -> None:
            if leaders := [core.id for core in self._context.cores[0].values() if core.role is Role.LEADER]:
                self._nodes[self._loop.random.choice(leaders)].propose(0, proposal, promise())

        self._loop.after(self._loop.between(1, 300_000), send)

    def _any_table(self, machine: TableMachine, count: int = len(_TABLES)) -> TableInfo:
        return machine.table(self._loop.random.choice([*_TABLES][:count]))

    # -- changes -----------------------------------------------------------------------------------------------------

    def _change(self, _: SimulatedNode, machine: TableMachine) -> None:
        parts = [self._operation(self._any_table(machine, 3), machine.time_us) for _ in range(self._loop.between(1, 4))]
        conditions = []
        if self._loop.chance(0.2):  # It may fail after the changes, which are then rolled back.
            table = self._any_table(machine, 2)
            keys = pa.record_batch([[self._loop.random.choice(KEYS)]], table.key_schema)
            conditions.append(TableCondition(ConditionKind.EXISTS, table, keys, after=len(parts)))
        self._propose(Proposal(*payload.encode_changes(parts, conditions)))

    def _operation(self, table: TableInfo, now_us: int) -> TableChange:
        loop, draw = self._loop, self._loop.random.random()
        time = partial(loop.between, now_us - 2 * TTL_US, now_us + TTL_US)
        rows = [
            {"k": loop.random.choice(KEYS), "n": loop.between(1, 9), "m": None, "at": time(), "_index": 0, "_row": 0}
            for _ in range(loop.between(1, 4))
        ]
        if table.options.ttl_watermark and draw < 0.2:
            return TableChange(EntryKind.WATERMARK, table, watermark_us=time() - TTL_US)
        if table.options.ttl_watermark and draw < 0.5:
            values = {"k": pa.array([row["k"] for row in rows], pa.int64()), "m": [row["n"] for row in rows]}
            return TableChange(EntryKind.UPDATE, table, pa.record_batch(values))
        if table.options.ttl_us and draw > 0.9:
            return TableChange(EntryKind.DELETE, table, pa.RecordBatch.from_pylist(rows, table.key_schema))
        return TableChange(EntryKind.WRITE, table, pa.RecordBatch.from_pylist(rows, table.schema))

    def _sweep(self, _: SimulatedNode, machine: TableMachine) -> None:
        if (view := machine.read_to_sweep(self._any_table(machine, 2).id)) is None:
            return
        found = expired_keys(view, 64)
        try:
            while True:
                self._propose(Proposal(EntryKind.EXPIRE, view.info.id, payload.encode_rows(next(found))))
                self._context.injected["sweeps of expired rows"] += 1
        except StopIteration as end:
            machine.note_swept(view.info, end.value)

    def _purge(self, _: SimulatedNode, machine: TableMachine) -> None:
        views = machine.read_all([machine.table(name).id for name in (QUEUE, CONSUMERS)])
        if (proposal := Backlog(0).purge(*views.values()).proposal) is not None:
            self._propose(proposal)
            self._context.injected["purges of a queue"] += 1

    def _consume(self, _: SimulatedNode, machine: TableMachine) -> None:
        """Register, advance or drop a consumer, with the conditions that `marble.database.Consumer` uses."""
        name, view = self._loop.random.choice("ab"), machine.read(CONSUMERS)
        table, rows = view.info, {row["consumer"]: row for row in view.scan().read_all().to_pylist()}
        guard = name if name in rows else PURGED
        position = position_in(rows.get(guard))
        if name in rows:
            unread = [key for key in self._model.stored(machine.table(QUEUE), view.index) if key >= position]
            position = (unread[-1][0], unread[-1][1] + 1) if unread else position
        written = pa.RecordBatch.from_pylist(
            [position_row(0, each, position) for each in sorted({guard, name})], table.schema
        )
        keys = written.select(table.key).slice(0, 1)
        kind = ConditionKind.UNCHANGED if guard in rows else ConditionKind.ABSENT
        change = TableChange(EntryKind.WRITE, table, written)
        if name in rows and self._loop.chance(0.3):
            change = TableChange(EntryKind.DELETE, table, keys)
        self._propose(Proposal(*payload.encode_changes([change], [TableCondition(kind, table, keys, view.index)])))

    # -- checks ------------------------------------------------------------------------------------------------------

    def _check_rows(self, node: SimulatedNode, machine: TableMachine) -> None:
        for name in _TABLES:
            view = machine.read(name)
            info, where = view.info, f"node {node.id}, table {name} after entry {view.index}"
            now_us = None if info.options.ttl_watermark else (view.expired_until or 0) + TTL_US
            for each, expected in (
                (view, self._model.visible(info, view.index, now_us)),
                (replace(view, expired_until=None), self._model.stored(info, view.index)),
            ):
                found = {key_of(info, row): row for row in each.scan().read_all().to_pylist()}
                hold(found == expected, f"{where} has {found}, and {expected} by the model")

    def _follow(self, node: SimulatedNode, machine: TableMachine) -> None:
        table = self._any_table(machine, 3)
        before = table.options.keep_before and self._loop.chance(0.5)
        since, rows = self._copies.get((table.name, before), (0, {}))
        if since >= machine.applied_index:
            return
        request, rows = changes.ChangesRequest((table,), since, machine.applied_index, before=before), {**rows}
        try:
            cursor = ChangeCursor(SmallReads(node.log), 0, machine, request)
            while not cursor.is_complete:
                for batch in next(cursor).batches.values():
                    for change in batch.to_pylist():
                        _apply(table, rows, change)
        except UnavailableError:
            return
        except UsageError as error:
            hold(error.reason is Reason.CHANGES_PURGED, f"a subscriber of {table.name} failed with {error!r}")
            self._copies[table.name, before] = machine.applied_index, self._model.stored(table, machine.applied_index)
            return
        assert cursor.index is not None
        expected = self._model.stored(table, cursor.index)
        hold(
            rows == expected,
            f"a copy of {table.name} has {rows} after entry {cursor.index}, and should have {expected}",
        )
        self._copies[table.name, before] = cursor.index, rows
        self._context.injected["copies of expiring tables"] += 1


def _apply(table: TableInfo, rows: Rows, change: Row) -> None:
    """Apply one change to a subscriber's copy."""
    operation, row = change[changes.OPERATION], {name: change[name] for name in table.schema.names}
    there = rows.get(key := key_of(table, row))
    hold(change.get(changes.BEFORE, there) == there, f"{change} of {table.name} replaced {there}")
    if operation == changes.DELETE_RANGE:
        [end] = KeyCodec(table.key_schema).decode([change[changes.END]]).to_pylist()
        for each in [each for each in rows if each < key_of(table, end)]:
            del rows[each]
    elif operation == changes.DELETE:
        rows.pop(key, None)
    else:
        rows[key] = row | {name: row[name] + there[name] for name, _ in table.options.merge if there}
