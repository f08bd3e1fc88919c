"""Hellos, and the conversion between Raft's messages and those of the native packet codec (``_core/node/packet.hpp``).

``docs/reference/peer-protocol.md`` has the bytes. The native codec checks framing, rows and checksums. This module checks
that a message's fields and rows fit its kind. Any fault is a `ProtocolError`, raised before any of the packet is used.

Invariant: APPEND_ENTRIES has its entries as rows. INSTALL_SNAPSHOT, PROPOSAL and a SNAPSHOT_PIECE that is not rejected
have one row (`marble.transport.wire.snapshot_rows`). No other message has any.
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import pyarrow as pa

from marble._core.node import decode_packet, encode_packets
from marble._core.raft import entry_span, group_of_entries, membership_changes
from marble._core.replication import EntrySpan
from marble._core.rows import xxh3_64
from marble.errors import InvariantError, ProtocolError, UsageError
from marble.raft.messages import Message, MessageKind
from marble.transport.wire.snapshot_rows import DESCRIPTION, offer_of, piece_of
from marble.types import NO_NODE, NODE_ID_MAX, Members, Position

if TYPE_CHECKING:
    from marble._core.node import MessageHead

type PeerMessage = tuple[MessageHead, pa.RecordBatch | None]
"""A Raft message and its rows, as native code has them."""

NO_PEER_OF: Final = "cannot be the id of a peer of node"
"""Stands in the refusal that a node gets from itself."""

HELLO_VERSION: Final = 2
"""The protocol version. Nodes and marble's own clients work together only if theirs are equal.

Raise it when the last release would misunderstand a message of this one, or apply its entries differently.
"""

PROTOCOL_VERSION: Final = 1
"""The layout of packets."""

CLUSTER_ID_BYTES_MAX: Final = 255
ENDPOINT_BYTES_MAX: Final = 512

_COVERED: Final = 16
"""The checksum of a hello covers what follows this offset."""
_HELLO: Final = struct.Struct("<4sHHQIIQIHHH")
"""magic, version, founders, checksum; sender, to, incarnation, flags, lane, lengths of cluster id and sender's endpoint: UTF-8,
which follow."""
_FOUNDER: Final = struct.Struct("<IQ")
"""node, incarnation: behind those."""
_HELLO_MAGIC: Final = b"MBLH"
_REJECT: Final = 1
_KINDS: Final = {int(kind): kind for kind in MessageKind}
_SNAPSHOTS: Final = frozenset({MessageKind.INSTALL_SNAPSHOT, MessageKind.SNAPSHOT_PIECE})
_OF_ENTRIES: Final = frozenset({MessageKind.APPEND_ENTRIES, MessageKind.PROPOSAL})


class Lane(enum.IntEnum):
    """What a stream between nodes is for. The numbers are on the wire: never reuse one."""

    CONTROL = 0
    LOG = 1
    BULK = 2
    MESSAGES = 3
    PARTS = 4
    REPLICATION = 5
    """Appends and ReadIndex messages, which are answered on the same stream (`marble.node.replication`)."""


_LANES: Final = {int(lane): lane for lane in Lane}


class Envelope(NamedTuple):
    """A message, the group it belongs to, and the rows that it brings, if any."""

    group: int
    message: Message
    batch: pa.RecordBatch | None = None


class Hello(NamedTuple):
    """What a node says of itself before anything else."""

    sender: int
    endpoint: str
    """Where it takes answers; may be empty."""
    incarnation: int
    """Of its data directory (`marble.replica.identity`); 0 if it has none."""
    lane: Lane
    flags: int
    """The flags of `marble.transport.link.handshake`."""
    question: bool = False
    """It is for whoever is there, and wants nothing but the answer."""
    founders: tuple[tuple[int, int], ...] = ()
    """The other first voters that it talks to, each with its incarnation."""


class Packet(NamedTuple):
    """One Flight chunk."""

    metadata: bytes
    batch: pa.RecordBatch | None


class Codec:
    """Encodes for and decodes from the peers of one node. Immutable; any thread may use it.

    Parameters
    ----------
    cluster_id
        Name that all nodes of the cluster share, at most 255 bytes of UTF-8.
    node_id
        This node.
    entry_bytes_max
        What the buffers of one packet's batch may add up to, in bytes.
    """

    def __init__(self, cluster_id: str, node_id: int, entry_bytes_max: int) -> None:
        name = cluster_id.encode()
        if not 1 <= len(name) <= CLUSTER_ID_BYTES_MAX:
            raise UsageError(
                f"the cluster id must have 1 to {CLUSTER_ID_BYTES_MAX} bytes, {cluster_id!r} has {len(name)}"
            )
        if not 1 <= node_id <= NODE_ID_MAX:
            raise UsageError(f"node id {node_id} is not within 1 to {NODE_ID_MAX}")
        self.cluster_id = cluster_id
        self.node_id = node_id
        self.entry_bytes_max = entry_bytes_max
        self.cluster_hash = int(xxh3_64(name))

    def hello(
        self,
        to: int,
        endpoint: str = "",
        incarnation: int = 0,
        lane: Lane = Lane.CONTROL,
        flags: int = 0,
        founders: Sequence[tuple[int, int]] = (),
    ) -> bytes:
        """The metadata that opens a stream with `to`, or answers the one that did; the rest as in `Hello`."""
        name, place = self.cluster_id.encode(), endpoint.encode()
        if len(place) > ENDPOINT_BYTES_MAX:
            raise UsageError(f"the endpoint {endpoint[:80]!r}... has more than {ENDPOINT_BYTES_MAX} bytes")
        fields = (self.node_id, to, incarnation, flags, lane, len(name), len(place))
        head = _HELLO.pack(_HELLO_MAGIC, HELLO_VERSION, 0, 0, *fields)
        tail = name + place + b"".join(_FOUNDER.pack(*each) for each in founders)
        digest = int(xxh3_64(head[_COVERED:] + tail))
        return _HELLO.pack(_HELLO_MAGIC, HELLO_VERSION, len(founders), digest, *fields) + tail

    def check_hello(self, metadata: bytes) -> Hello:
        """What a hello says that is meant for this node of this cluster. Raises ProtocolError for any other hello."""
        if len(metadata) < _HELLO.size:
            raise ProtocolError("the stream does not open with a hello")
        magic, version, count, digest, *fields = _HELLO.unpack_from(metadata)
        sender, to, incarnation, flags, lane, length, place_length = fields
        if magic != _HELLO_MAGIC:
            raise ProtocolError("the stream does not open with a hello")
        if version != HELLO_VERSION:
            raise ProtocolError(
                f"the peer speaks version {version} of the protocol, this node speaks {HELLO_VERSION}: "
                "stop all nodes, upgrade them, and start them again"
            )
        tail, end = metadata[_HELLO.size :], length + place_length
        name, place = tail[:length], tail[length:end]
        whole = len(tail) == end + count * _FOUNDER.size and place_length <= ENDPOINT_BYTES_MAX
        if not whole or xxh3_64(metadata[_COVERED:]) != digest:
            raise ProtocolError("a corrupt hello")
        if name != self.cluster_id.encode():
            theirs = name.decode(errors="replace")
            raise ProtocolError(f"this node is of cluster {self.cluster_id!r}, not {theirs!r}")
        if to != self.node_id and to != NO_NODE:
            raise ProtocolError(f"this is node {self.node_id}, not {to}: two nodes have each other's endpoint")
        if sender == self.node_id or not 1 <= sender <= NODE_ID_MAX:
            raise ProtocolError(f"{sender} {NO_PEER_OF} {self.node_id}")
        if lane not in _LANES:
            raise ProtocolError(f"node {sender} opens a stream for an unknown purpose, {lane}")
        endpoint, founders = place.decode(errors="replace"), tuple(_FOUNDER.iter_unpack(tail[end:]))
        return Hello(sender, endpoint, incarnation, _LANES[lane], flags, to == NO_NODE, founders)

    def route_to(self, peer: int) -> tuple[int, int, int]:
        """What the header of each packet to `peer` names: cluster, sender and receiver."""
        return self.cluster_hash, self.node_id, peer

    def encode(self, to: int, envelopes: Sequence[Envelope], batch_bytes_min: int = 0) -> list[Packet]:
        """The packets for `envelopes`, in order; one empty packet for none. Appends below `batch_bytes_min` are packed."""
        messages = [to_wire(self.node_id, to, envelope) for envelope in envelopes]
        return [Packet(*packet) for packet in encode_packets(self.route_to(to), messages, batch_bytes_min)]

    def decode(self, sender: int, metadata: bytes, batch: pa.RecordBatch | None) -> list[Envelope]:
        """The envelopes of one packet from `sender`. Raises ProtocolError if anything is wrong with it."""
        route = self.cluster_hash, sender, self.node_id
        messages = decode_packet(route, pa.py_buffer(metadata), batch, self.entry_bytes_max)
        return [from_wire(sender, self.node_id, head, rows) for head, rows in messages]


def to_wire(sender: int, to: int, envelope: Envelope) -> PeerMessage:
    """`envelope` as native code takes it. Raises InvariantError unless it is from `sender` to `to` and has its rows."""
    group, message, batch = envelope
    count = _rows_of(message)
    if message.sender != sender or message.to != to:
        raise InvariantError(f"{message} is not for the stream to {to}")
    if count != (0 if batch is None else batch.num_rows):
        raise InvariantError(f"{message} lacks its rows")
    head: MessageHead = {
        "group": group,
        "kind": message.kind,
        "flags": _REJECT if message.reject else 0,
        "priority": message.priority,
        "term": message.term,
        "log_index": message.log_index,
        "log_term": message.log_term,
        "commit": message.commit,
        "reject_hint": message.reject_hint,
        "context": message.context,
    }
    return head, batch if count else None


def from_wire(sender: int, to: int, head: MessageHead, rows: pa.RecordBatch | None) -> Envelope:
    """The envelope of a message that native code has decoded. Raises ProtocolError if it is malformed."""
    group, kind, flags = head["group"], _KINDS.get(head["kind"]), head["flags"]
    term, log_index, log_term, context = head["term"], head["log_index"], head["log_term"], head["context"]
    if kind is None or flags & ~_REJECT:
        raise ProtocolError(f"a message of unknown kind {head['kind']} or flags {flags}")
    entries: EntrySpan | None = None
    members: Members | None = None
    changes: tuple[int, ...] = ()
    if rows is not None:
        if kind not in _OF_ENTRIES and kind not in _SNAPSHOTS:
            raise ProtocolError(f"a {kind.name} cannot bring rows")
        if group_of_entries(rows) != group:
            raise ProtocolError(f"a message of group {group} with rows of group {group_of_entries(rows)}")
        if kind is MessageKind.APPEND_ENTRIES:
            entries, changes = entry_span(rows), membership_changes(rows)
        elif kind is not MessageKind.PROPOSAL:
            members = _check_snapshot(kind, rows, Position(log_index, log_term), term, context)
    elif kind is MessageKind.APPEND_ENTRIES:
        entries = EntrySpan.of(log_index + 1, [])
    message = Message(
        kind,
        sender,
        to,
        term,
        log_index,
        log_term,
        head["commit"],
        entries,
        bool(flags),
        head["reject_hint"],
        context,
        head["priority"],
        members,
        changes,
    )
    if _rows_of(message) != (0 if rows is None else rows.num_rows):
        raise ProtocolError(f"{message} with {0 if rows is None else rows.num_rows} rows")
    return Envelope(group, message, rows)


def _rows_of(message: Message) -> int:
    """How many rows `message` brings."""
    if message.entries is not None:
        return len(message.entries)
    if message.kind is MessageKind.SNAPSHOT_PIECE:
        return 0 if message.reject else 1
    return 1 if message.kind in (MessageKind.INSTALL_SNAPSHOT, MessageKind.PROPOSAL) else 0


def _check_snapshot(
    kind: MessageKind, batch: pa.RecordBatch, position: Position, term: int, offset: int
) -> Members | None:
    """Check that `batch` fits a message about the snapshot at `position`; the members that an offer brings."""
    members = None
    if kind is MessageKind.SNAPSHOT_PIECE and offset != DESCRIPTION:
        found = piece_of(batch).position
    else:
        meta = offer_of(batch).meta
        found = Position(meta.index, meta.term)
        if kind is MessageKind.INSTALL_SNAPSHOT:
            members = meta.members
            if meta.term > term:
                raise ProtocolError(f"the offer of a snapshot of term {meta.term} by a leader of term {term}")
    if found != position:
        raise ProtocolError(f"a {kind.name} of {position} with a row of {found}")
    return members
