"""Hands a group's messages to the transport, each with its entries or the description of its snapshot."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pyarrow as pa

from marble.errors import UnavailableError
from marble.raft.core import Raft
from marble.raft.messages import Message, MessageKind
from marble.replica.buffered_log import BufferedLog
from marble.transport.wire.codec import Envelope

Send = Callable[[int, list[Envelope]], bool]
"""Hand messages to the transport; False if the peer's queue would not take them."""


def _offers_nothing(message: Message) -> Envelope:
    raise UnavailableError("this node keeps no snapshots")


class MessageSender:
    """Belongs to the driver of `group`, and to the driver's thread."""

    def __init__(self, group: int, raft: Raft, log: BufferedLog, send: Send) -> None:
        self.offer: Callable[[Message], Envelope] = _offers_nothing
        """Adds the snapshot's description to an INSTALL_SNAPSHOT. Raises UnavailableError if the snapshot is gone."""
        self._group = group
        self._raft = raft
        self._log = log
        self._send = send

    def send_one(self, envelope: Envelope) -> None:
        """Send a message whose order does not matter."""
        self._send(envelope.message.to, [envelope])

    def post(self, messages: Iterable[Message]) -> None:
        """Attach entries and hand each peer its messages, peers in ascending order."""
        by_peer: dict[int, list[Envelope]] = {}
        read: dict[tuple[int, int], pa.RecordBatch] = {}
        for message in messages:
            if message.kind is MessageKind.INSTALL_SNAPSHOT:
                self._send_offer(message)
                continue
            batch = None
            if message.entries:
                key = (message.entries.first, message.entries.end)
                batch = read.get(key)
                if batch is None:
                    batch = read[key] = self._log.read(self._group, *key)
            by_peer.setdefault(message.to, []).append(Envelope(self._group, message, batch))
        for peer in sorted(by_peer):
            if not self._send(peer, by_peer[peer]):
                self._raft.report_unreachable(peer)

    def _send_offer(self, message: Message) -> None:
        try:
            envelope = self.offer(message)
        except UnavailableError:
            # A newer snapshot has replaced it since the core chose it, or is about to.
            self._raft.report_snapshot(message.to, False)
        else:
            self.send_one(envelope)
