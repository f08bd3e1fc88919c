"""Linearizable reads of a process that embeds one of the nodes, beside those of a client, in turns.

``python bench/embedded_reads.py [--seconds 1] [--rounds 5] [--nodes 3]``

The other nodes are processes of their own. The client is in this process, too, and reads while one of them leads.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from partitions import SCHEMA, batch, nodes_of

import marble
from marble.commands.demo.processes import Nodes, running_on_free_ports
from marble.config import load_config
from marble.server.server import server_from_config
from marble.types import Role

ROWS = 10_000
HERE = 3


def rate(table: marble.Table, seconds: float) -> float:
    """Look-ups a second, one after the other."""
    calls, begun = 0, time.perf_counter()
    while (took := time.perf_counter() - begun) < seconds:
        assert table.get(calls % ROWS) is not None
        calls += 1
    return calls / took


def lead(db: marble.Database, node: int) -> None:
    """Return when `node` leads."""
    db._backend.order("transfer_leadership", b'{"to": %d}' % node)


def measure(seconds: float, rounds: int, nodes: int = 3) -> dict[str, list[float]]:
    """The rates of each round, by who reads."""
    rates: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="marble-embedded-") as name:

        def others(ports: list[int]) -> Nodes:
            every = nodes_of(Path(name), ports).processes
            return Nodes({number: process for number, process in every.items() if number != HERE})

        with (
            running_on_free_ports(nodes, others) as (_, ports),
            server_from_config(load_config(Path(name) / f"node-{HERE}.toml")) as server,
            marble.connect("grpc://" + ",".join(f"127.0.0.1:{port}" for port in ports)) as db,
        ):
            server.start()
            afar = db.create_table("t", SCHEMA, ["key"])
            afar.write(batch(0, ROWS))
            here = server.database.table("t")
            for _ in range(rounds):
                for who, leader, table in (("client", 1, afar), ("follower", 1, here), ("leader", HERE, here)):
                    lead(db, leader)
                    here.get(0)  # This node has heard of the new leader then.
                    rate(table, seconds / 4)  # Streams are opened.
                    assert (server.get_role() is Role.LEADER) == (leader == HERE), f"node {leader} does not lead"
                    rates[who].append(rate(table, seconds))
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--nodes", type=int, default=3)
    options = parser.parse_args()
    rates = measure(options.seconds, options.rounds, options.nodes)
    print("who       look-ups a second  beside the client")
    for who, found in rates.items():
        ratios = [own / client for own, client in zip(found, rates["client"], strict=True)]
        spread = f"{statistics.median(ratios):.2f} [{min(ratios):.2f} to {max(ratios):.2f}]"
        print(f"{who:8}  {statistics.median(found):17,.0f}  {spread}")


if __name__ == "__main__":
    main()
