"""A workload of read-write transactions over two partitioned tables, through the production `Workspace`.

Some are staged, and some are pipelined. Each that writes also writes a row of its own, which shows in the end whether it committed.

Invariants:
- A transaction has committed if its caller was told so, and has not if it was told that nothing was done.
- The committed ones are strictly serializable, with all that they read.
- A read of several partitions finds the same value in all `TWINS`, which are only written together.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import pyarrow as pa

from marble._core.router import Pending
from marble.database.workspace import Workspace
from marble.errors import ConditionError, OutcomeUnknownError, UnavailableError
from marble.model.conditions import ConditionKind
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.testing.clients import SCHEMA
from marble.testing.invariants import hold
from marble.testing.partitions import KEY_CODEC, PartitionView, group_with, keys_of
from marble.testing.serializable import Rows, Step, Transaction, check_serializable
from marble.testing.simulated_router import SimulatedRouter
from marble.types import EntryKind

TABLES: Final = ("left", "right")
KEYS: Final = 6
TWINS: Final = range(10, 14)
TABLE_KEYS: Final = 100
"""Key k of table t is ``t * TABLE_KEYS + k`` to the checker. The rows that transactions write for themselves come after these."""

STAGED: Final = 0.3
PIPELINED: Final = 0.4
STAGED_ENTRY_BYTES: Final = 2400
"""An entry of that size takes one part, so each change is a stage."""


class _PendingError(Exception):
    """The real client would wait for its previous transaction here."""


class _Workspace(Workspace):
    def result(self) -> int | None:
        if self.commit is not None and not self.commit.done:
            raise _PendingError
        return super().result()


class Transactions:
    """See the head of this module."""

    def __init__(self, view: PartitionView) -> None:
        self.view = view
        self.loop = view.context.loop
        self.injected = view.context.injected
        self.numbers = itertools.count(1)
        self.sent: dict[Transaction, tuple[int | None, Pending | None]] = {}
        """Each with the key of its own row, if it writes, and its commit, if it needs one."""
        self._clients: list[_Client] = []
        if view.context.plan.partitions.transactions:
            view.context.repeat(5.0, self._start_clients)

    def tables(self) -> list[TableInfo]:
        return [table for table in self.view.tables() if table.name in TABLES]

    def _start_clients(self) -> None:
        """And the tables. A client that has died is replaced."""
        tables = self.tables()
        for name in sorted({*TABLES} - {table.name for table in tables}):
            self.view.create(name, self.loop.between(1, 3), self.loop.between(1, 3))
        self._clients = [client for client in self._clients if not client.router.is_dead]
        is_ready = len(tables) == len(TABLES) and all(map(self.view.is_ready, tables))
        if is_ready and len(self._clients) < self.view.context.plan.partitions.transactions:
            self._clients.append(_Client(self, tables))

    def check(self) -> None:
        """Asked when all is applied."""
        if not self.sent:
            return
        tables = [{key: row["v"] for key, row in self.view.rows(table).items()} for table in self.tables()]
        own = {key for rows in tables for key in rows if key >= TABLE_KEYS}
        committed = []
        for transaction, (key, commit) in self.sent.items():
            is_told = commit is None or (commit.done and not isinstance(commit.error, OutcomeUnknownError))
            is_made = is_told and (commit is None or commit.error is None)
            error = commit and commit.error
            hold(
                key is None or not is_told or is_made == (key in own), f"{transaction} was told {error or 'its index'}"
            )
            if is_made or key in own:
                committed.append(transaction)
        rows = {at * TABLE_KEYS + key: each[key] for at, each in enumerate(tables) for key in each if key < TABLE_KEYS}
        end = Transaction("the end", self.loop.now, steps=[Step("read", range(len(tables) * TABLE_KEYS), rows)])
        self.injected["serializable transactions"] += len(committed) * check_serializable([*committed, end])


class _Client:
    """Runs one random transaction after the other."""

    def __init__(self, workload: Transactions, tables: Sequence[TableInfo]) -> None:
        self.router = SimulatedRouter(workload.view)
        self._workload = workload
        self._loop = workload.loop
        self._tables = tables
        self._usual = 0
        self._begin(None, None)

    def _begin(self, previous: Workspace | None, after: Transaction | None) -> None:
        loop = self._loop
        self._work = _Workspace(cast(Any, self.router), previous)
        self._record = Transaction(f"transaction {next(self._workload.numbers)}", loop.now, after)
        # Mostly in one table, so that it meets the rows that it has changed.
        self._usual = loop.between(0, len(self._tables) - 1) if after is None else self._usual
        if after is None and loop.chance(0.2):
            self._act(self._read_twins, lambda: self._begin(None, None))
        elif loop.chance(0.15):
            self._act(self._write_twins, self._commit)
        else:
            self._go_on(loop.between(1, 5))

    def _go_on(self, steps: int) -> None:
        if not steps:
            self._commit()
            return
        acts = [self._get, self._scan, self._write] * 3 + [
            self._delete,
            self._delete_range,
            self._add,
            self._write_twins,
        ]
        self._act(self._loop.random.choice([*acts, self._require]), partial(self._go_on, steps - 1))

    def _act(self, act: Callable[[int, TableInfo], object], then: Callable[[], object]) -> None:
        at = self._loop.between(0, len(self._tables) - 1) if self._loop.chance(0.15) else self._usual

        def fetched(was_pending: bool, has_worked: bool) -> None:
            if not has_worked:
                self._give_up()
            elif was_pending and not self._is_pending():
                again()  # The real client looks at the previous commit first, and reads after that.
            else:
                self._attempt(partial(act, at * TABLE_KEYS, self._tables[at]), then, again)

        def again() -> None:
            self.router.fetch(self._tables[at], partial(fetched, self._is_pending()))

        if act in (self._get, self._scan, self._read_twins):
            again()
        else:
            fetched(False, True)

    def _is_pending(self) -> bool:
        previous = self._work.previous
        return previous is not None and previous.commit is not None and not previous.commit.done

    def _attempt(self, act: Callable[[], object], then: Callable[[], object], again: Callable[[], object]) -> None:
        try:
            act()
        except _PendingError:
            self._after_previous(again)
        except ConditionError, UnavailableError, OutcomeUnknownError:
            self._workload.injected["transactions that failed with the previous one"] += 1
            self._give_up()
        else:
            self.router.soon(then)

    def _after_previous(self, action: Callable[[], object]) -> None:
        if (previous := self._work.previous) is None or previous.commit is None:
            self.router.soon(action)
        else:
            previous.commit.then(lambda _: self.router.soon(action))

    def _give_up(self) -> None:
        self._after_previous(partial(self._begin, None, None))

    def _commit(self) -> None:
        self._attempt(self._work.await_previous, self._send, self._commit)

    def _send(self) -> None:
        work, record, workload, own = self._work, self._record, self._workload, None
        if work.changes:
            table, key = (
                work.changes[0].table,
                0 if work.changes[0].batch is None else work.changes[0].batch[0][0].as_py(),
            )
            keys = itertools.count(TABLE_KEYS * next(workload.numbers))
            own = next(each for each in keys if group_with(table, each) == group_with(table, key))
            work.add([TableChange(EntryKind.WRITE, table, _batch({own: 0}))])
        self.router.entry_bytes_max = STAGED_ENTRY_BYTES if self._loop.chance(STAGED) else 1 << 20
        commit = work.finish(is_shared=False)
        workload.sent[record] = own, commit
        if commit is None:
            record.ended = self._loop.now
            self._begin(None, None)
            return
        commit.then(partial(self._ended, record, work.is_staged))
        self.router.sequencer.submit(commit, False)
        if self._loop.chance(PIPELINED):
            self._begin(work, record)
        else:
            commit.then(lambda _: self.router.soon(partial(self._begin, None, None)))

    def _ended(self, record: Transaction, is_staged: bool, commit: Pending) -> None:
        injected = self._workload.injected
        if commit.error is None:
            record.ended = self._loop.now
            injected["staged transactions"] += is_staged
            injected["pipelined transactions"] += record.previous is not None
        else:
            is_expected = isinstance(commit.error, ConditionError | UnavailableError | OutcomeUnknownError)
            self._loop.after(0, hold, is_expected, f"{record} failed with {commit.error!r}")
            injected["transactions that conflicted"] += isinstance(commit.error, ConditionError)

    # -- what a transaction does -----------------------------------------------------------------------------------------

    def _keys(self) -> list[int]:
        return self._loop.random.sample(range(KEYS), self._loop.between(1, 2))

    def _range(self) -> tuple[range, bytes, bytes]:
        first, end = sorted(self._loop.random.sample(range(KEYS + 1), 2))
        lower, upper = KEY_CODEC.encode(keys_of(first, end)).to_pylist()
        return range(first, end), lower, upper

    def _note(self, kind: Any, base: int, keys: Sequence[int], rows: Rows) -> None:
        self._record.steps.append(Step(kind, [base + key for key in keys], {base + key: rows[key] for key in rows}))

    def _get(self, base: int, table: TableInfo) -> None:
        keys = self._keys()
        self._note("read", base, keys, _rows([self._work.own_reads.get_many(table, keys_of(*keys))[0]]))

    def _scan(self, base: int, table: TableInfo) -> None:
        (keys, lower, upper), limit = self._range(), self._loop.random.choice([None, None, 1])
        request = ScanRequest(lower=lower, upper=upper, limit=limit)
        rows = _rows([*self._work.own_reads.scan(self.router.scan, table, request)])
        self._note("read", base, range(keys.start, max(rows) + 1) if len(rows) == limit else keys, rows)

    def _read_twins(self, base: int, table: TableInfo) -> None:
        rows = _rows([self.router.route(table).get_many(keys_of(*TWINS), "linearizable", None)[0]])
        hold(len({*map(rows.get, TWINS)}) == 1, f"a read of table {table.name} has seen half of a transaction: {rows}")
        self._workload.injected["snapshots of partitions"] += 1

    def _write(self, base: int, table: TableInfo, keys: Sequence[int] = ()) -> None:
        rows = dict.fromkeys(keys or self._keys(), 1000 * next(self._workload.numbers))
        self._work.add([TableChange(EntryKind.WRITE, table, _batch({key: rows[key]})) for key in rows])
        self._note("write", base, [*rows], rows)

    def _write_twins(self, base: int, table: TableInfo) -> None:
        self._write(base, table, TWINS)

    def _delete(self, base: int, table: TableInfo) -> None:
        keys = self._keys()
        self._work.add([TableChange(EntryKind.DELETE, table, keys_of(*keys))])
        self._note("delete", base, keys, {})

    def _delete_range(self, base: int, table: TableInfo) -> None:
        keys, lower, upper = self._range()
        self._work.add([TableChange(EntryKind.DELETE_RANGE, table, None, lower, upper)])
        self._note("delete", base, keys, {})

    def _add(self, base: int, table: TableInfo) -> None:
        rows = {self._keys()[0]: 1}
        exists = TableCondition(ConditionKind.EXISTS, table, keys_of(*rows))
        self._work.add([exists, TableChange(EntryKind.ADD, table, _batch(rows))])
        self._note("add", base, [*rows], rows)

    def _require(self, base: int, table: TableInfo) -> None:
        rows = {self._keys()[0]: 1000 * (next(self._workload.numbers) - self._loop.between(1, 12))}
        self._work.add([TableCondition(ConditionKind.AT_LEAST, table, _batch(rows))])
        self._note("require", base, [*rows], rows)


def _batch(rows: Rows) -> pa.RecordBatch:
    return pa.record_batch([[*rows], [*rows.values()]], SCHEMA)


def _rows(batches: Sequence[pa.RecordBatch]) -> Rows:
    return {row["k"]: row["v"] for batch in batches for row in batch.to_pylist() if row["k"] is not None}
