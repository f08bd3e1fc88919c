"""Outbound messages, and the write of term and vote that each must wait for.

Invariant: a message leaves only when the term and vote that it asserts are durable.

`State.send` puts a message into one of two queues:

- ``now``: a crash could undo nothing that it asserts;
- ``after``: it asserts the term or vote that is in memory at this moment.

`take` runs when a Ready hands out all that is not yet announced for persisting. So the ``after`` messages of that
moment depend on the writes of this Ready and of earlier ones, and on nothing else. Three cases:

1. the Ready persists something (it has a number): the messages go with it, to be sent after its sync;
2. it persists nothing, and no earlier write is under way: they depend on nothing more and go with it, to be sent at
   once;
3. it persists nothing, but an earlier write is under way: they stay here until that write is reported, since the driver
   is free to send the messages of such a Ready at once.
"""

from __future__ import annotations

from collections import deque

from marble.raft.messages import Message


class Outbox:
    """The queues. `_held` is ordered by the number of the write that its messages wait for."""

    __slots__ = ("_after", "_held", "_now")

    def __init__(self) -> None:
        self._now: list[Message] = []
        self._after: list[Message] = []
        self._held: deque[tuple[int, Message]] = deque()

    def put(self, message: Message, asserts_memory: bool) -> None:
        """Queue `message`; `asserts_memory` says that it must wait for what is in memory to become durable."""
        (self._after if asserts_memory else self._now).append(message)

    @property
    def waiting(self) -> bool:
        """Whether `take` could hand out anything, or has something to hold back."""
        return bool(self._now or self._after)

    def take(self, number: int, unfinished: int) -> tuple[tuple[Message, ...], tuple[Message, ...]]:
        """The messages to send now, and those to send after persisting.

        Parameters
        ----------
        number
            Number of the Ready that takes them; 0 if it persists nothing.
        unfinished
            Number of the last write that was handed out and not yet reported; 0 if there is none.
        """
        now, self._now = tuple(self._now), []
        after, self._after = tuple(self._after), []
        if not number and unfinished:
            self._held.extend((unfinished, message) for message in after)
            after = ()
        return now, after

    def persisted(self, number: int) -> None:
        """Writes up to `number` are durable: messages that waited for them may go."""
        while self._held and self._held[0][0] <= number:
            self._now.append(self._held.popleft()[1])
