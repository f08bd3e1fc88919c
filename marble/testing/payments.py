"""A workload of payments between accounts that are in different partitions.

A payer takes the steps of the two-phase commit as a client does, and may disappear after each of them.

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
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.node.changes import ChangeCursor
from marble.replica.futures import Committed, promise
from marble.testing.changes import SmallReads
from marble.testing.clients import SCHEMA, Workload
from marble.testing.joint_transactions import JointTransactions
from marble.testing.ledger import Violation
from marble.testing.node import SimulatedNode
from marble.testing.partitions import PartitionView, group_with, partitioning_of, rows_of
from marble.types import EntryKind

TABLE: Final = "accounts"
ACCOUNTS: Final = 8
MONEY: Final = 10
FIRST_NOTE: Final = 100
NOTES: Final = 6
"""Keys behind the accounts, which are written two at a time."""

AHEAD_US: Final = 60_000
"""How far ahead the moment is at which somebody reads all accounts."""

CREATIONS: Final = 1.0
AUDITS: Final = 2.5
"""Attempts to create the table, and reads of all accounts, a second."""

WAIT_US: Final = 20_000
CHANGES_US: Final = 100_000

Look = Callable[[TableMachine], None]


class Payments:
    """See the head of this module."""

    def __init__(self, view: PartitionView, workload: Workload) -> None:
        context, rate = view.context, view.context.plan.partitions.payments
        self._view = view
        self._loop = context.loop
        self._injected = context.injected
        self._workload = workload
        self._transactions = JointTransactions(view)
        self._filled = False
        self._followed: dict[int, tuple[int | None, dict[int, int]]] = {}
        """By group: up to where its changes were read, and the rows that they have made."""
        if rate > 0:
            context.repeat(CREATIONS, self._create)
            context.repeat(rate, self._write)
            context.repeat(rate, self._read)
            context.repeat(AUDITS, self._look_at_all)
            self._read_all_changes()

    def _create(self) -> None:
        loop = self._loop
        if self._accounts() is None:
            self._view.create(TABLE, loop.between(2, 4), loop.between(1, 3), ranged=loop.chance(0.3))

    def _accounts(self) -> TableInfo | None:
        return next((table for table in self._view.tables() if table.name == TABLE), None)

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
        elif self._loop.chance(0.5):
            giver, taker = self._loop.random.sample(range(ACCOUNTS), 2)
            amount = self._loop.between(1, MONEY)
            changes = [_change(EntryKind.ADD, table, giver, -amount), _change(EntryKind.ADD, table, taker, amount)]
            conditions = [TableCondition(ConditionKind.AT_LEAST, table, _rows(giver, amount))]
            done.add_done_callback(self._paid)
        else:
            keys = self._loop.random.sample(range(FIRST_NOTE, FIRST_NOTE + NOTES), self._loop.between(1, 3))
            value = self._workload.next_value
            self._workload.next_value += 1
            changes, conditions = [_change(EntryKind.WRITE, table, key, value) for key in keys], []
            rows = {(TABLE, key): value for key in keys}
            number = self._workload.history.upsert(f"writer {value}", rows, self._loop.now)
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
            return parts.setdefault(group_with(table, batch.column(0)[0].as_py()), ([], []))

        for change in changes:
            part_with(change.batch)[0].append(change)
        for condition in conditions:
            part_with(condition.batch)[1].append(condition)
        self._transactions.begin(parts, done)

    def _begun(self, done: Future[Committed]) -> None:
        self._filled |= done.exception() is None or isinstance(done.exception(), ConditionError)

    def _paid(self, done: Future[Committed]) -> None:
        if done.exception() is None:
            self._workload.acknowledged += 1
            self._injected["payments"] += 1
        elif isinstance(done.exception(), ConditionError):
            self._injected["refused payments"] += 1

    def _noted(self, number: int, done: Future[Committed]) -> None:
        if done.exception() is None:
            self._workload.acknowledged += 1
            self._workload.history.answer(number, at=self._loop.now)
        else:
            self._workload.lost += 1

    # -- who reads -------------------------------------------------------------------------------------------------------

    def _read(self) -> None:
        """One of the keys that are written together, at its leader, as soon as nobody holds it."""
        table = self._accounts()
        if table is None:
            return
        key = self._loop.between(FIRST_NOTE, FIRST_NOTE + NOTES - 1)
        wanted = _rows(key).select(["k"])
        number = self._workload.history.read("reader", (TABLE, key), self._loop.now)

        def look(machine: TableMachine) -> None:
            try:
                [row] = machine.read(TABLE).get_many(wanted).to_pylist()
            except MovedError:
                return
            self._injected["reads of partitions"] += 1
            self._workload.history.answer(number, row["v"], self._loop.now)

        self._when_confirmed(group_with(table, key), encoded_keys(wanted, table), look)

    def _when_confirmed(self, group: int, keys: Keys, look: Look) -> None:
        """Have `look` see what the leader of `group` has, once nobody holds `keys` any more who did when that was confirmed."""

        def answer(machine: TableMachine) -> None:
            if machine.tables():
                held = holders(machine.joint.held.values(), machine.tables()[0].origin, keys)
                # What follows may be another turn of the node.
                self._loop.after(0, self._when_free, machine, held, look)

        self._view.read(group, answer)

    def _when_free(self, machine: TableMachine, held: Sequence[int], look: Look) -> None:
        """As `marble.node.held_reads.await_end`."""
        if machine.joint.held.keys().isdisjoint(held):
            if not machine.damaged():  # Who has come back may lead before it has its files.
                look(machine)
        else:
            self._injected["reads that waited"] += 1
            self._loop.after(WAIT_US, self._when_free, machine, held, look)

    def _look_at_all(self) -> None:
        """All accounts at one moment, which is still to come."""
        table = self._accounts()
        if table is None or partitioning_of(table).ranges is not None or not self._filled:
            return
        time_us = next(iter(self._view.nodes.values())).clock.wall_us() + AHEAD_US
        found: dict[int, dict[int, int]] = {}

        def note(number: int, rows: dict[int, int]) -> None:
            found[number] = rows
            if len(found) == partitioning_of(table).count:
                self._injected["looks at one moment"] += 1
                self._check_sum({key: value for rows in found.values() for key, value in rows.items()}, "at one moment")

        for number in range(partitioning_of(table).count):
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
            later = Proposal(EntryKind.COMMAND, 0, payload.encode_command(b""))
            if not self._view.context.healed and self._view.propose(group, later):
                self._loop.after(WAIT_US, self._when_reached, group, machine, moment, note)
            return
        if moment.state.exception() is not None or machine.damaged():
            return
        parts = machine.read_moment(TABLE, moment).info.held

        def look(machine: TableMachine) -> None:
            try:
                made = machine.joint.made_by(moment.time_us, parts)
            except UnavailableError:
                return  # A snapshot of another leader has taken the place of the entries that ended them.
            note(_values_of(machine.read_moment(TABLE, moment, made)))

        self._when_free(machine, [part.transaction for part in parts], look)

    def _read_all_changes(self) -> None:
        """Again and again, also when the faults have ended: callers who stood still go on then."""
        self._loop.after(CHANGES_US, self._read_all_changes)
        table = self._accounts()
        if table is None or partitioning_of(table).ranges is not None:
            return
        for group in map(table.group, range(partitioning_of(table).count)):
            if (leader := self._view.leader(group)) is not None:
                with leader.files.undisturbed():
                    self._read_changes(group, leader)

    def _read_changes(self, group: int, leader: SimulatedNode) -> None:
        machine = leader.replicas[group].machine
        since, rows = self._followed.get(group, (None, {}))
        if not machine.tables() or machine.damaged() or (since or 0) > machine.applied_index:
            return
        request = ChangesRequest(tuple(machine.tables()), since, machine.applied_index, snapshot=True)
        steps = ChangeCursor(SmallReads(leader.log), group, machine, request)
        while (step := next(steps, None)) is not None:
            for change in (change for batch in step.batches.values() for change in batch.to_pylist()):
                if change[OPERATION] == DELETE_RANGE:
                    rows.clear()
                elif change[OPERATION] == WRITE:
                    rows[change["k"]] = change["v"]
                    self._injected["changes of transactions"] += 1
        self._followed[group] = machine.applied_index, rows
        if rows != (there := _values_of(machine.read(TABLE))):
            raise Violation(f"the changes of group {group} make {rows}, and it has {there}")
        if min(rows.values(), default=0) < 0:
            raise Violation(f"group {group} has an overdrawn account: {rows}")

    def _check_sum(self, rows: dict[int, int], when: str) -> None:
        accounts = [value for key, value in rows.items() if key < ACCOUNTS]
        if (accounts or self._filled) and (sum(accounts) != ACCOUNTS * MONEY or min(accounts) < 0):
            raise Violation(f"{when} the accounts have {accounts}")

    # -- the end ---------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """All money is there. Adds a read of each other key to the history."""
        if (table := self._accounts()) is None:
            return
        history, now = self._workload.history, self._loop.now
        values = {key: row["v"] for key, row in self._view.rows(table).items()}
        self._check_sum(values, "in the end")
        for key in range(FIRST_NOTE, FIRST_NOTE + NOTES):
            history.answer(history.read("the end", (TABLE, key), now), values.get(key), now)


def _rows(key: int, value: int = 0) -> pa.RecordBatch:
    return pa.record_batch([pa.array([key], pa.int64()), pa.array([value], pa.int64())], SCHEMA)


def _change(kind: EntryKind, table: TableInfo, key: int, value: int) -> TableChange:
    return TableChange(kind, table, _rows(key, value))


def _values_of(view: TableView) -> dict[int, int]:
    return {key: row["v"] for key, row in rows_of(view).items()}
