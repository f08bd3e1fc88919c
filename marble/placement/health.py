"""Which partitions cannot be written, and which have fewer replicas than planned: decided from the plan and from who is there.

Invariants:
- a partition is *offline* while no majority of its voters is there (while its members change: of either set), or while it is known to
  have no leader, whether somebody writes or not;
- it *lacks replicas* while fewer of its voters are there than it is planned to have. Who learns has no whole replica yet;
- a partition that is offline lacks replicas, too, unless all of its voters are there.

Rule 1: pure. ``live`` is who the caller hears, itself included; what nobody said of a partition's members is taken from the plan.
Rule 2: partitions that lack the same nodes are told together, so that a thousand of them can be read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from marble.model.partitioning import Partitioning
from marble.placement.plan import Place
from marble.types import Members


@dataclass(frozen=True, slots=True)
class PartitionFault:
    """What is wrong with some partitions of one table, which lack the same nodes."""

    table: int
    """The home of the table."""
    partitions: tuple[int, ...]
    """Their numbers, ascending."""
    live: int
    """How many replicas are there of each."""
    away: tuple[int, ...]
    """The nodes that have one and are not there."""
    planned: int
    """On how many nodes each should be."""
    offline: bool
    """Nothing can be written, and read only what a replica has."""

    @property
    def lacks_replicas(self) -> bool:
        return self.live < self.planned


@dataclass(frozen=True, slots=True)
class PartitionHealth:
    """How all partitions of a cluster are, as one node can tell."""

    faults: tuple[PartitionFault, ...] = ()
    """The partitions that are not as they should be: those that are offline first."""
    by_replicas: Mapping[int, int] = field(default_factory=dict)
    """How many partitions have so many replicas that are there."""

    @property
    def offline(self) -> int:
        """How many partitions are offline."""
        return sum(len(fault.partitions) for fault in self.faults if fault.offline)

    @property
    def under_replicated(self) -> int:
        """How many partitions lack replicas."""
        return sum(len(fault.partitions) for fault in self.faults if fault.lacks_replicas)


def judge(
    tables: Mapping[int, Partitioning],
    live: Collection[int],
    members: Mapping[Place, Members] | None = None,
    leaderless: Collection[Place] = (),
) -> PartitionHealth:
    """How the partitions of `tables` are while the nodes in `live` are there.

    Parameters
    ----------
    tables
        The plan, by the home of each table.
    live
        Nodes that are there, whatever they hold.
    members
        Who takes part in a partition's group, where that is known and not what is planned.
    leaderless
        Partitions that are known to have had no leader for long.
    """
    known = members or {}
    special = {*known, *leaderless}
    found: dict[PartitionFault, list[int]] = {}
    by_replicas: Counter[int] = Counter()
    for table, partitioning in tables.items():
        alike: dict[tuple[int, ...], PartitionFault] = {}
        for number, voters in enumerate(partitioning.voters):
            fault = alike.get(voters)
            if fault is None:
                fault = alike[voters] = _judge_one(table, Members(voters), len(voters), live)
            if special and (table, number) in special:
                at = table, number
                fault = _judge_one(table, known.get(at) or Members(voters), len(voters), live, at in leaderless)
            by_replicas[fault.live] += 1
            if fault.offline or fault.lacks_replicas:
                found.setdefault(fault, []).append(number)
    faults = [replace(fault, partitions=tuple(numbers)) for fault, numbers in found.items()]
    faults.sort(key=lambda fault: (not fault.offline, fault.live, fault.table, fault.partitions))
    return PartitionHealth(tuple(faults), dict(sorted(by_replicas.items())))


def _judge_one(
    table: int, members: Members, planned: int, live: Collection[int], leaderless: bool = False
) -> PartitionFault:
    """One partition, without its number. It is as it should be if nothing in this says otherwise."""
    there = sum(node in live for node in members.voters)
    away = tuple(sorted(node for node in {*members.voters, *members.outgoing} if node not in live))
    offline = leaderless or not (is_majority(members.voters, live) and is_majority(members.outgoing, live))
    return PartitionFault(table, (), there, away, planned, offline)


def is_majority(voters: Collection[int], live: Collection[int]) -> bool:
    """Whether those of `voters` who are there can decide. Where nobody has a vote there is nothing to decide."""
    return not voters or 2 * sum(node in live for node in voters) > len(voters)
