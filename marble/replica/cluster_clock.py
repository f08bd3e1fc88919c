"""What time it is for a group: the time of its log, by which rows and sessions end.

Invariant: an entry's time is at most `SLACK_US` away from a time that the clocks of a majority of the voters have reached. So one clock
that is wrong, the leader's too, moves the log's time by no more than that, and what others have written lives as long as it should.

Followers tell their clocks with the responses from which a leader is made and kept: to a request for a vote, and to a heartbeat. One
that tells none (0; marble before this) counts as if it had the leader's own.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from marble.raft.messages import Message, MessageKind

SLACK_US: Final = 1_000_000
"""Above what messages take, and how far apart clocks are that somebody keeps."""

TELLING: Final = frozenset({MessageKind.REQUEST_VOTE_RESPONSE, MessageKind.HEARTBEAT_RESPONSE})
"""Kinds of messages whose ``log_index``, which means nothing else there, is the sender's clock in microseconds since 1970."""


class ClusterClock:
    """One node's knowledge of the clocks of its group. Pure but for its own clocks; one thread.

    Parameters
    ----------
    node
        This node.
    wall_us, monotonic_us
        Its own clock, and one that never jumps. By that those of the others go on, also while the group sleeps and hears nothing.
    """

    def __init__(self, node: int, wall_us: Callable[[], int], monotonic_us: Callable[[], int]) -> None:
        self._node = node
        self._wall_us = wall_us
        self._monotonic_us = monotonic_us
        self._heard: dict[int, tuple[int, int]] = {}
        """By node: its clock, and `monotonic_us` when that was heard."""
        self._known: Sequence[int] = ()
        """The last voters of whom a majority had told their clocks."""

    def hear(self, message: Message) -> None:
        """Learn from what `TELLING` messages bring."""
        if message.kind in TELLING:
            self._heard[message.sender] = message.log_index, self._monotonic_us()

    def tell(self, messages: Iterable[Message]) -> list[Message]:
        """`messages`, on their way out, with this node's clock where it belongs."""
        return [
            dataclasses.replace(each, log_index=max(0, self._wall_us())) if each.kind in TELLING else each
            for each in messages
        ]

    def time_us(self, voters: Sequence[int]) -> int:
        """What time it is, for entries that this node takes in as the leader of `voters`."""
        own = self._wall_us()
        if (reached := self._reached(voters, own)) is not None:
            self._known = voters
        # Members that have just come have told nothing yet: time goes on from what those before them said.
        elif (reached := self._reached(self._known, own)) is None:
            return own
        return min(max(own, reached - SLACK_US), reached + SLACK_US)

    def _reached(self, voters: Sequence[int], own: int) -> int | None:
        """What the clocks of a majority of `voters` have reached, if so many are known."""
        clocks, now_us = [own] if self._node in voters else [], self._monotonic_us()
        for voter in voters:
            if voter != self._node and voter in self._heard:
                told, at = self._heard[voter]
                clocks.append(told + now_us - at if told else own)
        majority = len(voters) // 2 + 1
        return sorted(clocks, reverse=True)[majority - 1] if len(clocks) >= majority else None
