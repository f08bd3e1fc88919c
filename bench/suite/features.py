"""What features cost, each beside the plain call."""

from __future__ import annotations

import itertools

import pyarrow as pa
import pyarrow.compute as pc

import marble
from suite.data import SCHEMA, Orders
from suite.harness import Bench

ROWS = 1_000_000


def features(bench: Bench) -> None:
    db, orders = bench.embedded(), Orders(bench.scaled(ROWS))
    plain, batches = orders.table(db, "plain"), orders.batches(1000)
    keys = orders.batches(1000, lambda rows: rows["id"])
    bench.compare(
        "scan with isin, 1,000 keys",
        "embedded",
        lambda: plain.scan(filter=pc.field("id").isin(keys())).to_table(),
        "get_many",
        lambda: plain.get_many(keys()),
    )
    if bench.wants(name := "scan after 1,000 rows have changed"):
        changed = orders.table(db, "changed")
        changed.write(batches())
        bench.compare(name, "embedded", changed.scan().to_table, "a clean scan", plain.scan().to_table)
    dicts = orders.batches(1000, pa.RecordBatch.to_pylist)
    bench.compare(
        "write, 1,000 dicts", "embedded", lambda: plain.write(dicts()), "Arrow data", lambda: plain.write(batches())
    )
    for feature, options in (("a secondary index", {"index": ["customer"]}), ("keep_before", {"keep_before": True})):
        if bench.wants(name := f"write, 1,000 rows, with {feature}"):
            table = orders.table(db, next(iter(options)), **options)
            bench.compare(
                name, "embedded", lambda table=table: table.write(batches()), "without", lambda: plain.write(batches())
            )

    def by_hand() -> None:
        rows = plain.scan().to_table()
        plain.write(rows.set_column(3, "amount", pc.subtract(1000, rows["amount"])))

    update = "update plain set amount = 1000 - amount"
    bench.compare("update, all rows", "embedded SQL", lambda: db.sql(update), "a scan and a write", by_hand)


def partitions(bench: Bench) -> None:
    db, orders = bench.connect(bench.cluster()), Orders(bench.scaled(ROWS // 5))
    tables = orders.table(db, "spread", partitions=min(64, bench.scaled(6400) // 100)), orders.table(db, "plain")
    keys, batches = orders.batches(1000, lambda rows: rows["id"]), orders.batches(1000)
    operations = {
        "get": lambda table: table.get(orders.key()),
        "get_many, 1,000 keys": lambda table: table.get_many(keys()),
        "scan, 10 rows by range": lambda table: table.scan(between=orders.ten()).to_table(),
        "scan, all rows": lambda table: table.scan().to_table(),
        "count_rows": marble.Table.count_rows,
        "write, 1 row": lambda table: table.write(orders.row()),
        "write, 1,000 rows": lambda table: table.write(batches()),
    }
    for name, call in operations.items():
        ours, theirs = (lambda table=table, call=call: call(table) for table in tables)
        bench.compare(f"{name}, 64 partitions", "client", ours, "no partitions", theirs)
    names = (f"t{number}" for number in itertools.count())

    def create(partitions: int | None, count: int) -> None:
        for name in [next(names) for _ in range(count)]:
            db.create_table(name, SCHEMA, ["id"], partitions=partitions).count_rows()

    count = bench.scaled(30_000) // 100
    if bench.wants(name := f"create_table, {count} partitions"):
        bench.add(
            name,
            "client",
            "as many tables",
            [(bench.timer(lambda: create(count, 1))(), bench.timer(lambda: create(None, count))())],
        )
