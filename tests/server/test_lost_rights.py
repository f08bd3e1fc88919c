"""Who loses its rights loses them on streams that are open, too, and nobody else notices."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pytest
from server.cluster import eventually, free_endpoints
from transport.pki import Files

import marble
from marble._core.router import Pending
from marble.client import call_streams
from marble.config import RaftClusterConfig, SecurityConfig, SqlConfig
from marble.database import Table, sql
from marble.errors import ForbiddenError, OutcomeUnknownError, UnauthenticatedError
from marble.router.partial_outcomes import combined
from marble.runtime.metrics import Metrics
from marble.transport.security.reloading import WatchedSecurity

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False)])
ADMIN, LEAVER = "admin-0123456789", "leaver-0123456789"
STAYS = f'[tokens.ops]\ntoken = "{ADMIN}"\naccess = "admin"\n'
LEAVES = f'[tokens.leaver]\ntoken = "{LEAVER}"\naccess = "write"\n'
DEADLINE_S = 30.0


class Node(NamedTuple):
    url: str
    tokens: Path


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    files = Files(tmp_path)
    tokens = files.tokens(STAYS + LEAVES)
    endpoints = free_endpoints(1)
    security = SecurityConfig(tokens=tokens, secret_file=files.secret())
    server = marble.create_raft_server(data_dir=tmp_path / "node", node_id=1, security=security, sql=SqlConfig())
    server.initialize(RaftClusterConfig("rights", endpoints, election_timeout_ms=500, heartbeat_interval_ms=50))
    server.start()
    with server:
        yield Node(f"grpc://{server.endpoint}", tokens.file)


def rows(*ids: int) -> pa.RecordBatch:
    return pa.record_batch([pa.array(ids, pa.int64())], schema=SCHEMA)


def error_of(act: Callable[[], object], kind: type[Exception] | tuple[type[Exception], ...]) -> str:
    """What `act`, which is done again and again, raises in the end."""
    end = time.monotonic() + DEADLINE_S
    while time.monotonic() < end:
        try:
            with contextlib.suppress(OutcomeUnknownError):  # Of a write that was under way.
                act()
        except kind as error:
            return str(error)
    pytest.fail(f"it can still be done after {DEADLINE_S} s")


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize(
    ("then", "kind", "why"),
    [
        ("", UnauthenticatedError, "taken back"),
        (LEAVES + "expires = 2020-01-01T00:00:00Z\n", UnauthenticatedError, "expired"),
        (LEAVES + 'tables = ["other"]\n', ForbiddenError, "'leaver' has write access to other"),
    ],
    ids=["taken back", "expired", "fewer tables"],
)
def test_writes_and_changes_end_with_the_rights(
    node: Node, partitions: int | None, then: str, kind: type[Exception], why: str
) -> None:
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token=LEAVER) as leaver:
        mine: Table = ops.create_table("t", SCHEMA, key=["id"], partitions=partitions)
        its = leaver.table("t")
        for each in range(50):
            mine.write(rows(each))
            its.write(rows(100 + each))
        since = dict.fromkeys(range(partitions), 0) if partitions else 0
        with its.changes(since=since) as changes:
            next(changes)
            node.tokens.write_text(STAYS + then)
            assert why in error_of(lambda: its.write(rows(1000)), kind)
            assert why in error_of(lambda: next(changes), kind)
        for each in range(50):
            mine.write(rows(each + 50))
        assert mine.count_rows() in (150, 151)


def take_back(node: Node, token: str, then: str) -> None:
    """Returns when the node has read a file of tokens in which `token` may not use table ``t``."""
    with marble.connect(node.url, token=token) as db:
        table = db.table("t")
        node.tokens.write_text(then)
        error_of(lambda: table.get(0), (UnauthenticatedError, ForbiddenError))


def test_who_may_read_partitions_no_more_is_told_so(node: Node) -> None:
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token=LEAVER) as leaver:
        ops.create_table("t", SCHEMA, key=["id"], partitions=2, partition_by=marble.ranges)
        ops.create_table("hashed", SCHEMA, key=["id"], partitions=2)
        tables = leaver.table("t"), leaver.table("hashed")
        take_back(node, LEAVER, STAYS + LEAVES + 'tables = ["other"]\n')
        for its in tables:
            for read in (its.count_rows, its.scan().to_table, its.changes):
                with pytest.raises(ForbiddenError, match=f"needs read access to table '{its.name}'"):
                    read()


def test_an_ingestion_ends_with_the_rights(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    has_begun, appended = threading.Event(), sql.appended
    monkeypatch.setattr(sql, "appended", lambda *given: has_begun.set() or appended(*given))
    with marble.connect(node.url, token=ADMIN) as ops:
        # With a merge operator, the same key may come again.
        table = ops.create_table("t", SCHEMA.append(pa.field("n", pa.int64())), key=["id"], merge={"n": "count"})

        def batches() -> Iterator[pa.RecordBatch]:
            while not has_begun.is_set():  # The driver holds some back.
                yield rows(1)
            take_back(node, LEAVER, STAYS)
            yield rows(2)

        header = {"adbc.flight.sql.authorization_header": f"Bearer {LEAVER}"}
        with adbc.connect(node.url, db_kwargs=header, autocommit=True) as connection, connection.cursor() as cursor:
            stream = pa.RecordBatchReader.from_batches(SCHEMA, batches())
            with pytest.raises(adbc.Error, match="taken back"):
                cursor.adbc_ingest("t", stream, mode="append")
        assert table.count_rows() == 0


def test_who_follows_changes_goes_on_with_his_next_token(node: Node, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(LEAVER)
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token_file=file) as follower:
        table = ops.create_table("t", SCHEMA, key=["id"], keep_before=True)
        with follower.table("t").changes(before=True) as changes:
            for each in range(10):
                if each == 5:
                    file.write_text(ADMIN)
                    take_back(node, LEAVER, STAYS)
                table.write(rows(each))
                assert next(changes)["id"].to_pylist() == [each]


@pytest.mark.parametrize("renewed", [True, False])
@pytest.mark.parametrize("verb", ["write", "delete"])
def test_a_writer_goes_on_with_the_next_token(node: Node, tmp_path: Path, verb: str, renewed: bool) -> None:
    file = tmp_path / "token"
    file.write_text(LEAVER)
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token_file=file, timeout_s=600) as db:
        ops.create_table("t", SCHEMA, key=["id"])
        change = getattr(db.table("t"), verb)
        first = change(rows(1))
        if renewed:
            file.write_text(ADMIN)
        take_back(node, LEAVER, STAYS)
        if renewed:
            assert change(rows(2)) > first
        else:
            assert "taken back" in error_of(lambda: change(rows(2)), UnauthenticatedError)


def test_small_calls_get_their_stream_soon_after_a_good_token(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_streams, "WITHOUT_S", 600.0)
    file, endpoint = tmp_path / "token", node.url.removeprefix("grpc://")
    file.write_text("unknown-0123456789")
    with marble.connect(node.url, token_file=file) as db:
        streams = db._router.cluster._call_streams
        assert streams.at(endpoint) is None
        file.write_text(ADMIN)
        eventually(lambda: streams.at(endpoint), "a stream")


def test_the_lease_of_a_partition_ends_with_the_right_to_its_tables(node: Node) -> None:
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token=LEAVER) as leaver:
        ops.create_table("t", SCHEMA, key=["id"], partitions=2)
        table = leaver.table("t")
        with leaver.lease("work", table=table, partition=1, ttl_s=1) as held:
            take_back(node, LEAVER, STAYS + LEAVES + 'tables = ["other"]\n')
            with ops.lease("work", table="t", partition=1, timeout_s=DEADLINE_S) as taken:
                assert taken.token > held.token
        with pytest.raises(ForbiddenError, match="table 't'"):
            leaver.lease("work", table=table, partition=1).__enter__()


def test_finding_a_table_with_its_indexes_needs_no_right_to_make_them(node: Node) -> None:
    schema = SCHEMA.append(pa.field("name", pa.string()))
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token=LEAVER) as writer:
        for db in (ops, writer):
            assert db.create_table("t", schema, ["id"], index=["name"], exist_ok=True).info.indexes == (("name",),)


@pytest.mark.parametrize("refusal", [UnauthenticatedError, ForbiddenError])
def test_a_refusal_by_one_partition_does_not_say_that_nothing_was_written(refusal: type[Exception]) -> None:
    parts = [Pending(), Pending()]
    parts[0].finish(7)
    parts[1].finish(None, refusal("not you"))
    with marble.open(":memory:") as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=2).info
    with pytest.raises(OutcomeUnknownError, match=r"1 of 2 partitions have done their part.*not you"):
        combined(table, [0, 1], parts)


@pytest.mark.parametrize("half", ["", STAYS, STAYS + LEAVES], ids=["nothing", "a token less", "more rights"])
def test_half_of_a_file_that_is_being_saved_never_counts(tmp_path: Path, half: str) -> None:
    whole = STAYS + LEAVES + 'tables = ["other"]\n'
    files = Files(tmp_path)
    tokens = files.tokens(whole)
    watched = WatchedSecurity(SecurityConfig(tokens=tokens, secret_file=files.secret()), 1, Metrics())
    before = watched.current()
    tokens.file.write_text(half)
    watched._pause = lambda _: tokens.file.write_text(whole)
    assert not watched.check()
    assert watched.current() is before

    tokens.file.write_text(half)
    watched._pause = lambda _: None
    assert watched.check()


def test_a_token_that_expires_does_not_wait_for_the_next_look_at_the_files(tmp_path: Path) -> None:
    files, lost, begun = Files(tmp_path), threading.Event(), []

    def wall_s() -> float:
        """Half a second before its end, until the watch begins."""
        return (
            datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC).timestamp()
            - 0.5
            + sum(time.monotonic() - at for at in begun)
        )

    tokens = dataclasses.replace(files.tokens(STAYS + LEAVES + "expires = 2020-01-01T00:00:00Z\n"), reload_s=3600)
    watched = WatchedSecurity(SecurityConfig(tokens=tokens, secret_file=files.secret()), 1, Metrics(), wall_s)
    watched.rights_lost = lost.set
    begun.append(time.monotonic())
    watched.start(lambda before, after: None)
    try:
        assert lost.wait(60)
    finally:
        watched.stop()


@pytest.mark.slow
def test_who_gets_a_token_with_more_rights_has_them_for_all_calls(node: Node, tmp_path: Path) -> None:
    """His stream of calls is that of the former token, which still counts."""
    mine = tmp_path / "mine.token"
    mine.write_text(LEAVER)
    with marble.connect(node.url, token=ADMIN) as admin:
        admin.create_table("t", SCHEMA, ["id"], partitions=2)
    with marble.connect(node.url, token_file=mine) as db:
        table = db.table("t")

        def work() -> None:
            with db.lease("one"), db.transaction() as t:
                t.write(table, rows(*range(10)))

        work()
        node.tokens.write_text(STAYS + LEAVES.replace('"write"', '"read"'))
        error_of(work, ForbiddenError)
        for _ in range(10):  # The node has ended the streams, and there is a new one.
            assert table.get(1) is not None
            error_of(work, ForbiddenError)
        mine.write_text(ADMIN)
        work()


@pytest.mark.parametrize("partitions", [None, 3])
def test_a_follower_goes_on_when_his_token_counts_again(node: Node, partitions: int | None) -> None:
    with marble.connect(node.url, token=ADMIN) as ops, marble.connect(node.url, token=LEAVER) as leaver:
        table, its = ops.create_table("t", SCHEMA, ["id"], partitions=partitions), leaver.table("t")
        with its.changes() as changes:
            take_back(node, LEAVER, STAYS)
            error_of(lambda: next(changes), UnauthenticatedError)
            table.write(rows(1))
            node.tokens.write_text(STAYS + LEAVES)

            def counts() -> bool:
                with contextlib.suppress(UnauthenticatedError):
                    return its.get(1) is not None
                return False

            eventually(counts, "the node to read the tokens")
            assert next(changes)["id"].to_pylist() == [1]
