"""Five real nodes with 32 partitions: one is killed and replaced for good, one is emptied, and nothing acknowledged is lost."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from process.test_kill import CONFIG, DEADLINE_S, SCHEMA, make_batch, under_load, wait_for

import marble
from marble.commands.demo.processes import (
    NodeProcess,
    Nodes,
    find_free_ports,
    running_on_free_ports,
    serve_command,
)

NODES = 5
PARTITIONS = 32
BATCHES = 10
"""How many must be acknowledged after each step."""

PATIENT = CONFIG.replace("election_timeout_ms = 600", "election_timeout_ms = 3000")
"""One kill is waited out, and where others use the cores nobody else is taken for dead."""

JOINING = PATIENT.replace("[cluster]", 'join = true\nendpoint = "{endpoint}"\n[cluster]')


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[tuple[Nodes, list[str]]]:
    endpoints: list[str] = []

    def make(ports: object) -> Nodes:
        endpoints[:] = [f"127.0.0.1:{port}" for port in ports]  # type: ignore[attr-defined]
        processes = {}
        for node in range(1, NODES + 1):
            config = tmp_path / f"node-{node}.toml"
            config.write_text(PATIENT.format(node=node, directory=tmp_path / str(node), endpoints=endpoints))
            processes[node] = NodeProcess(f"node {node}", serve_command(config), tmp_path / f"node-{node}.log")
        return Nodes(processes)

    with running_on_free_ports(NODES, make) as (nodes, _):
        yield nodes, endpoints


def command(*words: str) -> str:
    """What `marble` prints."""
    call = [sys.executable, "-P", "-m", "marble.commands.cli", *words]
    done = subprocess.run(call, capture_output=True, text=True, timeout=2 * DEADLINE_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.timeout(900)
def test_nothing_is_lost_while_nodes_are_replaced(cluster: tuple[Nodes, list[str]], tmp_path: Path) -> None:
    nodes, endpoints = cluster
    url = "grpc://" + ",".join(endpoints)
    with marble.connect(url, timeout_s=DEADLINE_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=PARTITIONS)

        def held_by(node: int) -> int:
            return sum(node in place.nodes for place in db.partitions("t"))

        with under_load(url, 2) as loads:
            loads[0].wait_for_more(BATCHES)
            nodes.processes[2].kill()
            for load in loads:
                load.wait_for_more(BATCHES)

            # It is gone for good: another one takes its place.
            config, endpoint = tmp_path / "node-6.toml", f"127.0.0.1:{find_free_ports(1)[0]}"
            config.write_text(JOINING.format(node=6, endpoint=endpoint, directory=tmp_path / "6", endpoints=endpoints))
            nodes.processes[6] = NodeProcess("node 6", serve_command(config), tmp_path / "node-6.log")
            nodes.processes[6].start()
            nodes.processes[6].wait_ready()
            command("members", url, "--add", f"6={endpoint}", "--remove", "2")
            wait_for(lambda: held_by(2) == 0 and held_by(6) >= PARTITIONS * 3 // NODES)
            for load in loads:
                load.wait_for_more(BATCHES)

            assert "is empty and can be removed" in command("members", url, "--drain", "3")
            command("members", url, "--remove", "3")
            nodes.processes[3].kill()
            for load in loads:
                load.wait_for_more(BATCHES)
        found = {row["id"]: row["value"] for row in table.scan().to_table().to_pylist()}
        assert table.count_rows() == len(found)
    wanted = [key for load in loads for batch in load.acknowledged for key in make_batch(batch)["id"].to_pylist()]
    assert [key for key in wanted if found.get(key) != 7 * key] == []
