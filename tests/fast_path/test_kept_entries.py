"""The disk gets every entry in the order of the log, whatever happens while it writes, and however often it has no space."""

from __future__ import annotations

import random

import pyarrow as pa
import pytest

from marble._core.raft import FastPathLeader, Proposal
from marble.types import EntryKind


@pytest.mark.parametrize("voters", [1, 3])
@pytest.mark.parametrize("seed", range(5))
def test_what_is_taken_back_is_given_again(seed: int, voters: int) -> None:
    rng, leader = random.Random(seed), FastPathLeader(0, 1, 0, 0, voters, 1 << 20)
    peers = range(2, voters + 1)
    for peer in peers:
        leader.add_peer(peer, True, 0)
    on_disk: list[int] = []

    def meanwhile() -> None:
        for _ in range(rng.randrange(4)):
            leader.append(Proposal(EntryKind.COMMAND, 0, pa.py_buffer(bytes(64))), 5)
        for peer in peers:
            if rng.random() < 0.7 and (sent := leader.next_append(peer)) is not None:
                leader.answered(peer, sent["index"][-1].as_py())
        if rng.random() < 0.7:
            leader.take_new()
        leader.advance()

    def write(has_space: bool) -> None:
        given = [index for _, batch in leader.next_write() for index in batch["index"].to_pylist()]
        meanwhile()
        if not has_space:
            leader.take_back()
        elif given:
            on_disk.extend(given)
            leader.persisted(given[-1])

    for _ in range(200):
        write(has_space=rng.random() < 0.6)
    last = leader.last_index
    write(has_space=True)
    assert on_disk == list(range(1, last + 1))


def test_the_core_gets_small_entries_together_and_large_ones_as_they_are() -> None:
    leader = FastPathLeader(0, 1, 0, 0, 1, 1 << 20)
    for kib in (1, 100, 100, 100, 200, 1, 1):
        leader.append(Proposal(EntryKind.COMMAND, 0, pa.py_buffer(bytes(kib << 10))), 5)
        assert leader.next_write()
        leader.persisted(leader.last_index)
    assert [run["index"].to_pylist() for run in leader.take_new()] == [[1, 2, 3, 4], [5], [6, 7]]
