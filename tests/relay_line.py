"""What a `relay.Relay` does to the bytes of its connections: delays, limits, silence and flipped bits.

Invariants:
- All connections share a line: `Line.bytes_per_s` bounds their sum, in each direction by itself.
- What waits inside for its turn on the line is at most `QUEUE_S` of it; beyond that nothing more is read, and the sender feels it.
- A seed gives the same flips at the same bytes of a direction, however they are cut into pieces.
"""

from __future__ import annotations

import contextlib
import math
import selectors
import socket
import struct
import sys
from collections import deque
from dataclasses import dataclass
from typing import Final

from marble.errors import UsageError
from marble.runtime.env import SystemRandom

PIECE_BYTES: Final = 64 << 10
"""What is read of one connection before the others have their turn."""
QUEUE_S: Final = 0.02
"""How much of the line's time may be taken by bytes that wait for it: a router's buffer."""
QUEUE_BYTES: Final = 4 << 20
"""What waits of one direction of one connection for an end that does not read, beside what is on the line."""
_CHANCE_STEPS: Final = 1 << 53
_ABORT: Final = struct.pack("ii", 1, 0)


@dataclass(frozen=True, slots=True)
class Line:
    """One direction of a line.

    - ``delay_s``: from when the last bit of a piece left its sender to when it arrives.
    - ``bytes_per_s``: None for no limit.
    - ``silent``: nothing arrives any more, until this is lifted.
    - ``flip_chance``: of each byte to have one of its bits turned, 0 to below 1.
    """

    delay_s: float = 0.0
    bytes_per_s: float | None = None
    silent: bool = False
    flip_chance: float = 0.0

    def __post_init__(self) -> None:
        if self.delay_s < 0 or (self.bytes_per_s is not None and self.bytes_per_s <= 0):
            raise UsageError(f"a line has no negative delay and a rate above 0, unlike {self}")
        if not 0 <= self.flip_chance < 1:
            raise UsageError(f"flip_chance {self.flip_chance} is not from 0 to below 1")


class Direction:
    """All that goes one way: the line's state, which its connections share."""

    def __init__(self, line: Line, seed: int) -> None:
        self.line = line
        self.free_at = 0.0
        self.passed = 0
        self.flipped = 0
        self._random = SystemRandom(seed)
        self._until_flip = self._gap()

    def set(self, line: Line) -> None:
        if line.flip_chance != self.line.flip_chance:
            self.line = line
            self._until_flip = self._gap()
        self.line = line

    def take(self, data: bytes, now: float) -> tuple[float, bytes]:
        """When `data` arrives, and as what."""
        rate = self.line.bytes_per_s
        self.free_at = max(self.free_at, now) + (len(data) / rate if rate else 0.0)
        self.passed += len(data)
        return self.free_at + self.line.delay_s, self._flip(data)

    def _gap(self) -> int:
        """Bytes that stay as they are before the next one that does not: geometric, so that pieces do not matter."""
        chance = self.line.flip_chance
        if not chance:
            return sys.maxsize
        uniform = (self._random.randrange(0, _CHANCE_STEPS) + 0.5) / _CHANCE_STEPS
        return int(math.log(uniform) / math.log1p(-chance))

    def _flip(self, data: bytes) -> bytes:
        if self._until_flip >= len(data):
            self._until_flip -= 0 if self._until_flip == sys.maxsize else len(data)
            return data
        turned = bytearray(data)
        while self._until_flip < len(data):
            turned[self._until_flip] ^= 1 << self._random.randrange(0, 8)
            self.flipped += 1
            self._until_flip += 1 + self._gap()
        self._until_flip -= len(data)
        return bytes(turned)


class Pipe:
    """One direction of one connection: what was read at `source` and is still to be written at `sink`."""

    def __init__(self, direction: Direction, source: socket.socket, sink: socket.socket) -> None:
        self.direction = direction
        self.source = source
        self.sink = sink
        self.held: deque[tuple[float, memoryview]] = deque()
        self.held_bytes = 0
        self.ended = False
        """`source` says nothing more."""
        self.done = False
        """And `sink` has been told."""

    def room_at(self, now: float) -> float:
        """When this direction may read again; infinity while it has no room, or nothing to read."""
        line = self.direction.line
        on_line = (line.bytes_per_s or 0.0) * (line.delay_s + QUEUE_S)
        if self.ended or self.held_bytes > QUEUE_BYTES + on_line:
            return math.inf
        # A thousandth more, or rounding lets the loop spin.
        return now if self.direction.free_at - now <= QUEUE_S else self.direction.free_at - QUEUE_S + 0.001

    def due_at(self) -> float:
        """When there is something to write; infinity for never."""
        return math.inf if self.direction.line.silent or not self.held else self.held[0][0]

    def read(self, now: float) -> None:
        try:
            data = self.source.recv(PIECE_BYTES)
        except BlockingIOError:
            return
        # An empty piece is the end of what `source` says; it travels like any other.
        self.ended = not data
        due, data = self.direction.take(data, now)
        self.held.append((due, memoryview(data)))
        self.held_bytes += len(data)

    def write(self, now: float) -> bool:
        """Write what is due; whether the sink took all of it."""
        while self.due_at() <= now:
            due, data = self.held.popleft()
            if not data:
                self.done = True
                self.sink.shutdown(socket.SHUT_WR)
                break
            try:
                sent = self.sink.send(data)
            except BlockingIOError:
                sent = 0
            self.held_bytes -= sent
            if sent < len(data):
                self.held.appendleft((due, data[sent:]))
                return False
        return True


class Connection:
    """A client's socket, one to the target, and the two pipes between them."""

    def __init__(self, there: Direction, back: Direction, near: socket.socket, far: socket.socket) -> None:
        self.ends = (near, far)
        self.pipes = (Pipe(there, near, far), Pipe(back, far, near))
        self.connecting = True
        self.had_turn = False
        """Whether something was read in the last turn."""
        self.watched: dict[socket.socket, int] = {}

    def turn(self, now: float, ready: dict[socket.socket, int]) -> dict[socket.socket, int]:
        """Move what can be moved; for what events each end is watched next."""
        near, far = self.ends
        wanted = {near: 0, far: 0}
        self.had_turn = False
        if self.connecting:
            if not ready.get(far, 0) & selectors.EVENT_WRITE:
                return {near: 0, far: selectors.EVENT_WRITE}
            if error := far.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(error, "the target does not answer")
            self.connecting = False
        for pipe in self.pipes:
            if ready.get(pipe.source, 0) & selectors.EVENT_READ and pipe.room_at(now) <= now:
                pipe.read(now)
                self.had_turn = True
            if not pipe.write(now):
                wanted[pipe.sink] |= selectors.EVENT_WRITE
            if pipe.room_at(now) <= now:
                wanted[pipe.source] |= selectors.EVENT_READ
        return wanted

    def next_at(self, now: float) -> float:
        """When something happens here that no socket tells."""
        if self.connecting:
            return math.inf
        times = [time_ for pipe in self.pipes for time_ in (pipe.room_at(now), pipe.due_at())]
        return min((time_ for time_ in times if time_ > now), default=math.inf)

    @property
    def done(self) -> bool:
        return all(pipe.done for pipe in self.pipes)

    def abort(self) -> None:
        """Close with a reset at both ends."""
        for end in self.ends:
            with contextlib.suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ABORT)
            end.close()

    def close(self) -> None:
        for end in self.ends:
            end.close()
