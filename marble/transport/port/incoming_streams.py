"""What peers' streams bring: one after the other's greeting, by lanes.

Rule 1: this runs on gRPC's threads. It checks what came, hands it on, and decides nothing.
Rule 2: a stream that this node no longer wants ends with an error. After a normal end, Flight lets the sender's writes of
metadata alone succeed, so it would lose compressed appends without noticing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import pyarrow.flight as fl

from marble.errors import ProtocolError
from marble.runtime.metrics import Metrics
from marble.transport.link.handshake import ONLY, WAY_BACK, Chunk, Handshake
from marble.transport.link.latest_streams import LatestStreams
from marble.transport.link.message_receiver import MessageReceiver
from marble.transport.link.options import TransportOptions
from marble.transport.link.peer_stream import FlightArrival
from marble.transport.link.peers import Peers
from marble.transport.link.reassembly import Assemblies
from marble.transport.wire.codec import Codec, Envelope, Hello, Lane
from marble.transport.wire.compression import unwrap
from marble.transport.wire.parts import PartsCodec

ORDERED: Final = frozenset({Lane.LOG, Lane.MESSAGES})
"""Lanes whose packets may come in parts."""

Receiver = Callable[[list[Envelope]], None]
ReplicationHandler = Callable[[int, fl.MetadataRecordBatchReader, fl.MetadataRecordBatchWriter], None]
"""Takes what a node sends on a stream of `Lane.REPLICATION`, until that ends."""


class IncomingStreams:
    """Takes the streams that other nodes open to this one. Thread-safe.

    Attributes
    ----------
    receiver
        Gets messages of Raft; None: they are refused.
    replication
        Gets the streams of `Lane.REPLICATION`; None: they are refused.
    """

    def __init__(
        self,
        codec: Codec,
        handshake: Handshake,
        peers: Peers,
        messages: MessageReceiver,
        options: TransportOptions,
        metrics: Metrics,
    ) -> None:
        self.receiver: Receiver | None = None
        self.replication: ReplicationHandler | None = None
        self._codec = codec
        self._handshake = handshake
        self._peers = peers
        self._messages = messages
        self._options = options
        self._metrics = metrics
        self._latest_streams = LatestStreams()
        self._assemblies = Assemblies(PartsCodec(codec), options.silent_peer_s, metrics)

    def close(self) -> None:
        """Let nobody wait for parts that are still to come."""
        self._assemblies.close()

    def take(self, arrival: FlightArrival) -> None:
        """Serve a stream until it ends. Raises whatever is wrong with it."""
        chunks = iter(arrival)
        caller = self._handshake.greet(chunks)
        if caller is None:
            return
        hello = caller.hello
        with self._latest_streams.place(hello) as newest:
            if not arrival.answer(self._handshake.reply(caller)) or hello.question:
                return
            if not self._handshake.confirm(caller, chunks):
                return
            with self._peers.visit(hello.sender, hello.endpoint, bool(hello.flags & WAY_BACK)) as wanted:
                if not wanted:
                    raise fl.FlightUnavailableError(
                        f"node {hello.sender} is no longer a peer of node {self._codec.node_id}"
                    )
                self._take_lane(hello, chunks, arrival, newest)

    def _take_lane(
        self, hello: Hello, chunks: Iterator[Chunk], arrival: FlightArrival, newest: Callable[[], bool]
    ) -> None:
        """What a stream brings that began with `hello`."""
        with contextlib.ExitStack() as stack:
            if hello.lane in ORDERED and not hello.flags & ONLY:
                chunks = self._assemblies.ordered(hello.sender, chunks, arrival.answer)
                # It ends with this call, not when it is collected.
                stack.callback(chunks.close)
            if hello.lane is Lane.PARTS:
                self._assemblies.fill(hello.sender, chunks, arrival.answer)
            elif hello.lane is Lane.MESSAGES:
                self._messages.take(hello.sender, chunks)
            elif hello.lane is Lane.REPLICATION:
                if self.replication is None:
                    raise ProtocolError(f"node {self._codec.node_id} takes entries on another stream")
                self.replication(hello.sender, *arrival.ends)
            else:
                echoes = hello.lane is Lane.CONTROL
                self._take_envelopes(hello.sender, chunks, arrival.answer if echoes else None, newest)

    def _take_envelopes(
        self, sender: int, chunks: Iterator[Chunk], echo: Callable[[bytes], bool] | None, newest: Callable[[], bool]
    ) -> None:
        """Messages of Raft, while the stream is the `newest`. Packets without any go to `echo`, until it says that nobody wants them."""
        receiver = self.receiver
        received = self._metrics.counter("transport_messages_received", peer=sender)
        for metadata, batch in chunks:
            if metadata is None:
                raise ProtocolError(f"entries without messages from node {sender}")
            packet = unwrap(metadata.to_pybytes(), batch, self._options.entry_bytes_max)
            envelopes = self._codec.decode(sender, packet.metadata, packet.batch)
            if not newest():
                raise fl.FlightUnavailableError("a newer stream has replaced this one")
            link = self._peers.links.get(sender)
            if link is not None:
                link.heard()
            if envelopes:
                if receiver is None:
                    raise ProtocolError(f"node {self._codec.node_id} takes no messages of Raft, only those of users")
                received.add(len(envelopes))
                receiver(envelopes)
            elif echo is not None and not echo(metadata.to_pybytes()):
                return
