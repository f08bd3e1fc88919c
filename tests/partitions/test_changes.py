"""The changes of all partitions of a table, followed together and gone on with after any break."""

from __future__ import annotations

import gc
import itertools
import json
import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from aio.running import run
from server.cluster import PATIENT, SCHEMA, Cluster, Writer, eventually, rows

import marble
import marble.aio
from marble.commands.cli import main
from marble.errors import UsageError
from marble.node.changes import ChangeCursor
from marble.node.local_replica import LocalReplica

PARTITIONS = 4


@pytest.fixture
def db(tmp_path: Path) -> Iterator[marble.Database]:
    with marble.open(tmp_path / "data") as found:
        yield found
    eventually(lambda: not followers(), "the end of all threads")


@pytest.fixture
def table(db: marble.Database) -> marble.Table:
    return db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)


def followers() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "marble-partition-changes"]


def beginning(table: marble.Table) -> dict[int, int]:
    return dict.fromkeys(range(table.partitions), 0)


def test_partitions_that_begin_after_another_has_failed_are_ended(
    table: marble.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_begin, failed = threading.Barrier(PARTITIONS), threading.Event()
    first = table._router.host.replica(table.info.group(0))
    closed: list[int] = []

    def changes(replica: LocalReplica, *_: object) -> object:
        all_begin.wait(30)
        if replica is first:
            raise marble.UnavailableError("not now")
        assert failed.wait(30)
        return SimpleNamespace(close=lambda: closed.append(1))

    monkeypatch.setattr(LocalReplica, "changes", changes)
    with pytest.raises(marble.UnavailableError, match="not now"):
        table.changes(beginning(table))
    failed.set()
    eventually(lambda: len(closed) == PARTITIONS - 1, "the end of the others")


def test_each_change_comes_once_in_the_order_of_its_partition(table: marble.Table) -> None:
    random_ = random.Random(5)
    written: dict[int, list[str]] = {}
    seen: dict[int, list[str]] = {}
    position: Any = beginning(table)
    left_out = 0

    def read(batches: int | None) -> None:
        """As a reader who breaks off after so many batches, and keeps his position as text."""
        nonlocal position
        with table.changes(position, timeout_s=0) as changes:
            for batch in itertools.islice(changes, batches):
                for row in batch.to_pylist():
                    assert row["_marble_operation"] == "write"
                    seen.setdefault(row["id"], []).append(row["name"])
            position = json.loads(json.dumps(changes.index))

    for number in range(60):
        ids = random_.sample(range(30), random_.randrange(1, 12))
        table.write(pa.table({"id": ids, "name": [f"{number}"] * len(ids)}, schema=SCHEMA))
        for id_ in ids:
            written.setdefault(id_, []).append(f"{number}")
        if random_.random() < 0.4:
            read(random_.randrange(1, PARTITIONS))
            left_out += seen != written
    read(None)
    assert seen == written
    assert left_out, "no reader broke off early"


def test_a_snapshot_comes_first(table: marble.Table) -> None:
    table.write(rows(0, 100))
    with table.changes(snapshot=True, timeout_s=0) as changes:
        found = pa.Table.from_batches(changes)
        position = changes.index
    operations = found.column("_marble_operation").to_pylist()
    assert (operations.count("delete_range"), operations.count("write")) == (PARTITIONS, 100)
    assert set(found.column("_marble_partition").to_pylist()) == set(range(PARTITIONS))
    assert position is not None
    table.delete([7])
    [change] = [row for batch in table.changes(position, timeout_s=0) for row in batch.to_pylist()]
    assert (change["_marble_operation"], change["id"]) == ("delete", 7)
    assert list(table.changes(position, until=position, timeout_s=0)) == []


def test_who_waits_gets_what_is_written_until_somebody_closes(table: marble.Table) -> None:
    changes = table.changes()
    found: list[int] = []

    def follow() -> None:
        for batch in changes:
            found.extend(batch.column("id").to_pylist())

    reader = threading.Thread(target=follow)
    reader.start()
    table.write(rows(0, 50))
    eventually(lambda: sorted(found) == list(range(50)), "the rows")
    changes.close()
    reader.join()
    assert next(changes, None) is None
    eventually(lambda: not followers(), "the end of the threads")


@pytest.mark.parametrize("timeout_s", [None, 3600])
def test_what_nobody_has_any_more_ends(db: marble.Database, table: marble.Table, timeout_s: float | None) -> None:
    def watched() -> int:
        return sum(requests.driver.replicator.watchers for requests in db._router.host.catalog.node._requests.values())

    changes = table.changes(timeout_s=timeout_s)
    assert not followers()
    eventually(lambda: watched() == PARTITIONS, "attention for each partition")
    del changes
    gc.collect()
    eventually(lambda: not followers() and not watched(), "the end of the threads, and of the attention")


@pytest.mark.parametrize(
    ("since", "says"),
    [
        (17, "each with indexes of its own"),
        ({0: 1}, "an index for each partition, 0 to 3"),
        ({0: 1, 1: 1, 2: 1, 3: 1, 4: 1}, "an index for each partition, 0 to 3"),
        ({0: 1, 1: 1, 2: 1, 3: None}, "None in the place of an index"),
        ({0: 1, 1: 1, 2: 1, 3: -1}, "an integer"),
        ({0: 1, 1: 1, 2: 1, 3: 10**6}, "no entry"),
        ("0", "each with indexes of its own"),
    ],
)
def test_a_wrong_position_is_refused(table: marble.Table, since: Any, says: str) -> None:
    for words in ({"since": since}, {"until": since}) if says != "no entry" else ({"since": since},):
        with pytest.raises(UsageError, match=says):
            table.changes(**words)
    eventually(lambda: not followers(), "no threads")


def test_an_error_is_not_followed_by_what_looks_like_the_end(
    table: marble.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: ChangeCursor) -> None:
        raise marble.UnavailableError("not now")

    monkeypatch.setattr(ChangeCursor, "__next__", refuse)
    with table.changes() as changes:
        table.write(rows(0, 1))
        for _ in range(2):
            with pytest.raises(marble.UnavailableError, match="not now"):
                next(changes)
    assert next(changes, None) is None


def test_a_table_without_partitions_has_one_index(db: marble.Database) -> None:
    plain = db.create_table("plain", SCHEMA, ["id"])
    with pytest.raises(UsageError, match="has no partitions: since is one index"):
        plain.changes({0: 1})


def test_asyncio_follows_them_too(tmp_path: Path) -> None:
    async def follow() -> None:
        async with marble.aio.open(tmp_path / "own") as db:
            table = await db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)
            async with table.changes() as changes:
                await table.write(rows(0, 20))
                found: list[int] = []
                while len(found) < 20:
                    found += (await anext(changes)).column("id").to_pylist()
                position = changes.index
            await table.write(rows(20, 30))
            async with table.changes(position, timeout_s=0) as changes:
                found += [id_ async for batch in changes for id_ in batch.column("id").to_pylist()]
            assert sorted(found) == list(range(30))

    run(follow)


def test_changes_go_on_while_nodes_come_and_go(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)
        found: list[int] = []
        changes = table.changes()

        def follow() -> None:
            for batch in changes:
                found.extend(batch.column("id").to_pylist())

        reader = threading.Thread(target=follow)
        reader.start()
        with Writer(table) as writer:
            writer.wait_for_more(20)
            cluster.stop_node(cluster.follower())
            writer.wait_for_more(20)
        eventually(lambda: len(found) >= writer.written, "all changes")
        changes.close()
        reader.join()
        assert sorted(found) == list(range(writer.written))


def test_the_command_goes_on_from_a_file(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    data, kept = str(tmp_path / "own"), tmp_path / "position"

    def change(first: int, end: int) -> None:
        with marble.open(data) as db:
            db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, exist_ok=True).write(rows(first, end))

    def printed() -> list[int]:
        assert main(["changes", data, "orders", "--position", str(kept)]) == 0
        lines = [json.loads(line) for line in capfd.readouterr().out.splitlines()]
        return sorted(line["id"] for line in lines if line["_marble_operation"] == "write")

    change(0, 30)
    assert printed() == list(range(30))
    assert printed() == []
    change(30, 40)
    assert printed() == list(range(30, 40))
    assert main(["changes", data, "orders", "--since", kept.read_text()]) == 0
    assert capfd.readouterr().out == ""
    kept.write_text("{")
    assert main(["changes", data, "orders", "--position", str(kept)]) == 2
    assert "no position that marble changes has kept" in capfd.readouterr().err


def test_tables_and_their_partitions_are_listed(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    data = str(tmp_path / "own")
    with marble.open(data) as db:
        db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS).write(rows(0, 1000))
        db.create_table("plain", SCHEMA, ["id"])
    assert main(["tables", data]) == 0
    heads, _, orders, plain = capfd.readouterr().out.splitlines()
    assert heads.split() == ["table", "key", "columns", "rows", "bytes", "partitions"]
    assert orders.split()[-3] == "1,000"
    assert int(orders.split()[-2].replace(",", "")) > 10_000
    assert orders.split()[-1] == str(PARTITIONS)
    assert plain.split()[-2:] == ["0", "0"]
    assert main(["tables", data, "orders"]) == 0
    assert [line.split()[:4] for line in capfd.readouterr().out.splitlines()[2:]] == [
        [str(number), "node", "1", "1"] for number in range(PARTITIONS)
    ]
    assert main(["tables", data, "plain"]) == 2
    assert "has no partitions" in capfd.readouterr().err


def test_the_changes_of_a_table_are_not_asked_of_who_has_none_of_its_rows(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, **PATIENT)
    cluster.servers[1].database.create_table("t", SCHEMA, ["id"], partitions=2).write(rows(0, 4))
    with pytest.raises(flight.FlightError, match="has 2 partitions"):
        cluster.get(1, json.dumps({"changes": ["t"], "since": 0, "timeout_ms": 0}).encode())


def test_following_ends_with_the_drops_when_the_same_client_drops_the_table(
    make_cluster: Callable[..., Cluster],
) -> None:
    with marble.connect("grpc://" + ",".join(make_cluster().config.endpoints.values())) as db:
        table = db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)
        with table.changes() as changes:
            db.drop_table("orders")
            assert [batch["_marble_operation"].to_pylist() for batch in changes] == [["drop"]] * PARTITIONS


def test_so_it_does_without_a_cluster(
    db: marble.Database, table: marble.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    drop = LocalReplica.drop_table
    # The partitions learn of it from their node alone.
    monkeypatch.setattr(LocalReplica, "drop_table", lambda replica, info: 0 if replica.group else drop(replica, info))
    with table.changes() as changes:
        db.drop_table("orders")
        assert [batch["_marble_operation"].to_pylist() for batch in changes] == [["drop"]] * PARTITIONS
