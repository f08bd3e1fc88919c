"""The same operations through each interface: beside SQLite in one process, and beside PostgreSQL on three servers."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from pyarrow import flight

import marble
import marble.aio
from marble.config import load_config
from marble.server.server import server_from_config
from suite.data import SCHEMA, Orders
from suite.harness import Bench, Call, Cluster, Timer
from suite.sql_peers import Postgres, Sqlite, SqlPeer

ROWS = 200_000
LARGE = 50_000

type Pairs = Iterator[tuple[str, Call, Call]]


def on_table(bench: Bench, table: Any, orders: Orders, peer: SqlPeer) -> Pairs:
    """With a table of `marble.aio`, marble's calls return awaitables. Reads come first, as the peers' files are then fresh too."""
    keys, between = orders.batches(1000, lambda rows: rows["id"].to_pylist()), "from orders where id between ? and ?"
    yield "get", lambda: table.get(orders.key()), lambda: peer.run("select * from orders where id = ?", orders.key())
    yield "get_many, 1,000 keys", lambda: table.get_many(keys()), lambda: peer.get_many(keys())
    yield (
        "scan, 10 rows by range",
        lambda: table.scan(between=orders.ten()).to_table(),
        lambda: peer.run(f"select * {between}", *orders.ten()),
    )
    yield (
        "scan, 10 rows by secondary index",
        lambda: table.scan(filter=pc.field("customer") == orders.customer()).to_table(),
        lambda: peer.run("select * from orders where customer = ?", orders.customer()),
    )
    yield "scan, all rows", lambda: table.scan().to_table(), lambda: peer.run("select * from orders")
    yield "count_rows", table.count_rows, lambda: peer.run("select count(*) from orders")
    yield "write, 1 row", lambda: table.write(orders.row()), lambda: peer.write_one(orders.row())
    for count in (1000, bench.scaled(LARGE)):
        ours, theirs = orders.batches(count), orders.batches(count, peer.prepared)
        yield f"write, {count:,} rows", lambda rows=ours: table.write(rows()), lambda rows=theirs: peer.write(rows())
    yield (
        "delete, 1 row",
        lambda: table.delete(orders.key()),
        lambda: peer.run("insert into orders (id) values (-1) on conflict (id) do update set amount = ?", orders.key()),
    )


def in_sql(run: Callable[..., object], orders: Orders, peer: SqlPeer) -> Pairs:
    statements = {
        "select by key": ("select * from orders where id = ?", 1),
        "select with group by": ("select amount, count(*), min(note) from orders group by amount", 0),
        "update by key": ("update orders set amount = 1000 - amount where id = ?", 1),
        "update, all rows": ("update orders set amount = 1000 - amount", 0),
    }
    for name, (text, count) in statements.items():
        yield (
            name,
            lambda text=text, count=count: run(text, [orders.key()] * count or None),
            lambda text=text, count=count: peer.run(text, *[orders.key()] * count),
        )


def compare(bench: Bench, interface: str, peer: SqlPeer, pairs: Pairs) -> None:
    for operation, ours, theirs in pairs:
        bench.compare(operation, interface, ours, peer.name, theirs)


def filled(bench: Bench, db: marble.Database, peer: SqlPeer) -> tuple[Orders, marble.Table]:
    orders = Orders(bench.scaled(ROWS))
    peer.fill(orders)
    return orders, orders.table(db, index=["customer"])


def embedded(bench: Bench) -> None:
    db, peer = bench.embedded(), Sqlite(bench)
    orders, table = filled(bench, db, peer)
    compare(bench, "embedded", peer, on_table(bench, table, orders, peer))
    compare(bench, "embedded SQL", peer, in_sql(db.sql, orders, peer))


def client(bench: Bench) -> None:
    cluster, peer = bench.cluster(), Postgres(bench)
    orders, table = filled(bench, db := bench.connect(cluster), peer)
    compare(bench, "client", peer, on_table(bench, table, orders, peer))
    compare(bench, "client SQL", peer, in_sql(db.sql, orders, peer))
    runner, stack = bench.stack.enter_context(asyncio.Runner()), AsyncExitStack()
    bench.stack.callback(lambda: runner.run(stack.aclose()))
    awaited = runner.run(stack.enter_async_context(marble.aio.connect(cluster.url, timeout_s=120)))

    def timer(call: Callable[[], Any]) -> Timer:
        async def one_round() -> float:
            calls, begun = 0, time.perf_counter()
            while not calls or time.perf_counter() - begun < bench.seconds:
                await call()
                calls += 1
            return (time.perf_counter() - begun) / calls

        return lambda: runner.run(one_round())

    for operation, ours, theirs in on_table(bench, runner.run(awaited.table("orders")), orders, peer):
        bench.compare_rounds(operation, "asyncio client", timer(ours), peer.name, bench.timer(theirs))


def worker(bench: Bench) -> None:
    """A process that embeds a follower."""
    cluster, peer = bench.cluster(without=3), Postgres(bench)
    server = bench.stack.enter_context(server_from_config(load_config(cluster.directory / "node-3.toml")))
    server.start()
    orders, remote = filled(bench, db := bench.connect(cluster), peer)
    db._router.cluster.order("transfer_leadership", b'{"to": 1}')
    table = server.database.table("orders")
    for name, callers in (("get, 64 threads", 64), ("get", 1)):
        calls = (lambda each=each: each.get(orders.key()) for each in (table, remote))
        bench.compare(name, "worker", next(calls), "a client", next(calls), callers)
    compare(bench, "worker", peer, on_table(bench, table, orders, peer))


def outside(bench: Bench) -> None:
    """Clients that are not marble's, and the command line."""
    cluster, peer = bench.cluster(more="[node.sql]\n"), Postgres(bench)
    orders, _ = filled(bench, db := bench.connect(cluster), peer)
    leader = f"grpc://{db.status()['leader_endpoint']}"
    compare(bench, "Flight", peer, by_flight(bench, bench.stack.enter_context(flight.connect(leader)), orders, peer))
    cursor = bench.stack.enter_context(bench.stack.enter_context(adbc.connect(leader, autocommit=True)).cursor())
    compare(bench, "Flight SQL", peer, in_sql(lambda *given: cursor.execute(*given).fetch_arrow_table(), orders, peer))
    compare(bench, "command line", peer, by_commands(bench, cluster, orders, peer))


def by_flight(bench: Bench, plain: flight.FlightClient, orders: Orders, peer: SqlPeer) -> Pairs:
    def put(rows: pa.RecordBatch) -> None:
        writer, acks = plain.do_put(flight.FlightDescriptor.for_path("orders"), SCHEMA)
        with writer:
            writer.write_batch(rows)
            acks.read()

    ticket = flight.Ticket(json.dumps({"table": "orders"}))
    yield "scan, all rows", lambda: plain.do_get(ticket).read_all(), lambda: peer.run("select * from orders")
    ours, theirs = orders.batches(1000), orders.batches(1000, peer.prepared)
    yield "write, 1,000 rows", lambda: put(ours()), lambda: peer.write(theirs())


def by_commands(bench: Bench, cluster: Cluster, orders: Orders, peer: Postgres) -> Pairs:
    def ours(command: str, *arguments: object) -> Call:
        whole = [Path(sys.executable).with_name("marble"), command, cluster.url, *arguments]
        return lambda: subprocess.run(whole, check=True, capture_output=True)

    def theirs(*commands: str) -> Call:
        whole = [peer.programs / "psql", peer.address, *(f"--command={each}" for each in commands)]
        return lambda: subprocess.run(whole, check=True, capture_output=True)

    source, target = bench.directory / "in.csv", bench.directory / "out.csv"
    pyarrow.csv.write_csv(orders.rows, source)
    text = f"select * from orders where id = {orders.key()}"
    yield "query by key", ours("query", text), theirs(text)
    yield "export to CSV", ours("export", "orders", target), theirs(rf"\copy orders to '{target}' csv header")
    yield (
        "load from CSV",
        ours("load", "orders", source),
        theirs("truncate orders", rf"\copy orders from '{source}' csv header"),
    )
