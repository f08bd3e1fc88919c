"""How many rows a second clusters of several sizes take, each node with cores, a disk and links of its own: played by the simulator.

``python bench/modelled.py [--nodes 3,5,10] [--partitions 64] [--entries 3000]``

What runs is what runs in production, from the log to the placement of partitions (`marble.testing.cluster`), on virtual time. What a node
needs for its work is taken from measurements, given below: `bench/partitions.py` says what a row costs in processor time, and what a sync
costs is the disk's of that machine. A node works off all that has come, in one go: it is busy for as long as the slower of processor and
disk needs. What is printed does not depend on the machine that plays it.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Final

import pyarrow as pa

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.model.partitioning import group_of
from marble.replica.futures import Committed, promise
from marble.testing.clients import SCHEMA
from marble.testing.cluster import Simulation
from marble.testing.loop import SECOND
from marble.testing.plan import PLANS
from marble.transport.wire.codec import Envelope
from marble.types import EntryKind

CORES: Final = 2
ROWS: Final = 100
"""Small writes that gather into one entry of a partition."""

ROW_BYTES: Final = 200
"""Of the log."""

LEADER_US: Final = 34.0
FOLLOWER_US: Final = 17.0
"""Processor time for a row where its partition is led, and at each other node: 68 µs in all."""

SYNC_US: Final = 360
DISK_BYTES_PER_US: Final = 200
LINK_US: Final = 100
"""One way, for whatever is sent."""

UNDER_WAY: Final = 4
"""Entries of each partition that have no answer."""


class ModelledCluster(Simulation):
    """Nodes without faults that need time for what they do."""

    def __init__(self, nodes: int) -> None:
        calm = PLANS["placement"].healed()
        plan = replace(
            calm,
            nodes=nodes,
            disk=replace(calm.disk, sync_us=0),
            apply_us=20,
            late_turns=0,
            one_by_one=0,
            streams=0,
            memory_bytes_max=1 << 30,
        )
        super().__init__(plan, 1)
        self.context.send = self._send
        self.answers = 0
        self._waiting: defaultdict[int, list[tuple[float, int, Any]]] = defaultdict(list)
        """What has come to each node: processor time, bytes for its disk, and what is to be done."""
        self._busy: set[int] = set()

    def _send(self, sender: int, to: int, envelopes: list[Envelope]) -> bool:
        self.loop.after(LINK_US, self._deliver, to, envelopes)
        return True

    def _deliver(self, to: int, envelopes: Sequence[Envelope]) -> None:
        rows = ROWS * sum(0 if each.batch is None else each.batch.num_rows for each in envelopes)
        self._do(to, rows * FOLLOWER_US, rows * ROW_BYTES, lambda: self.nodes[to].receive(envelopes))

    def _do(self, node: int, cpu_us: float, nbytes: int, action: Any) -> None:
        self._waiting[node].append((cpu_us, nbytes, action))
        if node not in self._busy:
            self._work(node)

    def _work(self, node: int) -> None:
        """Begin with all that has come, and go on when it is done."""
        work = self._waiting.pop(node, [])
        if not work:
            self._busy.discard(node)
            return
        self._busy.add(node)
        nbytes = sum(each[1] for each in work)
        disk_us = SYNC_US + nbytes / DISK_BYTES_PER_US if nbytes else 0.0

        def done() -> None:
            for _, _, action in work:
                action()
            self._work(node)

        self.loop.after(int(max(sum(each[0] for each in work) / CORES, disk_us)), done)

    def create(self, partitions: int) -> None:
        """Make a table, and wait until each partition is where it belongs."""
        while not self.partitions.create("t", partitions, 3):
            self.loop.step()
        while not self.partitions.tables() or self.partitions.what_lacks() is not None:
            for _ in range(1000):
                self.loop.step()

    def write(self, group: int) -> None:
        """Send an entry to who leads `group`, and another one when it is acknowledged."""
        leader = self.partitions.leader(group)
        assert leader is not None
        row = payload.encode_rows(pa.record_batch([pa.array([self.answers]), pa.array([1])], SCHEMA))
        done: Future[Committed] = promise()

        def acknowledged(future: Future[Committed]) -> None:
            future.result()
            self.answers += 1
            self.loop.after(LINK_US, self.write, group)

        done.add_done_callback(acknowledged)
        entry = Proposal(EntryKind.WRITE, 1, row)
        self.loop.after(
            LINK_US,
            self._do,
            leader.id,
            ROWS * LEADER_US,
            ROWS * ROW_BYTES,
            lambda: leader.propose(group, entry, done),
        )


def rows_a_second(nodes: int, partitions: int, entries: int) -> float:
    """What a cluster of so many nodes takes, after a while."""
    cluster = ModelledCluster(nodes)
    cluster.create(partitions)
    for _ in range(UNDER_WAY):
        for number in range(partitions):
            cluster.write(group_of(1, number))
    while cluster.answers < entries / 3:
        cluster.loop.step()
    before, begun = cluster.answers, cluster.loop.now
    while cluster.answers < entries:
        cluster.loop.step()
    return ROWS * (cluster.answers - before) * SECOND / (cluster.loop.now - begun)


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--nodes", default="3,5,10")
    arguments.add_argument("--partitions", type=int, default=64)
    arguments.add_argument("--entries", type=int, default=3000)
    options = arguments.parse_args()
    print(f"{'nodes':>5} {'rows/s':>9} {'beside 3':>8}")
    first = 0.0
    for nodes in map(int, options.nodes.split(",")):
        rate = rows_a_second(nodes, options.partitions, options.entries)
        first = first or rate
        print(f"{nodes:5} {rate:9,.0f} {rate / first:8.2f}", flush=True)


if __name__ == "__main__":
    main()
