"""Users' own messages: opaque bytes that travel between two nodes beside those of Raft, on a lane of their own.

Rule 1: whoever does not take messages out is not sent more: the mailbox fills, then the stream, then the sender's queue.

Invariants:
- A message arrives whole or not at all, at most once, and in the order in which it was sent to this node. It gets lost only with
  its stream, if it had been written and not been read yet, or with one of the two transports.
- Memory is bounded: by the sender's queue, by what gRPC keeps under way, by one message in pieces per sender, by the mailbox.
- Of several streams from one sender only the newest delivers.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Final

import pyarrow as pa

from marble._core.net import ReceivedMessage, unpack_messages
from marble.errors import ProtocolError, UnavailableError
from marble.runtime.metrics import Counter, Metrics
from marble.transport.link.handshake import Chunk
from marble.transport.link.message_codec import NOTHING, Header, MessageCodec

SENDERS_MAX: Final = 4096
"""Nodes of which it is known how far their messages have come: enough for every node that a cluster ever has."""


class _Sender:
    """How far the messages of one node have come."""

    def __init__(self, received: Counter) -> None:
        self.received = received
        self.delivering = threading.Lock()
        self.stream = 0
        """Number of its newest stream."""
        self.epoch = 0
        self.next = 0


class MessageReceiver:
    """Takes streams of messages in, and hands on what comes to `deliver`. Thread-safe."""

    def __init__(
        self,
        codec: MessageCodec,
        deliver: Callable[[list[ReceivedMessage], int, Callable[[], bool]], bool],
        superseded: Callable[[], None],
        metrics: Metrics,
    ) -> None:
        self._codec = codec
        self._deliver = deliver
        self._superseded = superseded
        self._lock = threading.Lock()
        self._senders: dict[int, _Sender] = {}
        self._metrics = metrics
        self._users = metrics.counter("transport_user_messages_received")
        self._bytes = metrics.counter("transport_user_bytes_received")
        self._missed = metrics.counter("transport_user_messages_missed")

    def take(self, node: int, chunks: Iterator[Chunk]) -> None:
        """Take one stream of `node` in until it ends. Raises ProtocolError, and what the stream raises."""
        with self._lock:
            # The one whose stream is the newest comes last, so that the first is the one to forget.
            sender = self._senders.pop(node, None)
            if sender is None:
                sender = _Sender(self._metrics.counter("transport_messages_received", peer=node))
            if len(self._senders) >= SENDERS_MAX:
                del self._senders[next(iter(self._senders))]
            self._senders[node] = sender
            sender.stream += 1
            stream = sender.stream
        # An older stream may wait for room with what this one brings again.
        self._superseded()
        pieces = _Pieces()
        for metadata, batch in chunks:
            if metadata is None:
                raise ProtocolError(f"bytes without messages from node {node}")
            header, body = self._codec.decode(node, metadata, batch)
            if not header.messages:
                continue
            if header.total != body.size:
                if not pieces.add(header, body):
                    continue
                body, header = pieces.take(), header._replace(lengths=header.total.to_bytes(4, "little"))
            elif pieces.filled:
                raise ProtocolError(f"a message of node {node} breaks off")
            self._hand_on(node, sender, stream, header, body)

    def _hand_on(self, node: int, sender: _Sender, stream: int, header: Header, body: pa.Buffer) -> None:
        with sender.delivering:
            known = sender.next if sender.epoch == header.epoch else header.first
            skip = max(0, known - header.first)
            if skip < header.messages:
                messages = unpack_messages(body, header.lengths, node, skip)
                if not self._deliver(messages, body.size, lambda: sender.stream == stream):
                    raise UnavailableError("a newer stream has taken the place of this one, or the node stops")
                self._missed.add(max(0, header.first - known))
                sender.received.add(len(messages))
                self._users.add(len(messages))
                self._bytes.add(body.size)
                sender.epoch, sender.next = header.epoch, header.first + header.messages


class _Pieces:
    """One message that comes in pieces."""

    def __init__(self) -> None:
        self._whole: pa.Buffer = NOTHING
        self._first = 0
        self.filled = 0

    def add(self, header: Header, piece: pa.Buffer) -> bool:
        """Add the next piece; whether the message is whole. Raises ProtocolError if it is not the next one."""
        if self.filled == 0:
            # Its size is within the limit; memory that is not written to is not used either.
            self._whole, self._first = pa.allocate_buffer(header.total), header.first
        if header.offset != self.filled or header.total != self._whole.size or header.first != self._first:
            raise ProtocolError(f"a piece at {header.offset} of a message of which there are {self.filled} bytes")
        memoryview(self._whole)[header.offset : header.offset + piece.size] = memoryview(piece)
        self.filled += piece.size
        return self.filled == header.total

    def take(self) -> pa.Buffer:
        """The whole message."""
        whole, self._whole, self.filled = self._whole, NOTHING, 0
        return whole
