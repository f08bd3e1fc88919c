"""A workload that creates, alters, drops, writes, reads and subscribes to partitioned tables.

Invariants, checked during the history and at its end:
- no acknowledged write is lost, and no row appears that no client wrote, whatever moved meanwhile;
- the writes and reads of a key are linearizable (`marble.testing.history`), whichever partitions held it;
- a row has the values that were written, in whichever schema version, and defaults in the other columns;
- what a transaction wrote into co-located tables is seen in all of them or in none;
- a subscriber to a table with key ranges gets what `marble.testing.range_reader` demands.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble.errors import MovedError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration, carried
from marble.model.partition_tables import as_there, id_there
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.replica.futures import Committed, promise
from marble.testing.clients import SCHEMA, Workload
from marble.testing.joint_alterations import JointAlterations
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND
from marble.testing.node import SimulatedNode
from marble.testing.partitions import KEY_CODEC, PartitionView, Row, group_with, keys_of, partitioning_of, table_in
from marble.testing.range_reader import RangeReaders, Replica
from marble.types import EntryKind

NAMES: Final = ("t1", "t2", "t3")
KEYS: Final = 60

POLLS: Final = 3.0
"""How often a second the subscribers look for changes."""

MORE: Final = ("a", "b", "c")
"""Columns that come and go, so that new ones have the names of old ones. Their integers may become floats."""

LARGE_EACH: Final = 80
"""One value in so many is too large for a float in these columns."""

Acknowledged = Mapping[tuple[str, int], int]
"""Table and key -> the highest value that was acknowledged. Values are unique, and ascend in the order in which they are sent."""


class PartitionedTables:
    """See the head of this module."""

    def __init__(self, view: PartitionView, workload: Workload, seed: int) -> None:
        context, rates = view.context, view.context.plan.partitions
        self.acknowledged: dict[tuple[str, int], int] = {}
        self._view = view
        self._loop = context.loop
        self._injected = context.injected
        self._workload = workload
        self._readers = RangeReaders(self._replicas, self._tables, seed)
        self._joint = JointAlterations(view)
        self._written: dict[int, tuple[TableInfo, int]] = {}
        """Value -> the schema version in which it was written, and its key."""
        self._together: dict[int, tuple[TableInfo, int]] = {}
        """Value of a transaction over two tables -> the other table, and the value written there."""
        self._value = self._created = 0
        self._dropped: set[str] = set()
        context.repeat(rates.creations, self.create)
        context.repeat(rates.writes, self.write)
        context.repeat(rates.reads, self._read)
        context.repeat(POLLS if rates.reads else 0, self._readers.look)
        context.repeat(rates.alterations, self._alter)
        context.repeat(2 * rates.alterations, self._alter_jointly)
        context.repeat(rates.drops, self._drop)
        context.repeat(rates.hints, self._prefer)
        context.repeat(rates.hints, self._report_loads)

    def _tables(self, node: SimulatedNode | None = None) -> list[TableInfo]:
        return [table for table in self._view.tables(node) if table.name in NAMES]

    def _replicas(self, group: int) -> list[Replica]:
        nodes = (node for node in self._view.nodes.values() if group in node.replicas)
        return [Replica(node.log, node.replicas[group].machine, node.files) for node in nodes]

    # -- writes and reads --------------------------------------------------------------------------------------------

    def _some_key(self) -> tuple[TableInfo, int] | None:
        """A table as a client knows it, which may be from a node that lags, and a key."""
        running = [node for node in self._view.nodes.values() if node.alive]
        tables = self._tables(self._loop.random.choice(running) if running and self._loop.chance(0.3) else None)
        return (self._loop.random.choice(tables), self._loop.between(0, KEYS - 1)) if tables else None

    def write(self) -> None:
        """Write a new value for some key, into one table or into two co-located ones."""
        if (found := self._some_key()) is None:
            return
        loop, (table, key) = self._loop, found
        group = group_with(table, key)
        if (leader := self._view.leader(group)) is None:
            return
        beside = [each for each in self._tables() if each.home == table.home and each.origin != table.origin]
        tables = [table, loop.random.choice(beside)] if beside and loop.chance(0.5) else [table]
        versions = []
        for each in tables:
            version = replace(loop.random.choice([*each.definitions]), partitioning=each.partitioning)
            present = table_in(leader.replicas[group].machine, each)
            if present is None or (there := as_there(version, present)) is None:
                return
            versions.append((version, there.id))
        if loop.now < self._joint.promised_at + SECOND and loop.chance(0.3):
            self._value += -self._value % LARGE_EACH  # The next one is large, which a partition has promised to refuse.
        done: Future[Committed] = promise()
        writes = [self._operation(version, id_, key, done) for version, id_ in versions]
        proposal = Proposal(EntryKind.WRITE, writes[0].table, writes[0].payload)
        if len(writes) > 1:
            self._injected["transactions over two tables"] += 1
            self._together[self._value] = table, self._value - 1
            self._together[self._value - 1] = tables[1], self._value
            proposal = Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(writes))
        leader.propose(group, proposal, done)

    def _operation(self, table: TableInfo, id_: int, key: int, done: Future[Committed]) -> payload.Operation:
        """Record and encode the write of a new value. `id_` is that of this version of `table` in its partitions."""
        self._value += 1
        value, place = self._value, (table.name, key)
        self._readers.values.send(value, table.origin)
        self._written[value] = table, key
        number = self._workload.history.write(f"writer {value}", place, value, self._loop.now)
        done.add_done_callback(partial(self._answered, place, value, number))
        return payload.Operation(EntryKind.WRITE, id_, payload.encode_rows(_row(table, key, value)))

    def _answered(self, place: tuple[str, int], value: int, number: int, done: Future[Committed]) -> None:
        if done.exception() is not None:
            self._workload.lost += 1
            return
        self._workload.acknowledged += 1
        self._workload.history.answer(number, at=self._loop.now)
        self._readers.values.acknowledge(value)
        self.acknowledged[place] = max(value, self.acknowledged.get(place, 0))

    def _is_older(self, value: int | None, than: int | None) -> bool:
        """Whether `value` cannot have replaced `than`: it was acknowledged before that was sent. None: no row."""
        values = self._readers.values
        if than is None or value is None:
            return than is not None
        return values.acknowledged.get(value, values.sent[than]) < values.sent[than]

    def _read(self) -> None:
        if (found := self._some_key()) is not None:
            table, key = found
            number = self._workload.history.read("reader", (table.name, key), self._loop.now)
            last = self.acknowledged.get((table.name, key))
            self._view.read(group_with(table, key), partial(self._check_read, table, key, last, number))

    def _check_read(self, table: TableInfo, key: int, last: int | None, number: int, machine: TableMachine) -> None:
        """A leader gives the `last` acknowledged value or a later one, or says that the key has moved."""
        if machine.is_blank or machine.damaged():  # A node that has come back may lead before it has its files.
            return
        self._injected["reads of partitions"] += 1
        if table_in(machine, table) is None:
            if last and table.name not in self._dropped:
                raise Violation(f"{table.name} is not in a partition that has acknowledged {last} for key {key}")
            return
        try:
            value = _value_at(machine, table, key)
        except MovedError:
            self._injected["reads of keys that had moved"] += 1
            return
        if self._is_older(value, last):
            raise Violation(f"{table.name} gives {value} for key {key}, after {last} was acknowledged")
        self._workload.history.answer(number, value, self._loop.now)
        if value is not None and value in self._together:
            other, least = self._together[value]
            if table_in(machine, other) is not None and self._is_older(beside := _value_at(machine, other, key), least):
                raise Violation(f"{table.name} has {value} for key {key}, and {other.name}, written with it, {beside}")

    # -- the catalog -------------------------------------------------------------------------------------------------

    def create(self) -> None:
        """Create the next table, if there is one left."""
        if self._created == len(NAMES):
            return
        loop, name = self._loop, NAMES[self._created]
        hashed = [table for table in self._tables() if partitioning_of(table).ranges is None]
        if hashed and loop.chance(0.7):
            self._injected["co-located tables"] += 1
            definition = payload.encode_create_table(name, SCHEMA, ["k"])
            body = payload.encode_create_together(definition, ["k"], loop.random.choice(hashed).home)
            self._created += self._view.propose(GROUP, Proposal(EntryKind.CREATE_TOGETHER, 0, body))
        else:
            partitions, replicas = loop.between(1, 5), loop.between(1, 3)
            ranged = loop.chance(self._view.context.plan.partitions.ranged)
            self._created += self._view.create(name, partitions, replicas, ranged=ranged)

    def _alter(self) -> None:
        if not (tables := self._tables()):
            return
        random = self._loop.random
        table = random.choice(tables)
        there = [name for name in MORE if name in table.schema.names]
        if there and self._loop.chance(0.5):
            change = Alteration(drop=(random.choice(there),))
        elif len(there) < len(MORE):
            name = random.choice([name for name in MORE if name not in there])
            change = Alteration(pa.record_batch({name: pa.array([-self._loop.between(1, 99)], pa.int64())}))
        else:
            change = Alteration(rename=(("v", "w"),) if "v" in table.schema.names else (("w", "v"),))
        proposal = Proposal(EntryKind.ALTER_PARTITIONED, table.id, payload.encode_alter_partitioned(change))
        self._injected["partitioned tables altered"] += self._view.propose(GROUP, proposal)

    def _alter_jointly(self) -> None:
        self._joint.check()
        for node in self._view.nodes.values():
            for step in node.process.partitions._altering.values() if node.alive else ():
                # Other refusals are harmless: another leader may have taken the same step.
                if step.done() and "cannot become" in str(step.exception()):
                    raise Violation(f"a partition cannot follow its table: {step.exception()}")
        columns = [
            (table, field.name)
            for table in self._tables()
            for field in table.schema
            if field.name in MORE and field.type == pa.int64()
        ]
        if columns:
            self._joint.begin(*self._loop.random.choice(columns))

    def _drop(self) -> None:
        name = self._loop.random.choice(NAMES)
        self._dropped.add(name)
        drop = Proposal(EntryKind.DROP_TABLE, 0, payload.encode_drop_table(name))
        self._injected["dropped tables"] += self._view.propose(GROUP, drop)

    def _prefer(self) -> None:
        """Up to three workers start at once, and each wants its node to lead some partitions of a table, or none any more."""
        if not (tables := self._view.tables()):
            return
        loop = self._loop
        table = loop.random.choice(tables)
        count = partitioning_of(table).count
        for node in loop.random.choices([*self._view.nodes], k=loop.between(1, 3)):
            body = payload.encode_preference(table.home, node, loop.random.sample(range(count), loop.between(0, count)))
            self._injected["wishes to lead"] += self._view.propose(
                GROUP, Proposal(EntryKind.PREFER_PARTITIONS, 0, body)
            )

    def _report_loads(self) -> None:
        if not (tables := self._view.tables()):
            return
        random = self._loop.random
        table = random.choice(tables)
        loads = {(table.home, number): random.choice((0, 2, 6)) for number in range(partitioning_of(table).count)}
        proposal = Proposal(EntryKind.PARTITION_LOADS, 0, payload.encode_loads(loads))
        self._injected["other loads"] += self._view.propose(GROUP, proposal)

    # -- the end -----------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the rows and the subscribers, and add a read of each key to the history."""
        history, now = self._workload.history, self._loop.now
        for table in self._tables():
            values = self._values(self._view, table, self.acknowledged)
            if (ranges := partitioning_of(table).ranges) is not None:
                self._injected["split ranges"] += ranges.splits
            encoded = KEY_CODEC.encode(keys_of(*values)).to_pylist()
            self._injected.update(self._readers.check(table, dict(zip(encoded, values.values(), strict=True))))
            for key in range(KEYS):
                history.answer(history.read("the end", (table.name, key), now), values.get(key), now)

    def check_restored(self, restored: PartitionView, acknowledged: Acknowledged) -> None:
        """A cluster that was restored from a backup has what was `acknowledged` before the backup began, or something later."""
        tables = {table.name: table for table in restored.tables() if table.name in NAMES}
        if missing := sorted({name for name, _ in acknowledged} - self._dropped - tables.keys()):
            raise Violation(f"the restored cluster lacks the tables {missing}")
        for table in tables.values():
            self._values(restored, table, acknowledged)

    def _values(self, view: PartitionView, table: TableInfo, acknowledged: Acknowledged) -> dict[int, int]:
        """The value of each key of `table`. Raises Violation if one was not written so, or is older than an acknowledged one."""
        values = {key: self._value_of(table, key, row) for key, row in view.rows(table).items()}
        for key in range(KEYS):
            if self._is_older(values.get(key), last := acknowledged.get((table.name, key))):
                raise Violation(f"key {key} of {table.name} has {values.get(key)}, and {last} was acknowledged")
        return values

    def _value_of(self, table: TableInfo, key: int, row: Row) -> int:
        value: int = row["v"] if "v" in row else row["w"]
        version, written_key = self._written.get(value, (None, None))
        if version is None or (version.origin, written_key) != (table.origin, key):
            raise Violation(f"key {key} of {table.name} has {row}, which no client wrote there")
        if row != (expected := carried(_row(version, key, value), version, table).to_pylist()[0]):
            raise Violation(f"key {key} of {table.name} has {row}, and was written as {expected}")
        return value


def _value_at(machine: TableMachine, table: TableInfo, key: int) -> int | None:
    [row] = machine.read(id_there(table.origin, table.home)).get_many(keys_of(key)).to_pylist()
    value: int | None = row.get("v") or row.get("w")
    return value


def _row(table: TableInfo, key: int, value: int) -> pa.RecordBatch:
    """The row that a client writes if it knows this version of the table."""

    def column(field: pa.Field) -> pa.Array:
        is_large = field.name in MORE and field.type == pa.int64() and value % LARGE_EACH == 1
        return pa.array([key if field.name == "k" else 2**53 + value if is_large else value], field.type)

    return pa.record_batch([column(field) for field in table.schema], table.schema)
