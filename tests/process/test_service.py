"""A node as a service of systemd: the service file is one, and the node says what ``Type=notify`` waits for."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from machine import machine_lacks
from server.cluster import free_endpoints

UNIT = Path(__file__).resolve().parents[2] / "docs" / "deploy" / "marble.service"
DEADLINE_S = 60.0

CONFIG = """
[node]
id = 1
data_dir = "data"
[cluster]
cluster_id = "service"
node_endpoints = ["{}"]
"""


def said(manager: socket.socket) -> Iterator[str]:
    """What the service tells, line by line, but for the signs of life that it gives all the time."""
    while True:
        yield from (line for line in manager.recv(4096).decode().splitlines() if line != "WATCHDOG=1")


def test_systemd_takes_the_service_file(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        machine_lacks("there is no systemd-analyze")
    unit = tmp_path / UNIT.name
    unit.write_text(UNIT.read_text().replace("/opt/marble/bin/marble", "/bin/true"))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(unit)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_the_service_is_not_restarted_after_a_disk_failure_and_may_use_rdma() -> None:
    settings = {line for line in UNIT.read_text().splitlines() if not line.startswith("#")}
    # A node whose disk fails exits with status 1, which "on-abnormal" does not restart.
    assert {"Restart=on-abnormal", "LimitMEMLOCK=infinity", "DeviceAllow=char-infiniband_verbs rw"} <= settings
    assert "PrivateDevices=yes" not in settings


def test_a_node_says_when_it_serves_reads_its_files_again_and_stops(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(CONFIG.format(*free_endpoints(1)))
    for name in (str(tmp_path / "notify"), f"@marble-test-{os.getpid()}"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind(name.replace("@", "\0"))
            manager.settimeout(DEADLINE_S)
            lines = said(manager)
            with subprocess.Popen(
                [sys.executable, "-P", "-m", "marble.commands.cli", "serve", "--config", str(tmp_path / "node.toml")],
                env=os.environ | {"NOTIFY_SOCKET": name}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            ) as node:  # fmt: skip
                try:
                    assert next(lines) == "READY=1"
                    assert next(lines).startswith("STATUS=node 1 listens on 127.0.0.1:")
                    node.send_signal(signal.SIGHUP)
                    assert next(lines) == "RELOADING=1"
                    assert next(lines).startswith("MONOTONIC_USEC=")
                    assert next(lines) == "READY=1"
                    node.send_signal(signal.SIGTERM)
                    assert next(lines) == "STOPPING=1"
                    assert node.wait(DEADLINE_S) == 0
                finally:
                    node.kill()
