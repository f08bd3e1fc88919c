"""Whatever threads do to one table at a time, each finds what it did, while the table is altered and leaders change."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually

import marble
from marble.lsm.held_keys import HELD

SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")
STEPS = int(os.environ.get("MARBLE_TEST_STEPS", "25"))
THREADS = 6
WAIT_S = 60.0

SCHEMA = pa.schema([("id", pa.int64()), ("value", pa.int64())])
COUNTERS = range(-4, 0)
"""Rows that all add to, two at a time."""
COMMON = range(4)
"""Rows that all write, with those of their own."""
MARKS = range(150, 150 + 100 * THREADS, 100)
"""A row for each thread, which it writes and all others add a little to."""


def batch(rows: dict[int, int]) -> pa.RecordBatch:
    return pa.record_batch([list(rows), list(rows.values())], schema=SCHEMA)


class Caller:
    """One thread, and what must be in its own rows."""

    def __init__(self, db: marble.Database, table: marble.Table, number: int) -> None:
        self.db = db
        self.table = table
        self.random = Random(SEED + number)
        self.keys = range(100 * number, 100 * number + 8)
        self.rows: dict[int, int] = {}
        self.added = self.marked = 0
        self.under_way: list[Future[int]] = []

    def some_rows(self) -> pa.RecordBatch:
        keys = self.random.sample(self.keys, self.random.choice([1, 1, 3]))
        own = {key: self.random.getrandbits(40) for key in keys}
        self.rows |= own
        return batch(own | {self.random.choice(COMMON): 0} if self.random.random() < 0.3 else own)

    def write(self) -> None:
        self.table.write(self.some_rows())

    def write_async(self) -> None:
        self.under_way += [self.table.write_async(self.some_rows()) for _ in range(self.random.choice([1, 3, 30]))]

    def delete(self) -> None:
        key = self.random.choice(self.keys)
        self.table.delete([key])
        self.rows.pop(key, None)

    def delete_range(self) -> None:
        low, high = sorted(self.random.choices(self.keys, k=2))
        self.table.delete_range(between=(low, high))
        self.rows = {key: value for key, value in self.rows.items() if not low <= key <= high}

    def transact(self) -> None:
        key = self.random.choice(self.keys)
        with self.db.transaction() as t:
            if key in self.rows:
                t.require(self.table, key, equals={"value": self.rows[key]})
            else:
                t.require(self.table, key, absent=True)
            t.write(self.table, self.some_rows())

    def add(self) -> None:
        with self.db.transaction() as t:
            for key, amount in zip(self.random.sample(COUNTERS, 2), (1, 1000), strict=True):
                t.add(self.table, key, {"value": amount})
        self.added += 1001

    def nudge(self) -> None:
        with self.db.transaction() as t:
            for key in self.random.sample(MARKS, 3):
                t.add(self.table, key, {"value": 1})

    def mark(self) -> None:
        key = self.keys[0] + 50
        for _ in range(5):
            self.marked += 1
            self.table.write({"id": key + 1, "value": 0})  # As who writes many does, it comes at any moment.
            self.table.write({"id": key, "value": self.marked << 20})
            assert self.table.get(key)["value"] >> 20 == self.marked

    def lease(self) -> None:
        with self.db.lease(f"of{self.keys[0]}", ttl_s=WAIT_S) as lease, self.db.transaction() as t:
            t.require(lease)
            t.write(self.table, self.some_rows())

    def look(self) -> None:
        for write in self.under_way:
            write.result(WAIT_S)
        self.under_way.clear()
        key = self.random.choice(self.keys)
        assert (self.table.get(key) or {}).get("value") == self.rows.get(key)
        assert self.table.get_many(list(self.keys))["value"].to_pylist() == [self.rows.get(each) for each in self.keys]

    def count(self) -> None:
        try:
            counters = self.table.scan(["value"], between=(COUNTERS[0], COUNTERS[-1]), at="now").to_table()["value"]
        except marble.UnavailableError as error:
            if HELD in str(error):
                raise
            return  # A scan ends with the node that it has begun at.
        assert sum(counters.to_pylist()) % 1001 == 0, "half of a transaction"

    def run(self) -> int:
        acts = [self.write, self.write_async, self.delete, self.delete_range, self.transact, self.add, self.lease]
        acts += [self.look, self.count, self.nudge, self.mark]
        for _ in range(STEPS):
            self.random.choice(acts)()
        self.look()
        return self.added


def disturb(db: marble.Database, cluster: Cluster | None, done: threading.Event) -> None:
    """What makes old all that streams know of the table."""
    random = Random(SEED)

    def alter() -> None:
        table = db.table("any")
        table.alter(drop=["more"]) if "more" in table.schema.names else table.alter(add={"more": pa.int64()})

    def create() -> None:
        db.create_table("other", SCHEMA, ["id"])
        db.drop_table("other")

    def hand_over() -> None:
        if cluster is not None:
            with contextlib.suppress(marble.UnavailableError, marble.NotLeaderError):
                cluster.servers[cluster.leader()].transfer_leadership(cluster.follower())

    def index() -> None:
        db.create_index("any", ["value"])
        db.drop_index("any", ["value"])

    def restart() -> None:
        if cluster is not None:
            node = random.choice([2, 3])
            cluster.stop_node(node)
            cluster.start_node(node)

    while not done.wait(random.random() / 2):
        random.choice([alter, create, index, hand_over, restart])()


def follow(changes: Iterator[pa.RecordBatch], known: dict[bytes, dict[str, Any]], *, hashed: bool) -> None:
    """Keep in `known` the rows that `changes` say there are. `hashed`: a range of keys has rows of all partitions."""
    for row in (row for each in changes for row in each.to_pylist()):
        what, key, end = row["_marble_operation"], row["_marble_key"], row["_marble_end"]
        if what == "write":
            known[key] = row
        elif what == "delete":
            known.pop(key, None)
        elif what == "delete_range":
            for each in [each for each in known if key <= each < end]:
                if not hashed or known[each]["_marble_partition"] == row["_marble_partition"]:
                    del known[each]


@pytest.fixture(params=["file", "client", "embedded node"])
def place(
    request: pytest.FixtureRequest, make_cluster: Callable[..., Cluster], tmp_path: Path
) -> Iterator[tuple[marble.Database, Cluster | None]]:
    if request.param == "file":
        with marble.open(tmp_path / "db") as db:
            yield db, None
        return
    cluster = make_cluster(3, election_timeout_ms=2000, range_bytes_max=1024)
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) if request.param == "client" else cluster.servers[1].database as db:
        yield db, cluster


@pytest.mark.long(sample=2)
@pytest.mark.parametrize(
    "partitions",
    [{}, {"partitions": 3}, {"partitions": 3, "partition_by": marble.ranges}],
    ids=["whole", "partitions", "ranges"],
)
def test_each_thread_finds_what_it_did(
    place: tuple[marble.Database, Cluster | None], partitions: dict[str, Any]
) -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    db, cluster = place
    table = db.create_table("any", SCHEMA, ["id"], **partitions)
    done = threading.Event()
    known: dict[bytes, dict[str, Any]] = {}
    with ThreadPoolExecutor(THREADS + 2) as pool, table.changes() as changes:
        following = pool.submit(follow, changes, known, hashed=list(partitions) == ["partitions"])
        table.write(batch(dict.fromkeys([*COUNTERS, *MARKS], 0)))
        disturbing = pool.submit(disturb, db, cluster, done)
        try:
            added = sum(pool.map(Caller.run, [Caller(db, table, 1 + number) for number in range(THREADS)]))
        finally:
            done.set()
        disturbing.result()
        rows = {row["id"]: row["value"] for row in table.scan().to_table().to_pylist()}
        eventually(
            lambda: (
                following.result()
                if following.done()
                else {row["id"]: row["value"] for row in [*known.values()]} == rows
            ),
            "all changes",
        )
    assert sum(table.get_many(list(COUNTERS))["value"].to_pylist()) == added
