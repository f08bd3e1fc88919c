"""Users' messages that have come and were not taken out yet."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from marble._core.net import ReceivedMessage


class Mailbox:
    """What has come and was not taken out yet: bounded by bytes and messages. An empty one takes any one packet."""

    def __init__(self, bytes_max: int, count_max: int) -> None:
        self._bytes_max = bytes_max
        self._count_max = count_max
        self._lock = threading.Lock()
        self._arrived = threading.Condition(self._lock)
        self._room = threading.Condition(self._lock)
        self._packets: deque[tuple[list[ReceivedMessage], int]] = deque()
        self._current: list[ReceivedMessage] = []
        """Of one packet, the next message last."""
        self._current_bytes = 0
        self._bytes = 0
        self._count = 0
        self._closed = False

    def put(self, messages: list[ReceivedMessage], nbytes: int, wanted: Callable[[], bool]) -> bool:
        """Wait for room and keep `messages`, unless `wanted` comes to say no (`look_again`); whether they were kept."""
        count = len(messages)
        with self._lock:
            while wanted() and not self._closed:
                fits = self._bytes + nbytes <= self._bytes_max and self._count + count <= self._count_max
                if fits or not self._bytes + self._count:
                    messages.reverse()
                    self._packets.append((messages, nbytes))
                    self._bytes += nbytes
                    self._count += count
                    self._arrived.notify()
                    return True
                self._room.wait()
        return False

    def get(self, timeout_s: float | None) -> ReceivedMessage | None:
        """The next message; None if none has come within `timeout_s` seconds, or ever will."""
        with self._lock:
            return self._current.pop() if self._current or self._turn(timeout_s) else None

    def get_many(self, count_max: int, timeout_s: float | None) -> list[ReceivedMessage]:
        """The next messages, `count_max` at most; empty if none has come within `timeout_s` seconds, or ever will."""
        with self._lock:
            taken: list[ReceivedMessage] = []
            while len(taken) < count_max and (self._current or self._turn(0.0 if taken else timeout_s)):
                rest = len(self._current) - (count_max - len(taken))
                more = self._current[max(0, rest) :]
                more.reverse()
                taken.extend(more)
                del self._current[max(0, rest) :]
            return taken

    def _turn(self, timeout_s: float | None) -> bool:
        """Go on to the next packet; whether there is one."""
        self._bytes -= self._current_bytes
        self._current_bytes = 0
        self._room.notify_all()
        if not self._packets and (
            timeout_s == 0.0
            or not self._arrived.wait_for(lambda: self._current or self._packets or self._closed, timeout_s)
        ):
            return False
        if self._current:
            return True  # Another thread has turned to it meanwhile.
        if not self._packets:
            return False
        self._current, self._current_bytes = self._packets.popleft()
        self._count -= len(self._current)
        if self._packets:
            self._arrived.notify()
        return True

    def look_again(self) -> None:
        """Let those who wait for room ask anew whether they are wanted."""
        with self._lock:
            self._room.notify_all()

    def close(self) -> None:
        """Take no more, and let nobody wait. What is there can still be taken out."""
        with self._lock:
            self._closed = True
            self._arrived.notify_all()
            self._room.notify_all()
