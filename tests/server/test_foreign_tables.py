"""Who has rights to some tables neither changes nor sees the others, whatever his client sends."""

from __future__ import annotations

import contextlib
import itertools
import json
import struct
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from time import monotonic

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from server.cluster import WAIT_S, free_endpoints
from server.test_calls import ANSWER, CALL
from server.test_raw_calls import SEED
from server.test_security import follower_of
from transport import pki

import marble
from marble._core.node import REFUSED
from marble._core.rows import KeyCodec
from marble.client.leader_client import act, open_session
from marble.config import RaftClusterConfig, SecurityConfig
from marble.errors import ForbiddenError
from marble.lsm import payload
from marble.model.changes import ChangesRequest
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.transport.security.files import Credentials
from marble.transport.wire.acks import Stamp
from marble.transport.wire.change_calls import FETCH, encode_fetch
from marble.transport.wire.tables import CALLS
from marble.types import EntryKind

SCHEMA = pa.schema([("id", pa.int64()), ("text", pa.string())])
ADMIN, TENANT = "admin-0123456789", "tenant-0123456789"
OPS = f'[tokens.ops]\ntoken = "{ADMIN}"\naccess = "admin"\n'
TOKENS = f'{OPS}[tokens.tenant]\ntoken = "{TENANT}"\naccess = "write"\ntables = ["mine"]\n'
READER = "reader-0123456789"
GET, FOLLOW, SCAN, AWAIT_LEASE = 128, 129, 130, 133
ELSEWHERE, FAILED, QUIET = 1, 2, 4


@pytest.fixture
def server(tmp_path: Path) -> Iterator[marble.RaftServer]:
    files = pki.Files(tmp_path)
    tokens = f'{TOKENS}[tokens.reader]\ntoken = "{READER}"\naccess = "read"\n'
    security = SecurityConfig(tokens=files.tokens(tokens), secret_file=files.secret())
    made = marble.create_raft_server(data_dir=tmp_path / "node", node_id=1, security=security)
    made.initialize(RaftClusterConfig("rights", free_endpoints(1)))
    made.start()
    with made:
        yield made


@pytest.fixture
def db(server: marble.RaftServer) -> Iterator[marble.Database]:
    with marble.connect(f"grpc://{server.endpoint}", token=ADMIN) as found:
        for name in ("mine", "theirs"):
            found.create_table(name, SCHEMA, ["id"])
        yield found


class Calls:
    """A stream of small calls, as a client in another language has it."""

    def __init__(self, client: fl.FlightClient) -> None:
        self.client, self.session = client, open_session(client, monotonic() + WAIT_S)
        options = fl.FlightCallOptions(timeout=WAIT_S)
        self.writer, self.reader = client.do_exchange(fl.FlightDescriptor.for_path(*CALLS), options)
        self.writer.begin(pa.schema([]))
        self.reader.read_chunk()
        self._said = b""

    def send(self, number: int, kind: int, table: int, body: bytes, sequence: int = 0, begins: bool = False) -> None:
        session = self.session if sequence else 0
        self.writer.write_metadata(CALL.pack(number, session, sequence, 0, table, kind, len(body), begins) + body)

    def follow(self, table: int, since: int) -> None:
        self.send(1, FOLLOW, table, struct.pack("<QI4x", since, table))

    def answer(self) -> tuple[int, int, bytes]:
        """Index, outcome and payload of the next one."""
        said = self._said or self.reader.read_chunk().app_metadata.to_pybytes()
        _, index, outcome, size, _ = ANSWER.unpack_from(said)
        self._said = said[ANSWER.size + size :]
        return index, outcome, said[ANSWER.size : ANSWER.size + size]

    def news(self) -> tuple[int, int, bytes]:
        while (answer := self.answer())[1] == QUIET:
            continue
        return answer


@contextlib.contextmanager
def calls_of(server: marble.RaftServer, token: str) -> Iterator[Calls]:
    with Credentials(token=lambda: token).client(server.endpoint) as client:
        calls = Calls(client)
        try:
            yield calls
        finally:
            calls.reader.cancel()
            with contextlib.suppress(fl.FlightError):
                calls.writer.close()


def row(key: int) -> bytes:
    return bytes(payload.encode_rows(pa.record_batch([[key], ["the tenant's"]], SCHEMA)))


def transact(db: marble.Database, text: str) -> int:
    with db.transaction() as t:
        t.write("mine", {"id": 1, "text": "shared"})
        t.write("theirs", {"id": 1, "text": text})
    assert t.index is not None
    return t.index


@pytest.mark.parametrize("sequence", [0, 2], ids=["by Python", "natively"])
def test_a_line_stays_with_the_table_that_it_began_with(
    server: marble.RaftServer, db: marble.Database, sequence: int
) -> None:
    mine, theirs = db.table("mine"), db.table("theirs")
    with calls_of(server, TENANT) as calls:
        calls.send(1, EntryKind.WRITE, mine.info.id, row(1), 1, begins=True)
        calls.answer()
        calls.send(1, EntryKind.WRITE, theirs.info.id, row(2), sequence)
        index, _, _ = calls.answer()
    assert (mine.count_rows(), theirs.count_rows(), index) == (1, 0, REFUSED)


def test_who_follows_one_table_is_sent_no_rows_of_another(server: marble.RaftServer, db: marble.Database) -> None:
    with (
        marble.connect(f"grpc://{server.endpoint}", token=TENANT) as tenant,
        calls_of(server, TENANT) as some,
        calls_of(server, ADMIN) as every,
    ):
        mine = tenant.table("mine")
        mine.write({"id": 2, "text": ""})
        since = transact(db, "")
        for calls in (some, every):
            calls.follow(mine.info.id, since)
            assert calls.answer()[1] == QUIET
        with mine.changes(since) as changes:
            mine.write({"id": 2, "text": "alone"})
            assert [b"alone" in calls.news()[2] for calls in (some, every)] == [True, True]
            assert next(changes)["text"].to_pylist() == ["alone"]
            transact(db, "a secret")
            assert next(changes)["text"].to_pylist() == ["shared"]
        assert b"a secret" in every.news()[2]
        assert some.news() == (0, ELSEWHERE, b"")


def test_who_reads_no_answers_loses_his_rights_all_the_same(
    server: marble.RaftServer, db: marble.Database, tmp_path: Path
) -> None:
    mine = db.table("mine")
    mine.write({"id": 0, "text": "x" * 200_000})
    with calls_of(server, TENANT) as calls, calls_of(server, TENANT) as later:
        calls.send(1, EntryKind.TRANSACTION, 0, changing(mine, 1), 1, begins=True)
        calls.answer()
        calls.send(2, EntryKind.WRITE, mine.info.id, row(2), 2, begins=True)
        calls.answer()
        # More than a socket holds: the thread that answers stays in its write.
        scan = struct.pack("<QIIIIi4x", 1, 0, 1, 0, 0, 1)
        head = CALL.pack(3, 0, 0, 0, mine.info.id, SCAN, len(scan), 0)
        calls.writer.write_metadata((head + scan) * 500)
        calls.reader.read_chunk()
        pki.Files(tmp_path).tokens(OPS)
        assert later.answer()[1] == ELSEWHERE
        calls.send(2, EntryKind.WRITE, mine.info.id, row(3), 3)
        calls.send(4, EntryKind.TRANSACTION, 0, changing(mine, 4), 4, begins=True)
        calls.writer.done_writing()
        for _ in calls.reader:
            continue
    assert mine.scan().to_table()["id"].to_pylist() == [0, 1, 2]


def changing(table: marble.Table, key: int) -> bytes:
    parts = [[EntryKind.WRITE], [table.info.id], [row(key)]]
    return bytes(payload.encode_rows(pa.record_batch(parts, schema=payload.TRANSACTION_SCHEMA)))


def test_stamps_in_the_session_of_another_client_make_no_repeats_of_his_writes(
    server: marble.RaftServer, db: marble.Database
) -> None:
    """Log indexes are no ids of sessions. Even the real ids do not tell which stamps come next."""
    mine, theirs = db.table("mine"), db.table("theirs")
    last = theirs.write({"id": 2, "text": "before"})

    def write_in(sessions: Iterable[int]) -> None:
        for session, sequence in itertools.product(sessions, range(1, 6)):
            with contextlib.suppress(marble.MarbleError):
                act(calls.client, "transaction", changing(mine, 9), WAIT_S, Stamp(session, sequence))

    with calls_of(server, TENANT) as calls:
        write_in(range(1, last))
        assert mine.get(9) is None
        write_in(
            [row["session"] for batch in server.backend.machine._working.sessions.state() for row in batch.to_pylist()]
        )
    assert mine.get(9) is not None
    theirs.write({"id": 2, "text": "after"})
    transact(db, "after")
    assert theirs.scan().to_table()["text"].to_pylist() == ["after", "after"]


@pytest.mark.parametrize("named", ["mine", "theirs"])
def test_a_fetch_gives_no_rows_of_a_table_that_may_not_be_read(
    server: marble.RaftServer, db: marble.Database, named: str
) -> None:
    index = transact(db, "a secret")
    with calls_of(server, TENANT) as calls:
        calls.send(1, FETCH, 0, fetching(named, db.table("theirs").info.id, index - 1))
        _, outcome, said = calls.news()
    assert (outcome, b"a secret" in said) == (FAILED, False)


def test_a_client_that_reads_no_answers_is_sent_a_bounded_amount(
    server: marble.RaftServer, db: marble.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.server.change_calls.UNSENT_BYTES_MAX", 1 << 20)
    mine = db.table("mine")
    index = mine.write({"id": 5, "text": "x" * (1 << 20)})
    with calls_of(server, TENANT) as calls:
        for number in range(1, 201):
            calls.send(number, FETCH, 0, fetching("mine", mine.info.id, index - 1))
        assert any(b"has not read its earlier changes" in chunk.app_metadata.to_pybytes() for chunk in calls.reader)


def fetching(name: str, table: int, since: int) -> bytes:
    body = encode_fetch(
        ChangesRequest((TableInfo(table, name, pa.schema([("id", pa.int64())]), ("id",)),)), since, None
    )
    return body + bytes(-len(body) % 8)


def test_no_order_of_calls_reaches_another_table(server: marble.RaftServer, db: marble.Database) -> None:
    """Numbers, stamps, kinds, tables and payloads are each right for some call, and mixed."""
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    random, mine, theirs = Random(SEED), db.table("mine"), db.table("theirs")
    ids, index = [0, mine.info.id, mine.info.id, theirs.info.id], transact(db, "a secret")
    key = pa.record_batch({"id": [1]})
    bodies: dict[int, Callable[[], bytes]] = {
        EntryKind.WRITE: lambda: row(2),
        EntryKind.DELETE: lambda: bytes(payload.encode_rows(key)),
        EntryKind.TRANSACTION: lambda: changing(random.choice([mine, theirs]), 2),
        GET: lambda: struct.pack("<II", 1, 8) + KeyCodec(mine.info.key_schema).encode(key).to_pylist()[0],
        SCAN: lambda: struct.pack("<QIIIIi4x", 9, 0, 1, 0, 0, 1),
        FETCH: lambda: fetching(random.choice(["mine", "theirs"]), random.choice(ids[1:]), index - 1),
        FOLLOW: lambda: struct.pack("<QII", index, *random.choices(ids, k=2)),
    }
    with ThreadPoolExecutor(1) as pool, calls_of(server, TENANT) as calls:
        heard = pool.submit(lambda: b"".join(chunk.app_metadata for chunk in calls.reader))
        for step in range(1, 2000):
            kind = random.choice([*bodies])
            body = bodies[kind if random.random() < 0.9 else random.choice([*bodies])]()
            sequence = random.choice([0, 0, step, step, step // 2])
            calls.send(random.randint(1, 8), kind, random.choice(ids), body, sequence, random.random() < 0.7)
            if step % 20 == 0:
                index = transact(db, "a secret")
        calls.writer.done_writing()
        said = heard.result()
    assert (b"the tenant's" in said, b"a secret" in said) == (True, False)
    assert theirs.scan().to_table()["text"].to_pylist() == ["a secret"]
    assert server.failure is None


def test_a_follower_judges_who_restores_by_his_certificate(tmp_path: Path) -> None:
    """The leader sees that of the follower."""
    known = "".join(
        f'[certificates.c{number}]\nname = "{name}"\naccess = "admin"\ntables = ["{tables}"]\n'
        for number, (name, tables) in enumerate({**dict.fromkeys(pki.LOCAL, "*"), "tenant": "mine"}.items())
    )
    files, config = pki.Files(tmp_path), RaftClusterConfig("rights", free_endpoints(2), enable_ssl=True)
    security = SecurityConfig(files.node(client_certificates=True), files.tokens(known), files.secret())
    servers = [marble.create_raft_server(data_dir=tmp_path / f"{n}", node_id=n, security=security) for n in (1, 2)]
    with contextlib.ExitStack() as stack:
        for each in servers:
            each.initialize(config)
            each.start()
            stack.enter_context(each)
        follower = follower_of(servers)
        mine, theirs = (follower.database.create_table(name, SCHEMA, ["id"]).info.id for name in ("mine", "theirs"))
        client = stack.enter_context(pki.client("first", names=("tenant",)).client(follower.endpoint))

        def restore(name: str, table: int) -> bytes:
            body = struct.pack("<Q", table) + row(1) if name == "restore_rows" else json.dumps({"id": table}).encode()
            return act(client, name, body, WAIT_S)

        for name in ("begin_restore", "restore_rows", "end_restore"):
            restore(name, mine)
            with pytest.raises(ForbiddenError, match="admin access to table 'theirs'"):
                restore(name, theirs)
        assert [follower.database.table(name).count_rows() for name in ("mine", "theirs")] == [1, 0]


def test_he_neither_holds_them_nor_reads_what_others_hold(server: marble.RaftServer, db: marble.Database) -> None:
    both = db.tables()
    with marble.connect(f"grpc://{server.endpoint}", token=TENANT) as tenant, contextlib.ExitStack() as query:
        read = tenant._router.cluster.hold(both, query, None)
        assert [[*hold.views] for hold in server.backend.node.held_views._groups[0].values()] == [["mine"]]
        db._router.cluster.hold(both, query, None)
        with pytest.raises(ForbiddenError):
            read(db.table("theirs").info, ScanRequest())


def test_a_wait_for_a_lease_needs_the_right_to_write_and_seconds(
    server: marble.RaftServer, db: marble.Database, caplog: pytest.LogCaptureFixture
) -> None:
    def ask(calls: Calls, **fields: object) -> tuple[int, int, bytes]:
        body = json.dumps({"name": "held", "free_s": 60, "wait_s": 0.01} | fields).encode()
        calls.send(1, AWAIT_LEASE, 0, body + bytes(-len(body) % 8))
        return calls.answer()

    with db.lease("held", ttl_s=600), calls_of(server, TENANT) as calls:
        for field in ("name", "free_s", "wait_s", "waited_s", "other"):
            optional = field == "waited_s"  # Null stands for a missing value.
            for wrong in (-1, True, [], float("nan"), *([] if optional else [None])):
                _, outcome, why = ask(calls, **{field: wrong})
                assert (outcome, b"await_lease" in why) == (FAILED, True), why
        assert ask(calls, waited_s=10**300) == (0, 0, b"")
        assert ask(calls, name="free") == (1, 0, b"")
    with marble.connect(f"grpc://{server.endpoint}", token=READER) as reader:
        with pytest.raises(ForbiddenError, match="needs write access"):
            reader._router.cluster._call_streams.at(server.endpoint).await_lease(0, b"{}").result(WAIT_S)
        assert "this call needs write access" in caplog.text
        with pytest.raises(ForbiddenError):
            reader.lease("held").__enter__()
