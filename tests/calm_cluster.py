"""A simulated cluster with partitions, in which nothing goes wrong."""

from __future__ import annotations

from marble.testing.loop import SECOND
from marble.testing.placement import PlacementSimulation
from marble.types import NO_NODE


class Calm(PlacementSimulation):
    """A cluster without faults, in which it is watched for how long each group has no leader."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.faulty = False
        self.longest_us = 0
        self._unled_since: dict[int, int | None] = {}
        """None: it had a leader after the last step, and so has one until the next, however long that takes."""

    def until(self, what: str, lives: int = 1) -> None:
        """Go on until all is where it belongs, and the nodes have begun so many lives together."""
        end = self.loop.now + 60 * SECOND
        while sum(node.life for node in self.nodes.values()) < lives or not self.settled():
            assert self.loop.now < end, f"{what}: {self.what_lacks()}"
            self.loop.step()
            self._watch()

    def settled(self) -> bool:
        return all(node.process is not None for node in self.nodes.values()) and self.what_lacks() is None

    def begin_watch(self) -> None:
        """From now on, over all groups that can do without one of their nodes."""
        running = [node.process.hosted for node in self.nodes.values() if node.process is not None]
        groups = {group for hosted in running for group in hosted.requests if len(hosted.core(group).voters) >= 3}
        self._unled_since = dict.fromkeys(groups)

    def _watch(self) -> None:
        now = self.loop.now
        for group, since in self._unled_since.items():
            process = self.leader(group)
            if since is not None:
                self.longest_us = max(self.longest_us, now - since)
            is_led = process is not None and process.hosted.core(group).transferee == NO_NODE
            self._unled_since[group] = None if is_led else since or now


def cluster(seed: int) -> Calm:
    """One of three or more nodes with a table or two, all at rest."""
    found = next(calm for each in range(seed, seed + 1000, 100) if len((calm := Calm(each)).nodes) >= 3)
    found.until("an empty cluster")
    for _ in range(2):
        found._create()
        for _ in range(2000):
            found.loop.step()
    found.until("tables")
    return found
