"""What a client writes into partitions that one node leads goes out on one stream, in order and once, whatever becomes of them."""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA, Cluster, eventually, refused, rows

import marble
from marble.errors import UsageError
from marble.model.partitioning import group_of
from marble.server import client_streams
from marble.transport.wire.tables import UPSERT_PARTS
from marble.types import EntryKind

PARTS = 6
WRITE = "<QQQIIII"
ANSWER = "<QQ"
BEGINS = struct.pack(ANSWER, 0, 1)
REFUSED = 2**64 - 1


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    return make_cluster(3)


@pytest.fixture
def table(cluster: Cluster) -> Iterator[marble.Table]:
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as db:
        yield db.create_table("orders", SCHEMA, ["id"], partitions=PARTS)


def shared() -> int:
    """How many streams this process has for many partitions."""
    return sum(thread.name.startswith("marble-calls-") for thread in threading.enumerate())


def await_shared(table: marble.Table) -> None:
    """Write until each node that leads partitions has one stream."""

    def written() -> bool:
        table.write(rows(0, 100))
        return 1 <= shared() <= 3

    eventually(written, "streams that all partitions share")


def test_partitions_of_a_node_share_a_stream_and_those_that_sleep_are_woken_on_it(
    cluster: Cluster, table: marble.Table
) -> None:
    await_shared(table)
    partitions = {group_of(table.info.origin, number) for number in range(PARTS)}
    groups = [server._started("a test").node._groups for server in cluster.servers.values()]
    eventually(lambda: not any(partitions & each.awake for each in groups), "partitions that sleep")
    assert table.write_async(rows(100, 200)).result(30) > 0
    assert shared() <= 3
    assert table.count_rows() == 200


@pytest.mark.long
def test_no_write_overtakes_one_whose_table_the_node_cannot_look_up(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lookup fails once, while the next write is in flight already."""
    find = client_streams._Writes.find_target
    armed: list[marble.Table] = []
    later: list[Future[int]] = []

    def find_target(*given: Any) -> Any:
        if not armed:
            return find(*given)
        later.append(armed.pop().write_async(rows(1, 5000, "later")))
        return None

    monkeypatch.setattr(client_streams._Writes, "find_target", find_target)
    with marble.connect("grpc://" + make_cluster(1).config.endpoints[1]) as db:
        # Often the next write arrives only after the refusal.
        for number in range(16):
            table = db.create_table(f"orders{number}", SCHEMA, ["id"])
            table.write(rows(0, 1))
            db.create_table(f"other{number}", SCHEMA, ["id"])  # The stream must look its table up again.
            armed.append(table)
            index = table.write(rows(1, 2))
            assert later.pop().result(30) > index
            assert table.get(1) == {"id": 1, "name": "later1"}
            assert table.count_rows() == 5000


@pytest.mark.slow
def test_the_last_write_holds_when_leaders_go(cluster: Cluster, table: marble.Table) -> None:
    await_shared(table)
    written: list[Future[int]] = []
    for version in range(300):
        written.append(table.write_async(rows(0, 100, f"v{version}-")))
        if version == 100:
            cluster.stop_node(2)
        if version == 200:
            cluster.start_node(2)
    for each in written:
        each.result(60)
    assert table.scan().to_table().equals(pa.Table.from_batches([rows(0, 100, "v299-")]))


@pytest.mark.slow
def test_what_is_wrong_with_rows_is_told_and_holds_up_nobody(table: marble.Table) -> None:
    await_shared(table)
    null = pa.RecordBatch.from_arrays([pa.array([None], pa.int64()), pa.array(["x"])], schema=SCHEMA)
    good = table.write_async(rows(0, 100))
    with pytest.raises(UsageError, match="is in the key and is null"):
        table._router.run(table.partition(3)._route.change_rows(EntryKind.WRITE, null))
    assert good.result(30) > 0
    await_shared(table)


def test_a_session_that_has_ended_is_replaced(cluster: Cluster, table: marble.Table) -> None:
    await_shared(table)
    for number in range(PARTS):
        group = table.partition(number)._route.group
        group.remote.order("close_session", b'{"session": %d}' % group.changes.session)
    table.write(rows(0, 100, "later"))
    assert table.scan().to_table().equals(pa.Table.from_batches([rows(0, 100, "later")]))


def test_who_hears_of_a_write_may_delete(table: marble.Table) -> None:
    await_shared(table)
    deleted: Future[int] = Future()
    writes = [table.write_async(rows(0, 100)) for _ in range(50)]
    writes[20].add_done_callback(lambda _: deleted.set_result(table.delete_range(prefix=(3,))))
    assert deleted.result(10) > 0
    for write in writes:
        write.result(10)


def test_a_partition_is_written_to_by_itself(table: marble.Table) -> None:
    await_shared(table)
    found = table.partition(2)
    before = found.count_rows()
    keys = [row["id"] for row in found.scan(["id"]).to_table().to_pylist()]
    assert found.write(pa.record_batch({"id": keys, "name": ["y"] * len(keys)}, schema=SCHEMA)) > 0
    assert found.count_rows() == before > 0


class Stream:
    """One that a client in another language might open."""

    def __init__(self, cluster: Cluster) -> None:
        client = cluster.client(cluster.leader())
        self.writer, self.reader = client.do_exchange(flight.FlightDescriptor.for_path("orders", UPSERT_PARTS))
        self.writer.begin(SCHEMA)
        assert self.answers() == BEGINS

    def write(self, line: int, begins: bool, group: int, count: int = 1) -> None:
        stamp = struct.pack(WRITE, line, 1, 1, group, 1, count, begins)
        self.writer.write_with_metadata(rows(0, 1), pa.py_buffer(stamp))

    def answers(self) -> bytes:
        return bytes(self.reader.read_chunk().app_metadata.to_pybytes())


@pytest.mark.usefixtures("table")
def test_a_line_that_was_refused_has_one_answer(cluster: Cluster) -> None:
    stream = Stream(cluster)
    stream.write(5, True, 7777)  # No such group.
    assert stream.answers() == struct.pack(ANSWER, 5, REFUSED)
    stream.write(5, False, 7777)
    stream.write(6, True, 7777)
    assert stream.answers() == struct.pack(ANSWER, 6, REFUSED)
    stream.writer.done_writing()
    with pytest.raises(StopIteration):
        stream.answers()


def test_nothing_of_a_line_is_done_after_its_refusal(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)
    with marble.connect("grpc://" + cluster.config.endpoints[1]) as db:
        table = db.create_table("orders", SCHEMA, ["id"])
        session, stream = int(cluster.act(1, "open_session")["session"]), Stream(cluster)
        groups = (0, 7777, 0)  # A line keeps to one group.
        stamps = [
            struct.pack(WRITE, 5, session, at + 1, each, table.info.id, 1, not at) for at, each in enumerate(groups)
        ]
        stream.writer.write_with_metadata(rows(0, 3), pa.py_buffer(b"".join(stamps)))
        while not stream.answers().endswith(struct.pack(ANSWER, 5, REFUSED)):
            pass
        stream.writer.close()
        table.write(rows(9, 10))
        assert table.scan().to_table().column("id").to_pylist() == [0, 9]


@pytest.mark.usefixtures("table")
def test_a_message_that_does_not_say_whose_its_rows_are_is_refused(cluster: Cluster) -> None:
    stream = Stream(cluster)
    stream.write(1, True, 7777, count=2)
    for ended in (stream.answers, stream.writer.close):
        with refused(UsageError, "a message has 1 rows, not 2"):
            ended()
