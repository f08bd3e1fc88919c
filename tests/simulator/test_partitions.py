"""Partitioned tables in simulated clusters. `marble.testing.partitions` and its workloads say what must hold."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import replace

import pytest

from marble.testing.cluster import simulate
from marble.testing.plan import PLANS, Partitions, plan_for

STEPS = 6000
FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")


@pytest.mark.long
def test_nothing_is_lost_while_nodes_come_and_go() -> None:
    injected = sum((Counter(simulate("placement", seed, STEPS).injected) for seed in range(3, 9)), Counter())
    assert {"new nodes", "drained nodes", "planned stops", "power losses", "cuts", "co-located tables"} <= {*injected}


@pytest.mark.slow
def test_ranges_split_while_they_are_written_and_read() -> None:
    assert simulate("splits", 1, STEPS).injected["split ranges"] > 0


@pytest.mark.slow
def test_partitions_follow_schema_changes() -> None:
    assert simulate("alterations", 1, STEPS).injected["partitioned tables altered"] > 0


@pytest.mark.long(sample=1)
def test_money_moves_between_partitions_and_none_is_lost() -> None:
    assert any("payments" in simulate("payments", seed, STEPS).injected for seed in (3, 4, 1, 2))


@pytest.mark.slow
def test_transactions_are_strictly_serializable_while_clients_and_leaders_die() -> None:
    injected = simulate("transactions", 1, 12_000).injected
    kinds = (
        "serializable transactions",
        "staged transactions",
        "pipelined transactions",
        "clients that died in a transaction",
    )
    assert all(map(injected.get, (*kinds, "transactions that conflicted", "snapshots of partitions", "power losses")))


@pytest.mark.long
def test_a_subscriber_at_a_replica_that_has_left_its_partition_loses_nothing() -> None:
    assert "followed tables" in simulate("placement", 3489229369, STEPS).injected


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("seed", [2, 3, 4])
def test_a_backup_taken_meanwhile_becomes_another_cluster(seed: int) -> None:
    assert simulate("cluster-backups", seed, STEPS).injected["clusters restored"] > 0


@pytest.mark.long(sample=3)
@pytest.mark.parametrize("offset", range(2))
@pytest.mark.parametrize("plan", ["placement", "payments", "transactions", "cluster-backups"])
def test_fresh_seeds(plan: str, offset: int) -> None:
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    assert simulate(plan, FRESH_SEED + offset, STEPS).committed > 0


@pytest.mark.long(sample=2)
@pytest.mark.parametrize("name", [name for name, plan in PLANS.items() if plan.partitions == Partitions()])
def test_any_plan_can_have_partitioned_tables(name: str) -> None:
    plan = replace(plan_for(name, 1), partitions=Partitions(creations=5.0, writes=40.0, reads=10.0, payments=10.0))
    # With constant elections, a history may end before a partition is read.
    assert any("reads of partitions" in simulate(plan, seed, STEPS).injected for seed in range(1, 9))
