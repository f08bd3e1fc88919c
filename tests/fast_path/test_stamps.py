"""Which entries of sessions a leader takes for new, and so answers before they are applied."""

from __future__ import annotations

import pyarrow as pa

from marble._core.raft import FastPathLeader, Proposal
from marble.lsm import payload
from marble.model.sessions import SESSION_ANSWERS_MAX
from marble.types import EntryKind

SESSION = 7
ROWS = payload.encode_rows(pa.record_batch({"k": [1]}))


def leader_with(*sequences: int, certain: bool) -> FastPathLeader:
    leader = FastPathLeader(0, 1, 10, 10, 3, 1 << 20, 0)
    for sequence in sequences:
        leader.append(Proposal(EntryKind.WRITE, 1, ROWS, SESSION, sequence), 0, certain)
    return leader


def test_in_a_line_only_a_later_number_is_new() -> None:
    leader = leader_with(3, 5, certain=True)
    assert [sequence for sequence in range(1, 8) if leader.is_next(SESSION, sequence, 0)] == [6, 7]
    assert [sequence for sequence in range(1, 8) if leader.is_next(SESSION, sequence, 6)] == [7]
    assert leader.is_next(SESSION + 1, 1, 0)


def test_first_attempts_pass_each_other_but_nothing_that_may_be_a_repeat() -> None:
    assert leader_with(5, certain=True).is_first(SESSION, 4, 0)
    assert not leader_with(5, certain=True).is_first(SESSION, 4, 4)
    assert [sequence for sequence in range(1, 8) if leader_with(5, certain=False).is_first(SESSION, sequence, 0)] == [
        6,
        7,
    ]


def test_a_first_attempt_is_not_new_when_its_session_may_have_forgotten_such_numbers() -> None:
    leader = leader_with(SESSION_ANSWERS_MAX, certain=True)
    assert leader.is_first(SESSION, SESSION_ANSWERS_MAX - 1000, 0)
    assert not leader.is_first(SESSION, SESSION_ANSWERS_MAX // 2, 0)


def test_an_entry_does_not_get_the_time_of_one_that_came_hours_later() -> None:
    """A machine may be suspended between two entries that become part of the log together. By then the first one's session has ended."""
    leader, hour_us = FastPathLeader(0, 1, 10, 10, 3, 1 << 20, 0), 3_600_000_000
    for time_us in (5, 7, 2 * hour_us, 6, 2 * hour_us + 1, 4 * hour_us):
        leader.append(Proposal(EntryKind.NOOP), time_us)
    times = [each for run in leader.take_new() for each in run["time_us"].to_pylist()]
    assert times == [7, 7, *[2 * hour_us + 1] * 3, 4 * hour_us]
