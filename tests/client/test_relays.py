"""Followers of changes who share a stream."""

from __future__ import annotations

import random
import threading
from functools import partial
from unittest import mock

import pyarrow as pa
import pytest
from server.cluster import eventually

from marble.client.changes import RemoteChanges
from marble.client.relays import Relay, Relays
from marble.client.turns import Turns
from marble.model.changes import INDEX, OPERATION, ChangesRequest, ChangeStep


class Counting:
    """A stream with a change in each entry up to 200, and seven entries in a step."""

    def __init__(self, index: int, open_: set[Counting]) -> None:
        self._index, self._open = index, open_
        open_.add(self)

    def __next__(self) -> ChangeStep:
        first, self._index = self._index + 1, min(self._index + 7, 200)
        if first > self._index:
            raise StopIteration
        indexes = range(first, self._index + 1)
        return ChangeStep({1: pa.record_batch({INDEX: indexes, OPERATION: ["write"] * len(indexes)})}, self._index)

    def ask_soon(self) -> bool:
        return self._index % 3 > 0  # Either kind of thread takes some.

    def rest(self, wake: object) -> bool:
        return False

    def close(self) -> None:
        self._open.discard(self)


@pytest.mark.parametrize("kept", [1, 3, 1000])
def test_relays_give_each_member_all_behind_his_position_once(monkeypatch: pytest.MonkeyPatch, kept: int) -> None:
    monkeypatch.setattr("marble.client.relays.KEPT_STEPS_MAX", kept)
    relays, chance, open_ = Relays(2), random.Random(kept), set()
    found = {since: [since] for since in chance.sample(range(1, 150), 12)}
    joined: dict[int, Relay] = {}
    while found:
        member = chance.choice([*found])
        index, woken = found[member][-1], threading.Event()
        relay = relays.join(member, "t", index, partial(Counting, index, open_))
        if joined.get(member, relay) is not relay:
            joined[member].leave(member)
        joined[member] = relay
        relay.rest(member, index, woken.set)
        assert woken.wait(30)
        try:
            found[member] += [each for batch in relay.take(index).batches.values() for each in batch[INDEX].to_pylist()]
        except StopIteration:
            assert found.pop(member) == [*range(member, 201)]
            relay.leave(member)
    assert not open_


def test_a_slow_follower_gets_what_a_relay_has_that_has_ended() -> None:
    turns, woken, unused = Turns(), threading.Event(), mock.Mock(side_effect=AssertionError("the table is gone"))
    slow = RemoteChanges(
        ChangesRequest((), since=170), unused, unused, 30, threading.Event(), turns=turns, relayed=True
    )
    slow._relayed, slow._for_relay = False, mock.Mock(side_effect=[Counting(170, set())])
    assert slow.rest(woken.set)
    relay = slow._relay
    eventually(lambda: relay.rest("quick", relay.head, list) or relay.end, "the quick one to have all")
    found = []
    while slow.index < 200 and slow.rest(woken.set):
        found += slow.take_ready().batches[1][INDEX].to_pylist()
    assert found == [*range(171, 201)]
