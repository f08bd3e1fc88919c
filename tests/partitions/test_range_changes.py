"""The changes of a table whose partitions have ranges of keys: whoever does them again has the table, whatever moves meanwhile."""

from __future__ import annotations

import itertools
import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from aio.running import run
from server.cluster import Cluster, eventually, free_endpoints
from server.ranged import PARTITIONS, SCHEMA, WAIT_S, ranges, some_rows

import marble
import marble.aio
from marble.backup.operations import backup, restore
from marble.commands.cli import main
from marble.errors import UsageError
from marble.model.changes import ChangeStep
from marble.model.followed_ranges import FollowedRanges
from marble.model.partitioning import group_of
from marble.node import partition_groups
from marble.placement.range_splits import RangeSplits


class Copy:
    """A table that is made of changes alone, and of nothing but their keys; of each key all that was written to it."""

    def __init__(self) -> None:
        self.rows: dict[bytes, tuple[int, int]] = {}
        self.seen: dict[int, list[int]] = {}

    def take(self, batch: pa.RecordBatch) -> None:
        for row in batch.to_pylist():
            key, end = row["_marble_key"], row["_marble_end"]
            match row["_marble_operation"]:
                case "write":
                    self.rows[key] = row["id"], row["n"]
                    self.seen.setdefault(row["id"], []).append(row["n"])
                case "delete":
                    self.rows.pop(key, None)
                    self.seen.setdefault(row["id"], []).append(0)
                case "delete_range":
                    for each in [each for each in self.rows if key <= each and (end is None or each < end)]:
                        del self.rows[each]
                case other:
                    raise AssertionError(other)

    def table(self) -> dict[int, int]:
        return dict(self.rows[key] for key in sorted(self.rows))


@pytest.fixture(params=["embedded", "connect"])
def db(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[marble.Database]:
    """Of a process that has a node, and of one that has none."""
    if request.param == "embedded":
        with cluster.servers[cluster.leader()].database as found:
            yield found
    else:
        with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as found:
            yield found
    eventually(lambda: not followers(), "the end of all threads")


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    return make_cluster(3, range_bytes_max=16 * 1024)


def followers() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "marble-partition-changes"]


def create(db: marble.Database, partitions: int = PARTITIONS) -> marble.Table:
    return db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=partitions)


class Writer:
    """Writes and deletes until all partitions have keys, and knows what became of each key."""

    def __init__(self, table: marble.Table) -> None:
        self.table = table
        self.written: dict[int, list[int]] = {}
        self.failed: list[BaseException] = []
        self._random = Random(7)
        self._n = 0

    def write(self) -> None:
        self._n += 1
        keys = self._random.sample(range(3000), 25)
        self.table.write(some_rows(keys, self._n))
        for key in keys:
            self.written.setdefault(key, []).append(self._n)
        if self._random.random() < 0.3:
            self.table.delete(keys[:3])
            for key in keys[:3]:
                self.written[key].append(0)

    def table_now(self) -> dict[int, int]:
        return {key: self.written[key][-1] for key in sorted(self.written) if self.written[key][-1]}


def is_split(db: marble.Database, partitions: int = PARTITIONS) -> bool:
    return len(ranges(db).starts) == partitions


@pytest.mark.long(sample=1)
def test_each_change_comes_once_and_in_order_while_ranges_split(db: marble.Database) -> None:
    """A reader who breaks off now and then, keeps how far he is as text, and goes on there, also much later."""
    table, copy, random = create(db), Copy(), Random(3)
    position: Any = dict.fromkeys(range(PARTITIONS), 0)
    writer = Writer(table)
    first = json.dumps(position)
    kept = [first]

    def read(batches: int | None) -> None:
        nonlocal position
        with table.changes(position, timeout_s=0) as changes:
            for batch in itertools.islice(changes, batches):
                copy.take(batch)
            position = json.loads(json.dumps(changes.index))
            kept.append(json.dumps(position))

    while not is_split(db):
        writer.write()
        if random.random() < 0.5:
            read(random.randrange(1, 4))
    read(None)
    assert copy.seen == writer.written
    assert copy.table() == writer.table_now()
    for since in random.sample(kept, min(10, len(kept))):
        late = Copy()
        for batch in table.changes(json.loads(since), timeout_s=0):
            late.take(batch)
        assert all(writer.written[key][-len(seen) :] == seen for key, seen in late.seen.items())
        assert since != first or late.seen == writer.written


@pytest.mark.long(sample=1)
def test_who_waits_gets_all_while_ranges_split(db: marble.Database) -> None:
    table, copy = create(db), Copy()
    table.write(some_rows([*range(5000, 5010)], 1))
    changes = table.changes()

    def follow() -> None:
        for batch in changes:
            copy.take(batch)

    reader = threading.Thread(target=follow)
    reader.start()
    writer = Writer(table)
    while not is_split(db):
        writer.write()
    eventually(lambda: copy.seen == writer.written, "all changes", WAIT_S)
    changes.close()
    reader.join()


@pytest.mark.long
def test_a_snapshot_has_each_key_once_while_ranges_split(db: marble.Database) -> None:
    table, writer = create(db), Writer(db.table("events"))
    rounds = 0
    while not is_split(db):
        writer.write()
        copy = Copy()
        with table.changes(snapshot=True, timeout_s=0) as changes:
            for batch in changes:
                copy.take(batch)
            position = changes.index
        assert copy.table() == writer.table_now()
        assert all(len(seen) == 1 for seen in copy.seen.values())
        for _ in range(3):
            writer.write()
        for batch in table.changes(position, timeout_s=0):
            copy.take(batch)
        assert copy.table() == writer.table_now()
        rounds += 1
    assert rounds


@pytest.mark.slow(sample=1)
def test_a_split_that_stands_still_keeps_nobody_waiting(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys are on their way for long: whoever follows has what was written to them, and ends when he is told to."""
    table, copy, stands = create(db, 2), Copy(), threading.Event()
    beginning = dict.fromkeys(range(2), 0)
    with monkeypatch.context() as slow:
        slow.setattr(RangeSplits, "_fill", lambda *_: stands.set())
        table.write(some_rows([*range(400)], 1))
        assert stands.wait(WAIT_S)
        rows = dict.fromkeys(range(400), 1)
        for words in ({"since": beginning}, {"snapshot": True}):
            whole = Copy()
            with table.changes(timeout_s=0, **words) as changes:  # type: ignore[arg-type]
                for batch in changes:
                    whole.take(batch)
                middle = json.loads(json.dumps(changes.index))
            assert whole.table() == rows
        assert list(table.changes(beginning, until=beginning)) == []
        waiting = table.changes(middle)
        reader = threading.Thread(target=lambda: [copy.take(batch) for batch in waiting])
        reader.start()
        waiting.close()
        reader.join()
        assert copy.seen == {}
    eventually(lambda: is_split(db, 2), "the end of the split", WAIT_S)
    table.write(some_rows([0, 399], 2))
    for batch in table.changes(middle, timeout_s=0):
        copy.take(batch)
    assert copy.seen == {0: [2], 399: [2]}


@pytest.mark.parametrize("end", [0, 1], ids=["source", "target"])
def test_a_split_goes_on_at_once_when_one_end_gets_another_leader(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, end: int
) -> None:
    monkeypatch.setattr(partition_groups, "KEEP_TICKS", 1_000_000)
    db, fill, terms = cluster.servers[1].database, RangeSplits._fill, []
    table = create(db, 2)

    def fill_in_a_later_term(splits: RangeSplits, target: int, copy: Any) -> None:
        raft = splits._host.core(group_of(table.info.origin, end))
        if not terms:
            terms.append(raft.term)
        if raft.term > terms[0]:
            fill(splits, target, copy)
        elif not raft.transferee:
            splits._host.use(group_of(table.info.origin, end)).transfer_leadership(raft.id % 3 + 1)

    monkeypatch.setattr(RangeSplits, "_fill", fill_in_a_later_term)
    table.write(some_rows([*range(400)], 1))
    eventually(lambda: is_split(db, 2), "the end of the split", WAIT_S)
    assert table.count_rows() == 400


@pytest.mark.long
def test_it_goes_on_where_a_node_fails_while_ranges_split(cluster: Cluster) -> None:
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        table, copy = create(db), Copy()
        writer = Writer(table)
        changes = table.changes(dict.fromkeys(range(PARTITIONS), 0))
        reader = threading.Thread(target=lambda: [copy.take(batch) for batch in changes])
        reader.start()
        while ranges(db).split is None:
            writer.write()
        cluster.stop_node(cluster.leader())
        while not is_split(db):
            writer.write()
        eventually(lambda: copy.seen == writer.written, "all changes", WAIT_S)
        changes.close()
        reader.join()


@pytest.mark.slow
def test_who_is_too_slow_gets_the_table_anew(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, range_bytes_max=16 * 1024, snapshot_distance=20)
    with cluster.servers[1].database as db:
        table, copy = create(db), Copy()
        writer = Writer(table)
        position: Any = dict.fromkeys(range(PARTITIONS), 0)
        while not is_split(db):
            for _ in range(40):
                writer.write()
            with table.changes(position, snapshot=True, timeout_s=0) as changes:
                for batch in changes:
                    copy.take(batch)
                position = changes.index
            assert copy.table() == writer.table_now()
        with pytest.raises(UsageError, match="are not kept any more"):
            table.changes(dict.fromkeys(range(PARTITIONS), 1), timeout_s=0)


def test_asyncio_follows_them_too(cluster: Cluster) -> None:
    async def follow() -> None:
        async with marble.aio.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
            table = await db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
            async with table.changes() as changes:
                await table.write(some_rows([*range(400)], 1))
                found: list[int] = []
                while len(found) < 400:
                    found += (await anext(changes)).column("id").to_pylist()
                assert sorted(found) == [*range(400)]

    run(follow)


def test_the_command_goes_on_from_a_file(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    data, kept = str(tmp_path / "own"), tmp_path / "position"

    def printed(key: int) -> list[int]:
        with marble.open(data) as db:
            db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, exist_ok=True).write(
                some_rows([key], 1)
            )
        assert main(["changes", data, "events", "--position", str(kept)]) == 0
        lines = [json.loads(line) for line in capfd.readouterr().out.splitlines()]
        return [line["id"] for line in lines if line["_marble_operation"] == "write"]

    assert [printed(key) for key in range(3)] == [[0], [1], [2]]


def test_a_position_from_before_a_restore_says_nothing_of_the_ranges_after_it(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    url, copy = f"grpc://{make_cluster(1, range_bytes_max=16 * 1024).config.endpoints[1]}", Copy()

    def split_and_follow(db: marble.Database, keys: range, n: int, since: Any) -> Any:
        db.table("events").write(some_rows([*keys], n))
        eventually(lambda: len(ranges(db).starts) == 2 and ranges(db).split is None, "a split", WAIT_S)
        with db.table("events").changes(since, snapshot=True, timeout_s=0) as changes:
            for batch in changes:
                copy.take(batch)
            return changes.index

    with marble.connect(url, timeout_s=WAIT_S) as db:
        db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        backup(url, tmp_path / "backup")
        position = split_and_follow(db, range(400), 1, None)
    [endpoint] = free_endpoints(1)
    restore(tmp_path / "backup", tmp_path / "new", "new", {1: endpoint})
    transport = marble.create_arrow_flight_transport(endpoint)
    with marble.create_raft_server(transport, data_dir=tmp_path / "new", node_id=1) as server:
        server.initialize(marble.RaftClusterConfig("new", [endpoint], range_bytes_max=16 * 1024))
        server.start()
        with marble.connect(f"grpc://{endpoint}", timeout_s=WAIT_S) as db:
            later = split_and_follow(db, range(0, 800, 2), 2, position)
    assert copy.table() == dict.fromkeys(range(0, 800, 2), 2)
    # Who lives through it is told.
    with pytest.raises(UsageError, match="was restored"):
        FollowedRanges({0: position[0], 1: position[1]}).take(1, ChangeStep({}, later[1]))
