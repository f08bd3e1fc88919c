"""Clients' small writes do not need the GIL in the node's process, even while that has a subscriber."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from server.cluster import SCHEMA, free_endpoints, rows

import marble

WORKER = """
import ctypes, sys
import marble

def keep_lock():
    libc.write(1, b"kept\\n", 5)
    libc.read(0, ctypes.create_string_buffer(1), 1)

libc = ctypes.PyDLL(None)
with marble.serve(marble.RaftClusterConfig("c", [sys.argv[1]]), sys.argv[2]) as db:
    node = db._router.host.catalog.node
    with node.attentive():
        while input():
            print(node.machines[0].applied_index, flush=True)
        node._engine.call(keep_lock).result()
    print(db.table("t").count_rows())
"""


@pytest.mark.slow
def test_they_go_on_while_it_is_held(tmp_path: Path) -> None:
    [endpoint] = free_endpoints(1)
    command = [sys.executable, "-P", "-c", WORKER, endpoint, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:

        def ask(line: str) -> str:
            print(line, file=worker.stdin, flush=True)
            return worker.stdout.readline().strip()

        assert ask("applied?").isdigit()
        with marble.connect(f"grpc://{endpoint}") as db:
            table = db.create_table("t", SCHEMA, ["id"])
            for _ in range(2):  # The first ones open a session and a stream.
                assert table.write(rows(0, 1)) <= int(ask("applied?"))
            assert ask("") == "kept"
            for key in range(20):
                table.write(rows(key, key + 1))
            assert ask("") == "20"
