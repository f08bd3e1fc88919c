"""A client that runs for long, while certificates and the CA of its cluster are replaced."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from server.cluster import eventually, free_endpoints
from transport.pki import Files, authority

import marble
from marble.commands.certs import issue
from marble.config import RaftClusterConfig, SecurityConfig
from marble.server.server import RaftServer
from marble.transport.security.credentials import credentials_for

NAMES = ("127.0.0.1",)


@pytest.fixture
def files(tmp_path: Path) -> Files:
    (tmp_path / "files").mkdir()
    return Files(tmp_path / "files")


@pytest.fixture
def server(tmp_path: Path, files: Files) -> Iterator[RaftServer]:
    """A node that wants certificates of its clients."""
    server = marble.create_raft_server(
        data_dir=tmp_path / "node", node_id=1, security=SecurityConfig(files.node(client_certificates=True))
    )
    server.initialize(RaftClusterConfig("renewed", free_endpoints(1), enable_ssl=True))
    server.start()
    yield server
    server.stop()


def test_a_client_goes_on_when_ca_and_certificates_are_others(
    server: RaftServer, files: Files, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "client").mkdir()
    mine = Files(tmp_path / "client")
    ca = mine.put("ca.pem", authority("first")[0])
    certificate, key = mine.pair("client", issue(authority("first"), ("someone",), serves=False))
    url = f"grpc+tls://{server.endpoint}"
    with marble.connect(url, tls_ca=ca, tls_cert=certificate, tls_key=key) as db:
        assert db.tables() == []
        # Half of what changes together is not taken.
        mine.put("client.pem", issue(authority("second"), ("someone",), serves=False)[0])
        assert db.tables() == []
        assert any("the CA, certificate and key stay as they were" in message for message in caplog.messages)
        before = server.get_cluster_status()["metrics"].get("security_reloads", 0)
        files.node(by="second", client_certificates=True)
        eventually(
            lambda: server.get_cluster_status()["metrics"].get("security_reloads", 0) > before, "the node to read them"
        )
        mine.put("ca.pem", authority("second")[0])
        mine.pair("client", issue(authority("second"), ("someone",), serves=False))
        assert db.tables() == []
        # A connection that breaks is made anew with them.
        db._router.cluster._clients.renew(server.endpoint)  # type: ignore[attr-defined]
        assert db.tables() == []


@pytest.mark.parametrize(("begins_days", "ended"), [(-10, True), (0, False)])
def test_a_client_is_told_that_its_certificate_has_ended(
    files: Files, caplog: pytest.LogCaptureFixture, begins_days: int, ended: bool
) -> None:
    pair = issue(authority("first"), ("someone",), serves=False, days=1, begins_days=begins_days)
    certificate, key = files.pair("client", pair)
    credentials_for("grpc+tls://127.0.0.1:1", tls_cert=certificate, tls_key=key)
    assert (f"the certificate {certificate} ended at" in caplog.text) == ended
