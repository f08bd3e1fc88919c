"""The invariants of the peer queue (``_core/node/peer_queue.hpp``), judged by what the receiver decodes."""

from __future__ import annotations

import threading
from typing import Any

import pyarrow as pa
import pytest
from hand_clock import HandClock
from hypothesis import given, settings
from hypothesis import strategies as st

from marble._core.raft import Proposal, build_entries, entry_span
from marble._core.replication import EntrySpan
from marble.raft.messages import Message, MessageKind
from marble.runtime.metrics import Metrics
from marble.transport.link.link import raft_queue
from marble.transport.link.options import TransportOptions
from marble.transport.wire.codec import Codec, Envelope, to_wire
from marble.types import EntryKind

MIB = 1 << 20
DEADLINE_S = 30.0
ONE, TWO = Codec("c", 1, 64 * MIB), Codec("c", 2, 64 * MIB)

Place = tuple[int, int]
"""A group and a log index."""


def append(first: int, count: int = 1, *, group: int = 0, term: int = 1, nbytes: int = 1024) -> Envelope:
    """`count` entries from index `first` on."""
    span, batch = EntrySpan.of(first, []), None
    if count:
        payload = pa.py_buffer(bytes(nbytes))
        batch = build_entries(group, first, term, [Proposal(EntryKind.WRITE, 1, payload)] * count)
        span = entry_span(batch)
    message = Message(MessageKind.APPEND_ENTRIES, 1, 2, term, first - 1, min(first - 1, 1), entries=span)
    return Envelope(group, message, batch)


def heartbeat(commit: int, term: int = 1, group: int = 0) -> Envelope:
    return Envelope(group, Message(MessageKind.HEARTBEAT, 1, 2, term, commit=commit))


def entries_in(envelopes: list[Envelope]) -> list[Place]:
    spans = [(each.group, each.message.entries) for each in envelopes]
    return [(group, index) for group, span in spans if span for index in range(span.first, span.end)]


class Stream:
    """A queue from node 1 to node 2, and its writer."""

    def __init__(self, **options: Any) -> None:
        self.metrics = Metrics()
        self.clock = HandClock()
        self.queue = raft_queue(2, ONE, TransportOptions(compression="off", **options), self.clock, self.metrics)

    @property
    def dropped(self) -> float:
        return self.metrics.total("transport_messages_dropped")

    def put(self, *envelopes: Envelope) -> bool:
        return self.queue.put([to_wire(1, 2, each) for each in envelopes])

    def take(self, timeout_s: float = 0.0) -> list[Envelope]:
        """What the writer would write next."""
        self.queue.take(timeout_s)
        return [each for packet in self.queue.packets() for each in TWO.decode(1, *packet)]

    def drain(self) -> list[Envelope]:
        """Write all that is queued."""
        found = []
        while taken := self.take():
            found += taken
            self.queue.written(0.0)
        assert self.queue.queued_bytes == 0
        return found


@pytest.fixture
def stream() -> Stream:
    return Stream()


def test_only_appends_are_superseded(stream: Stream) -> None:
    beats = [heartbeat(4, term) for term in (3, 2, 2, 1)]
    for beat in beats:
        assert stream.put(beat)
    assert stream.put(append(2), append(1))
    assert stream.drain()[:-1] == beats
    assert stream.metrics.total("transport_messages_sent") == 5


def test_an_append_that_goes_back_supersedes_the_queued_ones(stream: Stream) -> None:
    for first in range(1, 7):
        assert stream.put(append(first))
    one = stream.queue.queued_bytes // 6
    assert stream.put(append(3), append(4))
    assert stream.queue.queued_bytes == 2 * one
    assert stream.dropped == 6
    assert entries_in(stream.drain()) == [(0, 3), (0, 4)]


def test_it_also_supersedes_those_of_the_same_put(stream: Stream) -> None:
    """The follower would reject a commit index that was held back for lost entries, and then what follows."""
    assert stream.put(append(31, 0), append(7), append(8))
    assert [each.message.log_index for each in stream.drain()] == [6]
    assert stream.dropped == 1


def test_an_append_of_another_term_supersedes_them(stream: Stream) -> None:
    assert stream.put(append(1), append(2))
    assert stream.put(append(9, term=3))
    assert entries_in(stream.drain()) == [(0, 9)]


def test_other_groups_keep_their_appends(stream: Stream) -> None:
    assert stream.put(append(1), append(1, group=7), append(2), append(2, group=7))
    assert stream.put(append(1), append(3, group=7))
    assert entries_in(stream.drain()) == [(7, 1), (7, 2), (7, 3), (0, 1)]


def test_an_empty_append_at_the_end_supersedes_nothing(stream: Stream) -> None:
    assert stream.put(append(1), append(2))
    assert stream.put(append(3, 0))
    assert entries_in(stream.drain()) == [(0, 1), (0, 2)]
    assert stream.dropped == 0


def test_a_window_that_is_resent_again_and_again_never_fills_the_queue() -> None:
    """Otherwise the resent window would be refused, which makes the leader resend it, for ever."""
    stream = Stream(queue_bytes_max=16 * MIB)
    for begin in range(1, 5):
        window = [append(first, nbytes=MIB) for first in range(begin, begin + 12)]
        assert stream.put(window[0])
        assert entries_in(stream.take()) == [(0, begin)]
        stream.queue.written(0.0)
        assert stream.put(*window[1:])
    assert entries_in(stream.drain()) == [(0, first) for first in range(5, 16)]


def test_a_put_beyond_the_message_limit_is_refused_as_a_whole() -> None:
    stream = Stream(queue_messages_max=3)
    assert stream.put(heartbeat(1), heartbeat(2))
    assert not stream.put(heartbeat(3), heartbeat(4))
    assert stream.put(heartbeat(5))
    assert not stream.put(heartbeat(6))
    assert stream.dropped == 3
    assert [each.message.commit for each in stream.drain()] == [1, 2, 5]


def test_a_refusal_drops_the_appends_of_its_groups_and_of_no_other() -> None:
    """Only those groups are told, and resend."""
    stream = Stream(queue_bytes_max=10_000)
    assert stream.put(append(1, nbytes=4096), append(1, group=7, nbytes=4096))
    assert not stream.put(append(2, nbytes=4096))
    assert stream.dropped == 2
    assert stream.put(append(1, nbytes=4096))
    assert entries_in(stream.drain()) == [(7, 1), (0, 1)]


def test_an_empty_queue_takes_any_put() -> None:
    """Otherwise a large entry could never leave."""
    stream = Stream(queue_bytes_max=10_000, queue_messages_max=1)
    large = append(2, nbytes=64_000)
    assert stream.put(append(1), large)
    assert stream.put(large)
    assert entries_in(stream.drain()) == [(0, 1), (0, 2)]


def test_what_was_not_written_is_taken_again_unless_it_is_superseded(stream: Stream) -> None:
    assert stream.put(append(1), append(2), append(1, group=7))
    assert entries_in(stream.take()) == entries_in(stream.take()) == [(0, 1), (0, 2), (7, 1)]
    assert stream.put(append(1))
    assert entries_in(stream.take()) == [(7, 1), (0, 1)]
    assert stream.queue.drop_all() == 2
    assert stream.drain() == []


def test_what_is_put_during_a_write_stays_queued(stream: Stream) -> None:
    assert stream.put(append(1), append(2))
    assert stream.take()
    assert stream.put(append(1))
    stream.queue.written(0.0)
    assert entries_in(stream.drain()) == [(0, 1)]


def test_little_is_taken_at_once(stream: Stream) -> None:
    """The rest can still be superseded."""
    assert stream.put(*(append(first, nbytes=MIB) for first in range(1, 9)))
    assert entries_in(stream.take()) == [(0, 1), (0, 2)]


def test_a_probe_that_is_queued_is_not_queued_again(stream: Stream) -> None:
    for _ in range(100):
        assert stream.put(append(4, 3), append(1, group=7))
    assert entries_in(stream.drain()) == [(0, 4), (0, 5), (0, 6), (7, 1)]
    assert stream.dropped == 0


def test_a_probe_in_flight_is_repeated_without_its_entries(stream: Stream) -> None:
    """On a slow link a probe of some MiB takes longer than the next heartbeat response, which repeats it."""
    probe = append(4, 3)
    assert stream.put(probe)
    assert stream.drain() == [probe]
    for _ in range(3):
        assert stream.put(probe)
        assert stream.drain() == [append(4, 0)]
    for other in (append(4, 4), append(4, 2), append(4, 3, term=2), append(4, 3, group=1), append(3, 3)):
        assert stream.put(other)
        assert stream.drain() == [other]


@pytest.mark.parametrize("why", ["another stream", "time"])
def test_a_probe_that_may_be_lost_is_repeated_as_it_was(stream: Stream, why: str) -> None:
    probe = append(4, 3)
    assert stream.put(probe)
    assert stream.drain() == [probe]
    if why == "time":
        stream.clock.now += TransportOptions().silent_quick_s + 0.01
    else:
        stream.queue.accept()
    assert stream.put(probe)
    assert stream.drain() == [probe]


def test_nothing_is_queued_between_streams_or_after_the_last(stream: Stream) -> None:
    assert stream.put(heartbeat(1), append(1))
    assert stream.take()
    assert stream.queue.give_up() == 2
    assert not stream.put(heartbeat(2))
    assert stream.dropped == 3
    stream.queue.accept()
    assert stream.put(heartbeat(3))
    stream.queue.refuse()
    stream.queue.accept()
    assert not stream.put(heartbeat(4))
    assert stream.drain() == [heartbeat(3)]


@pytest.mark.timeout(DEADLINE_S)
def test_a_wakeup_before_the_wait_ends_it(stream: Stream) -> None:
    stream.queue.wake()
    assert not stream.queue.take(3600.0)


@pytest.mark.timeout(DEADLINE_S)
def test_the_writer_gets_what_other_threads_put_in_their_order(stream: Stream) -> None:
    def put_all(group: int) -> None:
        for commit in range(500):
            stream.put(heartbeat(commit, group=group))

    threads = [threading.Thread(target=put_all, args=(group,)) for group in range(4)]
    for thread in threads:
        thread.start()
    found: list[Envelope] = []
    while len(found) < 2000:
        found += stream.take(3600.0)
        stream.queue.written(0.0)
    for group, thread in enumerate(threads):
        thread.join()
        assert [each.message.commit for each in found if each.group == group] == list(range(500))


STEP = st.tuples(st.integers(0, 2), st.integers(1, 3), st.sampled_from(["put", "put", "put", "take", "write"]))


@settings(deadline=None)
@given(st.lists(STEP, max_size=60))
def test_a_leader_that_resends_only_after_refusals_leaves_no_gap(steps: list[tuple[int, int, str]]) -> None:
    """So every drop is reported to its group. A take that is not followed by a write is a broken stream."""
    stream = Stream(queue_bytes_max=8_000, silent_quick_s=1e-9)
    next_index, received = dict.fromkeys(range(3), 1), dict.fromkeys(range(3), 0)

    def receive(envelopes: list[Envelope]) -> None:
        for group, index in entries_in(envelopes):
            assert index == received[group] + 1
            received[group] = index

    for group, count, action in steps:
        stream.clock.now += 1.0
        if action == "put":
            queued = stream.put(append(next_index[group], count, group=group))
            next_index[group] = next_index[group] + count if queued else received[group] + 1
            assert stream.queue.queued_bytes <= 8_000
        elif (taken := stream.take()) and action == "write":
            receive(taken)
            stream.queue.written(0.0)
    receive(stream.drain())
    assert {group: index + 1 for group, index in received.items()} == next_index
