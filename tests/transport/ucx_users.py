"""Clients that come and go, of a node in another process whose streams go over UCX: run by ``test_ucx.py``."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
from server.cluster import SCHEMA, Cluster, eventually, rows

import marble
from marble.config import TransportConfig
from marble.transport.security.files import PLAIN

WAIT_S = 30.0


def has_ucx() -> bool:
    """Whether a thread of UCX's, or marble's for it, runs in this process."""
    names = set()
    for task in Path("/proc/self/task").iterdir():
        try:
            names.add((task / "comm").read_text().strip())
        except OSError:
            continue  # It has just ended.
    return bool(names & {"marble-ucx", "async"})


def descriptors(process: int) -> int:
    return len(os.listdir(f"/proc/{process}/fd"))


def shared_memory(process: int) -> int:
    """How many pieces of it UCX has mapped there."""
    maps = Path(f"/proc/{process}/maps").read_text()
    return maps.count("ucx_shm") + maps.count("SYSV")


def use(endpoint: str) -> marble.Database:
    db = marble.connect(f"grpc://{endpoint}")
    table = db.create_table("t", SCHEMA, ["id"], exist_ok=True)
    table.write(rows(0, 1000, "x" * 1000))
    assert table.scan().to_table() == pa.table(rows(0, 1000, "x" * 1000))
    # On a busy machine the first streams may have gone without it.
    eventually(lambda: table.scan().to_table() and PLAIN.way_to(endpoint)[0] == "ucx", "streams over UCX", WAIT_S)
    return db


def serve(directory: Path) -> None:
    cluster = Cluster(directory, 1, transport=TransportConfig(ucx="on"))
    server = cluster.servers[1]
    print(server.endpoint, flush=True)
    sys.stdin.read()
    cluster.stop()
    eventually(lambda: not has_ucx(), "the end of the node's UCX", WAIT_S)


def main(directory: str) -> marble.Database:
    """Returns one that is still open when the program ends."""
    command = [sys.executable, "-P", __file__, directory, "serve"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        endpoint = node.stdout.readline().strip()
        closed, before, of_its_own = [], descriptors(os.getpid()), shared_memory(node.pid)
        for _ in range(2):
            closed += [use(endpoint), use(endpoint)]
            closed[-2].close()
            assert has_ucx()
            assert closed[-1].table("t").scan().count_rows() == 1000
            closed[-1].close()
            eventually(lambda: not has_ucx(), "the end of UCX", WAIT_S)
            eventually(lambda: descriptors(os.getpid()) <= before, "the end of descriptors", WAIT_S)
            eventually(lambda: shared_memory(node.pid) <= of_its_own, "the end of the node's ways here", WAIT_S)
        forgotten = use(endpoint)
        if (child := os.fork()) == 0:
            forgotten.close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert forgotten.table("t").scan().count_rows() == 1000
        assert PLAIN.way_to(endpoint)[0] == "ucx"
    assert node.returncode == 0
    print("nothing is left")
    return forgotten


if __name__ == "__main__":
    if sys.argv[2:]:
        serve(Path(sys.argv[1]))
    else:
        still_open = main(sys.argv[1])
