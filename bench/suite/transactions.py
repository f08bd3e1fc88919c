"""What each guarantee of a transaction costs beside the plain call, and read-modify-write transactions beside PostgreSQL."""

from __future__ import annotations

import contextlib
import time
from functools import partial

import psycopg
import pyarrow.compute as pc

import marble
from suite.data import Orders
from suite.harness import Bench, Call
from suite.sql_peers import Postgres


def increment(table: marble.Table, key: int, t: marble.Transaction) -> None:
    row = table.get(key)
    table.write(row | {"amount": row["amount"] + 1})


def costs(bench: Bench) -> None:
    db, orders = bench.connect(bench.cluster()), Orders(bench.scaled(400_000))
    table, spread = orders.table(db), orders.table(db, "spread", partitions=8)
    batches = orders.batches(1000)

    def in_block(call: Call, wait: bool = True) -> Call:
        def block() -> None:
            with db.transaction(wait=wait):
                call()

        return block

    def update_batch() -> None:
        rows = table.get_many(batches()["id"])
        table.write(rows.set_column(3, "amount", pc.add(rows["amount"], 1)))

    def write_one() -> None:
        table.write(orders.row())

    calls = {
        "a block that writes a row": write_one,
        "a block that reads and writes a row": lambda: increment(table, orders.key(), None),
        "a block that scans 10 rows and writes one": lambda: (table.scan(between=orders.ten()).to_table(), write_one()),
        "a block that reads and writes 1,000 rows": update_batch,
        "a staged block of all rows": lambda: table.write(orders.rows),
    }
    for name, call in calls.items():
        bench.compare(name, "client", in_block(call), "no block", call)
    if bench.wants(name := "pipelined blocks that read and write 1,000 rows"):
        pipelined = bench.timer(in_block(update_batch, wait=False))
        settled = in_block(lambda: None)
        bench.compare_rounds(
            name, "client", lambda: (pipelined(), settled())[0], "waiting for each", bench.timer(in_block(update_batch))
        )
    apart = [*{spread.partition_of(row["id"]): row for row in orders.some(100).to_pylist()}.values()][:2]
    scan = spread.scan(between=orders.ten()).to_table
    distributed = in_block(lambda: spread.write(apart))
    bench.compare("a block over two partitions", "client", distributed, "a write of one row", write_one)

    def scan_after(call: Call) -> float:
        call()
        begun = time.perf_counter()
        scan()
        return time.perf_counter() - begun

    bench.compare_rounds(
        "a scan of 8 partitions after a distributed transaction",
        "client",
        lambda: min(scan_after(distributed) for _ in range(10)),
        "after a plain write",
        lambda: min(scan_after(partial(spread.write, apart)) for _ in range(10)),
    )
    sums = db.create_table("sums", table.schema, ["id"], partitions=8, merge={"amount": "sum"})
    bench.compare(
        "a merge of 1,000 rows into 8 partitions",
        "client",
        lambda: sums.write(batches()),
        "upserts",
        lambda: spread.write(batches()),
    )


def beside_postgres(bench: Bench) -> None:
    db, peer, orders = bench.connect(bench.cluster()), Postgres(bench), Orders(bench.scaled(100_000))
    table = orders.table(db, index=["customer"])
    peer.fill(orders)

    def theirs() -> None:
        key = orders.key()
        while True:
            with contextlib.suppress(psycopg.errors.SerializationFailure):
                with peer.connection.transaction():
                    [row] = peer.run("select * from orders where id = ?", key)
                    peer.run("update orders set amount = ? where id = ?", row[3] + 1, key)
                return

    def ours() -> None:
        db.transact(partial(increment, table, orders.key()))

    for callers in (1, 16):
        bench.compare(
            f"read-modify-write, {callers} at a time", "client", ours, "PostgreSQL, serializable", theirs, callers
        )
