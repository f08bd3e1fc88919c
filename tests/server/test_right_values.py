"""What is written is what is read, with default settings and by every interface."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from collections import namedtuple
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from aio.running import run
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.commands.cli import main
from marble.errors import ConditionError, UsageError

INT = pa.int64()
TIME = pa.timestamp("us", "UTC")
NAMES = (f"values{number}" for number in itertools.count())

Create = Callable[..., marble.Table]


@pytest.fixture(params=["embedded", "remote", "follower"])
def way(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(params=[{}, {"partitions": 2}], ids=["whole", "partitioned"])
def create(request: pytest.FixtureRequest, db: marble.Database) -> Iterator[Create]:
    """Creates this test's table, or opens it again."""
    name = next(NAMES)

    def create(columns: Any, key: tuple[str, ...] = ("id",), **options: Any) -> marble.Table:
        schema = columns if isinstance(columns, pa.Schema) else pa.schema(columns)
        return db.create_table(name, schema, list(key), exist_ok=True, **request.param, **options)

    yield create
    db.drop_table(name)


def rows_of(table: marble.Table) -> list[dict[str, Any]]:
    return table.scan().to_table().to_pylist()


def test_rows_expire_while_nothing_is_written(db: marble.Database, create: Create) -> None:
    table = create({"id": INT, "seen": TIME}, ttl=3600, ttl_column="seen")
    expires = datetime.now(UTC) + timedelta(seconds=0.5)
    table.write([{"id": 1, "seen": expires - timedelta(hours=1)}, {"id": 2, "seen": expires}])
    table.get(1)  # A node keeps the state for the next look-up.
    eventually(lambda: datetime.now(UTC) > expires, "the row's time to end")
    assert table.get(1) is None
    assert table.get_many([1, 2])["id"].to_pylist() == [None, 2]
    assert table.scan(["id"], prefix=1).count_rows() == 0
    assert table.count_rows() == table.count_rows(consistency="local") == 1
    assert db.sql(f"select id from {table.name}")["id"].to_pylist() == [2]


@pytest.mark.parametrize(
    "frame", [pa.table, pa.record_batch, pl.DataFrame, lambda columns: pd.DataFrame(columns, copy=False)]
)
def test_an_array_may_be_reused_at_once(db: marble.Database, create: Create, frame: Callable[..., object]) -> None:
    table = create({"id": INT, "n": INT})
    ids, values = np.zeros(1000, np.int64), np.zeros(1000, np.int64)

    def filled(n: int) -> Any:
        ids[:], values[:] = np.arange(1000) + 1000 * n, n
        return frame({"id": ids, "n": values})

    with db.transaction() as t:
        t.write(table, filled(0))
        t.write(table, filled(1))
        ids[:] = 5
        t.delete(table, pa.array(ids[:1]))
        ids[:] = 6
    for future in [table.write_async(filled(n)) for n in range(2, 12)]:
        future.result(WAIT_S)
    stream = (batch for n in range(12, 20) for batch in pa.table(filled(n)).to_batches())
    table.write(pa.RecordBatchReader.from_batches(table.schema, stream))
    assert rows_of(table) == [{"id": id_, "n": id_ // 1000} for id_ in range(20_000) if id_ != 5]


@pytest.mark.parametrize(
    "allocate",
    [pa.allocate_buffer, partial(pa.allocate_buffer, resizable=True), lambda size: pa.py_buffer(bytearray(size))],
    ids=["arrow", "resizable", "bytearray"],
)
def test_a_buffer_may_be_reused_at_once(db: marble.Database, create: Create, allocate: Callable[[int], Any]) -> None:
    table = create({"id": INT, "n": INT})
    values = np.frombuffer(buffer := allocate(8), np.int64)
    column = pa.Array.from_buffers(INT, 1, [None, buffer])
    del buffer
    with db.transaction() as t:
        for key in range(3):
            values[0] = key
            t.write(table, pa.record_batch({"id": [key], "n": column}))
    assert rows_of(table) == [{"id": key, "n": key} for key in range(3)]


def test_a_table_means_the_columns_of_its_own_schema_version(db: marble.Database, create: Create) -> None:
    first = {"id": INT, "price": INT}

    def second_release() -> marble.Table:
        table = create(first)
        table.alter(rename={"price": "old_price"}, exist_ok=True)
        table.alter(add={"price": INT}, exist_ok=True)
        return table

    stale = create(first)
    second_release().write({"id": 1, "price": 1})
    fresh = db.table(stale.name)
    fresh.write({"id": 2, "price": 2})
    stale.write({"id": 3, "price": 3})
    create(first).write(pa.table({"id": [4], "price": [4]}))
    with pytest.raises(UsageError, match="'old_price' is missing"):
        fresh.write(pa.table({"id": [5], "price": [5]}))
    db.table(stale.name).alter(rename={"price": "old_price", "old_price": "price"})
    second_release().write({"id": 5, "price": 5})
    # The last alteration has swapped the names.
    found = [(row["price"], row["old_price"]) for row in rows_of(db.table(stale.name))]
    assert found == [(None, 1), (None, 2), (3, None), (4, None), (None, 5)]


def test_named_tuples_go_by_name(db: marble.Database, create: Create) -> None:
    point = pa.struct({"lat": INT, "lon": INT})
    table = create({"a": INT, "b": INT, "at": point, "all": pa.map_(pa.string(), pa.list_(point))}, ("a", "b"))
    place, key = namedtuple("Place", "lon lat")(10, 59), namedtuple("Key", "b a")(2, 1)
    table.write(namedtuple("Row", "all at b a")({"x": [place]}, place, 2, 1))
    at = {"lat": 59, "lon": 10}
    row = {"a": 1, "b": 2, "at": at, "all": [("x", [at])]}
    assert table.get(key) == table.get(namedtuple("Key", "a b")(1, 2)) == row
    assert table.get_many([key]).to_pylist() == table.scan(prefix=key).to_table().to_pylist() == [row]
    assert table.scan(between=(key, key)).count_rows() == 1

    async def look_up() -> object:
        async with marble.aio.Database(db) as tasks:
            return await (await tasks.table(table.name)).get(key)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(marble.Database, "close", lambda _: None)  # It is the fixture's.
        assert run(look_up) == row
    with pytest.raises(UsageError, match=r"a key has the columns \['a', 'b'\]"):
        table.get(place)
    with pytest.raises(UsageError, match="no field 'b'"):
        table.write({"a": 1, "b": 2, "at": key})
    with db.transaction() as t:
        t.require(table, key, equals={"at": place})
        t.delete(table, key)
    assert table.count_rows() == 0


def test_a_number_is_no_time_in_a_key(create: Create) -> None:
    table = create({"id": TIME})
    for call in (
        table.get,
        table.delete,
        lambda key: table.get_many([key]),
        lambda key: table.scan(between=(key, None)),
    ):
        with pytest.raises(UsageError, match="a number without a unit"):
            call(1_700_000_000_000)


def test_a_column_that_a_dict_lacks_has_its_default_or_null(create: Create) -> None:
    schema = pa.schema([("id", INT), ("n", INT), pa.field("rows", INT, nullable=False)])
    table = create(schema, merge={"rows": "count"})
    table.alter(add={"state": pa.string()}, default={"state": "new"})
    table.write([{"id": 1, "n": 1, "rows": 1, "state": None}, {"id": 2}])
    table.write({"id": 3})
    lacking = {"n": None, "rows": 1, "state": "new"}
    assert rows_of(table) == [{"id": 1, "n": 1, "rows": 1, "state": None}, {"id": 2} | lacking, {"id": 3} | lacking]


def test_metadata_is_kept(db: marble.Database, create: Create) -> None:
    size = pa.field("size", pa.list_(pa.field("item", INT, metadata={"unit": "cm"})), metadata={b"\xff": b"\0"})
    shape = pa.field("shape", pa.binary(), metadata={"ARROW:extension:name": "example.wkb"})
    schema = pa.schema([("id", INT), size, shape, pa.field("gone", INT, metadata={"a": "b"})], {"owner": "sales"})
    name = create(schema).name
    table = db.table(name)
    assert table.schema.equals(schema, check_metadata=True)
    table.write(pa.table({"id": [1], "size": [[2]], "shape": [b"x"], "gone": [3]}, table.schema))
    assert table.scan().to_table().schema.equals(schema, check_metadata=True)
    note = pa.field("note", pa.string(), metadata={"language": "en"})
    table.alter(rename={"size": "sizes"}, drop=["gone"], add={"note": note})
    table.alter(add={"gone": INT})
    table = db.table(name)
    altered = pa.schema([("id", INT), size.with_name("sizes"), shape, note, ("gone", INT)], schema.metadata)
    for found in (table, table.scan(), table.scan().to_reader(), next(iter(table.scan())), table.get_many([1])):
        assert found.schema.equals(altered, check_metadata=True)
    assert table.dataset().to_table().schema.equals(altered, check_metadata=True)
    assert table.scan(["note"], pc.field("id") == 1).to_table().schema.field(0).metadata == note.metadata


def test_metadata_lasts_over_restarts_and_has_a_limit(tmp_path: Path) -> None:
    schema = pa.schema([pa.field("id", INT, metadata={"unit": "cm"})], {"owner": "sales"})
    for _ in range(3):
        with marble.open(tmp_path, snapshot_distance=10) as db:
            table = db.create_table("t", schema if not db.tables() else schema.remove_metadata(), ["id"], exist_ok=True)
            assert table.schema.equals(schema, check_metadata=True)
            for id_ in range(30):
                table.write({"id": id_})
            with pytest.raises(UsageError, match="metadata of its schema and fields has 2,000,001 bytes"):
                db.create_table(
                    "large", schema.remove(0).append(pa.field("id", INT)).with_metadata({"k": "x" * 2_000_000}), ["id"]
                )


def test_metadata_goes_through_export_load_and_restore(tmp_path: Path) -> None:
    schema = pa.schema([pa.field("id", INT, metadata={"unit": "cm"})], {"owner": "sales"})
    data, backup, file = (str(tmp_path / name) for name in ("data", "backup", "t.parquet"))
    with marble.open(data) as db:
        db.create_table("t", schema, ["id"]).write({"id": 1})
        db.checkpoint(backup)
    assert main(["export", data, "t", file]) == main(["load", data, "loaded", file, "--key", "id"]) == 0
    assert main(["restore", backup, data, "--table", "t", "--rename", "restored"]) == 0
    with marble.open(data) as db:
        for name in ("loaded", "restored"):
            assert db.table(name).schema.equals(schema, check_metadata=True)


def test_counts_are_not_reset_by_a_copy(db: marble.Database, create: Create) -> None:
    table = create({"id": INT, "n": INT}, merge={"n": "count"})
    table.write([{"id": 1}, {"id": 1}])

    def in_transaction(rows: object) -> None:
        with db.transaction() as t:
            t.write(table, rows)

    for write in (table.write, table.write_async, in_transaction):
        for rows in (table.scan(), table.get(1), table.get_many([1])):
            with pytest.raises(UsageError, match=r"'n' counts the rows written.*merge operator 'sum'"):
                write(rows)
    assert rows_of(table) == [{"id": 1, "n": 2}]


def test_together_with_asks_which_columns_are_meant() -> None:
    with marble.open(":memory:") as db:
        customers = db.create_table("customers", pa.schema({"id": INT}), ["id"], partitions=8)
        schema = pa.schema({"customer_id": INT, "id": INT, "name": pa.string()})
        for key in (["customer_id", "id"], ["id", "customer_id"]):
            with pytest.raises(UsageError, match="partition_by="):
                db.create_table("orders", schema, key, together_with=customers)
        made = [
            db.create_table(
                "orders", schema, ["id", "customer_id"], together_with=customers, partition_by=["customer_id"]
            ),
            db.create_table("orders", schema, ["id", "customer_id"], together_with=customers, exist_ok=True),
            db.create_table("names", schema, ["name", "customer_id"], together_with=customers),
        ]
        for table in made:
            table.write([{"customer_id": 7, "id": n, "name": str(n)} for n in range(40)])
            assert table.partition(customers.partition_of(7)).count_rows() == 40


def test_a_position_in_a_partition_of_a_dropped_table_skips_no_rows(db: marble.Database) -> None:
    name = next(NAMES)

    def filled(count: int) -> marble.Table:
        part = db.create_table(name, pa.schema({"id": INT}), ["id"], partitions=1).partition(0)
        for id_ in range(count):
            part.write({"id": id_})
        return part

    def ids(changes: marble.Changes) -> list[int | None]:
        return [id_ for batch in changes for id_ in batch["id"].to_pylist()]

    old = filled(3)
    changes = old.changes(0, timeout_s=0)
    assert ids(changes) == [0, 1, 2]
    stored = json.loads(json.dumps(changes.index))
    last = old.write({"id": 3})
    assert changes.index < last
    assert ids(old.changes(stored, timeout_s=0)) == ids(old.changes(last - 1, timeout_s=0)) == [3]
    with pytest.raises(ConditionError), db.transaction() as t:
        t.require(old, 3, unchanged_since=stored)
    db.drop_table(name)
    new = filled(9)
    for since in (changes.index, stored):
        with pytest.raises(UsageError, match=r"dropped.*snapshot=True"):
            new.changes(since, timeout_s=0)
        assert ids(new.changes(since, timeout_s=0, snapshot=True)) == [None, *range(9)]
    db.drop_table(name)


@pytest.mark.parametrize(
    "path", ["", " ", "127.0.0.1:5001", "localhost:5001", "a:1,b:2", "[::1]:5001", "s3://bucket/x", ":memory"]
)
def test_what_is_no_directory_is_not_made_one(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="directory"):
        marble.open(path)
    with pytest.raises(UsageError, match="directory"):
        marble.serve(marble.RaftClusterConfig("c", ["127.0.0.1:1"]), path)
    with pytest.raises(UsageError, match="directory"):
        marble.create_raft_server(data_dir=path)
    assert not [*tmp_path.iterdir()]


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("way", ["remote", "follower"])
def test_what_is_too_large_for_a_message_is_refused_unsent(db: marble.Database, create: Create) -> None:
    table = create({"id": pa.binary(), "value": pa.binary()})
    huge = bytes(140 << 20)

    def in_transaction() -> None:
        with db.transaction() as t:
            t.write(table, {"id": b"a", "value": huge})

    for call in (
        lambda: table.write({"id": b"a", "value": huge}),
        lambda: table.write_async({"id": b"a", "value": huge}).result(WAIT_S),
        lambda: table.delete(huge),
        in_transaction,
    ):
        with pytest.raises(UsageError, match="max_entry_size"):
            call()


WRITE_AND_EXIT = """
import sys, marble
def main():
    table = marble.connect(sys.argv[1], timeout_s=float(sys.argv[3])).table(sys.argv[2])
    print(flush=True), input()
    for n in range(200):
        table.write_async({"id": n})
    return table
"""


@pytest.mark.parametrize("ending", ["main()", "kept = main()"])
@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("embedded", [True, False])
def test_a_process_finishes_its_writes_at_exit(
    shared: Cluster, tmp_path: Path, embedded: bool, partitions: int | None, ending: str
) -> None:
    place, name = str(tmp_path) if embedded else f"grpc://{shared.config.endpoints[1]}", next(NAMES)
    with marble.connect(place) as db:
        db.create_table(name, pa.schema({"id": INT}), ["id"], partitions=partitions)
    command = [sys.executable, "-c", WRITE_AND_EXIT + ending, place, name, str(WAIT_S)]
    subprocess.run(command, input=b"\n", check=True, cwd=tmp_path)
    with marble.connect(place) as db:
        assert db.table(name).count_rows() == 200


def test_a_process_fails_if_its_last_writes_do(make_cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    cluster = make_cluster(1)
    cluster.create_table("t")
    command = [sys.executable, "-c", WRITE_AND_EXIT + "main()", f"grpc://{cluster.config.endpoints[1]}", "t", "2"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, cwd=tmp_path) as process:
        process.stdout.readline()
        cluster.stop()
        _, said = process.communicate(b"\n", WAIT_S)
    assert process.returncode == 1
    assert b"a write_async that was pending at exit has failed" in said
