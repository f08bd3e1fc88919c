"""Appends that have come while a follower was busy share its next sync, on every kind of socket."""

from __future__ import annotations

import contextlib
import random
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from logstore.test_concurrent_writes import WAIT_S, command, numbers, open_log
from transport.pki import LOCAL, authority, client

from marble._core.apply import Applier
from marble._core.node import Channel, Replicators
from marble._core.raft import build_entries, entry_span
from marble.commands.certs import issue
from marble.raft.config import RaftConfig
from marble.raft.messages import Message, MessageKind
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN
from marble.transport.wire.codec import Codec, Envelope

LEADER, FOLLOWER = Codec("arrivals", 1, 1 << 20), Codec("arrivals", 2, 1 << 20)
GROUPS = range(3)

Place = tuple[int, int]
"""A group, and an index."""


class Follower(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    """Reads its stream once it may, and notes what is left to its engine."""

    def __init__(self, path: Path, limits: ServerLimits, tls: bool) -> None:
        certificates = [issue(authority(), LOCAL, serves=True)] if tls else None
        super().__init__(limits.location("127.0.0.1:0", tls=tls), tls_certificates=certificates)
        self.credentials = client() if tls else PLAIN
        self.may_read = threading.Event()
        self.left: list[Place] = []
        self.log = open_log(path)
        self.replicators = Replicators(2, self.log.appender, self)
        for group in GROUPS:
            replicator = self.replicators.get(group)
            replicator.open(RaftConfig(2, 10, 1, random=random.Random(1)), 1, 1)
            replicator.follow(1, 1)
            replicator.start(None, Applier())

    def lane_of(self, group: int) -> int:
        return 0

    def notifier(self, group: int) -> Any:
        return lambda: None

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        writer.write_metadata(b"here")
        assert self.may_read.wait(WAIT_S)
        self.replicators.serve(1, None, FOLLOWER, reader, writer)

    def receive(self, sender: int, messages: Sequence[tuple[Any, pa.RecordBatch]]) -> None:
        self.left += [(rows["group"][0].as_py(), rows["index"][0].as_py()) for _, rows in messages]


@pytest.fixture(params=["tcp", "auto", "tls"])
def follower(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Follower]:
    tls = request.param == "tls"
    limits = ServerLimits(1 << 20, sockets="auto" if tls else request.param)
    made = Follower(tmp_path, limits, tls)
    yield made
    made.shutdown()
    limits.close()
    made.log.close()


def append(group: int, index: int, term: int = 1) -> pa.Buffer:
    rows = build_entries(group, index, term, [command(index)])
    before = min(1, index - 1)
    message = Message(MessageKind.APPEND_ENTRIES, 1, 2, term, index - 1, before, entries=entry_span(rows))
    (packet,) = LEADER.encode(2, [Envelope(group, message, rows)], batch_bytes_min=1 << 20)
    return pa.py_buffer(packet.metadata)


def answers_to(follower: Follower, appends: Sequence[pa.Buffer]) -> list[Place]:
    """All are there before it reads the first."""
    answers = []
    with follower.credentials.client(f"127.0.0.1:{follower.port}") as connection:
        writer, reader = connection.do_exchange(fl.FlightDescriptor.for_command(b"entries"))
        reader.read_chunk()
        for each in appends:
            writer.write_metadata(each)
        writer.done_writing()
        follower.may_read.set()
        with contextlib.suppress(StopIteration):
            while True:
                answers += LEADER.decode(2, reader.read_chunk().app_metadata.to_pybytes(), None)
        writer.close()
    return [(answer.group, answer.message.log_index) for answer in answers]


def test_what_has_come_is_synced_together(follower: Follower) -> None:
    places = [(group, index) for index in range(1, 11) for group in GROUPS]
    assert sorted(answers_to(follower, [append(*place) for place in places])) == sorted(places)
    assert follower.log.appender.take_syncs()[0] <= 3
    assert not follower.left
    follower.log.sync()
    follower.log.roll()
    assert [numbers(follower.log, group, 1, 11) for group in GROUPS] == [list(range(1, 11))] * len(GROUPS)


def test_nothing_passes_what_the_engine_has_to_see(follower: Follower) -> None:
    appends = [append(0, 1), append(1, 1), append(0, 2, term=2), append(0, 2), append(1, 2)]
    assert sorted(answers_to(follower, appends)) == [(0, 1), (1, 1), (1, 2)]
    assert follower.left == [(0, 2), (0, 2)]


def test_a_snapshot_is_not_acknowledged_on_the_stream_of_the_previous_leader(follower: Follower) -> None:
    replicator, on_stream = follower.replicators.get(0), []
    head = dict.fromkeys(("group", "flags", "priority", "log_index", "log_term", "commit", "reject_hint", "context"), 0)
    stream = Channel(lambda head, rows: on_stream.append(head))
    assert follower.replicators.deliver(1, head | {"kind": MessageKind.APPEND_ENTRIES, "term": 1}, None, stream)
    on_stream.clear()
    replicator.follow(2, 3)
    replicator.term_persisted(2)
    replicator.on_snapshot(9, 2)
    replicator.log.snapshot_persisted(9)
    follower.replicators.flush([replicator])
    assert [fields[:4] for fields in replicator.take_messages()] == [(MessageKind.APPEND_ENTRIES_RESPONSE, 3, 2, 9)]
    assert not on_stream
