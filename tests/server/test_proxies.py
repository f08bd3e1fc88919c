"""Nodes behind nginx: with the manual's configuration all works, and what nginx refuses is told at once, with its cause."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from machine import machine_lacks
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, free_endpoints, rows
from transport.pki import LOCAL, Files, authority

import marble
from marble.commands.certs import issue
from marble.commands.doctor import examine
from marble.errors import ForbiddenError, OutcomeUnknownError, UnavailableError

MANUAL = Path(__file__).resolve().parents[2] / "docs/deploy/proxies.md"

Nginx = Callable[[str], None]


@pytest.fixture
def nginx(tmp_path: Path) -> Iterator[Nginx]:
    """Starts one with these servers."""
    program = shutil.which("nginx", path="/usr/sbin:/usr/bin")
    if program is None:
        machine_lacks("there is no nginx")
    began: list[subprocess.Popen[bytes]] = []

    def start(servers: str) -> None:
        (tmp_path / "nginx.conf").write_text(
            f"daemon off; pid {tmp_path}/nginx.pid; error_log {tmp_path}/error.log; events {{}}\n"
            f"http {{ access_log off; client_body_temp_path {tmp_path}/body; {servers} }}\n"
        )
        command = ["setpriv", "--pdeathsig", "KILL", program, "-p", str(tmp_path), "-c", str(tmp_path / "nginx.conf")]
        began.append(subprocess.Popen(command))
        eventually((tmp_path / "nginx.pid").exists, "nginx")

    yield start
    for process in began:
        process.terminate()
        process.wait(WAIT_S)


def large(count: int = 20_000) -> pa.RecordBatch:
    return pa.record_batch([range(count), ["x" * 100] * count], schema=SCHEMA)


def test_the_manual_s_configuration_lets_everything_pass(shared: Cluster, nginx: Nginx, tmp_path: Path) -> None:
    block = re.search(r"(?ms)^```nginx\n(.*?)^```$", MANUAL.read_text())
    assert block is not None
    files = Files(tmp_path)
    certificate, key = files.pair("n1", issue(authority(), LOCAL, serves=True))
    ca = files.put("ca.pem", authority()[0])
    places, servers = free_endpoints(3), ""
    for place, node in zip(places, shared.config.endpoints.values(), strict=True):
        server = block[1].replace("listen 443", f"listen {place}").replace("10.0.0.1:5001", node)
        servers += server.replace("/etc/nginx/n1.pem", str(certificate)).replace("/etc/nginx/n1.key", str(key))
    nginx(servers)
    with marble.connect(f"grpc+tls://{','.join(places)}", tls_ca=ca) as db:
        table = db.create_table("proxied", SCHEMA, ["id"])
        for _ in range(3):
            table.write(large())
        assert table.scan().to_table().num_rows == 20_000
        with db.lease("proxied", ttl_s=5), db.transaction() as t:
            t.delete(table, 0)
        assert table.get(0) is None


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("tls", [False, True])
def test_a_limit_for_requests_is_named(
    make_cluster: Callable[..., Cluster], nginx: Nginx, tmp_path: Path, tls: bool
) -> None:
    """At once: the client has more patience than the test."""
    (node,), (place,) = make_cluster(1).config.endpoints.values(), free_endpoints(1)
    files = Files(tmp_path)
    certificate, key = files.pair("n1", issue(authority(), LOCAL, serves=True))
    listen = f"listen {place} {'ssl' * tls} http2; ssl_certificate {certificate}; ssl_certificate_key {key};"
    nginx(f"server {{ {listen} location / {{ grpc_pass grpc://{node}; }} }}")
    ca = files.put("ca.pem", authority()[0]) if tls else None
    with marble.connect(f"grpc{'+tls' * tls}://{place}", tls_ca=ca, timeout_s=3600) as db:
        table = db.create_table("limited", SCHEMA, ["id"])
        # More than the limit in all.
        for first in range(0, 40_000, 4_000):
            table.write(large(4_000).slice(first % 4_000))
        with pytest.raises((ForbiddenError, OutcomeUnknownError), match="takes no request as long as this"):
            table.write(large())
        with pytest.raises(OutcomeUnknownError, match="takes no request as long as this"), db.transaction() as t:
            t.write(table, large())
        # Again more than the limit in all.
        for key in range(40):
            with db.transaction() as t:
                t.write(table, {"id": key, "name": "y" * 40_000})
        table.write(rows(0, 1))
        assert table.count_rows() == 4_000
    if tls:
        return
    (problem,) = [each for each in examine([place], others=False).findings if each.level.value == "problem"]
    assert problem.check == "proxy"
    assert "client_max_body_size 0" in str(problem)


def test_what_a_proxy_refuses_or_cannot_reach_is_no_node_s_answer(nginx: Nginx) -> None:
    refusing, lost, nobody = free_endpoints(3)
    nginx(
        f"server {{ listen {refusing} http2; location / {{ return 403; }} }}"
        f"server {{ listen {lost} http2; location / {{ grpc_pass grpc://{nobody}; }} }}"
    )
    with (
        marble.connect(f"grpc://{refusing}") as db,
        pytest.raises(ForbiddenError, match="a proxy on the way lets this"),
    ):
        db.tables()
    with (
        marble.connect(f"grpc://{lost}", timeout_s=0.5) as db,
        pytest.raises(UnavailableError, match="a proxy on the way"),
    ):
        db.tables()
