"""What time it is for a group: the time of its log, by which rows and sessions end.

Invariant: an entry's time is at most `SLACK_US` away from a time that the clocks of a majority of the voters have reached. So one clock
that is wrong, the leader's too, moves the log's time by no more than that, and what others have written lives as long as it should.

Followers tell their clocks with the responses from which a leader is made and kept: to a request for a vote, and to a heartbeat. A group
that sleeps has none of these, nor has a busy one, so all nodes also tell each other with their beats. One that tells none (0; marble before
this) counts as if it had the leader's own.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from marble.raft.messages import Message, MessageKind

SLACK_US: Final = 1_000_000
"""Above what messages take, and how far apart clocks are that somebody keeps."""

TELLING: Final = frozenset({MessageKind.REQUEST_VOTE_RESPONSE, MessageKind.HEARTBEAT_RESPONSE, MessageKind.NODE_BEAT})
"""Kinds of messages whose ``log_index``, which means nothing else there, is the sender's clock in microseconds since 1970."""


class NodeClocks:
    """What one node knows of the clocks of all, for all of its groups. Pure but for its own; one thread, and `time_us` on any.

    Parameters
    ----------
    node
        This node.
    wall_us, monotonic_us
        Its own clock, and one that never jumps. By that those of the others go on, also when these are heard no more.
    """

    def __init__(self, node: int, wall_us: Callable[[], int], monotonic_us: Callable[[], int]) -> None:
        self._node = node
        self._wall_us = wall_us
        self._monotonic_us = monotonic_us
        self._ahead_us: dict[int, int | None] = {}
        """By node: how far its clock is ahead of `monotonic_us`. None: it tells none."""
        self._noted_us: dict[int, int] = {}
        """The same, and of this node's own, when `take_jump` last said so."""

    def hear(self, message: Message) -> None:
        """Learn from what `TELLING` messages bring."""
        if message.kind not in TELLING:
            return
        if message.log_index:
            self._ahead_us[message.sender] = message.log_index - self._monotonic_us()
        else:
            self._ahead_us[message.sender] = None

    def tell(self, messages: Iterable[Message]) -> list[Message]:
        """`messages`, on their way out, with this node's clock where it belongs."""
        return [
            dataclasses.replace(each, log_index=max(0, self._wall_us())) if each.kind in TELLING else each
            for each in messages
        ]

    def take_jump(self) -> bool:
        """Whether a clock has been set, or is new, since this last said so."""
        ahead_us = {node: each for node, each in self._ahead_us.items() if each is not None}
        ahead_us[self._node] = self._wall_us() - self._monotonic_us()
        noted_us = self._noted_us
        if all(node in noted_us and abs(each - noted_us[node]) <= SLACK_US for node, each in ahead_us.items()):
            return False
        self._noted_us = ahead_us
        return True

    def time_us(self, voters: Sequence[int]) -> int | None:
        """What time it is for a group of `voters`; None if too few of their clocks are known."""
        own, now_us = self._wall_us(), self._monotonic_us()
        clocks = [own] if self._node in voters else []
        for voter in voters:
            if voter != self._node and voter in self._ahead_us:
                ahead_us = self._ahead_us[voter]
                clocks.append(own if ahead_us is None else now_us + ahead_us)
        majority = len(voters) // 2 + 1
        if len(clocks) < majority:
            return None
        reached = sorted(clocks, reverse=True)[majority - 1]
        return min(max(own, reached - SLACK_US), reached + SLACK_US)

    @property
    def own_us(self) -> int:
        """What time it is by this node's clock."""
        return self._wall_us()


class ClusterClock:
    """The time of one group, whose members change."""

    def __init__(self, clocks: NodeClocks) -> None:
        self._clocks = clocks
        self._known: Sequence[int] = ()
        """The last voters of whom a majority had told their clocks."""

    def time_us(self, voters: Sequence[int]) -> int:
        """What time it is, for entries that this node takes in as the leader of `voters`."""
        if (time_us := self._clocks.time_us(voters)) is not None:
            self._known = voters
            return time_us
        # Members that have just come have told nothing yet: time goes on from what those before them said.
        return self._clocks.time_us(self._known) or self._clocks.own_us
