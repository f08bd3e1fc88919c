"""A `Table` whose table has been dropped or altered gives the right rows, or says so."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.errors import UsageError
from marble.node.local_replica import LocalReplica

SCHEMA = pa.schema([("k", pa.int64()), ("v", pa.int64())])
ROWS = [{"k": 1, "v": 2}, {"k": 2, "v": 1}]


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("stale"), 1)
    yield "grpc://" + ",".join(cluster.config.endpoints.values())
    cluster.stop()


@pytest.fixture
def db(url: str) -> Iterator[marble.Database]:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        for info in db.tables():
            db.drop_table(info.name)
        yield db


@pytest.mark.parametrize(
    ("schema", "key"), [(SCHEMA, ["v"]), (SCHEMA, ["v", "k"]), (SCHEMA.set(0, pa.field("k", pa.int32())), ["k"])]
)
def test_keys_are_not_taken_for_those_of_another_table(db: marble.Database, schema: pa.Schema, key: list[str]) -> None:
    old = db.create_table("t", SCHEMA, ["k"])
    db.drop_table("t")
    db.create_table("t", schema, key).write(ROWS)
    for scan in (old.scan(prefix=1), old.scan(filter=pc.field("k") == 1)):
        with pytest.raises(UsageError, match="has been dropped"):
            scan.to_table()


def test_a_table_from_before_an_alteration_reads_the_latest_row_in_the_short_way(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with marble.open(tmp_path / "data") as db:
        old, new = db.create_table("t", SCHEMA, ["k"]), db.table("t")
        new.alter(add={"note": pa.string()}, rename={"v": "w"})
        monkeypatch.delattr(LocalReplica, "get_many")
        for number in range(200):
            row = {"k": 1, "w": number, "note": "x"}
            new.write(row)
            assert old.get(1) == row


def test_a_table_that_was_made_just_so_again_is_read(db: marble.Database) -> None:
    old = db.create_table("t", SCHEMA, ["k"])
    db.drop_table("t")
    written = db.create_table("t", SCHEMA, ["k"]).write(ROWS)
    scan = old.scan(prefix=1)
    assert (scan.count_rows(), scan.index) == (1, written)
    assert scan.to_table().to_pylist() == ROWS[:1]


@pytest.mark.parametrize("options", [{"partitions": 2}, {"partitions": 2, "partition_by": marble.ranges}])
def test_a_write_is_not_called_open(db: marble.Database, url: str, options: dict[str, object]) -> None:
    """Its caller would repeat it for ever."""
    old = db.create_table("t", SCHEMA, ["k"], **options)
    old.write(ROWS[0])
    old.delete([1])
    with marble.connect(url, timeout_s=WAIT_S) as other:
        other.drop_table("t")
    for change in (lambda: old.write(ROWS[0]), lambda: old.delete([1])):
        with pytest.raises(UsageError, match="has been dropped"):
            # The partitions end a moment after their table.
            eventually(lambda change=change: not change(), "the refusal")


def test_who_keeps_writing_does_not_keep_a_dropped_table_alive(db: marble.Database, url: str) -> None:
    """His rows would be acknowledged, and never reach the next table of that name."""
    old, written = db.create_table("t", SCHEMA, ["k"], partitions=2), threading.Event()
    deadline = time.monotonic() + WAIT_S

    def write() -> None:
        while time.monotonic() < deadline:
            old.write(ROWS[0])
            written.set()

    with ThreadPoolExecutor(4) as threads, marble.connect(url, timeout_s=WAIT_S) as other:
        writers = [threads.submit(write) for _ in range(4)]
        assert written.wait(WAIT_S)
        other.drop_table("t")
        for writer in writers:
            with pytest.raises(UsageError, match="has been dropped"):
                writer.result()


def test_rows_are_not_divided_as_those_of_a_former_table(db: marble.Database, url: str) -> None:
    """They would lie where no look-up finds them."""
    rows = pa.table({"k": range(30), "v": range(100, 130)})
    db.create_table("home", SCHEMA, ["k"], partitions=3)
    old = db.create_table("t", SCHEMA, ["k", "v"], partition_by=["k"], together_with="home")
    old.write(rows)
    with marble.connect(url, timeout_s=WAIT_S) as other:
        other.drop_table("t")
        new = other.create_table("t", SCHEMA, ["k", "v"], partition_by=["v"], together_with="home")
        with pytest.raises(UsageError, match="has been dropped"):
            old.write(rows)
        assert new.count_rows() == 0


def test_who_wants_the_rows_first_hears_of_the_drop(tmp_path: Path) -> None:
    """A cache that is repaired so would keep its rows."""
    with marble.open(tmp_path / "db") as db:
        old = db.create_table("t", SCHEMA, ["k"])
        db.drop_table("t")
        [batch] = old.changes(snapshot=True, timeout_s=0)
        assert batch["_marble_operation"].to_pylist() == ["drop"]


@pytest.mark.parametrize("partitions", [None, 2])
def test_a_filter_means_the_column_that_has_its_name_now(db: marble.Database, url: str, partitions: int | None) -> None:
    """The index that the `Table` knows under that name is of another."""
    rows = pa.table({"k": range(6), "a": range(6), "b": range(100, 106)})
    old = db.create_table("t", rows.schema, ["k"], index=["a"], partitions=partitions)
    written = old.write(rows)
    with marble.connect(url, timeout_s=WAIT_S) as other:
        other.table("t").alter(rename={"a": "b", "b": "a"})
    assert old.scan(["k"], pc.field("a") == 103).to_table().to_pylist() == [{"k": 3}]
    if partitions is None:
        assert db.table("t").scan(["k"], pc.field("b") == 103, at_index=written).to_table().to_pylist() == [{"k": 3}]


def test_a_filter_leaves_the_columns_that_the_table_has(db: marble.Database, url: str) -> None:
    old = db.create_table("t", SCHEMA, ["k"])
    written = old.write(ROWS)
    with marble.connect(url, timeout_s=WAIT_S) as other:
        other.table("t").alter(drop=["v"], add={"n": pa.int8()}, default={"n": 7})
    odd = pc.bit_wise_and(pc.field("k"), 1) == 1
    assert old.scan(filter=odd).to_table().to_pylist() == [{"k": 1, "n": 7}]
    assert db.table("t").scan(filter=odd, at_index=written).to_table().to_pylist() == ROWS[:1]


def test_a_lease_is_lost_with_its_partition_at_the_next_renewal(
    db: marble.Database, caplog: pytest.LogCaptureFixture
) -> None:
    table = db.create_table("t", SCHEMA, ["k"], partitions=2)
    with db.lease("worker", table=table, partition=0, ttl_s=3) as lease:
        db.drop_table("t")
        assert lease.lost.wait(WAIT_S)
    assert "whose partition kept the lease" not in caplog.text, "it was tried again"
