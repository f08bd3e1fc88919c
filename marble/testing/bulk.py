"""Load for tables in files: writes and deletes of every kind, many rows at once, for which nobody waits.

What clients are told of single keys is checked by their history (`marble.testing.history`). This here is for what lies below: it fills
memtables and files, and each replica's tables are compared with the model (`marble.testing.model`) at its own applied index.

The plain table is altered now and then. Whoever writes knows its columns as they were when he last heard of them, or before. In every
other history that begins with nodes of this marble alone it keeps what its changes replace.

Rule 1: an answer says no more than where the table is. What took effect the model knows, since replicas applied it.
"""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.rows import KeyCodec
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.raft.core import Raft
from marble.replica.futures import Committed, promise
from marble.testing.context import SimulationContext
from marble.testing.node import SimulatedNode
from marble.types import EntryKind, Role

PLAIN: Final = "plain"
SUMS: Final = "sums"
NARROW: Final = "narrow"
PLAIN_SCHEMA: Final = pa.schema([pa.field("k", pa.int64(), nullable=False), pa.field("text", pa.string())])
SUMS_SCHEMA: Final = pa.schema(
    [pa.field("k", pa.int64(), nullable=False), pa.field("total", pa.int64()), pa.field("at", pa.timestamp("us"))]
)
KEY_SCHEMA: Final = pa.schema([PLAIN_SCHEMA.field("k")])
TTL_US: Final = 20_000_000
_SUMMED: Final = TableOptions(None, "at", TTL_US, True, (("total", "sum"),))
_CREATE_PLAIN: Final = payload.encode_create_table(PLAIN, PLAIN_SCHEMA, ["k"], TableOptions(compression="lz4"))
_CREATE_KEEPING: Final = payload.encode_create_table(PLAIN, PLAIN_SCHEMA, ["k"], TableOptions("lz4", keep_before=True))
ALTERED: Final = 0.03
"""Chance that the plain table is altered in place of a write."""
ROWS_MAX: Final = 12
"""Of one write."""
_CODEC: Final = KeyCodec(KEY_SCHEMA)


class Bulk:
    """Writes into every group, by whatever node leads there, for as long as its plan wants it."""

    def __init__(self, context: SimulationContext, nodes: dict[int, SimulatedNode], seed: int) -> None:
        self._context = context
        self._loop = context.loop
        self._nodes = nodes
        self._tables: dict[tuple[int, str], int] = {}
        self._definitions: dict[int, list[TableInfo]] = {}
        """What the plain table of each group has been, as far as was heard."""
        meters = context.plan.tables is not None and context.plan.tables.meters
        totals = {SUMS: pa.float64(), NARROW: pa.int8()} if meters else {SUMS: pa.int64()}
        self._sums = {name: SUMS_SCHEMA.set(1, pa.field("total", type_)) for name, type_ in totals.items()}
        self._create = {PLAIN: _CREATE_PLAIN} | {
            name: payload.encode_create_table(name, schema, ["k"], _SUMMED) for name, schema in self._sums.items()
        }
        if seed % 2:
            self._create[PLAIN] = _CREATE_KEEPING
        if context.plan.tables is not None:
            context.repeat(context.plan.tables.load, self._write)

    def _write(self) -> None:
        group = self._loop.between(0, self._context.plan.groups - 1)
        leaders = [core for core in self._context.cores[group].values() if core.role is Role.LEADER]
        if leaders:
            core: Raft = leaders[self._loop.between(0, len(leaders) - 1)]
            done: Future[Committed] = promise()
            name = self._loop.random.choice((PLAIN, PLAIN, *self._sums))
            if (group, name) not in self._tables:
                done.add_done_callback(partial(self._created, group, name))
                body = self._create[name]
                self._nodes[core.id].propose(group, Proposal(*payload.creation_of(body), body), done)
            elif name == PLAIN and self._loop.chance(ALTERED):
                known = self._definitions[group][-1]
                change = self._alteration(known)
                done.add_done_callback(partial(self._altered, group, core.id))
                proposal = Proposal(EntryKind.ALTER_TABLE, known.id, payload.encode_alter_table(change))
                self._nodes[core.id].propose(group, proposal, done)
            else:
                done.add_done_callback(self._written)
                self._nodes[core.id].propose(group, self._proposal(group, name), done)

    def _written(self, done: Future[Committed]) -> None:
        if "a sum is too large" in str(done.exception()):
            self._context.injected["sums that did not fit"] += 1

    def _created(self, group: int, name: str, done: Future[Committed]) -> None:
        if done.exception() is None:
            id_ = self._tables[group, name] = done.result().value
            if name == PLAIN:
                self._definitions.setdefault(group, [TableInfo(id_, PLAIN, PLAIN_SCHEMA, ("k",))])

    def _altered(self, group: int, node: int, done: Future[Committed]) -> None:
        """Whatever became of it: what the table is now, as far as that node knows."""
        replica, known = self._nodes[node].replicas.get(group), self._definitions[group]
        if replica is not None:
            found = next((info for info in replica.machine.tables() if info.name == PLAIN), known[-1])
            if found.id > known[-1].id:
                known.append(found)
        self._context.injected["tables altered"] += done.exception() is None

    def _alteration(self, known: TableInfo) -> Alteration:
        """A change of the columns of `known` that can be."""
        loop = self._loop
        name, others = f"n{loop.between(0, 3)}", known.schema.names[1:]
        old = loop.random.choice(others) if others else ""
        narrow = [field.name for field in known.schema if field.type == pa.int32()]
        draw = loop.random.random()
        if draw < 0.2 and narrow:
            return Alteration(widen=pa.schema([pa.field(narrow[0], pa.int64())]))
        if draw < 0.4 and old and name not in others:
            return Alteration(rename=((old, name),))
        if name in others:
            return Alteration(drop=(name,))
        default = loop.between(0, 9) if loop.chance(0.5) else None
        type_ = pa.int32() if loop.chance(0.5) else pa.string()
        value = pa.array([default], pa.int32()).cast(type_)
        # Its name may be that of a column that goes, which must not be seen in it.
        drop = (old,) if old and loop.chance(0.3) else ()
        return Alteration(pa.record_batch([value], names=[old if drop else name]), drop)

    def _proposal(self, group: int, name: str) -> Proposal:
        if self._loop.chance(0.15):
            known = [each for each in (PLAIN, *self._sums) if (group, each) in self._tables]
            operations = [self._operation(group, self._loop.random.choice(known)) for _ in range(3)]
            return Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations))
        operation = self._operation(group, name)
        return Proposal(operation.kind, operation.table, operation.payload)

    def _operation(self, group: int, name: str) -> payload.Operation:
        loop, table = self._loop, self._tables[group, name]
        tables = self._context.plan.tables
        keys = 1 if tables is None else tables.keys
        first = loop.between(0, keys - 1)
        # Neighbours more often than not: so that files have ranges of keys, and gaps between them.
        chosen = [
            (first + i if loop.chance(0.7) else loop.between(0, keys - 1)) for i in range(loop.between(1, ROWS_MAX))
        ]
        draw = loop.random.random()
        if draw < 0.75:
            if name == PLAIN:
                info = loop.random.choice(self._definitions[group][-2:])
                columns = [self._values(field.type, len(chosen)) for field in info.schema if field.name != "k"]
                return _operation(EntryKind.WRITE, info.id, info.schema, chosen, *columns)
            schema, most = self._sums[name], 60 if name == NARROW else 5
            values = pa.array([loop.between(-most, most) for _ in chosen], schema.field("total").type)
            stamps = pa.nulls(len(chosen), pa.timestamp("us"))
            return _operation(EntryKind.WRITE, table, schema, chosen, values, stamps)
        if draw < 0.96:
            return _operation(EntryKind.DELETE, table, KEY_SCHEMA, chosen)
        bounds = pa.record_batch([pa.array([first, first + loop.between(0, keys // 6)], pa.int64())], schema=KEY_SCHEMA)
        lower, upper = _CODEC.encode(bounds).to_pylist()
        return payload.Operation(EntryKind.DELETE_RANGE, table, payload.encode_range(lower, upper))

    def _values(self, type_: pa.DataType, count: int) -> pa.Array:
        numbers = [self._loop.between(0, 9) for _ in range(count)]
        if type_ != pa.string():
            return pa.array(numbers, type_)
        return pa.array([f"{number}" * self._loop.between(1, 150) for number in numbers])


def _operation(
    kind: EntryKind, table: int, schema: pa.Schema, keys: list[int], *columns: pa.Array
) -> payload.Operation:
    batch = pa.record_batch([pa.array(keys, pa.int64()), *columns], schema=schema)
    return payload.Operation(kind, table, payload.encode_rows(batch))
