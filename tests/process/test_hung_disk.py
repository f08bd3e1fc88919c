"""A node whose syncs never end: its worker and all clients go on with the other nodes, and it comes back with its disk."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from machine import machine_lacks
from server.cluster import SCHEMA, Cluster, eventually, options, refused, rows

import marble
from marble.errors import OutcomeUnknownError, UnavailableError

DEADLINE_S = 120.0
STALLED = "its disk hangs, or is full; ask another one"


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_all_go_on_without_it(tmp_path: Path, role: str) -> None:
    compiler, library = shutil.which("g++") or machine_lacks("there is no g++"), tmp_path / "hanging_syncs.so"
    subprocess.run(
        [compiler, "-shared", "-fPIC", "-o", library, Path(__file__).with_name("hanging_syncs.cc")], check=True
    )
    environment = {
        "LD_PRELOAD": str(library),
        "SYNCS_HANG": str(tmp_path / "hangs"),
        "PYTHONPATH": str(Path(__file__).parents[1]),
    }
    command = [sys.executable, "-P", __file__, tmp_path.resolve(), role]
    ended = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=2 * DEADLINE_S
    )
    assert ended.returncode == 0, ended.stderr[-5000:]


def play(cluster: Cluster, role: str) -> None:
    node, hangs = cluster.leader() if role == "leader" else cluster.follower(), Path(os.environ["SYNCS_HANG"])
    endpoints = cluster.config.endpoints
    own = cluster.servers[node].database.create_table("t", SCHEMA, ["id"])
    own.write(rows(0, 1))
    with (
        own.changes() as changes,
        marble.connect("grpc://" + ",".join(dict.fromkeys([endpoints[node], *endpoints.values()]))) as db,
    ):
        hangs.symlink_to(cluster.directory / str(node))
        try:
            with contextlib.suppress(OutcomeUnknownError):  # If the others were too slow to answer on their streams.
                own.write(rows(1, 2))
            eventually(
                lambda: cluster.servers[node].database.status()["leader_id"] not in (None, 0, node), "another leader"
            )
            own.write(rows(2, 3))
            seen: list[int] = []
            while 2 not in seen:
                seen += next(changes)["id"].to_pylist()
            assert db.table("t").scan().to_table()["id"].to_pylist() == [0, *seen]
            with pytest.raises(UnavailableError, match=STALLED):
                own.get(2)
            with refused(UnavailableError, STALLED):
                [*cluster.client(node).list_flights(options=options())]
        finally:
            hangs.unlink()
        eventually(
            lambda: cluster.servers[node].database.status()["applied_index"] >= changes.index, "it has caught up"
        )
        with own.changes() as anew:
            own.write(rows(3, 4))
            assert next(anew)["id"].to_pylist() == next(changes)["id"].to_pylist() == [3]
        assert own.count_rows() == len(seen) + 2


if __name__ == "__main__":
    faulthandler.dump_traceback_later(DEADLINE_S, exit=True)
    three = Cluster(Path(sys.argv[1]))
    try:
        play(three, sys.argv[2])
    finally:
        three.stop()
