"""Finds the leaders and replicas of partitions for the workloads, and tells whether all partitions are where the catalog says.

Invariants, once the faults have ended:
- each partition is on the nodes that the catalog names and on no others, and the first of them leads it;
- it has exactly the tables that are located there, with their columns, and no lock or unfinished transaction;
- the node that last asked to lead a partition does so if it still can, and nothing is left to move or split;
- all nodes know the same placement, and all replicas of a partition hold the same rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.rows import KeyCodec
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.partition_tables import id_there
from marble.model.partitioning import Partitioning
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.placement.plan import moves, place
from marble.replica.futures import Committed, promise
from marble.testing.clients import KEY_SCHEMA, SCHEMA
from marble.testing.context import SimulationContext
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND
from marble.testing.node import SimulatedNode
from marble.types import EntryKind, Members, Role

CREATION_US: Final = 10 * SECOND
"""How long the cluster may take to learn of a new table."""

KEY_CODEC: Final = KeyCodec(KEY_SCHEMA)

Row = dict[str, Any]


class PartitionView:
    """What an omniscient client knows of the partitions of one cluster."""

    def __init__(self, context: SimulationContext, nodes: Mapping[int, SimulatedNode]) -> None:
        self.context = context
        self.nodes = nodes

    def leader(self, group: int) -> SimulatedNode | None:
        """The node that leads `group` in the highest term."""
        leading = [core for core in self.context.cores[group].values() if core.role is Role.LEADER]
        return self.nodes[max(leading, key=lambda core: core.term).id] if leading else None

    def tables(self, node: SimulatedNode | None = None) -> list[TableInfo]:
        """The partitioned tables in the catalog of `node`; by default, of the node that has applied most."""
        node = node or self._most_current()
        return [] if node is None else [info for info in node.process.catalog.tables() if info.partitioning]

    def _most_current(self) -> SimulatedNode | None:
        running = (node for node in self.nodes.values() if node.alive)
        return max(running, key=lambda node: node.process.catalog.applied_index, default=None)

    def groups(self) -> list[int]:
        """The groups of partitions that run somewhere or are in the catalog."""
        running = {group for group, cores in self.context.cores.items() if cores}
        planned = {table.group(number) for table in self.tables() for number in range(partitioning_of(table).count)}
        return sorted((running | planned).difference(self.context.shared_groups))

    def propose(self, group: int, proposal: Proposal, done: Future[Committed] | None = None) -> bool:
        """Send `proposal` to the leader of `group`. False if there is none; then `done` gets no result."""
        leader = self.leader(group)
        if leader is not None:
            leader.propose(group, proposal, done or promise())
        return leader is not None

    def create(self, name: str, partitions: int, replicas: int, *, ranged: bool = False) -> bool:
        """Propose a table with `SCHEMA`. False if that cannot be done now."""
        leader = self.leader(GROUP)
        if leader is None:
            return False
        members = leader.replicas[GROUP].raft.members
        # A partition needs its initial members to start.
        if any(self.nodes[number].is_lost for number in members.all):
            return False
        self.context.creating_until_us = self.context.loop.now + CREATION_US
        away = set(filter(leader.process.misses, members.voters))
        voters = place(name, partitions, replicas, members.voters, away=away)
        definition = payload.encode_create_table(name, SCHEMA, ["k"])
        body = payload.encode_partitioned(definition, Partitioning(("k",), voters, voters, replicas))
        kind = EntryKind.CREATE_RANGED if ranged else EntryKind.CREATE_PARTITIONED
        return self.propose(GROUP, Proposal(kind, 0, body))

    def is_ready(self, table: TableInfo) -> bool:
        """Whether every partition has `table`, which is what ``create_table`` waits for."""
        groups = map(table.group, range(partitioning_of(table).count))
        return all((node := self.leader(each)) and table_in(node.replicas[each].machine, table) for each in groups)

    def read(self, group: int, look: Callable[[TableMachine], None]) -> None:
        """Pass the leader's machine to `look` once a ReadIndex round has confirmed it. Nothing happens if that fails."""
        leader = self.leader(group)
        if leader is None:
            return
        machine = leader.replicas[group].machine

        def answer(confirmed: Future[int]) -> None:
            if confirmed.exception() is None:
                look(machine)

        confirmed: Future[int] = promise()
        confirmed.add_done_callback(self.context.loop.guarded(answer))
        leader.read_index(group, confirmed, False)

    # -- after the faults have ended ---------------------------------------------------------------------------------

    def what_lacks(self) -> str | None:
        """What is not yet as the catalog says; None if everything is."""
        if not self.groups():
            return None
        for node in self.nodes.values():
            node.catch_up()
        leader = self.leader(GROUP)
        if leader is None:
            return "group 0 has no leader"
        core = leader.replicas[GROUP].raft
        for node in map(self.nodes.__getitem__, core.members.all):
            if not node.alive or node.process.catalog.applied_index < core.last_index:
                return f"node {node.id} does not know all tables"
        tables = self.tables(leader)
        if moves({table.home: partitioning_of(table) for table in tables}, core.members.voters):
            return "partitions are still to move"
        for table in tables:
            plan = partitioning_of(table)
            if plan.ranges is not None and plan.ranges.split is not None:
                return f"partition {plan.ranges.split.source} of {table.name} has not finished its split"
            for number, preferred in enumerate(plan.preferred):
                if preferred in core.members.voters and preferred != plan.voters[number][0]:
                    return f"node {preferred} is not to lead partition {number} of {table.name}, for which it asked"
            for number, voters in enumerate(plan.voters):
                group = table.group(number)
                lacks = self._tables_lack(group, table, tables) or self._replicas_lack(group, voters, core.members)
                if lacks is not None:
                    return f"partition {number} of {table.name}, which is for nodes {voters}, {lacks}"
        return None

    def _tables_lack(self, group: int, table: TableInfo, tables: Sequence[TableInfo]) -> str | None:
        leader = self.leader(group)
        if leader is None:
            return "has no leader"
        machine = leader.replicas[group].machine
        found = sorted(info.origin for info in machine.catalog.by_id.values())
        wanted = sorted(id_there(each.origin, each.home) for each in tables if each.home == table.home)
        if found != wanted:
            return f"has the tables {found}, not {wanted}"
        present = table_in(machine, table)
        assert present is not None
        if not present.schema.equals(table.schema):
            return f"has the columns {present.schema.names}, not {table.schema.names}"
        if present.promised is not None:
            return "still refuses integers that no float can hold"
        if machine.joint.held or any(decision.groups for decision in machine.joint.decided.values()):
            return "still knows of distributed transactions"
        return None

    def _replicas_lack(self, group: int, voters: tuple[int, ...], cluster: Members) -> str | None:
        cores = self.context.cores[group]
        leader = cores.get(voters[0])
        if leader is None or leader.role is not Role.LEADER:
            return f"is not led by node {voters[0]}"
        if leader.members != Members(tuple(sorted(voters))):
            return f"has {leader.members}"
        for number in voters:
            if number not in cores or cores[number].applied_index != leader.last_index:
                return f"is not complete at node {number}"
            if self.nodes[number].replicas[group].driver.lacks_files:
                return f"lacks files at node {number}"
        left = [number for number in cluster.all if number in cores and number not in voters]
        return f"is still at nodes {left}" if left else None

    def check_catalogs(self) -> None:
        """Nodes that have applied the same entries know the same placement."""
        known: dict[int, tuple[int, list[Partitioning | None]]] = {}
        for node in self.nodes.values():
            if node.alive:
                plans = [table.partitioning for table in self.tables(node)]
                other, expected = known.setdefault(node.process.catalog.applied_index, (node.id, plans))
                if plans != expected:
                    raise Violation(f"node {node.id} knows another placement of partitions than node {other}")

    def rows(self, table: TableInfo) -> dict[int, Row]:
        """All rows of `table` by key. Raises Violation if replicas differ, or a key is in the wrong partition."""
        found: dict[int, Row] = {}
        for number, voters in enumerate(partitioning_of(table).voters):
            machines = (self.nodes[node].replicas[table.group(number)].machine for node in voters)
            copies = [rows_of(machine.read(id_there(table.origin, table.home))) for machine in machines]
            if any(rows != copies[0] for rows in copies):
                raise Violation(f"partition {number} of {table.name}: its replicas differ")
            for key in copies[0]:
                if group_with(table, key) != table.group(number):
                    raise Violation(f"key {key} of {table.name} is in partition {number}, where it does not belong")
            found |= copies[0]
        return found


def partitioning_of(table: TableInfo) -> Partitioning:
    """How `table`, which has partitions, is partitioned."""
    assert table.partitioning is not None
    return table.partitioning


def table_in(machine: TableMachine, table: TableInfo) -> TableInfo | None:
    """`table` of the catalog as the partition with this `machine` has it now."""
    origin = id_there(table.origin, table.home)
    return next((info for info in machine.catalog.by_id.values() if info.origin == origin), None)


def keys_of(*keys: int) -> pa.RecordBatch:
    """A batch of these keys."""
    return pa.record_batch([pa.array(keys, pa.int64())], KEY_SCHEMA)


def group_with(table: TableInfo, key: int) -> int:
    """The group of the partition that holds `key`."""
    plan, column = partitioning_of(table), KEY_CODEC.encode(keys_of(key))
    if plan.ranges is not None:
        return table.group(next(part.partition for part in plan.ranges if column.within(part.lower, part.upper)))
    return table.group(next(number for number, end in enumerate(column.divide(plan.count)[1]) if end))


def rows_of(view: TableView) -> dict[int, Row]:
    """The rows of one partition by key."""
    if view.info.span is not None and view.info.span.closed:
        return {}
    return {row["k"]: row for row in view.scan().read_all().to_pylist()}
