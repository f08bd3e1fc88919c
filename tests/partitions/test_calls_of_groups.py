"""What is meant for a partition reaches no other group, although their sessions and tables may have the same numbers."""

from __future__ import annotations

import contextlib
import struct
import time
from collections.abc import Callable, Iterator

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as fl
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, rows
from server.test_calls import ANSWER, CALL

import marble
from marble._core.node import REFUSED
from marble.client.call_streams import CallStreams
from marble.client.leader_client import open_session
from marble.config import SqlConfig
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.requests import TableChange
from marble.transport.link.pool import ClientPool, GroupClients
from marble.transport.security.files import Credentials
from marble.transport.wire.acks import Stamp, decode_acks, encode_stamp
from marble.transport.wire.tables import CALLS
from marble.types import EntryKind

GET = 128
ELSEWHERE, FAILED, OF_LINE = 1, 2, 3


@pytest.fixture
def endpoint(make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch) -> str:
    """Of a node that leads all groups. Each early entry of group 0 has opened a session, whose number a partition will give out, too."""
    monkeypatch.setattr(Cluster, "sql", SqlConfig())
    [found] = make_cluster(1, **PATIENT).config.endpoints.values()
    with marble.connect(f"grpc://{found}") as db:
        db.tables()
        for _ in range(20):
            open_session(db._router.cluster._client(found), time.monotonic() + WAIT_S)
    return found


@pytest.fixture
def db(endpoint: str) -> Iterator[marble.Database]:
    with marble.connect(f"grpc://{endpoint}") as found:
        found.create_table("plain", SCHEMA, ["id"]).write(rows(0, 3, "plain"))
        found.create_table("divided", SCHEMA, ["id"], partitions=3)
        yield found


def test_rows_that_a_node_writes_for_its_caller_arrive_in_their_partitions(endpoint: str, db: marble.Database) -> None:
    with adbc.connect(f"grpc://{endpoint}", autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute("insert into divided select range, 'x' || range from range(20)")
    assert db.table("divided").get_many(range(20)).to_pylist() == rows(0, 20).to_pylist()
    assert db.table("plain").get_many(range(3)).to_pylist() == rows(0, 3, "plain").to_pylist()
    assert db.table("plain").count_rows() == 3


def test_a_stream_of_writes_that_names_no_partition_has_none_acknowledged(endpoint: str, db: marble.Database) -> None:
    """Group 0 knows the table, and has none of its rows."""
    with fl.connect(f"grpc://{endpoint}") as client:
        session = open_session(client, time.monotonic() + WAIT_S)
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path("divided", "upsert"))
        writer.begin(SCHEMA)
        for sequence in range(1, 6):
            writer.write_with_metadata(rows(0, 1), encode_stamp(Stamp(session, sequence)))
            [ack] = decode_acks(reader.read_chunk().app_metadata.to_pybytes())
            assert "name a partition" in str(ack.error())
        with contextlib.suppress(fl.FlightError, pa.ArrowException):
            writer.close()


@pytest.mark.parametrize("kind", [EntryKind.WRITE, EntryKind.DELETE, EntryKind.TRANSACTION, GET])
def test_nor_has_a_small_call(endpoint: str, db: marble.Database, kind: int) -> None:
    info = db.table("divided").info
    written = TableChange(EntryKind.WRITE, info, rows(0, 1))
    body = {
        EntryKind.WRITE: payload.encode_rows(rows(0, 1)),
        EntryKind.DELETE: payload.encode_rows(rows(0, 1).select(["id"])),
        EntryKind.TRANSACTION: payload.encode_changes([written, written], ())[2],
        GET: pa.py_buffer(struct.pack("<II8x", 1, 8)),
    }[kind].to_pybytes()
    with fl.connect(f"grpc://{endpoint}") as client:
        session = open_session(client, time.monotonic() + WAIT_S)
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS))
        writer.begin(pa.schema([]))
        reader.read_chunk()
        for number in range(1, 4):
            writer.write_metadata(CALL.pack(number, session, number, 0, info.id, kind, len(body), 1) + body)
            _, index, outcome, _, _ = ANSWER.unpack_from(reader.read_chunk().app_metadata.to_pybytes())
            assert outcome in (ELSEWHERE, FAILED) or (outcome, index) == (OF_LINE, REFUSED)
        writer.close()


def test_a_stream_of_calls_is_refused_if_it_names_a_group_twice(endpoint: str, db: marble.Database) -> None:
    """Its calls name theirs. Who sends the header means that group by 0, and has to make each call by itself."""
    pool = ClientPool()
    for clients, taken in ((pool, True), (GroupClients(pool, db.table("divided").info.group(0)), False)):
        streams = CallStreams(clients.get, Credentials, lambda: None)
        try:
            assert (streams.at(endpoint) is not None) is taken
        finally:
            streams.close()


def test_no_partition_gives_out_ids_of_tables(db: marble.Database) -> None:
    """Group 0 gives the same ones to the next definitions, which that partition would then never get."""
    table = db.table("divided")
    remote, info = table.partition(0)._route.group.remote, table.partition(0).info
    for act in (
        lambda: remote.create_table("stray", SCHEMA, ["id"], info.options),
        lambda: remote.alter_table(info, Alteration(pa.record_batch({"stray": [1]}))),
        lambda: remote.alter_jointly(info, 2, None),
    ):
        with pytest.raises(marble.UsageError, match="not for one partition: send it without the header marble-group"):
            act()
    table.alter(add={"more": pa.int64()}, default={"more": 7})
    table.write(rows(0, 20))
    assert table.scan().to_table()["more"].to_pylist() == [7] * 20
