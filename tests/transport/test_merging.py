"""The peer queue merges consecutive appends, which then say what they said one by one."""

from __future__ import annotations

from dataclasses import replace

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from transport.test_peer_queue import Stream

from marble._core.raft import Proposal, build_entries, concat_entries, entry_span
from marble._core.replication import EntrySpan
from marble.config.members import encode_members
from marble.raft.messages import Message, MessageKind
from marble.transport.wire.codec import Envelope
from marble.types import EntryKind, Members

MERGED_BYTES_MAX = 1 << 20


def merge_appends(envelopes: list[Envelope]) -> list[Envelope]:
    """What the follower receives if they are queued together."""
    stream = Stream()
    assert stream.put(*envelopes)
    return stream.drain()


def append(
    before: int, rows: int, *, log_term: int = 1, term: int = 1, group: int = 0, commit: int = 0, size: int = 64
) -> Envelope:
    if not rows:
        message = Message(
            MessageKind.APPEND_ENTRIES, 1, 2, term, before, log_term, commit, EntrySpan.of(before + 1, [])
        )
        return Envelope(group, message)
    proposals = [Proposal(EntryKind.WRITE, 1, pa.py_buffer(bytes(size)), 0, at) for at in range(rows)]
    batch = build_entries(group, before + 1, term, proposals)
    message = Message(MessageKind.APPEND_ENTRIES, 1, 2, term, before, log_term, commit, entry_span(batch))
    return Envelope(group, message, batch)


def beat(commit: int) -> Envelope:
    return Envelope(0, Message(MessageKind.HEARTBEAT, 1, 2, 1, commit=commit))


def test_appends_that_follow_on_one_another_become_one() -> None:
    sent = [append(4, 2, commit=1), append(6, 1, commit=3), append(7, 0, commit=5), append(7, 3, commit=5)]
    (got,) = merge_appends(sent)
    assert got.batch is not None
    assert got.batch.equals(concat_entries([each.batch for each in sent if each.batch is not None]))
    assert got.message.entries == entry_span(got.batch)
    assert (got.message.log_index, got.message.log_term, got.message.commit) == (4, 1, 5)


@pytest.mark.parametrize(
    "second",
    [
        append(7, 1),
        append(6, 1, log_term=0),
        Envelope(0, replace(append(6, 0).message, context=1)),
        append(6, 1, group=1),
        append(6, 1, size=MERGED_BYTES_MAX),
        beat(7),
    ],
    ids=["gap", "other entry before", "wants no response", "other group", "large", "other kind"],
)
def test_others_stay_apart(second: Envelope) -> None:
    first = append(4, 2)
    assert merge_appends([first, second]) == [first, second]


def test_groups_and_other_messages_do_not_come_between() -> None:
    sent = [append(0, 1), append(0, 1, group=1), beat(1), append(1, 1), append(1, 1, group=1), beat(2)]
    got = merge_appends(sent)
    assert [(each.group, each.message.kind, len(each.message.entries or ())) for each in got] == [
        (0, MessageKind.APPEND_ENTRIES, 2),
        (1, MessageKind.APPEND_ENTRIES, 2),
        (0, MessageKind.HEARTBEAT, 0),
        (0, MessageKind.HEARTBEAT, 0),
    ]


def test_changes_of_the_membership_are_still_named() -> None:
    members = encode_members(Members((1, 2)), {1: "h:1", 2: "h:2"})
    batch = build_entries(0, 2, 1, [Proposal(EntryKind.MEMBERSHIP, 0, members)])
    span = entry_span(batch)
    change = Envelope(0, Message(MessageKind.APPEND_ENTRIES, 1, 2, 1, 1, 1, 0, span, changes=(2,)), batch)
    (got,) = merge_appends([append(0, 1, log_term=0), change, append(2, 1)])
    assert got.message.changes == (2,)


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 3), st.booleans()), max_size=30))
def test_a_follower_ends_with_the_same_entries_and_commits(steps: list[tuple[int, int, bool]]) -> None:
    """Appends of several groups, each from where the last one ended, or after a gap."""
    ends = dict.fromkeys(range(3), 0)
    sent = []
    for group, rows, gap in steps:
        before = ends[group] + gap
        sent.append(append(before, rows, log_term=min(before, 1), group=group, commit=before))
        ends[group] = before + rows
    merged = merge_appends(sent)
    assert len(merged) <= len(sent)
    assert replay(merged) == replay(sent)


def replay(envelopes: list[Envelope]) -> dict[int, tuple[list[tuple[int, int, int]], int]]:
    """Of each group the entries in the order in which they come, with where they go; and the highest commit index."""
    state: dict[int, tuple[list[tuple[int, int, int]], int]] = {}
    for group, message, batch in envelopes:
        rows, commit = state.setdefault(group, ([], 0))
        if batch is not None:
            rows += zip(*(batch.column(name).to_pylist() for name in ("index", "term", "sequence")), strict=True)
        state[group] = rows, max(commit, message.commit)
    return state
