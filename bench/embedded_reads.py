"""Linearizable reads, or writes of a row, of a process that embeds one of the nodes, beside those of a client, in turns.

``python bench/embedded_reads.py [--seconds 1] [--rounds 5] [--nodes 3] [--threads 1] [--writes]``

The other nodes are processes of their own. The client is in this process, too, and calls while one of them leads.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from partitions import SCHEMA, batch, nodes_of

import marble
from marble.commands.demo.processes import Nodes, running_on_free_ports
from marble.config import load_config
from marble.server.server import server_from_config
from marble.types import Role

ROWS = 10_000
HERE = 3


def rate(call: Callable[[int], object], seconds: float, threads: int) -> float:
    """Calls a second, of so many threads that each make one after the other."""
    calls, begun = itertools.count(), time.perf_counter()

    def repeat(_: int) -> None:
        while time.perf_counter() - begun < seconds:
            assert call(next(calls) % ROWS)

    with ThreadPoolExecutor(threads, "caller") as pool:
        list(pool.map(repeat, range(threads)))
    return next(calls) / (time.perf_counter() - begun)


def lead(db: marble.Database, node: int) -> None:
    """Return when `node` leads."""
    db._router.cluster.order("transfer_leadership", b'{"to": %d}' % node)


def measure(
    seconds: float, rounds: int, nodes: int = 3, threads: int = 1, writes: bool = False
) -> dict[str, list[float]]:
    """The rates of each round, by who calls."""
    singles = [batch(key, 1) for key in range(ROWS)] if writes else []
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
                    call = (lambda key, table=table: table.write(singles[key])) if writes else table.get
                    rate(call, seconds / 4, threads)  # Streams are opened.
                    assert (server.get_role() is Role.LEADER) == (leader == HERE), f"node {leader} does not lead"
                    rates[who].append(rate(call, seconds, threads))
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--writes", action="store_true", help="in place of look-ups")
    options = parser.parse_args()
    rates = measure(options.seconds, options.rounds, options.nodes, options.threads, options.writes)
    print("who          calls a second  beside the client")
    for who, found in rates.items():
        ratios = [own / client for own, client in zip(found, rates["client"], strict=True)]
        spread = f"{statistics.median(ratios):.2f} [{min(ratios):.2f} to {max(ratios):.2f}]"
        print(f"{who:8}  {statistics.median(found):17,.0f}  {spread}")


if __name__ == "__main__":
    main()
