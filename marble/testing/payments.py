"""Histories of payments between accounts that are in different partitions, while nodes come and go, crash and are cut off.

What runs is what runs in `marble.testing.placement`. Whoever pays takes the steps that clients take, and may be gone after each of them.

Invariants, looked at while it goes on and at the end:
- at each moment all accounts together have as much as at the beginning, and none has less than nothing;
- what is written to two keys by one transaction is read as if each had been written at one moment, and linearizably;
- the changes of a partition, done in their order, make its rows;
- in the end nothing is held, and nothing is remembered, of any transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble.errors import ConditionError, MovedError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.held_keys import encoded_keys
from marble.lsm.machine import TableMachine
from marble.lsm.moments import Moment
from marble.lsm.view import TableView
from marble.model.changes import DELETE_RANGE, OPERATION, WRITE, ChangesRequest
from marble.model.conditions import ConditionKind
from marble.model.joint_changes import Keys, holders
from marble.model.partitioning import Partitioning
from marble.model.placement import place
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.changes import LocalChanges
from marble.node.node import GROUP
from marble.replica.futures import Committed, promise
from marble.testing.changes import Source
from marble.testing.joint_transactions import JointTransactions
from marble.testing.ledger import Violation
from marble.testing.placed_node import PlacedProcess
from marble.testing.placement import SCHEMA, PlacementSimulation, partition
from marble.testing.report import Report
from marble.types import EntryKind

PAYMENTS: Final = "payments"
"""The name of the plan."""

ACCOUNTS: Final = 8
MONEY: Final = 10
FIRST_NOTE: Final = 100
NOTES: Final = 6
"""Keys behind the accounts, which are written two at a time."""

AHEAD_US: Final = 60_000
"""How far ahead the moment is at which somebody reads all accounts."""

WAIT_US: Final = 20_000
CHANGES_US: Final = 100_000

Look = Callable[[TableMachine], None]


class PaymentSimulation(PlacementSimulation):
    """One history. All chance is in `seed`."""

    plan = PAYMENTS

    def __init__(self, seed: int) -> None:
        self._filled = False
        self._followed: dict[int, tuple[int | None, dict[int, int]]] = {}
        """By group: up to where its changes were read, and the rows that they have made."""
        super().__init__(seed)
        self._transactions = JointTransactions(self.loop, self.leader, self.injected)
        self._again(400_000, self._look_at_all)
        self._read_all_changes()
        for _ in range(3):
            self._again(100_000, self._read)

    # -- the table -------------------------------------------------------------------------------------------------------

    def _create(self) -> None:
        if self._tables or self.leader(GROUP) is None:
            return
        self._created_at = self.loop.now
        count, replicas, ranged = self.loop.between(2, 4), self.loop.between(1, 3), self.loop.chance(0.3)

        def create(process: PlacedProcess) -> None:
            voters = place("t1", count, replicas, process.hosted.core(GROUP).members.voters)
            definition = payload.encode_create_table("t1", SCHEMA, ["k"])
            body = payload.encode_partitioned(definition, Partitioning(("k",), voters, voters, replicas))
            kind = EntryKind.CREATE_RANGED if ranged else EntryKind.CREATE_PARTITIONED
            process.hosted.offer_to(GROUP, Proposal(kind, 0, body))

        self._order(create)

    def _drop(self) -> None:
        """The accounts stay."""

    def _alter(self) -> None:
        """They have their columns for good."""

    def _alter_jointly(self) -> None:
        """The same."""

    def _follow(self) -> None:
        """Nobody follows them."""

    def _accounts(self) -> TableInfo | None:
        return next(iter(self._tables_now()), None)

    # -- who pays --------------------------------------------------------------------------------------------------------

    def _write(self) -> None:
        table = self._accounts()
        if table is None:
            return
        done: Future[Committed] = promise()
        if not self._filled:
            accounts = range(ACCOUNTS)
            changes = [_change(EntryKind.WRITE, table, key, MONEY) for key in accounts]
            conditions = [TableCondition(ConditionKind.ABSENT, table, _rows(key).select(["k"])) for key in accounts]
            done.add_done_callback(self._begun)
        elif self.loop.chance(0.5):
            giver, taker = self.loop.random.sample(range(ACCOUNTS), 2)
            amount = self.loop.between(1, MONEY)
            changes = [_change(EntryKind.ADD, table, giver, -amount), _change(EntryKind.ADD, table, taker, amount)]
            conditions = [TableCondition(ConditionKind.AT_LEAST, table, _rows(giver, amount))]
            done.add_done_callback(self._paid)
        else:
            keys = self.loop.random.sample(range(FIRST_NOTE, FIRST_NOTE + NOTES), self.loop.between(1, 3))
            self._value += 1
            changes, conditions = [_change(EntryKind.WRITE, table, key, self._value) for key in keys], []
            number = self.history.upsert(f"writer {self._value}", dict.fromkeys(keys, self._value), self.loop.now)
            done.add_done_callback(lambda future: self._noted(number, future))
        self._carry_out(table, changes, conditions, done)

    def _carry_out(
        self,
        table: TableInfo,
        changes: Sequence[TableChange],
        conditions: Sequence[TableCondition],
        done: Future[Committed],
    ) -> None:
        parts: dict[int, tuple[list[TableChange], list[TableCondition]]] = {}

        def part_with(batch: pa.RecordBatch | None) -> tuple[list[TableChange], list[TableCondition]]:
            assert batch is not None
            return parts.setdefault(table.group(partition(table, batch.column(0)[0].as_py())), ([], []))

        for change in changes:
            part_with(change.batch)[0].append(change)
        for condition in conditions:
            part_with(condition.batch)[1].append(condition)
        self._transactions.begin(parts, done)

    def _begun(self, done: Future[Committed]) -> None:
        self._filled |= done.exception() is None or isinstance(done.exception(), ConditionError)

    def _paid(self, done: Future[Committed]) -> None:
        if done.exception() is None:
            self.answers += 1
            self.injected["payments"] += 1
        elif isinstance(done.exception(), ConditionError):
            self.injected["refused payments"] += 1

    def _noted(self, number: int, done: Future[Committed]) -> None:
        if done.exception() is None:
            self.answers += 1
            self.history.answer(number, at=self.loop.now)
        else:
            self.lost += 1

    # -- who reads -------------------------------------------------------------------------------------------------------

    def _read(self) -> None:
        """One of the keys that are written together, at its leader, as soon as nobody holds it."""
        self._check_reads()
        table = self._accounts()
        if table is None:
            return
        key = self.loop.between(FIRST_NOTE, FIRST_NOTE + NOTES - 1)
        wanted = _rows(key).select(["k"])
        number = self.history.read("reader", key, self.loop.now)

        def look(machine: TableMachine) -> None:
            try:
                [row] = machine.read("t1").get_many(wanted).to_pylist()
            except MovedError:
                return
            self.injected["reads"] += 1
            self.history.answer(number, row["v"] or 0, self.loop.now)

        self._when_confirmed(table.group(partition(table, key)), encoded_keys(wanted, table), look)

    def _when_confirmed(self, group: int, keys: Keys, look: Look) -> None:
        """Have `look` see what the leader of `group` has, once nobody holds `keys` any more who did when that was confirmed."""
        process = self.leader(group)
        if process is None:
            return

        def answer(machine: TableMachine) -> None:
            if machine.tables():
                held = holders(machine.joint.held.values(), machine.tables()[0].origin, keys)
                # What follows may be another turn of the node.
                self.loop.after(0, self._when_free, machine, held, look)

        self.confirm(process, group, answer)

    def _when_free(self, machine: TableMachine, held: Sequence[int], look: Look) -> None:
        """As `marble.node.held_reads.await_end`."""
        if machine.joint.held.keys().isdisjoint(held):
            if not machine.damaged():  # Who has come back may lead before it has its files.
                look(machine)
        else:
            self.injected["reads that waited"] += 1
            self.loop.after(WAIT_US, self._when_free, machine, held, look)

    def _look_at_all(self) -> None:
        """All accounts at one moment, which is still to come."""
        table = self._accounts()
        if table is None or table.partitioning is None or table.partitioning.ranges is not None or not self._filled:
            return
        time_us = next(iter(self.nodes.values())).wall_us() + AHEAD_US
        found: dict[int, dict[int, int]] = {}

        def note(number: int, rows: dict[int, int]) -> None:
            found[number] = rows
            if len(found) == table.partitioning.count:  # type: ignore[union-attr]
                self.injected["looks at one moment"] += 1
                self._check_sum({key: value for rows in found.values() for key, value in rows.items()}, "at one moment")

        for number in range(table.partitioning.count):
            self._look_at(table.group(number), time_us, partial(note, number))

    def _look_at(self, group: int, time_us: int, note: Callable[[dict[int, int]], None]) -> None:
        """As `marble.node.held_reads.at_moment`."""

        def begin(machine: TableMachine) -> None:
            try:
                moment = machine.moments.wait_for(time_us)
            except UsageError:
                return
            self._when_reached(group, machine, moment, note)

        self._when_confirmed(group, Keys(), begin)

    def _when_reached(
        self, group: int, machine: TableMachine, moment: Moment, note: Callable[[dict[int, int]], None]
    ) -> None:
        if not moment.state.done():
            process = self.leader(group)
            if process is not None and self.faulty:
                later = Proposal(EntryKind.COMMAND, 0, payload.encode_command(b""))
                process.hosted.offer_to(group, later)
                process.node.act(process.turn)
                self.loop.after(WAIT_US, self._when_reached, group, machine, moment, note)
            return
        if moment.state.exception() is not None or machine.damaged():
            return
        parts = machine.read_moment("t1", moment).info.held

        def look(machine: TableMachine) -> None:
            try:
                made = machine.joint.made_by(moment.time_us, parts)
            except UnavailableError:
                return  # A snapshot of another leader has taken the place of the entries that ended them.
            note(_rows_of(machine.read_moment("t1", moment, made)))

        self._when_free(machine, [part.transaction for part in parts], look)

    def _read_all_changes(self) -> None:
        """Again and again, also when the faults have ended: callers who stood still go on then."""
        self.loop.after(CHANGES_US, self._read_all_changes)
        table = self._accounts()
        if table is None or table.partitioning is None or table.partitioning.ranges is not None:
            return
        for group in map(table.group, range(table.partitioning.count)):
            if (process := self.leader(group)) is not None:
                self._read_changes(group, process)

    def _read_changes(self, group: int, process: PlacedProcess) -> None:
        machine = process.hosted.machines[group]
        assert isinstance(machine, TableMachine)
        since, rows = self._followed.get(group, (None, {}))
        if not machine.tables() or machine.damaged() or (since or 0) > machine.applied_index:
            return
        request = ChangesRequest(tuple(machine.tables()), since, machine.applied_index, snapshot=True)
        steps = LocalChanges(Source(process.log), group, machine, request, lambda: None)
        while (step := next(steps, None)) is not None:
            for change in (change for batch in step.batches.values() for change in batch.to_pylist()):
                if change[OPERATION] == DELETE_RANGE:
                    rows.clear()
                elif change[OPERATION] == WRITE:
                    rows[change["k"]] = change["v"]
                    self.injected["changes of transactions"] += 1
        self._followed[group] = machine.applied_index, rows
        if rows != (there := _rows_of(machine.read("t1"))):
            raise Violation(f"the changes of group {group} make {rows}, and it has {there}")

    def _check_sum(self, rows: dict[int, int], when: str) -> None:
        accounts = [value for key, value in rows.items() if key < ACCOUNTS]
        if (accounts or self._filled) and (sum(accounts) != ACCOUNTS * MONEY or min(accounts) < 0):
            self._wrong.append(f"{when} the accounts have {accounts}")

    # -- the end ---------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """All money is there, in each replica the same, and what was written last."""
        table = self._accounts()
        if table is not None and table.partitioning is not None:
            rows: dict[int, int] = {}
            for number, voters in enumerate(table.partitioning.voters):
                copies = [_rows_of(self._machine(node, table.group(number)).read("t1")) for node in voters]
                if any(copy != copies[0] for copy in copies):
                    raise Violation(f"partition {number}: its replicas differ")
                rows |= copies[0]
            self._check_sum(rows, "in the end")
            for key in range(FIRST_NOTE, FIRST_NOTE + NOTES):
                self.history.answer(self.history.read("the end", key, self.loop.now), rows.get(key, 0), self.loop.now)
        self._check_reads()

    def _machine(self, node: int, group: int) -> TableMachine:
        process = self.nodes[node].process
        assert process is not None
        machine = process.hosted.machines[group]
        assert isinstance(machine, TableMachine)
        return machine


def _rows(key: int, value: int = 0) -> pa.RecordBatch:
    return pa.record_batch([pa.array([key], pa.int64()), pa.array([value], pa.int64())], SCHEMA)


def _change(kind: EntryKind, table: TableInfo, key: int, value: int) -> TableChange:
    return TableChange(kind, table, _rows(key, value))


def _rows_of(view: TableView) -> dict[int, int]:
    if view.info.span is not None and view.info.span.closed:
        return {}
    return {row["k"]: row["v"] for row in view.scan().read_all().to_pylist()}


def simulate_payments(seed: int, steps: int) -> Report:
    """Play one history; see `PlacementSimulation.run`."""
    return PaymentSimulation(seed).run(steps)
