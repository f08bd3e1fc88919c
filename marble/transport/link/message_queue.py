"""Users' messages that wait to be written to one peer."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Final

import pyarrow as pa

from marble._core.net import FULL, WAKE, Outbox
from marble.runtime.env import Clock
from marble.runtime.metrics import Metrics
from marble.transport.link.message_codec import COUNT_MAX, MessageCodec
from marble.transport.link.options import TransportOptions
from marble.transport.wire.codec import Packet
from marble.transport.wire.compression import Compressor

PACKET_BYTES_MAX: Final = 1 << 20
"""Messages are put together up to here: enough that a packet's own cost no longer counts."""


class MessageQueue:
    """A queue of messages to one peer: a `marble.transport.link.interfaces.SendQueue`. It keeps what it has while the peer is away."""

    def __init__(
        self,
        peer: int,
        codec: MessageCodec,
        epoch: int,
        options: TransportOptions,
        clock: Clock,
        metrics: Metrics,
    ) -> None:
        self._peer = peer
        self._compressor = Compressor(options.compression, clock, metrics)
        self._codec = codec
        self._epoch = epoch
        self._outbox = Outbox(options.queue_bytes_max, options.message_count_max)
        # Held while there is nothing to do: whoever lets it go wakes the writer.
        self._nothing = threading.Lock()
        self._nothing.acquire()
        self._room = threading.Condition()
        self._refusing = False
        self._away = False
        """Messages go another way: nothing is taken before `use`."""
        self._unsent: list[bytes | pa.Buffer] = []
        self._reclaimed = 0
        """How often; and when `_unsent` was taken."""
        self._taken_at = 0
        self._next = 0
        self._sent = metrics.counter("transport_messages_sent", peer=peer)
        self._users = metrics.counter("transport_user_messages_sent", peer=peer)
        self._bytes = metrics.counter("transport_user_bytes_sent", peer=peer)
        self._dropped = metrics.counter("transport_messages_dropped", peer=peer)

    @property
    def refusing(self) -> bool:
        """Whether nothing is taken any more, for good."""
        return self._refusing

    def put(self, data: bytes | pa.Buffer) -> bool:
        """Queue `data` if there is room now. Whether it was queued."""
        state = self._outbox.put(data)
        if state == WAKE:
            self._nothing.release()
        return state < FULL

    def put_all(self, messages: list[bytes | pa.Buffer], timeout_s: float) -> int:
        """Queue `messages`, in order; wait up to `timeout_s` seconds for room. How many were queued."""
        queued = 0

        def decided() -> bool:
            nonlocal queued
            more, wake, refused = self._outbox.put_many(messages, queued)
            queued += more
            if wake:
                self._nothing.release()
            return not refused or self._refusing or self._away

        if not decided() and timeout_s > 0:
            with self._room:
                # `written` gives room before it looks whether somebody waits, and wakes under this lock.
                self._room.wait_for(decided, timeout_s)
        return queued

    def accept(self) -> None:
        if not self._refusing and not self._away and not self._outbox.accepting:
            self._outbox.open()
            with self._room:
                self._room.notify_all()

    def refuse(self) -> None:
        self._refusing = True
        self._outbox.close()
        with self._room:
            self._room.notify_all()

    def wake(self) -> None:
        if self._outbox.interrupt():
            self._nothing.release()

    def take(self, timeout_s: float) -> bool:
        if self._unsent:
            if self._taken_at == self._reclaimed:
                return True
            # What came after it went another way.
            self._dropped.add(len(self._unsent))
            self._outbox.release(self._unsent)
            self._unsent = []
        self._taken_at = self._reclaimed
        if self._outbox.begin_wait() and not self._nothing.acquire(timeout=timeout_s) and not self._outbox.end_wait():
            # Somebody was just about to wake this thread.
            self._nothing.acquire()
        self._unsent = self._outbox.take(PACKET_BYTES_MAX, COUNT_MAX)
        return bool(self._unsent)

    def packets(self) -> Iterable[Packet]:
        return self._codec.encode(self._peer, self._epoch, self._next, self._unsent, self._compressor)

    def written(self, seconds: float) -> None:
        count = len(self._unsent)
        if not count:
            return
        self._next += count
        size = self._outbox.release(self._unsent)
        if self._outbox.fed():
            with self._room:
                self._room.notify_all()
        self._unsent = []
        self._sent.add(count)
        self._users.add(count)
        self._bytes.add(size)
        self._compressor.wrote(size, seconds)

    def give_up(self) -> int:
        """Take no more until `accept`. Nothing is dropped: it is the user's to say when a message is of no use any more."""
        self._outbox.close()
        return 0

    def reclaim(self) -> list[bytes | pa.Buffer]:
        """What is queued and was not taken by the writer: it is not queued here any more. From any thread.

        What was taken and is not written yet is not written any more, if the stream breaks. Nothing more is taken before `use`: who
        waits for room would put what comes next where what came before is not any more.
        """
        self._reclaimed += 1
        self._away = True
        self._outbox.close()
        left = self._outbox.drain()
        self._outbox.release(left)
        with self._room:
            self._room.notify_all()
        return left

    def use(self) -> None:
        """Take messages again after `reclaim`. From any thread."""
        self._away = False
        self.accept()

    def drop(self) -> None:
        """Drop everything, for good."""
        self.refuse()
        left = self._outbox.drain()
        self._dropped.add(len(left))
        self._outbox.release(left)
