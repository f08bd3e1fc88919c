"""Flow control of one peer."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from marble._core.replication import Progress


def make(match: int = 0, following: int = 1, state: str = "probe") -> Progress:
    progress = Progress(2, following, 3, 100)
    if state == "replicate":
        progress.become_replicate()
    progress.match_index, progress.next_index = match, following
    return progress


def test_inflights_are_freed_up_to_an_index() -> None:
    progress = make(4, 5, "replicate")
    for count, size in ((1, 10), (2, 20), (2, 30)):
        progress.sent_entries(count, size)
    assert progress.is_full()
    progress.free_inflight(6)
    assert (progress.inflight_messages, progress.inflight_bytes, progress.is_full()) == (2, 50, False)
    progress.free_inflight(9)
    assert (progress.inflight_messages, progress.inflight_bytes) == (0, 0)


def test_inflights_are_full_by_bytes() -> None:
    progress = make(state="replicate")
    progress.sent_entries(1, 99)
    assert not progress.is_full()
    progress.sent_entries(1, 1)
    assert progress.is_full()
    progress.become_probe()
    assert (progress.inflight_messages, progress.inflight_bytes, progress.is_full()) == (0, 0, False)


@pytest.mark.parametrize(
    ("index", "match", "following", "news"), [(2, 3, 5, False), (3, 3, 5, False), (4, 4, 5, True), (6, 6, 7, True)]
)
def test_update(index: int, match: int, following: int, news: bool) -> None:
    progress = make(3, 5)
    progress.paused = True
    assert progress.maybe_update(index) is news
    assert (progress.match_index, progress.next_index, progress.paused) == (match, following, not news)


@pytest.mark.parametrize(
    ("state", "match", "following", "rejected", "hint", "genuine", "after"),
    [
        # Streaming: a refusal at or below the match is old; else go back to the match.
        ("replicate", 5, 10, 5, 5, False, 10),
        ("replicate", 5, 10, 4, 4, False, 10),
        ("replicate", 5, 10, 9, 9, True, 6),
        # Probing: a refusal of anything but the last probe is old.
        ("probe", 0, 10, 8, 8, False, 10),
        ("probe", 0, 10, 9, 9, True, 9),
        ("probe", 0, 10, 9, 2, True, 3),
        ("probe", 0, 2, 1, 0, True, 1),
        # Never at or below the match, whatever the hint says.
        ("probe", 4, 10, 9, 0, True, 5),
    ],
)
def test_decrease(state: str, match: int, following: int, rejected: int, hint: int, genuine: bool, after: int) -> None:
    progress = make(match, following, state)
    assert progress.maybe_decrease(rejected, hint) is genuine
    assert progress.next_index == after


def test_probe_pauses_after_entries_and_replicate_when_full() -> None:
    progress = make(0, 5)
    progress.sent_entries(0, 0)
    assert not progress.paused
    progress.sent_entries(2, 10)
    assert progress.paused
    assert progress.next_index == 5
    progress.become_replicate()
    assert (progress.next_index, progress.paused) == (1, False)
    progress.sent_entries(4, 99)
    assert (progress.next_index, progress.paused) == (5, False)
    progress.sent_entries(1, 1)
    assert (progress.next_index, progress.paused, progress.inflight_messages) == (6, True, 2)
    progress.become_probe()
    assert (progress.next_index, progress.paused, progress.inflight_messages) == (1, False, 0)


def test_commit_is_worth_a_message_only_if_it_tells_something() -> None:
    progress = make(3, 6, "replicate")
    progress.sent_commit = 2
    assert progress.can_bump_commit(3)
    assert not progress.can_bump_commit(2)
    progress.sent_commit = 5
    assert not progress.can_bump_commit(9)


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["sent", "update", "decrease", "probe", "replicate"]),
            st.integers(0, 12),
            st.integers(0, 12),
        )
    )
)
def test_match_stays_below_next_and_never_falls(steps: list[tuple[str, int, int]]) -> None:
    progress = make(0, 4)
    for name, a, b in steps:
        match = progress.match_index
        if name == "sent":
            progress.sent_entries(a % 4, b)
        elif name == "update":
            progress.maybe_update(a)
            progress.free_inflight(a)
        elif name == "decrease":
            progress.maybe_decrease(a, b)
        elif name == "probe":
            progress.become_probe()
        else:
            progress.become_replicate()
        assert match <= progress.match_index < progress.next_index
        assert progress.sent_commit < progress.next_index
        assert progress.inflight_bytes >= 0
