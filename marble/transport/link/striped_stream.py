"""How the streams to one peer take part in sending large packets in parts: the `SendQueue` and `StreamHooks` of that.

Rule 1: nothing is decided here: `marble.transport.link.striping` does that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from marble.errors import ProtocolError
from marble.runtime.metrics import Metrics
from marble.transport.link.striping import Flow, Part, Striper
from marble.transport.wire.codec import Lane, Packet
from marble.transport.wire.parts import Kind, Notice


class StripedStreamHooks:
    """That of a stream that gives an order: of `lane`, on `way`. A stream is a `Flow`, from its beginning to its end."""

    def __init__(self, striper: Striper, lane: Lane, way: int) -> None:
        self._striper = striper
        self._lane = lane
        self._way = way
        self._flow: Flow | None = None

    def begin(self) -> Packet | None:
        self._flow = self._striper.begin(self._lane, self._way)
        return self._flow.opening()

    def replace(self, packet: Packet, going_on: Callable[[], bool]) -> Packet:
        return packet if self._flow is None else self._flow.replace(packet, going_on)

    def wrote(self, packet: Packet, seconds: float) -> None:
        if self._flow is not None:
            self._flow.wrote(packet, seconds)

    def heard(self, answer: bytes) -> None:
        # Nothing is answered before the opening was written.
        if self._flow is not None:
            self._flow.heard(answer)

    def ending(self) -> Packet:
        return self._striper.codec.encode(self._striper.peer, Notice(Kind.END, 0))

    def end(self) -> None:
        if self._flow is not None:
            self._flow.end()
            self._flow = None


class PartsQueue:
    """The parts that one way takes: a `marble.transport.link.interfaces.SendQueue`, and the `StreamHooks` of its stream.

    Parameters
    ----------
    way
        Which of the peer's ways this is, from 0.
    """

    def __init__(self, striper: Striper, way: int, metrics: Metrics) -> None:
        self._striper = striper
        self._way = way
        self._standing = False
        self._woken = False
        self._refusing = False
        self._part: Part | None = None
        self._sent = metrics.counter("transport_parts_bytes_sent", peer=striper.peer, way=way)

    # -- Load

    def accept(self) -> None:
        """Whether parts go this way is the striper's to say."""

    def refuse(self) -> None:
        self._refusing = True

    def wake(self) -> None:
        self._woken = True
        self._striper.changed()

    def take(self, timeout_s: float) -> bool:
        try:
            if not self._standing:
                return self._striper.wait_wanted(timeout_s, self._must_return)
            self._part = self._striper.next(self._way, timeout_s, self._must_return)
            return self._part is not None
        finally:
            self._woken = False

    def _must_return(self) -> bool:
        return self._woken or self._refusing

    def packets(self) -> Iterable[Packet]:
        part, codec, peer = self._part, self._striper.codec, self._striper.peer
        if part is None:
            return [codec.encode(peer, Notice(Kind.PART, 0))]
        return [codec.encode(peer, Notice(Kind.PART, part.flow, part.number, part.offset, part.total), b"", part.body)]

    def written(self, seconds: float) -> None:
        if self._part is not None:
            self._sent.add(self._part.body.size)
            self._part = None

    def give_up(self) -> int:
        # What was sent and not answered is sent by another way: nothing is dropped here.
        return 0

    # -- StreamHooks

    def begin(self) -> Packet | None:
        self._part = None
        self._standing = True
        self._striper.opened(self._way)
        return None

    def replace(self, packet: Packet, going_on: Callable[[], bool]) -> Packet:
        return packet

    def wrote(self, packet: Packet, seconds: float) -> None:
        """What a way takes is seen by its answers."""

    def heard(self, answer: bytes) -> None:
        notice, _, _ = self._striper.codec.decode(self._striper.peer, answer)
        if notice.kind is not Kind.ARRIVED:
            raise ProtocolError(f"a {notice.kind.name} as the answer to a part")
        self._striper.arrived(self._way, notice)

    def ending(self) -> Packet:
        return self._striper.codec.encode(self._striper.peer, Notice(Kind.END, 0))

    def end(self) -> None:
        self._standing = False
        self._striper.broke(self._way)
