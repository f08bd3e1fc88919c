"""Partitions with ranges of keys: how ranges split, and that who uses the table sees nothing of it."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from backup.refounded import check_refounded
from server.cluster import Cluster, eventually
from server.ranged import PARTITIONS, SCHEMA, WAIT_S, ranges, some_rows

import marble
from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.backup.operations import backup, restore
from marble.errors import CorruptionError, MovedError, OutcomeUnknownError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.batches import Batches
from marble.model.key_ranges import CLOSED, KeyRanges, KeySpan, Part
from marble.model.partitioning import Partitioning, group_of
from marble.model.schema import TableInfo
from marble.node.engine import Engine
from marble.node.hosted_groups import HostedGroups
from marble.node.inbox import Inbox
from marble.placement.range_splits import RangeSplits
from marble.router.partitioned import PartitionedRoute
from marble.runtime.env import SystemFiles
from marble.types import EntryKind


def test_every_key_has_one_partition_however_ranges_split() -> None:
    for seed in range(50):
        random, ranges = Random(seed), KeyRanges()
        keys = [random.randbytes(3) for _ in range(30)]
        while (target := ranges.free(PARTITIONS)) is not None:
            source = random.choice(ranges.owners)
            key = random.choice(keys)
            before = ranges
            try:
                ranges = ranges.begun(PARTITIONS, ranges.splits + 1, source, key)
            except UsageError:
                part = before.part_of(source)
                assert part is not None
                assert key <= part.lower or (part.upper is not None and key >= part.upper)
                if random.random() < 0.1:
                    break
                continue
            assert [*ranges] == [*before], "until it has ended all are where they were"
            assert ranges.begun(PARTITIONS, ranges.splits, source, key) is ranges, "asked for twice it changes nothing"
            assert payload.decode_ranges(payload.encode_ranges(ranges), PARTITIONS) == ranges
            ranges = ranges.ended(ranges.splits)
            assert ranges.ended(ranges.splits) is ranges
            assert {part.partition for part in ranges} == {*before.owners, target}
        for key in keys:
            assert [part.partition for part in ranges.within(key, key + b"\0")] == [
                part.partition for part in ranges if part.lower <= key and (part.upper is None or key < part.upper)
            ]
            assert len(ranges.within(key, key + b"\0")) == 1
        assert ranges.within(None, None) == [*ranges]


def test_a_range_splits_once_at_a_time_and_within_itself() -> None:
    ranges = KeyRanges().begun(3, 1, 0, b"m")
    with pytest.raises(UsageError, match="one after the other"):
        ranges.begun(3, 2, 0, b"c")
    ranges = ranges.ended(1)
    assert [*ranges] == [Part(0, b"", b"m"), Part(1, b"m", None)]
    with pytest.raises(UsageError, match="no keys on both sides"):
        ranges.begun(3, 2, 0, b"m")
    ranges = ranges.begun(3, 2, 0, b"c").ended(2)
    with pytest.raises(UsageError, match="all 3 partitions have keys"):
        ranges.begun(3, 3, 0, b"b")


def test_a_partition_answers_for_its_keys_alone() -> None:
    span = KeySpan(2, b"c", b"m", frozen=b"f")
    span.check_read("t", b"c", b"m")
    for lower, upper in ((b"b", b"d"), (b"c", None), (b"d", b"n")):
        with pytest.raises(MovedError, match="table 't'"):
            span.check_read("t", lower, upper)
    assert span.writable == (b"c", b"f")
    assert CLOSED.writable == (b"", b"")
    assert payload.decode_span(payload.encode_span(span)) == span


class Group:
    """Runs what `RangeSplits` proposes, on machines of this process; leads all groups, or none."""

    def __init__(self) -> None:
        self.catalog, self.machines = TableMachine(), dict[int, TableMachine]()
        self.leading = True

    def apply(self, machine: TableMachine, kind: EntryKind, table: int, body: pa.Buffer) -> None:
        [result] = machine.apply(build_entries(0, machine.applied_index + 1, 1, [Proposal(kind, table, body)], 1))
        assert result.error_code is None, result

    def leads(self, group: int) -> bool:
        return self.leading

    def offer_to(self, group: int, proposal: Proposal) -> Future[int]:
        assert proposal.payload is not None
        self.apply(self.machines[group], EntryKind(proposal.kind), proposal.table, proposal.payload)
        done: Future[int] = Future()
        done.set_result(1)
        return done

    def ask(self, proposal: Proposal) -> None:
        assert proposal.payload is not None
        self.apply(self.catalog, EntryKind(proposal.kind), 0, proposal.payload)

    def tables(self) -> dict[int, TableInfo]:
        return {info.origin: info for info in self.catalog.tables()}

    def keys(self, number: int) -> list[int]:
        return self.machines[group_of(1, number)].read(1).scan(["id"]).read_all().column("id").to_pylist()


@pytest.fixture
def host() -> Group:
    """With a table of three partitions, the first of which has the keys from 0 to 99."""
    host = Group()
    definition, voters = payload.encode_create_table("events", SCHEMA, ["id"]), ((1,),) * 3
    division = payload.encode_partitioned(definition, Partitioning(("id",), voters, voters))
    host.apply(host.catalog, EntryKind.CREATE_RANGED, 0, division)
    for number in range(3):
        machine = host.machines[group_of(1, number)] = TableMachine()
        machine.begins_closed = number > 0
        host.apply(machine, EntryKind.CREATE_TABLE, 0, definition)
    host.apply(host.machines[group_of(1, 0)], EntryKind.WRITE, 1, payload.encode_rows(some_rows([*range(100)], 1)))
    return host


def test_a_range_splits_in_its_middle_also_when_a_file_is_damaged_for_a_while(
    host: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan, look, random, failures = TableView.scan, TableMachine.read, Random(1), list[int]()

    def damaged_or_not(view: TableView, *arguments: Any, **options: Any) -> Batches:
        found = scan(view, *arguments, **options | {"batch_bytes_max": 1000})

        def read() -> Iterator[pa.RecordBatch]:
            for batch in found:
                if random.random() < 0.3:
                    failures.append(batch.num_rows)
                    raise CorruptionError("a file is damaged")
                yield batch

        return Batches(found.schema, read())

    def missing_or_not(machine: TableMachine, table: int) -> TableView:
        if random.random() < 0.3:
            raise CorruptionError("a file is missing")
        return look(machine, table)

    splits = RangeSplits(host, host.machines, 1000, 1 << 24)
    with monkeypatch.context() as now_and_then:
        now_and_then.setattr(TableView, "scan", damaged_or_not)
        now_and_then.setattr(TableMachine, "read", missing_or_not)
        for _ in range(2000):
            splits.tick(host.tables())
    assert failures
    found = [host.keys(number) for number in range(3)]
    assert sorted(key for keys in found for key in keys) == [*range(100)]
    assert found[1] == [*range(50, 100)]
    assert len(found[2]) == 25


def test_a_split_has_blocks_checked_again_before_it_copies_and_not_at_each_attempt(
    host: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, offer_to, expired = mock.Mock(), host.offer_to, list[int]()

    def refuse_rows(group: int, proposal: Proposal) -> Future[int]:
        if proposal.kind != EntryKind.FILL_SPAN:
            return offer_to(group, proposal)
        expired.append(cache.expire_checks.call_count)
        refused: Future[int] = Future()
        refused.set_exception(UnavailableError("the disk is full"))
        return refused

    monkeypatch.setattr("marble.placement.range_splits.caches_of", lambda machines: [cache])
    monkeypatch.setattr(host, "offer_to", refuse_rows)
    splits = RangeSplits(host, host.machines, 1000, 1 << 24)
    for _ in range(200):
        splits.tick(host.tables())
    assert len(expired) > 1
    assert set(expired) == {1}


def test_who_comes_to_lead_waits_until_it_has_heard_that_the_target_has_all_rows(host: Group) -> None:
    """The one before has gone further than what this node has applied of the target's log."""
    target, told, apply = host.machines[group_of(1, 1)], list[tuple[EntryKind, int, pa.Buffer]](), host.apply

    def record(machine: TableMachine, kind: EntryKind, table: int, body: pa.Buffer) -> None:
        apply(machine, kind, table, body)
        if machine is target:
            told.append((kind, table, body))

    host.apply = record  # type: ignore[method-assign]
    splits = RangeSplits(host, host.machines, 1000, 1 << 24)
    while (source := host.machines[group_of(1, 0)].read(1).info.span) is None or source.step < 3:
        splits.tick(host.tables())
    assert [kind for kind, _, _ in told][-1] is EntryKind.SET_SPAN
    behind = TableMachine()
    behind.begins_closed = True
    apply(behind, EntryKind.CREATE_TABLE, 0, payload.encode_create_table("events", SCHEMA, ["id"]))
    for each in told[:-1]:
        apply(behind, *each)
    host.machines[group_of(1, 1)] = behind
    host.apply = apply  # type: ignore[method-assign]
    after, applied = RangeSplits(host, host.machines, 1000, 1 << 24), behind.applied_index
    for _ in range(3):
        after.tick(host.tables())
    assert behind.applied_index == applied, "there is nothing to copy"
    apply(behind, *told[-1])
    while next(iter(host.tables().values())).partitioning.ranges.split is not None:  # type: ignore[union-attr]
        after.tick(host.tables())
    assert host.keys(0) + host.keys(1) == [*range(100)]


def test_a_range_that_has_shrunk_splits_when_it_has_grown_again(host: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    splits, nbytes = RangeSplits(host, host.machines, 10_000, 1 << 24), {1: 0}
    monkeypatch.setattr(TableMachine, "table_bytes", nbytes)
    for nbytes[1], rows in ((50_000, 100), (5_000, 100), (20_000, 200)):
        assert host.tables()[1].partitioning.ranges.splits == 0  # type: ignore[union-attr]
        host.apply(host.machines[group_of(1, 0)], EntryKind.WRITE, 1, payload.encode_rows(some_rows([*range(rows)], 1)))
        for _ in range(100):
            splits.tick(host.tables())
    assert host.keys(1) == [*range(100, 200)]


def test_rows_that_were_read_for_one_split_are_not_those_of_the_next(host: Group) -> None:
    """Another node ends a split whose rows this one had sent, and the next one is this node's again."""
    splits = RangeSplits(host, host.machines, 1 << 30, 1 << 24)
    for number, at in ((1, 50), (2, 25)):
        key = KeyCodec(pa.schema([SCHEMA.field("id")])).encode(pa.record_batch({"id": [at]})).to_pylist()[0]
        host.ask(Proposal(EntryKind.SPLIT_RANGE, 0, payload.encode_split(1, number, 0, key)))
        host.leading = True
        while host.machines[group_of(1, number)].read(1).info.span == CLOSED:
            splits.tick(host.tables())
        # It hears that it leads no more, and that the split has ended, at once.
        host.leading = False
        host.apply(
            host.machines[group_of(1, 0)], EntryKind.SET_SPAN, 1, payload.encode_span(KeySpan(2 * number + 1, b"", key))
        )
        host.ask(Proposal(EntryKind.SPLIT_RANGE, 0, payload.encode_split(1, number, 0, None)))
        splits.tick(host.tables())
    assert [host.keys(number) for number in range(3)] == [[*range(25)], [*range(50, 100)], [*range(25, 50)]]


@pytest.fixture
def db(cluster: Cluster) -> Iterator[marble.Database]:
    with cluster.servers[cluster.leader()].database as found:
        yield found


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    return make_cluster(3, range_bytes_max=16 * 1024)


@pytest.mark.long
def test_who_writes_and_reads_sees_nothing_of_splits(cluster: Cluster) -> None:
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with marble.connect(url, timeout_s=WAIT_S) as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=PARTITIONS)
        last: list[dict[int, int]] = [{}, {}]
        stop, failed = threading.Event(), list[BaseException]()

        def write(number: int) -> None:
            """Keys of its own, again and again, and some of them deleted: what it did last to a key counts."""
            random, mine, n = Random(number), last[number], 0
            try:
                while not stop.is_set():
                    n += 1
                    keys = random.sample(range(number, 4000, 2), 20)
                    under_way = [table.write_async(some_rows(keys, n)), table.write_async(some_rows(keys[:5], n + 1))]
                    mine.update(dict.fromkeys(keys, n) | dict.fromkeys(keys[:5], n + 1))
                    if random.random() < 0.2:
                        table.delete(keys[:2])
                        for key in keys[:2]:
                            del mine[key]
                    for each in under_way:
                        each.result(WAIT_S)
                    assert table.get_many(keys[5:])["n"].to_pylist() == [n] * 15
            except BaseException as error:
                failed.append(error)

        threads = [threading.Thread(target=write, args=(number,), name=f"writer {number}") for number in range(2)]
        for thread in threads:
            thread.start()
        try:
            eventually(lambda: failed or len(ranges(db).starts) == PARTITIONS, "keys in all partitions", WAIT_S)
        finally:
            stop.set()
            for thread in threads:
                thread.join(WAIT_S)
        assert failed == []
        rows = last[0] | last[1]
        assert {row["id"]: row["n"] for row in table.scan(["id", "n"]).to_table().to_pylist()} == rows
        assert table.scan(["id"]).to_table().column("id").to_pylist() == sorted(rows)
        assert table.count_rows() == len(rows)
        parts = [
            table.partition(part.partition).scan(["id"]).to_table().column("id").to_pylist() for part in ranges(db)
        ]
        assert [key for part in parts for key in part] == sorted(rows)
        assert all(parts)


def test_a_transaction_finds_keys_that_have_moved(cluster: Cluster, db: marble.Database) -> None:
    table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as other:
        known = other.table("events")
        table.write(some_rows([*range(1000)], 1))
        eventually(lambda: len(ranges(db).starts) == 2, "a split", WAIT_S)
        with other.transaction() as t:
            t.require(known, 999, equals={"n": 1})
            t.write(known, some_rows([999], 2))
    assert table.get_many([999])["n"].to_pylist() == [2]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("remote", [False, True], ids=["serving", "remote"])
def test_rows_are_counted_once_while_ranges_split_and_not_fetched_after_that(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch, remote: bool
) -> None:
    def has_split() -> bool:
        assert table.count_rows() == 2000
        return len(ranges(db).starts) == 3

    db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as other:
        table = (other if remote else db).table("events")
        table.write(some_rows([*range(2000)], 1))
        eventually(has_split, "two splits", WAIT_S)
        monkeypatch.delattr(PartitionedRoute, "scan")
        table.delete([0, 1999])
        assert table.count_rows() == 1998


def test_rows_that_move_while_they_are_counted_are_not_missed(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    table, count = (
        db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2),
        PartitionedRoute._count,
    )
    counted = []

    def after_a_split(*args: Any) -> int | None:
        table.write([{"id": id_, "n": 2, "more": "x" * 8000} for id_ in range(10)])
        eventually(lambda: len(ranges(db).starts) == 2, "a split", WAIT_S)
        counted.append(count(*args))
        return counted[-1]

    table.write(some_rows([*range(10)], 1))
    monkeypatch.setattr(PartitionedRoute, "_count", after_a_split)
    assert table.count_rows() == 10
    assert 0 < counted[0] < 10


@pytest.mark.slow
def test_a_partition_that_was_known_before_takes_no_keys_that_have_moved(cluster: Cluster) -> None:
    with cluster.servers[1].database as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        eventually(lambda: db.partitions("events", prefer=[0])[0].leader == 1, "its lead")
        first = table.partition(0)
        table.write(some_rows([*range(1000)], 1))
        eventually(lambda: len(ranges(db).starts) == 2, "a split", WAIT_S)
        for _ in range(5):
            first.write(some_rows([0], 2))
            with pytest.raises(MovedError):
                first.write(some_rows([999], 2))


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("remote", [False, True], ids=["serving", "remote"])
def test_single_rows_are_found_wherever_their_keys_have_moved(
    cluster: Cluster, db: marble.Database, remote: bool
) -> None:

    def go_round() -> None:
        for key in (0, 999):
            n = next(counted)
            known.write(some_rows([key], n))
            assert known.get(key)["n"] == table.scan(between=(key, key)).to_table()["n"][0].as_py() == n
            known.delete(key)
            assert known.get(key) is None

    counted = itertools.count(2)
    table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as other:
        known = (other if remote else db).table("events")
        go_round()
        table.write(some_rows([*range(1000)], 1))
        eventually(lambda: go_round() or len(ranges(db).starts) == 2, "a split")
        go_round()


def test_a_delete_that_one_range_has_done_is_not_called_undone(db: marble.Database) -> None:
    table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
    table.write(some_rows([*range(1000)], 1))
    eventually(lambda: len(ranges(db).starts) == 2, "a split", WAIT_S)
    assert table.get_many([999])["n"].to_pylist() == [1]
    table.partition(1)._route.group.refuse(UnavailableError("it cannot be reached"))
    with pytest.raises(OutcomeUnknownError, match="1 of 2 partitions"):
        table.delete([0, 999])
    assert table.get(0) is None


def test_what_cannot_be_is_said(db: marble.Database) -> None:
    db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
    assert (
        db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2, exist_ok=True).partitions
        == 2
    )
    with pytest.raises(UsageError, match="exists already"):
        db.create_table("events", SCHEMA, ["id"], partitions=2, exist_ok=True)


def test_an_index_means_nothing_to_another_partition(db: marble.Database) -> None:
    table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
    table.write(some_rows([*range(300)], 1))
    eventually(lambda: len(ranges(db).starts) == 2, "a split", WAIT_S)
    for key in (0, 299):
        _, index = table.get(key, with_index=True)
        change_unless_written_since(db, table, key, index)
        with pytest.raises(marble.ConditionError):
            change_unless_written_since(db, table, key, index)
    # What the first partition says of its entries is no word about those of the second.
    _, index = table.get(0, with_index=True)
    with pytest.raises(marble.ConditionError):
        change_unless_written_since(db, table, 299, index)


def change_unless_written_since(db: marble.Database, table: marble.Table, key: int, index: int) -> None:
    with db.transaction() as transaction:
        transaction.require(table, key, unchanged_since=index)
        transaction.write(table, some_rows([key], 2))


def test_rows_that_moved_into_a_range_are_restored_from_its_log(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    """Only the snapshot of group 0 says that the table has ranges, and so that their logs begin with closed tables."""
    cluster, keys = make_cluster(1, range_bytes_max=16 * 1024), list(range(400))
    with cluster.servers[1].database as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        cluster.servers[1]._started("").node.snapshot().result(WAIT_S)
        table.write(some_rows(keys, 1))
        eventually(lambda: len(ranges(db).starts) == 2 and ranges(db).split is None, "a split", WAIT_S)
    backup(f"grpc://{cluster.config.endpoints[1]}", tmp_path / "backup")
    restore(tmp_path / "backup", tmp_path / "new", "new", {1: "host:1"})
    assert sorted(row["id"] for row in check_refounded({1: SystemFiles(tmp_path / "new")})["events"]) == keys


@pytest.mark.parametrize("lacks", ["room", "space"])
def test_a_node_that_refuses_writes_goes_on_when_it_has_something_to_propose_itself(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, lacks: str
) -> None:
    """Its own steps do not wait behind callers. While the disk is full they are refused, and taken later."""
    cluster, offer_to, offered = make_cluster(1, range_bytes_max=16 * 1024), HostedGroups.offer_to, list[int]()

    def refuse(*_: object) -> None:
        raise UnavailableError(f"there is no {lacks}")

    def offer_meanwhile(host: HostedGroups, group: int, proposal: Proposal) -> Future[Any]:
        offered.append(proposal.kind)
        with monkeypatch.context() as meanwhile:
            if lacks == "room":
                meanwhile.setattr(Inbox, "_check_room", refuse)
            elif offered.count(proposal.kind) <= 2:
                meanwhile.setattr(Engine, "_check_space", refuse)
            return offer_to(host, group, proposal)

    with cluster.servers[1].database as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        node = cluster.servers[1]._started("").node
        table.write(some_rows([0], 1))
        monkeypatch.setattr(HostedGroups, "offer_to", offer_meanwhile)
        table.write(some_rows([*range(400)], 1))
        eventually(lambda: node.failure or len(ranges(db).starts) == 2, "a split", WAIT_S)
        assert node.failure is None
        assert table.count_rows() == 400
    assert {EntryKind.SPLIT_RANGE, EntryKind.SET_SPAN, EntryKind.FILL_SPAN} <= {*offered}


def test_a_range_that_was_restored_splits(host: Group) -> None:
    """It shows no rows until all are there, and is not taken for a small one then."""
    splits, first = RangeSplits(host, host.machines, 1000, 1 << 24), host.machines[group_of(1, 0)]
    for span in (CLOSED, KeySpan(1)):
        host.apply(first, EntryKind.SET_SPAN, 1, payload.encode_span(span))
        for _ in range(100):
            splits.tick(host.tables())
    assert host.keys(1) == [*range(50, 100)]


@pytest.mark.parametrize("times", [0, 1, 2])
def test_deleting_a_range_without_keys_does_nothing(tmp_path: Path, times: int) -> None:
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        written = table.write(some_rows([*range(10)], 1))
        with db.transaction() as t:
            for _ in range(times):
                t.delete_range(table, between=(5, 4))
        assert (t.index or table.delete_range(between=(5, 4))) > written
        assert table.count_rows() == 10


@pytest.mark.parametrize(
    "text",
    [
        "update events set n = n + 1 where id in (0, 399)",
        "update events set n = n + 1 where id % 399 = 0",
        "insert into events values (0, 1, ''), (399, 1, '') on conflict do update set n = n + 1",
    ],
)
def test_a_statement_finds_keys_that_have_moved_since_it_divided_them(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    with make_cluster(1, range_bytes_max=16 * 1024).servers[1].database as db:
        table = db.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2)
        table.write(some_rows([*range(400)], 1))
        eventually(lambda: len(ranges(db).starts) == 2, "a split", WAIT_S)

        def as_before(_: PartitionedRoute, rows: pa.RecordBatch) -> list[pa.RecordBatch]:
            monkeypatch.undo()
            return [rows]

        monkeypatch.setattr(PartitionedRoute, "divide", as_before)
        db.sql(text)
        assert table.get_many([0, 1, 399])["n"].to_pylist() == [2, 1, 2]


def test_a_range_splits_by_the_bytes_of_all_its_rows(host: Group) -> None:
    """Its first ones are small."""
    first, small, large = host.machines[group_of(1, 0)], [*range(2000)], [*range(2000, 2400)]
    long = pa.record_batch({"id": large, "n": large, "more": ["x" * 20_000] * len(large)}, SCHEMA)
    for rows in (some_rows(small, 1), long):
        host.apply(first, EntryKind.WRITE, 1, payload.encode_rows(rows))
    splits = RangeSplits(host, host.machines, 6_000_000, 1 << 24)
    for _ in range(100):
        splits.tick(host.tables())
    assert host.keys(0) + host.keys(1) == small + large
    assert 100 <= len(host.keys(1)) <= 300


def test_a_partition_is_read_and_emptied_within_its_own_range(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, range_bytes_max=16 * 1024)
    with marble.connect(f"grpc://{cluster.config.endpoints[1]}", timeout_s=WAIT_S) as client:
        client.create_table("events", SCHEMA, ["id"], partition_by=marble.ranges, partitions=2).write(
            some_rows([*range(400)], 1)
        )
        eventually(lambda: len(ranges(client).starts) == 2 and ranges(client).split is None, "a split", WAIT_S)
        for number, db in enumerate((client, cluster.servers[1].database)):
            part = db.table("events").partition(number)
            assert part.scan(filter=pc.field("id") >= 0).count_rows() == 200
            assert part.scan(filter=(pc.field("id") >= 0) & (pc.field("n") == 1)).count_rows() == 200
            assert part.scan(between=(190, 209)).count_rows() == 10
            assert part.scan(prefix=399 * (1 - number)).count_rows() == 0
            assert part.scan(filter=pc.field("id") == 399 * (1 - number)).count_rows() == 0
            part.delete_range(prefix=399 * (1 - number))
            part.delete_range(between=(None, None))
            assert client.table("events").count_rows() == 200 * (1 - number)
