"""Calls of marble's client without end, until this process is killed: `etcd.py` starts it, and measures its processor time.

    python bench/marble_load.py URL WORK CALLERS SECONDS ROWS

It says ``start`` when the measured time begins, and then what came of it. `Step`s are one call each, `CALLERS` of them at a time. With
a directory as `URL` the database is in this process. ``fill`` writes all `ROWS` and ends. ``WORK_of_64`` has a table with 64 partitions.
"""

from __future__ import annotations

import asyncio
import collections
import functools
import itertools
import json
import os
import random
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import pyarrow as pa

import marble.aio
from marble.database import Consistency

SCHEMA: Final = pa.schema([("id", pa.int64()), ("value", pa.binary())])
VALUE_BYTES: Final = 1024
BATCH_ROWS: Final = 1000
CHANGES: Final = 5000
"""That ``history`` follows in one call."""
HOUSES: Final = 16
ITEMS: Final = 1000
"""That each house has in stock."""
STRIDE: Final = 7919
"""Between the keys of two calls: a prime, so that all keys get their turn."""
WARM_UP_S: Final = 1.0

Step = Callable[[], object]


# -- callers, and what they took -----------------------------------------------------------------------------------------


def report(taken: Sequence[float], seconds: float) -> None:
    """Tell `etcd.py` of the calls that end within the next `seconds`, of which at least one is waited for."""

    def run() -> None:
        time.sleep(min(WARM_UP_S, seconds))
        first, begun = len(taken), time.perf_counter()
        print("start", flush=True)
        time.sleep(seconds)
        while len(taken) == first:
            time.sleep(0.001)
        found, lasted = taken[first:], time.perf_counter() - begun
        ordered = sorted(found)
        told = {"calls": len(found), "rate": len(found) / lasted}
        told |= {"p50_ms": ordered[len(found) // 2] * 1e3, "p99_ms": ordered[len(found) * 99 // 100] * 1e3}
        print(json.dumps(told), flush=True)

    threading.Thread(target=run, name="report", daemon=True).start()


def run_threads(steps: Sequence[Step], seconds: float) -> None:
    """Each step again and again, on a thread of its own."""
    taken: list[float] = []
    now = time.perf_counter
    all_there = threading.Event()

    def repeat(step: Step) -> None:
        all_there.wait()  # Among busy threads the last ones would take long to begin.
        try:
            while True:
                since = now()
                step()
                taken.append(now() - since)
        except BaseException:
            traceback.print_exc()
            os._exit(1)

    threads = [threading.Thread(target=repeat, args=(step,), name="caller") for step in steps]
    for thread in threads:
        thread.start()
    all_there.set()
    report(taken, seconds)
    threads[0].join()


async def run_tasks(steps: Sequence[Callable[[], Awaitable[object]]], seconds: float) -> None:
    """Each step again and again, in a task of its own."""
    taken: list[float] = []
    now = time.perf_counter

    async def repeat(step: Callable[[], Awaitable[object]]) -> None:
        while True:
            since = now()
            await step()
            taken.append(now() - since)

    # The first call of some prepares the others.
    await asyncio.gather(*(step() for step in steps))
    report(taken, seconds)
    await asyncio.gather(*map(repeat, steps))


def run_futures(begin: Callable[[], Any], in_flight: int, seconds: float) -> None:
    """Keep so many futures under way."""
    taken: list[float] = []
    now = time.perf_counter
    flying: collections.deque[Any] = collections.deque()
    report(taken, seconds)
    while True:
        while len(flying) >= in_flight:
            flying.popleft().result()
        since = now()
        future = begin()
        future.add_done_callback(lambda _, since=since: taken.append(now() - since))
        flying.append(future)


# -- calls ---------------------------------------------------------------------------------------------------------------


class Calls:
    """What callers do with `db`. A method that takes a caller's number is a kind of work, and gives that caller's `Step`."""

    def __init__(self, db: marble.Database, rows: int, partitions: int | None = None) -> None:
        self.db = db
        self.rows = rows
        self.partitions = partitions
        self.table = db.create_table(
            f"bench{partitions or ''}", SCHEMA, key=["id"], partitions=partitions, exist_ok=True
        )
        self.count = itertools.count(1)
        self.singles = [rows_from(i * STRIDE % rows, 1) for i in range(4096)]

    def next_key(self) -> int:
        return next(self.count) * STRIDE % self.rows

    def next_row(self) -> pa.RecordBatch:
        return self.singles[next(self.count) % len(self.singles)]

    def fill(self) -> None:
        for first in range(0, self.rows, BATCH_ROWS):
            self.table.write(rows_from(first, BATCH_ROWS))

    def get(self, _: int, consistency: Consistency = "linearizable") -> Step:
        def step() -> None:
            assert self.table.get(self.next_key(), consistency=consistency) is not None, "a row is missing"

        return step

    def get_local(self, caller: int) -> Step:
        return self.get(caller, "local")

    def between(self, _: int) -> Step:
        def step() -> None:
            first = self.next_key() // 10 * 10
            assert self.table.scan(between=(first, first + 9)).to_table().num_rows == 10, "rows are missing"

        return step

    def mixed(self, caller: int) -> Step:
        steps = itertools.cycle([self.write(caller), *[self.get(caller)] * 9])
        return lambda: next(steps)()

    def get_many(self, _: int) -> Step:
        lists = [[self.next_key() for _ in range(BATCH_ROWS)] for _ in range(-(-self.rows // BATCH_ROWS))]
        return lambda: self.table.get_many(lists[next(self.count) % len(lists)])

    def scan(self, _: int) -> Step:
        def step() -> None:
            assert sum(batch.num_rows for batch in self.table.scan()) == self.rows, "rows are missing"

        return step

    def write(self, _: int) -> Step:
        return lambda: self.table.write(self.next_row())

    def own(self, _: int) -> Step:
        table = self.db.create_table("own", SCHEMA, key=["id"], replicated=False, exist_ok=True)
        return lambda: table.write(self.next_row())

    def as_table(self, _: int, count: int = 1) -> Step:
        tables = [pa.Table.from_batches([rows_from(i * count % self.rows, count)]) for i in range(64)]
        return lambda: self.table.write(tables[next(self.count) % len(tables)])

    def hundred(self, caller: int) -> Step:
        return self.as_table(caller, 100)

    def delete(self, _: int) -> Step:
        # None of the rows that are looked up.
        return lambda: self.table.delete([self.rows + next(self.count)])

    @functools.cached_property
    def former(self) -> marble.Table:
        made = self.db.create_table(f"altered{os.getpid()}", SCHEMA, key=["id"])
        self.db.table(made.name).alter(add={"note": pa.string()})
        return made

    def write_former(self, _: int) -> Step:
        former = self.former
        return lambda: former.write(self.next_row())

    def get_expiring(self, _: int) -> Step:
        schema = SCHEMA.append(pa.field("at", pa.timestamp("us")))
        options = {"ttl": 86400, "ttl_column": "at", "ttl_stamped": True}
        table = self.db.create_table("expiring", schema, key=["id"], exist_ok=True, **options)
        for first in range(0, self.rows, BATCH_ROWS) if table.get(self.rows - 1) is None else ():
            table.write(rows_from(first, BATCH_ROWS))

        def step() -> None:
            assert table.get(self.next_key()) is not None, "a row is missing"

        return step

    def delete_range(self, caller: int) -> Step:
        table = self.db.create_table("replaced", SCHEMA, key=["id"], exist_ok=True)
        rows = rows_from(10 * caller, 10)

        def step() -> None:
            with self.db.transaction() as t:
                t.delete_range(table, between=(10 * caller, 10 * caller + 9))
                t.write(table, rows)

        return step

    def row(self, _: int) -> Step:
        def step() -> None:
            with self.db.transaction() as t:
                t.write(self.table, self.next_row())

        return step

    def pair(self, _: int) -> Step:
        other = self.db.create_table("other", SCHEMA, key=["id"], exist_ok=True)

        def step() -> None:
            with self.db.transaction() as t:
                t.write(self.table, self.next_row())
                t.write(other, self.next_row())

        return step

    def batch(self, _: int) -> Step:
        batches = [rows_from(i * BATCH_ROWS % self.rows, BATCH_ROWS) for i in range(8)]
        return lambda: self.table.write(batches[next(self.count) % len(batches)])

    def merge(self, _: int, number: str = "int64") -> Step:
        schema = pa.schema([("id", pa.int64()), ("sum", number), ("count", pa.int64()), ("at", pa.timestamp("us"))])
        options = {"merge": {"sum": "sum", "count": "count"}, "ttl": 3600, "ttl_column": "at", "ttl_stamped": True}
        table = self.db.create_table(
            f"totals_{number}{self.partitions or ''}",
            schema,
            key=["id"],
            partitions=self.partitions,
            exist_ok=True,
            **options,
        )
        return lambda: table.write({"id": self.next_key() % BATCH_ROWS, "sum": 3})

    def merge_float(self, caller: int) -> Step:
        return self.merge(caller, "float64")

    def stamped(self, _: int) -> Step:
        schema = SCHEMA.append(pa.field("at", pa.timestamp("us")))
        options = {"ttl": 3600, "ttl_column": "at", "ttl_stamped": True}
        table, value = self.db.create_table("seen", schema, key=["id"], exist_ok=True, **options), bytes(VALUE_BYTES)
        return lambda: table.write({"id": self.next_key(), "value": value})

    def txn(self, caller: int, by_name: bool = False, kept: bool = False) -> Step:
        schema = pa.schema([("id", pa.int64()), ("value", pa.int64())])
        options = {"keep_before": True, "index": ["value"]} if kept else {}
        table = self.db.create_table("kept" if kept else "conditions", schema, key=["id"], exist_ok=True, **options)
        value, named = 0, table.name if by_name else table
        table.write(pa.record_batch([[caller], [value]], schema=schema))

        def step() -> None:
            nonlocal value
            with self.db.transaction() as t:
                t.require(named, caller, equals={"value": value})
                t.write(named, {"id": caller, "value": value + 1})
            value += 1

        return step

    def txn_by_name(self, caller: int) -> Step:
        return self.txn(caller, by_name=True)

    def txn_kept(self, caller: int) -> Step:
        return self.txn(caller, kept=True)

    def txn_refused(self, _: int) -> Step:
        def step() -> None:
            try:
                self.table.write(self.next_row(), if_absent=True)
            except marble.ConditionError:
                return
            raise AssertionError("a row is missing")

        return step

    def order(self, caller: int) -> Step:
        schema = pa.schema([("house", pa.int64()), ("item", pa.int64()), ("count", pa.int64())])
        orders = pa.schema([("house", pa.int64()), ("order", pa.string()), ("items", pa.list_(pa.int64()))])
        stock = self.db.create_table("stock", schema, key=["house", "item"], partitions=8, exist_ok=True)
        written = self.db.create_table("orders", orders, key=["house", "order"], together_with=stock, exist_ok=True)
        house, numbers = caller % HOUSES, itertools.count()
        stock.write([{"house": house, "item": item, "count": 10**9} for item in range(ITEMS)])

        def step() -> None:
            number = next(numbers)
            items = random.sample(range(ITEMS), 10)
            with self.db.transaction() as t:
                for at, item in enumerate(items):
                    elsewhere = at == 0 and number % 10 == 0 and house > 0
                    t.require(stock, (0 if elsewhere else house, item), at_least={"count": 1})
                    t.add(stock, (0 if elsewhere else house, item), {"count": -1})
                t.write(written, {"house": house, "order": f"{caller}-{number}", "items": items})

        return step

    def transfer(self, caller: int) -> Step:
        schema = pa.schema([("id", pa.int64()), ("amount", pa.int64())])
        table = self.db.create_table(
            f"accounts{self.partitions or ''}", schema, key=["id"], partitions=self.partitions, exist_ok=True
        )
        own = range(caller * ITEMS, (caller + 1) * ITEMS)
        table.write([{"id": account, "amount": 10**9} for account in own])

        def step() -> None:
            payer, payee = random.sample(own, 2)
            with self.db.transaction() as t:
                t.require(table, payer, at_least={"amount": 1})
                t.add(table, payer, {"amount": -1})
                t.add(table, payee, {"amount": 1})

        return step

    def lease(self, caller: int) -> Step:
        name = f"lease{os.getpid()}-{caller}"

        def step() -> None:
            with self.db.lease(name, ttl_s=60):
                pass

        return step

    def lock(self, _: int) -> Step:
        return self.lease(0)

    def live(self, _: int) -> Step:
        changes = self.table.changes()

        def step() -> None:
            row = self.next_row()
            written = self.table.write_async(row)
            while row["id"][0].as_py() not in next(changes)["id"].to_pylist():
                continue
            written.result()

        return step

    def history(self, _: int) -> Step:
        before = self.table.write(self.next_row())
        for written in [self.table.write_async(self.next_row()) for _ in range(CHANGES)]:
            written.result()
        return self.following(before)

    def txn_history(self, _: int) -> Step:
        def write(_: int) -> None:
            with self.db.transaction() as t:
                t.require(self.table, 0)
                t.write(self.table, self.next_row())

        before = self.table.write(rows_from(0, 1))
        with ThreadPoolExecutor(32, "writer") as threads:
            list(threads.map(write, range(CHANGES)))
        return self.following(before)

    def following(self, before: int) -> Step:
        def step() -> None:
            found = 0
            with self.table.changes(since=before) as changes:
                while found < CHANGES:
                    found += next(changes).num_rows

        return step


def rows_from(first: int, count: int) -> pa.RecordBatch:
    """Rows with keys from `first` on."""
    values = pa.array([os.urandom(VALUE_BYTES) for _ in range(count)], pa.binary())
    return pa.record_batch([pa.array(range(first, first + count), pa.int64()), values], schema=SCHEMA)


async def run_aio(url: str, callers: int, seconds: float, rows: int) -> None:
    """Look-ups of tasks."""
    count = itertools.count(1)
    async with marble.aio.connect(url) as db:
        table = await db.table("bench")

        async def step() -> None:
            assert await table.get(next(count) * STRIDE % rows) is not None, "a row is missing"

        await run_tasks([step] * callers, seconds)


async def run_aio_txn(url: str, callers: int, seconds: float, partitions: int | None) -> None:
    """As `Calls.txn`, of tasks."""
    async with marble.aio.connect(url) as db:
        schema = pa.schema([("id", pa.int64()), ("value", pa.int64())])
        name = f"conditions{partitions or ''}"
        table = await db.create_table(name, schema, key=["id"], partitions=partitions, exist_ok=True)
        values = [0] * callers
        await table.write(pa.record_batch([range(callers), values], schema=schema))

        async def step(caller: int) -> None:
            async with db.transaction() as t:
                t.require(table, caller, equals={"value": values[caller]})
                t.write(table, {"id": caller, "value": values[caller] + 1})
            values[caller] += 1

        await run_tasks([functools.partial(step, caller) for caller in range(callers)], seconds)


def main() -> None:
    url, work, callers, seconds, rows = sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5])
    work, _, count = work.partition("_of_")
    partitions = int(count) if count else None
    if work in ("aio", "aio_txn"):
        asyncio.run(
            run_aio(url, callers, seconds, rows) if work == "aio" else run_aio_txn(url, callers, seconds, partitions)
        )
        return
    embedded = not url.startswith("grpc")
    db = marble.open(tempfile.mkdtemp(dir=url)) if embedded else marble.connect(url)
    calls = Calls(db, rows, partitions)
    if embedded or work == "fill" or (partitions and calls.table.count_rows() < rows):
        calls.fill()
    if work == "write_async":
        run_futures(lambda: calls.table.write_async(calls.next_row()), callers, seconds)
    elif work != "fill":
        run_threads([getattr(calls, work)(caller) for caller in range(callers)], seconds)


if __name__ == "__main__":
    main()
