"""Which partitions are offline, and which lack replicas: from the plan, the members that are known, and who is there."""

from __future__ import annotations

import random
from collections import Counter

from marble.model.partitioning import Partitioning
from marble.placement.health import PartitionFault, judge
from marble.placement.plan import place
from marble.types import Members


def table(*voters: tuple[int, ...]) -> Partitioning:
    return Partitioning(("k",), voters, voters)


def test_all_is_well_while_everybody_is_there() -> None:
    health = judge({5: table((1, 2, 3), (2, 3, 4))}, {1, 2, 3, 4})
    assert (health.faults, health.by_replicas) == ((), {3: 2})
    assert (health.offline, health.under_replicated) == (0, 0)


def test_partitions_on_the_same_nodes_are_told_together_and_the_worst_first() -> None:
    plan = {5: table((1, 2, 3), (3, 4, 5), (1, 2, 3), (1, 4, 5)), 9: table((1,), (4,))}
    health = judge(plan, {1, 2, 3})
    assert health.faults == (
        PartitionFault(9, (1,), 0, (4,), 1, True),
        PartitionFault(5, (1, 3), 1, (4, 5), 3, True),
    )
    assert (health.offline, health.under_replicated, health.by_replicas) == (3, 3, {0: 1, 1: 3, 3: 2})


def test_a_majority_is_enough_to_write_and_not_to_be_well() -> None:
    (fault,) = judge({5: table((1, 2, 3))}, {1, 3}).faults
    assert (fault.offline, fault.lacks_replicas, fault.away) == (False, True, (2,))
    # Of two nodes both are needed.
    assert judge({5: table((1, 2))}, {1}).offline == 1


def test_who_is_known_to_take_part_counts_and_not_who_is_to() -> None:
    plan = {5: table((1, 2, 3))}
    # Nodes 4 and 5 were given up while they had a majority: the plan looks whole, and nobody can carry it out.
    stuck = judge(plan, {1, 2, 3}, {(5, 0): Members((1, 4, 5))})
    assert (stuck.offline, stuck.faults[0].away) == (1, (4, 5))
    # While a replica is filled there is one less.
    filling = judge(plan, {1, 2, 3}, {(5, 0): Members((1, 2), learners=(3,))})
    assert (filling.offline, filling.under_replicated) == (0, 1)
    # While members change, both majorities decide.
    joint = judge(plan, {1, 2, 3}, {(5, 0): Members((1, 2, 3), outgoing=(1, 4, 5))})
    assert joint.offline == 1


def test_a_partition_without_a_leader_is_offline_though_its_nodes_are_there() -> None:
    health = judge({5: table((1, 2, 3), (1, 2, 3))}, {1, 2, 3}, leaderless={(5, 1)})
    assert health.faults == (PartitionFault(5, (1,), 3, (), 3, True),)
    assert (health.offline, health.under_replicated) == (1, 0)


def test_each_partition_is_judged_as_if_it_were_the_only_one() -> None:
    chance = random.Random(7)
    for _ in range(200):
        hosts = range(1, chance.randint(2, 8))
        plan = {number: table(*place(str(number), 12, chance.randint(1, 5), hosts)) for number in (3, 4)}
        live = {node for node in hosts if chance.random() < 0.6}
        offline, lacking, replicas = set(), set(), Counter[int]()
        for number, partitioning in plan.items():
            for partition, voters in enumerate(partitioning.voters):
                gone = set(voters) - live  # Half of the nodes is no majority.
                if len(gone) >= len(set(voters) & live):
                    offline.add((number, partition))
                if gone:
                    lacking.add((number, partition))
                replicas[len(voters) - len(gone)] += 1
        health = judge(plan, live)
        told = [(fault.table, number, fault) for fault in health.faults for number in fault.partitions]
        assert {(number, partition) for number, partition, fault in told if fault.offline} == offline
        assert {(number, partition) for number, partition, fault in told if fault.lacks_replicas} == lacking
        assert health.by_replicas == replicas
        groups = [(fault.table, fault.live, fault.away) for fault in health.faults]
        assert len(set(groups)) == len(groups)
