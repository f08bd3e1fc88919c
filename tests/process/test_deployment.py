"""What Kubernetes does to a cluster, played on hosts of this machine with the manifest's own start script.

A start, a rolling restart, and one member replaced for good under its old address, while clients write and read.
"""

from __future__ import annotations

import os
import signal
import sys
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from machine import machine_lacks
from process.netns import CommandFailed, Host, NamespacesForbidden, network
from process.observed import CLIENTS, DEADLINE_S, Cluster

from marble.commands.cli import main
from marble.commands.demo.processes import NodeProcess, Nodes

pytestmark = pytest.mark.timeout(400)

MANIFEST = Path(__file__).resolve().parents[2] / "docs" / "deploy" / "kubernetes.yaml"
PODS = ("marble-0", "marble-1", "marble-2")
MARBLE = f"{sys.executable} -P -m marble.commands.cli"
READY = """
import socket, sys
with socket.create_connection((sys.argv[1], 9001), 6) as port:
    port.sendall(b"GET /readyz HTTP/1.0\\r\\n\\r\\n")
    sys.exit(b" 200 " not in port.recv(64))
"""
ASK_FOR_TABLES = """
import http.client, os, ssl, sys
token = {"Authorization": "Bearer " + open(os.environ["MARBLE_TOKEN_FILE"]).read().strip()}
context = ssl.create_default_context(cafile=os.environ["MARBLE_CA"])
for port in (http.client.HTTPConnection(sys.argv[1], 9001), http.client.HTTPSConnection(sys.argv[1], 9001, context=context)):
    for headers in ({}, token):
        port.request("GET", "/api/tables", headers=headers)
        print(port.getresponse().status)
        port.close()
"""


def start_script(tmp: Path, data: Path) -> str:
    """``start.sh`` of the manifest, with the folders that a pod has for itself."""
    _, _, rest = MANIFEST.read_text().partition("  start.sh: |\n")
    script, _, _ = rest.partition("\n---\n")
    places = {"/tmp/node.toml": f"{tmp}/node.toml", "/data/": f"{data}/", "exec marble ": f"exec {MARBLE} "}
    places["/etc/marble-secret/"] = f"{tmp.parent}/secret/"
    for place, here in places.items():
        assert place in script
        script = script.replace(place, here)
    return textwrap.dedent(script)


class Pod:
    """One pod of the StatefulSet: its name, its address and its volume outlive its process."""

    def __init__(self, name: str, host: Host, directory: Path) -> None:
        self.name = name
        self._host = host
        self._directory = directory / name
        self._directory.mkdir()
        self._volumes = 0
        self.process: NodeProcess
        self.give_volume()

    def give_volume(self) -> None:
        self._volumes += 1
        self.volume = self._directory / f"volume-{self._volumes}"
        self.volume.mkdir()

    def start(self, ids: str) -> None:
        script = self._directory / "start.sh"
        script.write_text(start_script(self._directory, self.volume))
        command = self._host.command("env", f"HOSTNAME={self.name}", f"MARBLE_IDS={ids}", "sh", str(script))
        self.process = NodeProcess(self.name, command, self._directory / "log")
        self.process.start()

    def wait_ready(self) -> None:
        """As the kubelet asks, every now and then."""
        self.process.wait_ready(DEADLINE_S)
        end = time.monotonic() + DEADLINE_S
        while not self._is_ready():
            self.process.check_alive()
            assert time.monotonic() < end, f"{self.name} does not become ready"

    def _is_ready(self) -> bool:
        try:
            self._host.run(sys.executable, "-I", "-S", "-c", READY, self._host.address)
        except CommandFailed:
            return False
        return True

    def stop(self) -> None:
        self.process.request_stop()
        assert self.process.wait_stopped(30.0) == 0


class SecuredCluster(Cluster):
    @property
    def url(self) -> str:
        return super().url.replace("grpc://", "grpc+tls://")


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Cluster, list[Pod]]]:
    assert main(["init", str(tmp_path / "secret"), *(f"{pod}.marble" for pod in PODS)]) == 0
    monkeypatch.setenv("MARBLE_CA", str(tmp_path / "secret" / "ca.pem"))
    monkeypatch.setenv("MARBLE_TOKEN_FILE", str(tmp_path / "secret" / "admin.token"))
    try:
        with network([*PODS, CLIENTS]) as net:
            names = "".join(f"{net.hosts[pod].address} {pod}.marble\n" for pod in PODS)
            (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
            for host in net.hosts.values():
                host.run("mount", "--bind", str(tmp_path / "hosts"), "/etc/hosts")
            pods = [Pod(pod, net.hosts[pod], tmp_path) for pod in PODS]
            found = SecuredCluster(net, tmp_path, {})
            found.endpoints = {node: f"{pod}.marble:5001" for node, pod in enumerate(PODS, start=1)}
            with Nodes({}) as nodes:
                try:
                    yield found, pods
                finally:
                    nodes.processes = {number: pod.process for number, pod in enumerate(pods)}
    except NamespacesForbidden as error:
        machine_lacks(error)


def roll(pods: list[Pod], ids: str) -> None:
    """Restart the pods one by one, from the last to the first, each when the one before is ready."""
    for pod in reversed(pods):
        pod.stop()
        pod.start(ids)
        pod.wait_ready()


def test_the_life_of_a_stateful_set(cluster: tuple[Cluster, list[Pod]]) -> None:
    running, pods = cluster
    for pod in pods:
        pod.start("1 2 3")
    for pod in pods:
        pod.wait_ready()
    host = running.net.hosts[CLIENTS]
    answers = host.run(sys.executable, "-I", "-S", "-c", ASK_FOR_TABLES, "marble-0.marble").split()
    assert answers == ["403", "403", "401", "200"], "tables are told only over HTTPS, and only for a token"
    with running.clients() as clients:
        roll(pods, "1 2 3")
        clients.wait_for_more(time.monotonic())

        # A volume is lost for good: its pod comes back with an empty one and an id that was never used.
        lost = pods[1]
        os.kill(lost.process.pid or 0, signal.SIGKILL)
        lost.process.wait_stopped()
        lost.give_volume()
        lost.start("1 4 3")
        url = f"grpc+tls://{running.endpoints[1]}"
        change = ["members", url, "--add", "4=marble-1.marble:5001", "--remove", "2"]
        told = running.net.hosts[CLIENTS].run(*MARBLE.split(), *change)
        assert "4" in told
        lost.wait_ready()
        # The others learn of it from their configuration, too.
        roll(pods[:1], "1 4 3")
        clients.wait_for_more(time.monotonic())
        clients.finish()
