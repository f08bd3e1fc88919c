"""Partitions in simulated clusters: `marble.testing.placement` says what must hold."""

from __future__ import annotations

import os

import pytest

from marble.testing.payments import simulate_payments
from marble.testing.placed_backups import simulate_placed_backups
from marble.testing.placement import simulate_placement

FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("seed", range(3, 9))
def test_nothing_is_lost_while_partitions_move(seed: int) -> None:
    report = simulate_placement(seed, 3000)
    assert report.acknowledged > 0


def test_partitions_answer_writes_and_transactions_at_their_commit() -> None:
    injected = simulate_placement(3, 3000).injected
    assert injected["certain calls of kind WRITE"] > 0
    assert injected["certain calls of kind TRANSACTION"] > 0


def test_a_partition_begins_whose_first_nodes_have_to_go_at_once() -> None:
    simulate_placement(1882415701, 3000)


def test_who_comes_back_gets_its_files_although_all_that_it_knew_have_gone() -> None:
    simulate_placement(103, 4000)


def test_who_was_built_anew_can_give_its_files_to_the_next_who_comes_back() -> None:
    simulate_placement(5022, 4000)


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("offset", range(4))
def test_nor_in_histories_that_nobody_has_played(offset: int) -> None:
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    simulate_placement(FRESH_SEED + offset, 3000)


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("seed", [1, 3, 4, pytest.param(FRESH_SEED, id="fresh")])
def test_money_moves_between_partitions_and_none_is_lost(seed: int) -> None:
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    report = simulate_payments(seed, 3000)
    assert report.acknowledged > 0 or seed == FRESH_SEED


# The names of tests must be the same in every process of a run.
@pytest.mark.long(sample=1)
@pytest.mark.parametrize("seed", [7, 2, 8, pytest.param(FRESH_SEED, id="fresh")])
def test_a_backup_taken_meanwhile_becomes_another_cluster(seed: int) -> None:
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    made = simulate_placed_backups(seed, 1000)
    assert made > 0 or seed == FRESH_SEED
