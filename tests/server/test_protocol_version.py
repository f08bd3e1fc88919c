"""A node and a peer or client of another protocol version refuse each other, and nothing changes on disk."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

import pyarrow.flight as fl
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, rows

import marble
from marble.errors import MarbleError, UsageError
from marble.node.node import Node
from marble.transport.link.handshake import Handshake
from marble.transport.port.flight import FlightTransport
from marble.transport.wire import calls
from marble.transport.wire.codec import HELLO_VERSION


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    """One node with the rows 0 to 2 in table `t`."""
    cluster = make_cluster(1)
    cluster.servers[1].database.create_table("t", SCHEMA, ["id"]).write(rows(0, 3))
    return cluster


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect(f"grpc://{cluster.config.endpoints[1]}", timeout_s=WAIT_S)


def stored(cluster: Cluster) -> dict[str, Any]:
    """The end of the node's log, and its other files. The log's own files also change when it preallocates space."""
    directory = cluster.directory / "1"
    files = {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}
    assert "identity.json" in files
    status = cluster.servers[1].get_cluster_status()
    return files | {name: status[name] for name in ("term", "last_index")}


@pytest.mark.parametrize("version", [HELLO_VERSION - 1, HELLO_VERSION + 1])
def test_a_peer_is_refused(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, version: int) -> None:
    before, hello = stored(cluster), Handshake.hello

    def other_hello(*arguments: Any) -> bytes:
        made = hello(*arguments)
        return made[:4] + struct.pack("<H", version) + made[6:]

    peer = FlightTransport("127.0.0.1:0", "test", 2)
    peer._handshake.incarnations.incarnation = 22  # type: ignore[misc]
    peer.start(lambda envelopes: None)
    try:
        with monkeypatch.context() as other:
            other.setattr(Handshake, "hello", other_hello)
            with pytest.raises(
                MarbleError, match=rf"version {version} .* speaks {HELLO_VERSION}: stop all nodes, upgrade"
            ):
                peer.identify(cluster.config.endpoints[1])
        assert stored(cluster) == before
        assert peer.identify(cluster.config.endpoints[1]) == 1
        assert stored(cluster) != before, "a peer of the same version is recorded"
    finally:
        peer.stop(WAIT_S)


@pytest.mark.parametrize("version", [HELLO_VERSION - 1, HELLO_VERSION + 1])
def test_a_client_is_refused(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, version: int) -> None:
    before = stored(cluster)
    refusal = rf"client speaks version {version} .* node speaks version {HELLO_VERSION}: stop all nodes, upgrade"
    with connect(cluster) as db:
        info = db.tables()[0]
    monkeypatch.setattr(calls, "_OWN_VERSION", (b"marble-protocol", b"%d" % version))
    with connect(cluster) as db:
        for call in (
            db.tables,
            lambda: db.table("t"),
            lambda: db.create_table("other", SCHEMA, ["id"]),
            lambda: marble.Table(db._router, info).write(rows(3, 4)),
        ):
            with pytest.raises(UsageError, match=refusal):
                call()
    assert stored(cluster) == before


def test_a_client_refuses_a_node_that_reports_no_version(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    before, status_of = stored(cluster), Node._status

    def without_version(*arguments: Any, **more: Any) -> dict[str, Any]:
        status = status_of(*arguments, **more)
        del status["protocol_version"]
        return status

    monkeypatch.setattr(Node, "_status", without_version)
    with connect(cluster) as db:
        for call in (lambda: db.create_table("other", SCHEMA, ["id"]), lambda: db.table("t").write(rows(3, 4))):
            with pytest.raises(
                UsageError, match=rf"client speaks version {HELLO_VERSION} .* node speaks version 1: stop"
            ):
                call()
    assert stored(cluster) == before


def test_a_plain_flight_client_needs_no_version(cluster: Cluster) -> None:
    with fl.connect(f"grpc://{cluster.config.endpoints[1]}") as client:
        writer, acks = client.do_put(fl.FlightDescriptor.for_path("t"), SCHEMA)
        with writer:
            writer.write_batch(rows(3, 4))
            assert acks.read() is not None
        assert client.do_get(fl.Ticket(b"t")).read_all()["id"].to_pylist() == [0, 1, 2, 3]
