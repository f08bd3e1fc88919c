"""What gRPC has to say is told by marble's errors and logs: its own lines appear on a terminal only if somebody asks for them."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable

import pytest
from server.cluster import WAIT_S, Cluster

PROGRAM = """
import os, sys, tempfile, marble
before = dict(os.environ)
with tempfile.TemporaryDirectory() as directory:
    server = marble.create_raft_server(data_dir=directory)
    server.initialize(marble.RaftClusterConfig("c", [sys.argv[1]]))
    try:
        server.start()
    except marble.UnavailableError as error:
        print(error)
assert dict(os.environ) == before
"""

CLIENT = """
import sys, marble
with marble.connect(sys.argv[1]) as db:
    while print(len(db.tables()), db.status()["node_id"] > 0, flush=True) or sys.stdin.readline():
        pass
"""


def test_a_client_prints_nothing_when_its_node_stops(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1)
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_VERBOSITY"}
    command = [sys.executable, "-P", "-c", CLIENT, f"grpc://{cluster.config.endpoints[1]}"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=environment) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == "0 True\n"
        cluster.stop_node(1)
        cluster.start_node(1)
        assert client.communicate("again\n", WAIT_S) == ("0 True\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("asked", [False, True])
def test_a_program_whose_port_is_taken(asked: bool) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_VERBOSITY"}
    with socket.create_server(("127.0.0.1", 0)) as other:
        done = subprocess.run(
            [sys.executable, "-P", "-c", PROGRAM, f"127.0.0.1:{other.getsockname()[1]}"],
            capture_output=True, text=True, timeout=60, check=True,
            env=environment | ({"GRPC_VERBOSITY": "INFO"} if asked else {}),
        )  # fmt: skip
    assert "the port is in use" in done.stdout
    assert bool(done.stderr) == asked, done.stderr
