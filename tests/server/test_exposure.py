"""No port is opened to other machines without TLS and authentication, unless the network is declared trusted."""

from __future__ import annotations

import asyncio
import json
import select
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from machine import machine_lacks
from process.netns import NamespacesForbidden, network
from server.cluster import WAIT_S, free_endpoints
from transport.pki import Files, authority

import marble
import marble.aio
from marble.commands.certs import issue
from marble.config import RaftClusterConfig, SecurityConfig, parse_endpoint
from marble.errors import UsageError
from marble.transport.security import exposure
from marble.transport.security.exposure import CLIENT_AUTHENTICATION, PEER_AUTHENTICATION, TLS, Callers
from marble.transport.security.files import OPEN, read_security

REFUSAL = r"refusing to listen on .* without TLS .*marble init.*trusted_network = true"
TOKEN = "0123456789abcdef"
TOKENS = f'[tokens.a]\ntoken = "{TOKEN}"\naccess = "admin"\n'


@pytest.mark.parametrize(
    ("has", "missing"),
    [
        ("", [TLS, PEER_AUTHENTICATION, CLIENT_AUTHENTICATION]),
        ("tls", [PEER_AUTHENTICATION, CLIENT_AUTHENTICATION]),
        ("tls secret", [CLIENT_AUTHENTICATION]),
        ("secret tokens", [TLS]),
        ("tls certificates tokens", [PEER_AUTHENTICATION]),  # A client with few rights could act as a node.
        ("tls secret tokens", []),
        ("tls certificates", []),
        ("tls certificates names tokens", []),
    ],
)
def test_the_refusal_names_what_is_missing(tmp_path: Path, has: str, missing: list[str]) -> None:
    files = Files(tmp_path)
    tls = files.node(client_certificates="certificates" in has, peer_names=["n*"] * ("names" in has))
    security = read_security(
        SecurityConfig(
            tls if "tls" in has else None,
            files.tokens(TOKENS) if "tokens" in has else None,
            files.secret() if "secret" in has else None,
        )
    )
    assert list(exposure.check_exposure("0.0.0.0:1", security, Callers.ALL, trusted_network=True).missing) == missing
    if missing:
        with pytest.raises(UsageError) as refusal:
            exposure.check_exposure("0.0.0.0:1", security, Callers.ALL, trusted_network=False)
        assert f"without {', '.join(missing)}. " in str(refusal.value)
        return
    port = exposure.check_exposure("0.0.0.0:1", security, Callers.ALL, trusted_network=False)
    if "certificates" in has:
        exposure.check_without_limits(port, security, Callers.ALL, "")
    else:
        with pytest.raises(UsageError, match="client_certificates = true"):
            exposure.check_without_limits(port, security, Callers.ALL, "")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1.2.3", "localhost", "[::1]", "[::ffff:127.0.0.1]"])
def test_loopback_needs_nothing(host: str) -> None:
    assert exposure.check_exposure(f"{host}:1", OPEN, Callers.ALL, trusted_network=False).loopback


@pytest.mark.parametrize("host", ["0.0.0.0", "0", "[::]", "[::ffff:0.0.0.0]", "192.0.2.1", "127.example"])
def test_any_other_address_of_a_host_counts(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.getaddrinfo

    def resolve(name: str, *more: Any, **options: Any) -> Any:
        addresses = ["127.0.0.1", "192.0.2.1"] if name == "127.example" else [name]
        return [each for address in addresses for each in real(address, *more, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with pytest.raises(UsageError, match=REFUSAL):
        exposure.check_exposure(f"{host}:1", OPEN, Callers.ALL, trusted_network=False)


def start_server(path: Path, listen: str = "127.0.0.1:0", **options: Any) -> None:
    transport = marble.create_arrow_flight_transport(listen)
    with marble.create_raft_server(transport, data_dir=path, node_id=1, **options) as server:
        server.initialize(RaftClusterConfig("c", free_endpoints(1)))
        server.start()


async def serve_on_a_loop(path: Path) -> None:
    await marble.aio.serve(RaftClusterConfig("c", ["0.0.0.0:5001"]), path)


STARTS: dict[str, Callable[[Path], object]] = {
    "server": lambda path: start_server(path, "0.0.0.0:0"),
    "its HTTP port": lambda path: start_server(path, http="0.0.0.0:0"),
    "serve": lambda path: marble.serve(RaftClusterConfig("c", ["0.0.0.0:5001"]), path),
    "aio.serve": lambda path: asyncio.run(serve_on_a_loop(path)),
    "open": lambda path: marble.open(path, http="[::]:0"),
    "transport": lambda path: marble.create_arrow_flight_transport("0.0.0.0:0").start(),
}


@pytest.mark.parametrize("start", STARTS.values(), ids=STARTS.keys())
def test_every_entry_point_refuses(tmp_path: Path, start: Callable[[Path], object]) -> None:
    for _ in range(2):  # The first attempt leaves nothing locked.
        with pytest.raises(UsageError, match=REFUSAL):
            start(tmp_path)


def test_only_true_declares_a_network_trusted(tmp_path: Path) -> None:
    for make in (
        lambda: RaftClusterConfig("c", ["h:1"], trusted_network="false"),
        lambda: marble.open(tmp_path, trusted_network="false"),
        lambda: marble.create_arrow_flight_transport("h:1", trusted_network="false"),
    ):
        with pytest.raises(UsageError, match="trusted_network must be true or false"):
            make()


def test_a_transport_with_security_of_its_own_is_not_given_to_a_server(tmp_path: Path) -> None:
    security = SecurityConfig(secret_file=Files(tmp_path).secret())
    transport = marble.create_arrow_flight_transport("127.0.0.1:0", security=security)
    with marble.create_raft_server(transport, data_dir=tmp_path / "node", node_id=1) as server:
        server.initialize(RaftClusterConfig("c", free_endpoints(1)))
        with pytest.raises(UsageError, match="pass it to create_raft_server"):
            server.start()


IN_A_NETWORK = """
import sys
import marble
from marble.commands.cli import main
from marble.config import SecurityConfig, TlsConfig

address = sys.argv[1]
with marble.serve(marble.RaftClusterConfig("c", [f"{address}:5001"], trusted_network=True), http="0.0.0.0:9001") as db:
    db.tables()
    assert main(["doctor", f"{address}:5001"]) == 0
marble.open("db", http=f"{address}:0", trusted_network=True).close()
with marble.create_arrow_flight_transport(f"{address}:0", trusted_network=True) as alone:
    alone.start()
main(["certs", ".", "--node", address])
security = SecurityConfig(TlsConfig(f"{address}.pem", f"{address}.key", "ca.pem"), secret_file="cluster.secret")
one, two = (marble.create_arrow_flight_transport(f"{address}:{port}", security=security) for port in (7001, 7002))
with one, two:
    one.start()
    two.start()
    one.connect_to_peer(two.endpoint)
"""


def test_in_a_trusted_network_all_start_and_the_doctor_warns(tmp_path: Path) -> None:
    try:
        with network(["one"]) as net:
            host = net.hosts["one"]
            command = host.command("env", "-C", str(tmp_path), sys.executable, "-P", "-c", IN_A_NETWORK, host.address)
            said = " ".join(subprocess.check_output(command, text=True, timeout=WAIT_S).split())
    except NamespacesForbidden as error:
        machine_lacks(error)
    assert f"it listens on {host.address}:5001 without {TLS}, {PEER_AUTHENTICATION}, {CLIENT_AUTHENTICATION}" in said
    assert f"it listens on 0.0.0.0:9001 without {TLS}, {CLIENT_AUTHENTICATION}: it is open to the network" in said


@pytest.fixture(scope="module", params=["certificates", "certificates and tokens"])
def certified(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, bool]]:
    """The page of a node that demands client certificates, and whether the node has a tokens file."""
    files, has_tokens = Files(tmp_path_factory.mktemp("certified")), "tokens" in request.param
    named = '[certificates.board]\nname = "board"\naccess = "read"\ntables = ["t"]\n'
    tokens = files.tokens(TOKENS + named) if has_tokens else None
    security = SecurityConfig(files.node(client_certificates=True), tokens, files.secret())
    with marble.create_raft_server(data_dir=files.directory / "node", security=security, http="127.0.0.1:0") as server:
        server.initialize(RaftClusterConfig("c", free_endpoints(1), enable_ssl=True))
        server.start()
        server.wait_for_leader(WAIT_S)
        for name in ("t", "u"):
            server.database.create_table(name, pa.schema({"id": pa.int64()}), ["id"]).write({"id": 424242})
        assert server.page_url is not None
        yield server.page_url, has_tokens


def get(url: str, certificate: tuple[Path, Path] | None = None, token: str = "") -> tuple[int, bytes]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=authority()[0].decode())
    if certificate is not None:
        context.load_cert_chain(*certificate)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        with opener.open(urllib.request.Request(url, headers=headers), timeout=WAIT_S) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def test_without_a_certificate_the_http_port_tells_only_health(certified: tuple[str, bool], tmp_path: Path) -> None:
    url, _ = certified
    plain = url.replace("https://", "http://")
    assert get(f"{plain}healthz")[0] == get(f"{url}healthz")[0] == 200
    for path in ("api/rows?table=t", "api/tables", "api/partitions?table=t", "api/query", "api/status", "metrics"):
        for token in ("", TOKEN):
            assert (get(plain + path, token=token)[0], get(url + path, token=token)[0]) == (403, 401), path
    foreign = Files(tmp_path).pair("foreign", issue(authority("other"), ["board"], serves=False))
    with pytest.raises(OSError):  # noqa: PT011  (the handshake fails, in one of several ways)
        get(f"{url}api/rows?table=t", foreign)


def test_an_unfinished_handshake_does_not_block_health(certified: tuple[str, bool]) -> None:
    url, _ = certified
    with socket.create_connection(parse_endpoint(url.removeprefix("https://").rstrip("/")), WAIT_S) as stalled:
        stalled.sendall(b"\x16")
        assert get(f"{url}healthz")[0] == 200
        assert select.select([stalled], [], [], 0)[0] == [], "health was answered while this one is still open"


def test_a_certificate_has_the_same_rights_over_https(certified: tuple[str, bool], tmp_path: Path) -> None:
    url, has_tokens = certified
    board, unknown = (Files(tmp_path).pair(name, issue(authority(), [name], serves=False)) for name in ("board", "x"))
    assert json.loads(get(f"{url}api/rows?table=t", board)[1])["rows"] == [["424242"]]
    assert get(f"{url}api/rows?table=u", board)[0] == (400 if has_tokens else 200)
    assert get(f"{url}api/rows?table=u", unknown)[0] == (401 if has_tokens else 200)
    assert get(f"{url}api/rows?table=u", unknown, TOKEN)[0] == 200
