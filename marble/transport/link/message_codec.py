"""Packets of users' messages as bytes. The layout is documented in ``docs/reference/peer-protocol.md``.

A packet is one Flight chunk: a header and the lengths of the messages as ``app_metadata``, their bytes as a record batch of one
column of bytes. A message that is larger than `PIECE_BYTES_MAX` comes in pieces, a packet each.

Rule 1: nothing that arrives is trusted. What is wrong in any way is a `ProtocolError`, raised before any of it is used.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.net import batch_of_bytes, bytes_of_batch, pack_messages
from marble._core.rows import xxh3_64
from marble.errors import ProtocolError
from marble.transport.wire.codec import PROTOCOL_VERSION, Codec, Packet
from marble.transport.wire.compression import Compression, Compressor, decompress

PIECE_BYTES_MAX: Final = 2 << 20
"""Bytes of messages in one packet. Half of what gRPC's implementations accept in one message unless told otherwise."""


COUNT_MAX: Final = 16384
"""Messages in one packet."""


_HEADER: Final = struct.Struct("<4sHHQQIIQQIIQQ")
"""magic, version, zero, checksum; cluster, sender, to, epoch, first, count, codec, offset, total. Lengths as uint32 follow."""
_COVERED: Final = 16
_MAGIC: Final = b"MBLM"
NOTHING: Final = pa.py_buffer(b"")


class Header(NamedTuple):
    """What the head of a packet says of the messages in it."""

    epoch: int
    """Drawn anew by each sender's queue; numbers of messages count from 0 in it."""
    first: int
    messages: int
    offset: int
    total: int
    """Bytes of all messages in the packet; of the one message that a piece belongs to, if it is one."""
    lengths: bytes


class MessageCodec:
    """Packs for and unpacks from the peers of one node. Immutable; any thread may use it."""

    def __init__(self, codec: Codec, message_bytes_max: int) -> None:
        self.node_id = codec.node_id
        self.message_bytes_max = message_bytes_max
        self._cluster = codec.cluster_hash

    def encode(
        self,
        to: int,
        epoch: int,
        first: int,
        messages: list[bytes | pa.Buffer],
        compressor: Compressor | None = None,
    ) -> Iterator[Packet]:
        """Pack `messages`, of which the first has the number `first`; none at all give one packet without messages.

        With a `compressor` what is large may be compressed.
        """
        if len(messages) == 1:
            body = pa.py_buffer(messages[0])
            total = body.size
            for offset in range(0, total, PIECE_BYTES_MAX) or (0,):
                piece = body.slice(offset, min(PIECE_BYTES_MAX, total - offset))
                lengths = piece.size.to_bytes(4, "little")
                yield self._packet(to, Header(epoch, first, 1, offset, total, lengths), piece, compressor)
            return
        total = sum(map(len, messages))
        body = pa.allocate_buffer(total)
        lengths = pack_messages(messages, body)
        yield self._packet(to, Header(epoch, first, len(messages), 0, total, lengths), body, compressor)

    def _packet(self, to: int, header: Header, body: pa.Buffer, compressor: Compressor | None) -> Packet:
        epoch, first, count, offset, total, lengths = header
        seed = xxh3_64(body)
        codec = Compression.NONE
        if compressor is not None:
            codec, body = compressor.compress(body)
        fields = (self._cluster, self.node_id, to, epoch, first, count, codec, offset, total)
        covered = _HEADER.pack(_MAGIC, PROTOCOL_VERSION, 0, 0, *fields)[_COVERED:] + lengths
        digest = xxh3_64(covered, seed)
        batch = batch_of_bytes(body) if body.size else None
        return Packet(_HEADER.pack(_MAGIC, PROTOCOL_VERSION, 0, digest, *fields) + lengths, batch)

    def decode(
        self, sender: int, metadata: pa.Buffer | bytes, batch: pa.RecordBatch | None
    ) -> tuple[Header, pa.Buffer]:
        """What one packet from `sender` says, and the bytes of its messages.

        Raises
        ------
        ProtocolError
            Anything at all is wrong with the packet; nothing of it may be used.
        """
        head = memoryview(metadata)
        if len(head) < _HEADER.size:
            raise ProtocolError(f"a packet with {len(head)} bytes of metadata")
        magic, version, zero, digest, cluster, from_, to, *rest = _HEADER.unpack_from(head)
        epoch, first, count, codec, offset, total = rest
        if magic != _MAGIC or version != PROTOCOL_VERSION or zero != 0:
            raise ProtocolError("not a packet of messages of this protocol")
        if cluster != self._cluster or from_ != sender or to != self.node_id:
            raise ProtocolError(f"a packet from {from_} to {to} on the stream from {sender} to {self.node_id}")
        if count > COUNT_MAX or len(head) != _HEADER.size + 4 * count:
            raise ProtocolError(f"a packet with {count} messages in {len(head)} bytes")
        body = NOTHING if batch is None else bytes_of_batch(batch)
        if codec != Compression.NONE:
            body = decompress(codec, body, sum(_numbers(bytes(head[_HEADER.size :]))), PIECE_BYTES_MAX)
        if xxh3_64(head[_COVERED:], xxh3_64(body)) != digest:
            raise ProtocolError(f"a packet from node {sender} does not match its checksum")
        lengths = bytes(head[_HEADER.size :])
        header = Header(epoch, first, count, offset, total, lengths)
        # All that follows is the sender's word: it fits its own checksum.
        piece = offset != 0 or total != body.size
        if piece and (count != 1 or not 0 <= offset < total or body.size == 0 or body.size > total - offset):
            raise ProtocolError(f"a piece of {body.size} bytes at {offset} of a message of {total}")
        if (total if count == 1 else max(_numbers(lengths), default=0)) > self.message_bytes_max:
            raise ProtocolError(f"a message of node {sender} exceeds {self.message_bytes_max} bytes")
        if body.size > PIECE_BYTES_MAX:
            raise ProtocolError(f"a packet of {body.size} bytes of messages, {PIECE_BYTES_MAX} are the most")
        return header, body


def _numbers(lengths: bytes) -> memoryview:
    return memoryview(lengths).cast("I")
