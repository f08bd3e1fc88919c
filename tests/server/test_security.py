"""A cluster with encryption, tokens and a secret: clients may what their token says, at whichever node they ask."""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.flight as fl
import pytest
from adbc_driver_flightsql import DatabaseOptions
from server.cluster import free_endpoints
from transport.pki import Files, authority, client

import marble
from marble.backup.operations import backup
from marble.commands.doctor import ClientCredentials, examine
from marble.config import RaftClusterConfig, SecurityConfig, SqlConfig
from marble.database import Table
from marble.errors import ForbiddenError, UnauthenticatedError, UnavailableError
from marble.server import session_ids
from marble.transport.security.credentials import credentials_for
from marble.transport.security.files import Credentials
from marble.transport.wire import acks, calls

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False), ("name", pa.string())])
ADMIN, WRITER, READER = "admin-0123456789", "writer-0123456789", "reader-0123456789"
DIVIDER, VIEWER = "divider-0123456789", "viewer-0123456789"
TOKENS = f"""
[tokens.ops]
token = "{ADMIN}"
access = "admin"
[tokens.etl]
token = "{WRITER}"
access = "write"
tables = ["mine"]
[tokens.board]
token = "{READER}"
access = "read"
tables = ["m*"]
[tokens.divider]
token = "{DIVIDER}"
access = "write"
tables = ["parts"]
[tokens.viewer]
token = "{VIEWER}"
access = "read"
tables = ["parts"]
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[list[marble.RaftServer], str, Path]]:
    directory = tmp_path_factory.mktemp("secure")
    config = RaftClusterConfig(
        "secure",
        free_endpoints(3),
        enable_ssl=True,
        election_timeout_ms=1000,
        heartbeat_interval_ms=100,
    )
    servers = []
    for number in (1, 2, 3):
        (directory / f"files-{number}").mkdir()
        files = Files(directory / f"files-{number}")
        security = SecurityConfig(files.node(), files.tokens(TOKENS), files.secret())
        server = marble.create_raft_server(
            data_dir=directory / f"node-{number}", node_id=number, security=security, sql=SqlConfig()
        )
        server.initialize(config)
        servers.append(server)
    for server in servers:
        server.start()
    ca = directory / "ca.pem"
    ca.write_bytes(authority()[0])
    url = "grpc+tls://" + ",".join(config.endpoints.values())
    try:
        with marble.connect(url, token=ADMIN, tls_ca=ca) as database:
            for name in ("mine", "more", "other"):
                database.create_table(name, SCHEMA, key=["id"]).write(pa.record_batch([[1], [name]], schema=SCHEMA))
        yield servers, url, ca
    finally:
        for server in servers:
            server.stop()


def test_streams_with_tls_are_seen_by_the_doctor(
    cluster: tuple[list[marble.RaftServer], str, Path], tmp_path: Path
) -> None:
    (token := tmp_path / "token").write_text(ADMIN)
    _, url, ca = cluster
    report = examine([url.removeprefix("grpc+tls://").split(",")[0]], ClientCredentials(ca, token_file=token))
    ways = [finding.words for finding in report.findings if finding.check == "streams"]
    assert ways == ["streams from here go by a Unix socket"] * 3


def follower_of(servers: list[marble.RaftServer]) -> marble.RaftServer:
    end = time.monotonic() + 30
    pause = threading.Event()
    while time.monotonic() < end:
        found = [server for server in servers if server.get_leader_endpoint() not in (None, server.endpoint)]
        if found:
            return found[0]
        pause.wait(0.01)
    raise AssertionError("no follower")


def act(endpoint: str, credentials: Credentials, name: str, session: int = 0) -> Any:
    with credentials.client(endpoint) as made:
        (answer,) = made.do_action(fl.Action(name, json.dumps({"session": session}).encode() if session else b""))
    return json.loads(answer.body.to_pybytes())


def check_only_the_owner_closes(servers: list[marble.RaftServer], owner: Credentials, other: Credentials) -> None:
    follower = follower_of(servers)
    (leader,) = (server for server in servers if server.endpoint == follower.get_leader_endpoint())
    for opens, closes in itertools.product((leader, follower), repeat=2):
        session = act(opens.endpoint, owner, "open_session")["session"]
        with pytest.raises(fl.FlightUnauthorizedError, match="was not opened with this token or certificate"):
            act(closes.endpoint, other, "close_session", session)
        assert leader.backend.machine.session_used_us(session) is not None
        act(closes.endpoint, owner, "close_session", session)
        assert leader.backend.machine.session_used_us(session) is None


def test_a_session_is_closed_only_by_the_token_that_opened_it(cluster: Any, fixed_session_ids: None) -> None:
    check_only_the_owner_closes(cluster[0], client(token=lambda: WRITER), client(token=lambda: DIVIDER))


def test_a_session_is_closed_only_by_the_certificate_that_opened_it(tmp_path: Path, fixed_session_ids: None) -> None:
    files, config = Files(tmp_path), RaftClusterConfig("c", free_endpoints(2), 500, 100, enable_ssl=True)
    rights = {"127.0.0.1": "admin", "owner": "write", "other": "write"}
    tokens = "".join(
        f'[certificates."{name}"]\nname = "{name}"\naccess = "{right}"\n' for name, right in rights.items()
    )
    security = SecurityConfig(files.node(client_certificates=True), files.tokens(tokens), files.secret())
    one, two = (marble.create_raft_server(data_dir=tmp_path / f"{n}", node_id=n, security=security) for n in (1, 2))
    with one, two:
        for server in (one, two):
            server.initialize(config)
            server.start()
        check_only_the_owner_closes([one, two], client("first", names=("owner",)), client("first", names=("other",)))


@pytest.fixture
def fixed_session_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    """One random id in 65,536 also fits another owner."""
    numbers = itertools.count(1 << 30)
    monkeypatch.setattr(session_ids.secrets, "randbelow", lambda below: next(numbers))


def test_changes_are_for_who_may_read_the_table(cluster: Any) -> None:
    _, url, ca = cluster
    with marble.connect(url, token=READER, tls_ca=ca) as board:
        more = board.table("more")
        assert len(list(more.changes(0, timeout_s=0))) == 1
    with marble.connect(url, token=WRITER, tls_ca=ca) as etl, pytest.raises(ForbiddenError):
        Table(etl._router, more.info).changes(0)


def test_each_may_what_its_token_says(cluster: Any) -> None:
    _, url, ca = cluster
    batch = pa.record_batch([[2], ["two"]], schema=SCHEMA)
    with marble.connect(url, token=WRITER, tls_ca=ca) as etl:
        assert {table.name for table in etl.tables()} == {"mine"}
        etl.table("mine").write(batch)
        assert etl.table("mine").scan().to_table().num_rows == 2
        with pytest.raises(ForbiddenError, match="'etl' has write access to mine, and this call needs admin access"):
            etl.create_table("yours", SCHEMA, key=["id"])
        with pytest.raises(ForbiddenError):
            etl.drop_table("mine")
    with marble.connect(url, token=READER, tls_ca=ca) as board:
        assert {table.name for table in board.tables()} == {"mine", "more"}
        assert board.table("more").get({"id": 1}) is not None
        with pytest.raises(ForbiddenError):
            board.table("more").write(batch)


def connect_sql(server: marble.RaftServer, ca: Path, token: str) -> adbc.Connection:
    options = {
        DatabaseOptions.AUTHORIZATION_HEADER.value: f"Bearer {token}",
        DatabaseOptions.TLS_ROOT_CERTS.value: ca.read_text(),
    }
    return adbc.connect(f"grpc+tls://{server.endpoint}", options, autocommit=True)


def test_sql_sees_and_changes_what_the_token_may(cluster: Any) -> None:
    servers, _, ca = cluster
    follower = follower_of(servers)

    def connect(token: str) -> adbc.Connection:
        return connect_sql(follower, ca, token)

    with connect(READER) as board, board.cursor() as cursor:
        cursor.execute("select name from more")
        assert cursor.fetchall() == [("more",)]
        with pytest.raises(adbc.Error, match="other does not exist"):
            cursor.execute("select name from other")
        with pytest.raises(adbc.Error, match="needs write access"):
            cursor.execute("insert into more values (3, 'x')")
    with connect(WRITER) as etl, etl.cursor() as cursor:
        cursor.execute("insert into mine values (33, 'x')")
        cursor.execute("select name from mine where id = 33")
        assert cursor.fetchall() == [("x",)]
        cursor.execute("delete from mine where id = 33")
    with connect("nobody-0123456789") as nobody, nobody.cursor() as cursor:
        with pytest.raises(adbc.Error, match="token is wrong"):
            cursor.execute("select 1")


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("replicas", [1, 3])
def test_sql_lends_nobody_the_node_s_rights_to_partitions(cluster: Any, replicas: int) -> None:
    servers, url, ca = cluster
    with marble.connect(url, token=ADMIN, tls_ca=ca) as database:
        parts = database.create_table("parts", SCHEMA, key=["id"], partitions=4, replicas=replicas)
        try:
            for number, server in enumerate(servers):
                with connect_sql(server, ca, DIVIDER) as writer, writer.cursor() as cursor:
                    cursor.execute("delete from parts")
                    cursor.execute("insert into parts select range, 'x' from range(100)")
                    cursor.execute("update parts set name = ? where id in (1, 2, 3, 4)", [f"y{number}"])
                    cursor.execute("select name, count(*) from parts group by all order by all")
                    assert cursor.fetchall() == [("x", 96), (f"y{number}", 4)]
                with connect_sql(server, ca, VIEWER) as viewer, viewer.cursor() as cursor:
                    cursor.execute("select count(*) from parts")
                    assert cursor.fetchall() == [(100,)]
                    for text in (
                        "insert into parts values (100, 'z')",
                        "insert or replace into parts values (1, 'z')",
                        "update parts set name = 'z' where id = 1",
                        "delete from parts where id in (1, 2, 3, 4)",
                        "delete from parts",
                    ):
                        with pytest.raises(adbc.Error, match="'viewer' has read access to parts"):
                            cursor.execute(text)
                    with pytest.raises(adbc.Error, match="'viewer' has read access to parts"):
                        cursor.adbc_ingest("parts", pa.table([[100], ["z"]], schema=SCHEMA), mode="append")
                with connect_sql(server, ca, READER) as stranger, stranger.cursor() as cursor:
                    with pytest.raises(adbc.Error, match="parts does not exist"):
                        cursor.execute("select * from parts")
            assert parts.count_rows() == 100
        finally:
            database.drop_table("parts")


@pytest.mark.parametrize("relayed", [False, True])
def test_a_node_lends_nobody_its_own_rights(cluster: Any, relayed: bool) -> None:
    servers, _, ca = cluster
    follower = follower_of(servers)
    endpoint = follower.endpoint if relayed else follower.get_leader_endpoint()
    assert endpoint is not None

    def act(token: str, name: str, body: bytes) -> bytes:
        made = calls.connect(endpoint, credentials_for("grpc+tls://h:1", token, tls_ca=ca))
        with made:
            (answer,) = made.do_action(fl.Action(name, body), fl.FlightCallOptions(timeout=30))
            return bytes(answer.body.to_pybytes())

    assert b"index" in act(ADMIN, "propose", b"operation")
    for token, name, body in [
        (WRITER, "propose", b"operation"),
        (WRITER, "drop_table", b'{"name": "mine"}'),
        (READER, "open_session", b""),
        (WRITER, "transfer_leadership", b'{"to": 1}'),
        (WRITER, "snapshot", b""),
        (WRITER, "begin_backup", b""),
    ]:
        with pytest.raises(fl.FlightUnauthorizedError, match="ask the operator"):
            act(token, name, body)


def test_a_stream_of_writes_is_relayed_with_its_client_s_rights(cluster: Any) -> None:
    servers, _, ca = cluster
    endpoint = follower_of(servers).endpoint
    batch = pa.record_batch([[7], ["seven"]], schema=SCHEMA)
    for table, token, good in [("mine", WRITER, True), ("more", WRITER, False), ("mine", READER, False)]:
        with calls.connect(endpoint, credentials_for("grpc+tls://h:1", token, tls_ca=ca)) as made:
            writer, reader = made.do_put(fl.FlightDescriptor.for_path(table), SCHEMA, fl.FlightCallOptions(timeout=30))
            if good:
                writer.write_batch(batch)
                assert acks.decode_ack(reader.read()).error_code is None
                writer.close()
            else:
                with pytest.raises((fl.FlightUnauthorizedError, pa.ArrowException, OSError)):  # noqa: PT012
                    writer.write_batch(batch)
                    reader.read()
                    writer.close()


def test_strangers_are_told_at_once_what_is_missing(cluster: Any) -> None:
    _, url, ca = cluster
    with marble.connect(url, tls_ca=ca) as nobody, pytest.raises(UnauthenticatedError, match="wants a token: connect"):
        nobody.tables()
    with marble.connect(url, tls_ca=ca) as nobody, pytest.raises(UnauthenticatedError):
        nobody.create_table("t", SCHEMA, key=["id"])
    with (
        marble.connect(url, token="x" * 20, tls_ca=ca) as nobody,
        pytest.raises(UnauthenticatedError, match="is wrong"),
    ):
        nobody.tables()
    plain = url.replace("grpc+tls", "grpc")
    with (
        marble.connect(plain, token=ADMIN, timeout_s=1.0) as nobody,
        pytest.raises(UnavailableError, match="may want encryption"),
    ):
        nobody.tables()


@pytest.mark.slow
def test_a_backup_brings_its_credentials_to_all_nodes(
    cluster: tuple[list[marble.RaftServer], str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, url, ca = cluster
    (tmp_path / "token").write_text(ADMIN)
    monkeypatch.setenv("MARBLE_CA", str(ca))
    monkeypatch.setenv("MARBLE_TOKEN_FILE", str(tmp_path / "token"))
    with marble.connect(url) as database:
        table = database.create_table("spread", SCHEMA, key=["id"], partitions=3, replicas=1)
        table.write(pa.record_batch([range(50), ["x"] * 50], schema=SCHEMA))
        assert {place.nodes for place in database.partitions("spread")} == {(1,), (2,), (3,)}
        one = "grpc+tls://" + url.rpartition(",")[2]
        assert backup(one, tmp_path / "backup").findings == []
        database.drop_table("spread")
    (tmp_path / "token").write_text(VIEWER)
    with pytest.raises(ForbiddenError):
        backup(one, tmp_path / "second")
