"""A simulated cluster with partitions, in which nothing goes wrong."""

from __future__ import annotations

from dataclasses import replace

from marble.node.node import GROUP
from marble.testing.cluster import Simulation
from marble.testing.loop import SECOND
from marble.testing.plan import PLANS
from marble.types import NO_NODE


class Calm(Simulation):
    """A cluster of three to five nodes without faults or clients. It records for how long a group has no leader."""

    def __init__(self, seed: int) -> None:
        plan = PLANS["placement"].healed()
        super().__init__(replace(plan, nodes=3 + seed % 3, one_by_one=0, memory_bytes_max=1 << 20), seed)
        self.leader = self.partitions.leader
        self.longest_us = 0
        self._unled_since: dict[int, int | None] = {}
        """None: it had a leader after the last step, and so has one until the next, however long that takes."""

    def until(self, what: str) -> None:
        """Go on until all nodes run and all partitions are where they belong."""
        end = self.loop.now + 60 * SECOND
        while not self._is_settled():
            assert self.loop.now < end, f"{what}: {self.partitions.what_lacks()}"
            for _ in range(20):
                self.step()

    def _is_settled(self) -> bool:
        running = all(node.alive for node in self.nodes.values())
        return running and self.leader(GROUP) is not None and self.partitions.what_lacks() is None

    def begin_watch(self) -> None:
        """From now on, over all groups that can do without one of their nodes."""
        groups = [GROUP, *self.partitions.groups()]
        self._unled_since = dict.fromkeys(group for group in groups if len(self.operator.members(group).voters) >= 3)

    def step(self) -> None:
        """Play one event."""
        self.loop.step()
        now = self.loop.now
        for group, since in self._unled_since.items():
            node = self.leader(group)
            if since is not None:
                self.longest_us = max(self.longest_us, now - since)
            is_led = node is not None and node.replicas[group].raft.transferee == NO_NODE
            self._unled_since[group] = None if is_led else since or now


def cluster(seed: int) -> Calm:
    """One with two tables, all at rest. The partitions of the first have three replicas, those of the second fewer."""
    calm = Calm(seed)
    calm.until("an empty cluster")
    assert calm.partitions.create("t1", 4, 3)
    assert calm.partitions.create("t2", 2, 1 + seed % 2)
    calm.loop.run_for(20 * SECOND)
    calm.until("tables")
    return calm
