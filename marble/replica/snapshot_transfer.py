"""Offers snapshots to peers, serves their requests for files, and has the snapshots fetched that the leader offers.

The leader's core decides that a peer needs a snapshot. Its INSTALL_SNAPSHOT carries only a description. The peer fetches the files
(`marble.replica.fetcher`), and its core sees the message once they are complete and verified.

A snapshot stays pinned, with its table files, while a peer requests pieces of it. The terms in these messages prove nothing and are
not checked: a snapshot is a committed prefix of the log, whichever node sends it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import pyarrow as pa

from marble._core.replication import Progress
from marble.errors import ProtocolError, UnavailableError
from marble.logstore.snapshot_file import SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.raft.messages import Message, MessageKind
from marble.replica.fetcher import Fetch, Fetcher, Outcome
from marble.replica.snapshot_policy import SnapshotPolicy
from marble.transport.wire.codec import Envelope
from marble.transport.wire.snapshot_rows import DESCRIPTION, offer_of, offer_row, piece_row
from marble.types import Position

PIN_TIMEOUTS: Final = 10
"""A pin expires after so many request timeouts without a request."""


@dataclass(slots=True)
class _Pin:
    """Keeps `info` for a peer. It expires in `ticks`, unless the peer requests a piece."""

    info: SnapshotInfo
    ticks: int


def described(group: int, envelope: Envelope) -> SnapshotInfo:
    """The snapshot that the row of `envelope` describes. Raises ProtocolError if there is none."""
    if envelope.batch is None:
        raise ProtocolError(f"node {envelope.message.sender} announces a snapshot and does not describe it")
    meta, endpoints, nbytes, checksum = offer_of(envelope.batch)
    return SnapshotInfo(group, meta.index, meta.term, meta.members, endpoints, nbytes, checksum)


def sources_of(info: SnapshotInfo, sender: int, node_id: int) -> list[int]:
    """The peers that may have files of `info`: its `sender`, then the other members except this node."""
    return [sender, *(node for node in info.members.all if node not in (sender, node_id))]


class SnapshotTransfer:
    """Both sides of the snapshot transfers of one group. Owned by the driver's thread.

    Parameters
    ----------
    node_id
        This node.
    store, fetcher, policy
        Those of the group.
    post
        Sends an envelope.
    install
        Called with the leader's INSTALL_SNAPSHOT once the snapshot is here.
    """

    def __init__(
        self,
        node_id: int,
        store: SnapshotStore,
        fetcher: Fetcher,
        policy: SnapshotPolicy,
        post: Callable[[Envelope], None],
        install: Callable[[Message], None],
    ) -> None:
        self._group = store.group
        self._node_id = node_id
        self._store = store
        self._fetcher = fetcher
        self._policy = policy
        self._post = post
        self._install = install
        self._offered: dict[int, _Pin] = {}
        self._described: dict[int, _Pin] = {}
        """For peers that rebuild their tables. They replay their own log, so the log here need not stay."""
        self._offer: Message | None = None
        """The INSTALL_SNAPSHOT whose snapshot is being fetched."""

    # -- sending -----------------------------------------------------------------------------------------------------

    @property
    def pinned_index(self) -> int | None:
        """The oldest snapshot that is on offer, if any. The log after it must stay, or the peer would need another one at once."""
        return min((pin.info.index for pin in self._offered.values()), default=None)

    def offer(self, message: Message) -> Envelope:
        """Add the description to the core's INSTALL_SNAPSHOT, and pin the snapshot. Raises UnavailableError if it is not here."""
        info = self._find(message)
        if info is None:
            raise UnavailableError(f"there is no snapshot at {message.log_index} of term {message.log_term} here")
        # A peer that requests nothing has probably not received the offer, so the core is soon told to repeat it.
        row = self._pin(self._offered, message.to, _Pin(info, self._policy.patience_ticks))
        return Envelope(self._group, message, row)

    def release(self, peer: int) -> None:
        """`peer` no longer needs the snapshot that it was offered."""
        self._unpin(self._offered, peer)

    def serve(self, request: Message, term: int) -> None:
        """Answer a SNAPSHOT_FETCH. Raises ProtocolError if it is malformed."""
        position, row = Position(request.log_index, request.log_term), None
        if request.context != DESCRIPTION:
            row = self._piece(request, position)
        elif (info := self._store.newest()) is not None:
            position = Position(info.index, info.term)
            row = self._pin(self._described, request.sender, _Pin(info, PIN_TIMEOUTS * self._policy.patience_ticks))
        response = Message(
            MessageKind.SNAPSHOT_PIECE,
            self._node_id,
            request.sender,
            term,
            log_index=position.index,
            log_term=position.term,
            reject=row is None,
            reject_hint=request.reject_hint,
            context=request.context,
        )
        self._post(Envelope(self._group, response, row))

    def _piece(self, request: Message, position: Position) -> pa.RecordBatch | None:
        if not position.index or not position.term:
            raise ProtocolError(f"node {request.sender} requests a piece without a log position")
        for pin in (self._offered.get(request.sender), self._described.get(request.sender)):
            # Requests for files that the peer repairs do not keep a snapshot pinned.
            if pin is not None and Position(pin.info.index, pin.info.term) == position:
                pin.ticks = PIN_TIMEOUTS * self._policy.patience_ticks
        try:
            data = self._store.piece(request.reject_hint, request.context, self._policy.piece_bytes_max)
        except UnavailableError:
            return None
        return piece_row(self._group, position, request.context, data)

    def _pin(self, pins: dict[int, _Pin], peer: int, pin: _Pin) -> pa.RecordBatch:
        """Returns the row that describes the pinned snapshot."""
        info = pin.info
        self._unpin(pins, peer)
        self._store.pin(info.index)
        pins[peer] = pin
        return offer_row(self._group, info.meta, info.endpoints, info.nbytes, info.checksum)

    def _unpin(self, pins: dict[int, _Pin], peer: int) -> None:
        if (pin := pins.pop(peer, None)) is not None:
            self._store.unpin(pin.info.index)

    def _find(self, message: Message) -> SnapshotInfo | None:
        position = (message.log_index, message.log_term)
        return next((info for info in self._store.infos() if (info.index, info.term) == position), None)

    # -- receiving ---------------------------------------------------------------------------------------------------

    @property
    def receiving(self) -> SnapshotInfo | None:
        """The snapshot that is being fetched, for installation or for rebuilding."""
        return self._fetcher.snapshot

    def offered(self, envelope: Envelope) -> None:
        """Fetch the snapshot of a leader's INSTALL_SNAPSHOT, in place of any other fetch. Raises ProtocolError."""
        message, current = envelope.message, self._offer
        info = described(self._group, envelope)
        if self._find(message) is not None:
            self._install(message)
        elif current is None or current.log_index <= message.log_index or current.term < message.term:
            self._offer = message
            self._fetcher.start(Fetch(info, sources_of(info, message.sender, self._node_id), self._fetched))

    def _fetched(self, outcome: Outcome) -> None:
        offer, self._offer = self._offer, None
        assert offer is not None
        if outcome is Outcome.FETCHED:
            self._install(offer)
        elif outcome is Outcome.FAILED:  # The leader may have a newer snapshot.
            kind = MessageKind.INSTALL_SNAPSHOT_RESPONSE
            refusal = Message(kind, self._node_id, offer.sender, offer.term, log_index=offer.log_index, reject=True)
            self._post(Envelope(self._group, refusal))

    # -- time --------------------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether a snapshot is pinned for a peer."""
        return bool(self._offered or self._described)

    def tick(self, progress: Mapping[int, Progress]) -> list[int]:
        """A tick has passed. `progress` is the core's. Returns the peers that have stopped fetching what they were offered."""
        for peer in list(self._offered):
            if peer not in progress or progress[peer].state != "snapshot":
                self.release(peer)
        self._expire(self._described)
        return self._expire(self._offered)

    def _expire(self, pins: dict[int, _Pin]) -> list[int]:
        for pin in pins.values():
            pin.ticks -= 1
        expired = sorted(peer for peer, pin in pins.items() if pin.ticks < 0)
        for peer in expired:
            self._unpin(pins, peer)
        return expired
