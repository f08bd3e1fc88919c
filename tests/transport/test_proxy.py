"""Nodes are called directly: a proxy that the environment names is for the outside world, and knows none of them."""

from __future__ import annotations

import socket
from collections.abc import Callable

import pyarrow.flight as fl
import pytest

from marble._core.raft import ENTRY_SCHEMA
from marble.commands import doctor
from marble.transport.link.peer_stream import FlightStream
from marble.transport.security.files import PLAIN
from marble.transport.wire.calls import connect

DEADLINE_S = 30.0


class Echo(fl.FlightServerBase):
    """Ends every exchange at once, and answers every action."""

    def do_exchange(self, context: object, descriptor: object, reader: object, writer: object) -> None:
        """Nothing is to be said."""

    def do_action(self, context: object, action: object) -> list[bytes]:
        return [b"here"]


def _open_stream(endpoint: str) -> None:
    stream = FlightStream(PLAIN, endpoint, ENTRY_SCHEMA, connect_timeout_s=1.0, silent_peer_s=1.0)
    try:
        assert stream.answer() is None
    finally:
        stream.close()


def _act(client: fl.FlightClient) -> None:
    with client:
        (answer,) = client.do_action("x", fl.FlightCallOptions(timeout=DEADLINE_S))
        assert answer.body.to_pybytes() == b"here"


@pytest.mark.parametrize(
    "call",
    [
        _open_stream,
        lambda endpoint: _act(connect(endpoint)),
        lambda endpoint: _act(doctor._client(endpoint, False, doctor.ClientCredentials())),
    ],
    ids=["node", "client", "doctor"],
)
def test_no_call_goes_to_a_proxy(monkeypatch: pytest.MonkeyPatch, call: Callable[[str], None]) -> None:
    with Echo("grpc://127.0.0.1:0") as server, socket.create_server(("127.0.0.1", 0)) as proxy:
        for name in ("http_proxy", "https_proxy", "grpc_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.getsockname()[1]}")
        for name in ("no_proxy", "no_grpc_proxy"):
            monkeypatch.delenv(name, raising=False)
        proxy.settimeout(0.0)
        call(f"127.0.0.1:{server.port}")
        with pytest.raises(BlockingIOError):
            proxy.accept()
