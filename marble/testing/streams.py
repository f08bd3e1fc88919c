"""A simulated node's replicators: the production code, with the simulated network for streams and events for threads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from marble._core.node import Channel, LogWrite, Replicators
from marble.errors import InvariantError
from marble.logstore.log import Log
from marble.node.replication import READ_LANE
from marble.raft.messages import REPLICATION
from marble.testing.context import SimulationContext
from marble.transport.wire.codec import Envelope, PeerMessage, from_wire, to_wire

if TYPE_CHECKING:
    from marble._core.node import MessageHead

_LANES: Final = (0, READ_LANE)


class SimulatedStreams:
    """The `marble._core.node.Owner` of one run of a node.

    Parameters
    ----------
    context, node, log
        The simulation, the node's number, and its log.
    send
        Puts messages for a peer on the network.
    look
        Makes the engine look at a group soon.
    """

    def __init__(
        self,
        context: SimulationContext,
        node: int,
        log: Log,
        send: Callable[[int, list[Envelope]], object],
        look: Callable[[int], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._node = node
        self._log = log
        self._send = context.loop.guarded(send)  # type: ignore[arg-type]
        self._look = look
        self._failure: BaseException | None = None
        self._outbound: dict[tuple[int, int], Channel] = {}
        self._inbound: dict[int, Channel] = {}
        self.replicators = Replicators(node, log.appender, self, has_clock=False)

    def lane_of(self, group: int) -> int:
        return 0

    def notifier(self, group: int) -> Callable[[], None]:
        return partial(self._look, group)

    def roll(self, full: int) -> None:
        self._log.roll(full=full)

    def failed(self, error: BaseException) -> None:
        self._failure = self._failure or error

    def receive(self, sender: int, messages: Sequence[PeerMessage]) -> None:
        raise InvariantError("simulated streams carry no packets")

    def check(self) -> None:
        """Raise what native code has reported since the last call."""
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def run(self, write: LogWrite) -> None:
        """Put `write` on the disk. Raises as `Log.sync`."""
        if write.run():
            return
        if not isinstance(self._failure, OSError):
            self.check()  # What `roll` has raised. The appender knows only its text.
        try:
            self._log.appender.raise_failure()
        except OSError as error:
            raise InvariantError(f"the log could not be written: {error}") from error
        self.check()

    def tick(self, peers: Sequence[int]) -> None:
        """Streams to `peers` open and break at random."""
        plan = self._context.plan
        for place in ((peer, lane) for peer in peers if peer != self._node for lane in _LANES):
            if place in self._outbound and self._loop.chance(plan.network.breaks):
                self._context.injected["broken streams"] += 1
                self.replicators.disconnect(place[1], self._outbound.pop(place))
            elif place not in self._outbound and self._loop.chance(plan.streams / 4):
                self._outbound[place] = Channel(partial(self._post, place[0]))
                self.replicators.connect(*place, self._outbound[place])
        self.check()

    def take(self, envelope: Envelope) -> bool:
        """Step a message as if it had come on a stream. False: it is for the engine."""
        message = envelope.message
        if message.kind not in REPLICATION or not self._loop.chance(self._context.plan.streams):
            return False
        if message.sender not in self._inbound:
            self._inbound[message.sender] = Channel(partial(self._post, message.sender))
        head, rows = to_wire(message.sender, self._node, envelope)
        taken = self.replicators.deliver(message.sender, head, rows, self._inbound[message.sender])
        self._context.injected["messages stepped by streams"] += taken
        self.check()
        return taken

    def _post(self, peer: int, head: MessageHead, rows: pa.RecordBatch | None) -> None:
        self._send(peer, [from_wire(self._node, peer, head, rows)])
