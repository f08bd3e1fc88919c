"""The threads that open replication streams."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import pytest
from logstore.test_concurrent_writes import WAIT_S, open_log

from marble.node import replication
from marble.node.replication import NodeReplication
from marble.transport.link.peer_stream import FlightStream
from marble.transport.wire.codec import Codec


class Faulty:
    """A transport that fails as nobody thought of, the first time."""

    codec = Codec("test", 1, 1 << 20)

    def __init__(self) -> None:
        self.asked = 0
        self.again = threading.Event()

    def open_replication(self, peer: int) -> FlightStream | None:
        self.asked += 1
        if self.asked == 1:
            raise ZeroDivisionError
        self.again.set()
        return None


def test_a_fault_of_ours_costs_no_peer_its_stream_for_good(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "RETRY_S", 0.001)
    transport, engine = Faulty(), Any
    streams = NodeReplication(transport, 1, open_log(tmp_path), engine)
    streams.lead([(0, [2])])
    try:
        assert transport.again.wait(WAIT_S)
    finally:
        streams.stop(WAIT_S)


class Unwilling:
    """A transport whose streams end at once."""

    codec = Faulty.codec

    def __init__(self) -> None:
        self.asked = threading.Semaphore(0)

    def open_replication(self, peer: int) -> None:
        self.asked.release()


def test_who_leads_again_opens_its_streams_without_a_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "RETRY_S", 3600.0)
    transport, engine = Unwilling(), Any
    streams = NodeReplication(transport, 1, open_log(tmp_path), engine)
    try:
        for _ in range(3):
            streams.lead([(0, [2])])
            assert all(transport.asked.acquire(timeout=WAIT_S) for _lane in ("entries", "questions"))
            streams.lead([])
    finally:
        streams.stop(WAIT_S)
