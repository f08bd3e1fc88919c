"""Both ends of an encrypted socket renew their key while a stream goes on (RFC 8446, 5.5)."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow.flight as fl
import pytest
from transport.pki import DEADLINE_S, client
from transport.test_greetings import Echo, node_at, program_at

RECORDS_PER_KEY = 1 << 16
KEY_UPDATE_BYTES = 22
"""The size of an encrypted KeyUpdate: 5 bytes, the content type and the tag. Any frame of marble's makes a longer record."""


def pass_records(source: socket.socket, target: socket.socket) -> list[int]:
    """Relay TLS records until `source` ends. Returns how many there were under each key."""
    counts = [0]
    with contextlib.suppress(ConnectionError), source.makefile("rb") as incoming:
        while head := incoming.read(5):
            body = incoming.read(int.from_bytes(head[3:]))
            if len(body) == KEY_UPDATE_BYTES:
                counts.append(0)
            else:
                counts[-1] += 1
            target.sendall(head + body)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
    return counts


def ticket_of(endpoint: str) -> dict[str, str]:
    """The name and key that the node at `endpoint` gives to a client."""
    with client().client(endpoint) as made:
        (end,) = made.do_action(fl.Action("peer", b""))
        (answer,) = made.do_action(fl.Action("marble.sockets", end.body))
    data, texts = answer.body.to_pybytes(), []
    while data:
        end = 4 + int.from_bytes(data[:4], "little")
        texts.append(data[4:end].decode())
        data = data[end:]
    offer = dict(zip(texts[::2], texts[1::2], strict=True))
    return {"name": offer["name"], "key": offer["key"]}


@pytest.mark.slow
def test_no_key_seals_more_than_its_share_of_records(monkeypatch: Any) -> None:
    offer = Echo.do_action

    def do_action(self: Echo, context: Any, action: fl.Action) -> Iterator[bytes]:
        return iter([context.peer().encode()]) if action.type == "peer" else offer(self, context, action)

    def relay(near: socket.socket) -> list[list[int]]:
        with socket.create_connection(address, DEADLINE_S) as far, ThreadPoolExecutor(2) as pool:
            return list(pool.map(pass_records, (near, far), (far, near)))

    def send() -> None:
        for number in range(count):
            writer.write_metadata(b"%d" % number)

    monkeypatch.setattr(Echo, "do_action", do_action)
    count = RECORDS_PER_KEY + 1000
    with (
        node_at("127.0.0.1:0", "tcp", True) as (endpoint, address),
        program_at(("127.0.0.1", 0), relay) as ((_, port), records),
        # It sends the client to the node's socket by way of the relay.
        Echo("grpc+tls://127.0.0.1:0", tcp=str(port), tls="1", **ticket_of(endpoint)) as front,
    ):
        with client().client(front.endpoint) as made, ThreadPoolExecutor(1) as pool:
            writer, reader = made.do_exchange(fl.FlightDescriptor.for_command(b""))
            sent = pool.submit(send)
            for number in range(count):
                assert reader.read_chunk().app_metadata == b"%d" % number
            sent.result()
            writer.close()
        for first, second in records.result(DEADLINE_S):
            assert RECORDS_PER_KEY <= first <= RECORDS_PER_KEY + 10  # The handshake has records, too.
            assert second >= 1000
