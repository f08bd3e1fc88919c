"""What is meant for a partition reaches no other group, although their sessions and tables may have the same numbers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import adbc_driver_flightsql.dbapi as adbc
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, rows

import marble
from marble.client.call_streams import CallStreams
from marble.client.leader_client import open_session
from marble.config import SqlConfig
from marble.transport.link.pool import ClientPool, GroupClients


@pytest.fixture
def endpoint(make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch) -> str:
    """Of a node that leads all groups. Each early entry of group 0 has opened a session, whose number a partition will give out, too."""
    monkeypatch.setattr(Cluster, "sql", SqlConfig())
    [found] = make_cluster(1, **PATIENT).config.endpoints.values()
    with marble.connect(f"grpc://{found}") as db:
        db.tables()
        for _ in range(20):
            open_session(db._backend._client(found), time.monotonic() + WAIT_S)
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


def test_a_stream_of_calls_is_refused_if_it_names_a_group_twice(endpoint: str, db: marble.Database) -> None:
    """Its calls name theirs. Who sends the header means that group by 0, and has to make each call by itself."""
    pool = ClientPool()
    for clients, taken in ((pool, True), (GroupClients(pool, db.table("divided").info.group(0)), False)):
        streams = CallStreams(clients.get)
        try:
            assert (streams.at(endpoint) is not None) is taken
        finally:
            streams.close()
