"""Reads that wait at the core for a ReadIndex round, and the leader lease that can replace the round (thesis §6.4)."""

from __future__ import annotations

from collections import deque
from typing import Final

from marble._core.replication import Replication
from marble.raft.membership import Membership
from marble.raft.messages import ReadState

READS_MAX: Final = 1 << 16
"""Bounds memory while no quorum answers. Further reads are told to ask again."""

HEARTBEATS_MAX: Final = 64
"""Unanswered heartbeats that a lease remembers. A response to an older one would come too late to give a lease."""


class PendingReads:
    """This node's reads, each with the round of `replication` that confirms it."""

    def __init__(self, replication: Replication) -> None:
        self._replication = replication
        self._waiting: deque[tuple[int, int]] = deque()
        self._answers: list[ReadState] = []

    @property
    def waiting(self) -> bool:
        return bool(self._waiting)

    def begin(self, request: int) -> None:
        round_ = 0 if len(self._waiting) >= READS_MAX else self._replication.begin_read()
        if round_:
            self._waiting.append((round_, request))
        else:
            self.answer(request, 0)

    def answer(self, request: int, index: int) -> None:
        """Index 0 tells the caller to ask again."""
        self._answers.append(ReadState(request, index))

    def has_answers(self) -> bool:
        while self._waiting and (index := self._replication.read_index(self._waiting[0][0])) is not None:
            self.answer(self._waiting.popleft()[1], index)
        return bool(self._answers)

    def take_answers(self) -> tuple[ReadState, ...]:
        if not self.has_answers():
            return ()
        answers, self._answers = tuple(self._answers), []
        return answers


class LeaderLease:
    """The time until which a quorum has promised to elect no other leader (thesis §6.4.1).

    Heartbeats are numbered from `first_number`, which is random so that a response to an earlier run extends nothing.
    """

    def __init__(self, first_number: int, duration_us: int) -> None:
        self.until_us = 0
        self.void = False
        """TIMEOUT_NOW was sent in this term, and may start an election at any time."""
        self._duration_us = duration_us
        self._number = first_number
        self._sent: deque[tuple[int, int]] = deque(maxlen=HEARTBEATS_MAX)
        self._answered: dict[int, int] = {}

    def number_heartbeat(self, now_us: int) -> int:
        """The context of the heartbeats that leave now."""
        self._number += 1
        self._sent.append((self._number, now_us))
        return self._number

    def on_response(self, peer: int, number: int, own: int, membership: Membership) -> None:
        if not 0 < number <= self._number:
            return
        self._answered[peer] = max(self._answered.get(peer, 0), number)
        confirmed = membership.majority_index({**self._answered, own: self._number})
        while self._sent and self._sent[0][0] <= confirmed:
            if sent_us := self._sent.popleft()[1]:
                self.until_us = max(self.until_us, sent_us + self._duration_us)

    def reset(self) -> None:
        self.until_us, self.void = 0, False
        self._sent.clear()
        self._answered.clear()
