"""Small writes of clients: acknowledged ones are visible at once, and invalid ones are refused alone."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path

import pyarrow as pa
import pyarrow.flight as flight
import pytest
from server.cluster import SCHEMA, Cluster, options

import marble
from marble.backup.operations import restore
from marble.database import Database
from marble.errors import MarbleError, UsageError
from marble.transport.wire.acks import decode_ack
from marble.types import EntryKind

WRITES = 200


@pytest.fixture
def db(shared: Cluster) -> Iterator[Database]:
    with marble.connect(url(shared)) as db:
        yield db


def url(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


def rows(*keys: int, name: str = "x") -> pa.RecordBatch:
    return pa.RecordBatch.from_pylist([{"id": key, "name": name} for key in keys], SCHEMA)


def test_what_was_answered_is_seen_at_the_leader_at_once(shared: Cluster, db: Database, table: str) -> None:
    near = shared.servers[shared.leader()].database.table(table)
    far = db.table(table)
    for key in range(WRITES):
        far.write(rows(key))
        row = near.get(key, consistency="local")
        assert row is not None
        assert row["id"] == key
    assert far.count_rows() == near.count_rows(consistency="local") == WRITES


def test_a_wrong_batch_between_right_ones_is_refused_alone(shared: Cluster, db: Database, table: str) -> None:
    far = db.table(table)
    for key in range(20):
        far.write(rows(key))
    null = pa.RecordBatch.from_arrays([pa.array([None], pa.int64()), pa.array(["x"])], schema=SCHEMA)
    with pytest.raises(UsageError, match="is in the key and is null"):
        db._router.run(far._route.change_rows(EntryKind.WRITE, null))
    for key in range(20, 40):
        far.write(rows(key))
    assert far.count_rows() == 40


def test_a_table_that_was_dropped_takes_nothing_more(shared: Cluster, db: Database, table: str) -> None:
    far = db.table(table)
    for key in range(20):
        far.write(rows(key))
    db.drop_table(table)
    with pytest.raises(UsageError, match="table"):
        far.write(rows(20))
    anew = db.create_table(table, SCHEMA, key=["id"])
    anew.write(rows(1))
    assert anew.count_rows() == 1


def test_writes_of_many_clients_are_all_there(shared: Cluster, table: str) -> None:
    failures: list[BaseException] = []

    def write(first: int) -> None:
        try:
            with marble.connect(url(shared)) as db:
                far = db.table(table)
                futures: list[Future[int]] = [far.write_async(rows(first + key)) for key in range(WRITES)]
                assert sorted(future.result(60) for future in futures) == [future.result() for future in futures]
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=write, args=(WRITES * number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(90)
    assert not failures
    with marble.connect(url(shared)) as db:
        assert db.table(table).count_rows() == 6 * WRITES


def test_a_leader_that_goes_under_load_leaves_each_write_once(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    with marble.connect(url(cluster)) as db:
        table = db.table("t")
        for key in range(20):
            table.write(rows(key))
        futures = [table.write_async(rows(key, name="late")) for key in range(20, 900)]
        cluster.servers[cluster.leader()].stop()
        written = {}
        for key, future in enumerate(futures, 20):
            try:
                written[key] = future.result(60)
            except MarbleError:
                continue
        found = set(table.scan(["id"]).to_table().column("id").to_pylist())
        assert written.keys() <= found
        assert len(written) == len(futures)


@pytest.mark.parametrize(
    "stamp",
    [
        b'{"sequence":2,"session":%d}',
        b'{"session": %d, "sequence": 2}',
        b'{"session":%d,"sequence":+2}',
        b'{"session":%d}',
    ],
)
def test_a_stamp_in_other_words_is_read_or_refused_as_on_any_stream(shared: Cluster, table: str, stamp: bytes) -> None:
    leader = shared.leader()
    session = shared.act(leader, "open_session")["session"]
    descriptor = flight.FlightDescriptor.for_path(table, "upsert")
    writer, reader = shared.client(leader).do_exchange(descriptor, options())
    with writer:
        writer.begin(SCHEMA)
        writer.write_with_metadata(rows(1), b'{"session":%d,"sequence":1}' % session)
        assert decode_ack(reader.read_chunk().app_metadata).value == 1
        writer.write_with_metadata(rows(2), stamp % session)
        ack = decode_ack(reader.read_chunk().app_metadata)
        right = b"+" not in stamp and b"sequence" in stamp
        assert (ack.error_code, ack.value) == ((None, 1) if right else ("usage", 0))
        writer.done_writing()


def test_what_was_answered_is_in_a_checkpoint(shared: Cluster, db: Database, table: str, tmp_path: Path) -> None:
    far = db.table(table)
    for number in range(5):
        for key in range(20):
            far.write(rows(20 * number + key))
        place = tmp_path / str(number)
        shared.servers[shared.leader()].checkpoint(place)
        restored = tmp_path / f"restored{number}"
        restore(place, restored, "embedded")
        with marble.open(restored) as copy:
            assert copy.table(table).count_rows() == 20 * (number + 1)
