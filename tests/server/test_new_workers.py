"""A new worker that cannot take part harms no cluster: it neither starts a second one, nor gets a vote."""

from __future__ import annotations

import asyncio
import socketserver
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from server.cluster import SCHEMA, WAIT_S, free_endpoints, refused
from transport import pki

import marble
from marble.client.admin import ClusterAdmin
from marble.client.client import ClusterClient
from marble.commands.cli import main
from marble.config import parse_endpoint
from marble.server.running_cluster import ANSWER_S
from marble.server.worker_node import WorkerNode


class Workers:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.places = free_endpoints(3)

    def serve(
        self, node: int, first: int | None, tls: dict[str, Any] | None = None, secret: str = "", name: str = "new"
    ) -> marble.Database:
        files = pki.Files(self.directory / str(node))
        files.directory.mkdir(exist_ok=True)
        config = marble.RaftClusterConfig(name, self.places, enable_ssl=tls is not None)
        proof = files.secret(secret or "s") if secret or tls is not None else None
        security = marble.SecurityConfig(None if tls is None else files.node(**tls), secret_file=proof)
        return marble.serve(config, files.directory, node=node, first=first, security=security)

    def voters(self) -> tuple[int, ...]:
        with ClusterAdmin(f"grpc://{self.places[0]}") as admin:
            return admin.members().members.voters


@pytest.fixture
def workers(tmp_path: Path) -> Workers:
    return Workers(tmp_path)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(
    ("running", "new"), [({}, {"by": "second"}), ({}, None), (None, {})], ids=["another CA", "no TLS", "only its TLS"]
)
def test_who_fails_at_tls_starts_no_cluster(workers: Workers, running: Any, new: Any) -> None:
    with workers.serve(1, 1, running) as db:
        db.create_table("t", SCHEMA, ["id"])
        for first in (None, 2):
            with pytest.raises(marble.UsageError, match="new node 2 cannot ask node 1"), workers.serve(2, first, new):
                pass
        with workers.serve(2, 2, running) as mended:
            assert [info.name for info in mended.tables()] == ["t"]


def test_a_busy_node_is_waited_for(workers: Workers, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = ClusterClient.ask_one

    def ask_busy(client: ClusterClient, endpoint: str, name: str, body: bytes, timeout_s: float | None = None) -> Any:
        if timeout_s is not None and timeout_s <= ANSWER_S:
            raise marble.UnavailableError("no answer in time")
        return ask(client, endpoint, name, body, timeout_s)

    monkeypatch.setattr(ClusterClient, "ask_one", ask_busy)
    with workers.serve(1, 1) as db:
        db.create_table("t", SCHEMA, ["id"])
        with workers.serve(2, 2):
            assert workers.voters() == (1, 2)


def test_a_proxy_without_its_node_is_no_cluster(workers: Workers) -> None:
    class Proxy(socketserver.TCPServer):
        allow_reuse_address = True

    with Proxy(parse_endpoint(workers.places[1]), socketserver.BaseRequestHandler) as proxy, ExitStack() as stack:
        thread = threading.Thread(target=proxy.serve_forever, name="proxy")
        thread.start()
        stack.callback(thread.join, WAIT_S)
        stack.callback(proxy.shutdown)
        with workers.serve(1, 1):
            assert workers.voters() == (1,)


@pytest.mark.parametrize(("wrong", "words"), [({"secret": "t"}, "secret is wrong"), ({"name": "odd"}, "cluster 'odd'")])
def test_who_refuses_the_leader_gets_no_vote(workers: Workers, wrong: dict[str, Any], words: str) -> None:
    secret = "s" if "secret" in wrong else ""
    with workers.serve(1, 1, secret=secret), workers.serve(2, 1, secret=secret):
        with pytest.raises(marble.UsageError, match=words), workers.serve(3, 1, **wrong):
            pass
        assert workers.voters() == (1, 2)


def test_who_was_cancelled_does_not_join(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    config, asks, is_member = marble.RaftClusterConfig("new", workers.places), threading.Event(), WorkerNode._is_member
    monkeypatch.setattr(WorkerNode, "_is_member", lambda *given: asks.set() or is_member(*given))

    async def give_up() -> None:
        task = asyncio.ensure_future(marble.aio.serve(config, workers.directory, node=2, first=1))
        assert await asyncio.to_thread(asks.wait, WAIT_S)
        task.cancel()
        await asyncio.wait([task])

    before = {*threading.enumerate()}
    asyncio.run(give_up())
    [opening] = [each for each in {*threading.enumerate()} - before if each.name.startswith("marble-aio")]
    with marble.serve(config, workers.directory, node=1, first=1):
        opening.join(WAIT_S)
        assert "the caller was cancelled" in caplog.text
        assert workers.voters() == (1,)


def test_the_doctor_knows_that_a_real_node_wants_a_certificate(
    workers: Workers, capsys: pytest.CaptureFixture[str]
) -> None:
    with workers.serve(1, 1, {"client_certificates": True}):
        assert main(["doctor", f"grpc+tls://{workers.places[0]}", "--ca", str(workers.directory / "1/ca.pem")])
    assert "wants a certificate of its clients" in capsys.readouterr().out


def test_a_node_that_waits_to_be_added_says_so_in_place_of_waiting_for_a_leader(make_cluster: Any) -> None:
    cluster = make_cluster(1)
    cluster.join_node(2)
    with refused(marble.UnavailableError, "node 2 waits to be added"):
        cluster.act(2, "members")


def test_a_refusal_counts_also_if_its_node_is_gone_afterwards(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise marble.UnauthenticatedError("the token is wrong")

    monkeypatch.setattr(ClusterClient, "ask_one", refuse)
    with pytest.raises(marble.UnauthenticatedError, match="new node 1 cannot ask"), workers.serve(1, 1):
        pass
