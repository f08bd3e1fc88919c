"""Runs a node's replicators: opens the streams to peers, and starts the threads that read them and the sync thread.

A leader has one stream to each nearby peer for each lane, however many groups there are. Distant peers, peers with several
addresses, and entries that must be read back from the log take the transport's link, through the engine.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, Protocol, runtime_checkable

import pyarrow.flight as fl

from marble._core.node import Replicators
from marble._core.threads import undisturbed
from marble.errors import MarbleError, ProtocolError
from marble.logstore.log import Log
from marble.runtime.metrics import Metrics
from marble.runtime.threads import are_greenlets
from marble.transport.link.peer_stream import FlightStream
from marble.transport.wire.codec import Codec, Envelope, PeerMessage, from_wire
from marble.transport.wire.errors import STREAM_ERRORS

RETRY_S: Final = 1.0
"""Between a stream to a peer that failed and the next attempt."""

TURN_S: Final = 1.0
"""How long the next message waits for the engine to take in the last one."""

LANES: Final = 2
"""Which groups other than 0 share: as many of them wait for a peer's disk at a time."""

_log = logging.getLogger("marble.transport")


READ_LANE: Final = 255
"""The lane of ReadIndex messages, on which nothing waits for a disk."""


@runtime_checkable
class NearTransport(Protocol):
    """What is needed of `marble.transport.port.flight.FlightTransport`."""

    codec: Codec

    def reached_at(self, peer: int) -> list[str]: ...

    def open_replication(self, peer: int) -> FlightStream | None: ...


class Engine(Protocol):
    """What is needed of `marble.node.engine.Engine`."""

    def looking(self, group: int) -> Callable[[], None]: ...
    def take_in(self, envelopes: list[Envelope]) -> threading.Event: ...
    def fail(self, error: BaseException) -> None: ...


class NodeReplication:
    """The owner of a node's `Replicators`. Thread-safe.

    Parameters
    ----------
    transport
        Opens streams, and hands those that come in to `serve`. None: there are no others.
    node
        Its number.
    log, engine
        The node's.
    """

    def __init__(self, transport: NearTransport | None, node: int, log: Log, engine: Engine) -> None:
        self._transport = transport
        self._node = node
        self._log = log
        self._engine = engine
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._wanted: frozenset[tuple[int, int]] = frozenset()
        """Peers and lanes."""
        self._led: frozenset[tuple[int, int]] = frozenset()
        self._asked: frozenset[tuple[int, int]] = frozenset()
        """Those of them that this node needs as a leader, and as a follower."""
        self._dismissed: set[tuple[int, int]] = set()
        """Those that this node gave up since it last opened them: their end was no failure, so no pause follows."""
        self._threads: dict[tuple[int, int], threading.Thread] = {}
        self._syncer: threading.Thread | None = None
        self._streams: dict[tuple[int, int], FlightStream] = {}
        self._stopped = False
        self.replicators = Replicators(node, log.appender, self)

    def start(self) -> None:
        """Start the sync thread. A greenlet cannot be one, so there the engine writes instead."""
        if not are_greenlets():
            self._syncer = self._start("sync", self.replicators.run_syncs)

    def lead(self, led: Iterable[tuple[int, Collection[int]]]) -> None:
        """This node leads these groups, each with other nodes, which it sends entries to. Returns at once."""
        self._led = frozenset(
            (peer, lane) for group, peers in led for peer in peers for lane in (self.lane_of(group), READ_LANE)
        )
        self._open_wanted()

    def ask_at(self, leader: int) -> None:
        """Reads of this node are to be confirmed by that one, from now on and while it is a peer. Returns at once."""
        if (leader, READ_LANE) not in self._asked:
            with self._lock:
                self._asked |= {(leader, READ_LANE)}
            self._open_wanted()

    def keep_asking(self, peers: Collection[int]) -> None:
        """These are all peers that there are now."""
        with self._lock:
            self._asked = frozenset(place for place in self._asked if place[0] in peers)
        self._open_wanted()

    def _open_wanted(self) -> None:
        with self._lock:
            if self._stopped or self._transport is None:
                return
            wanted = self._led | self._asked
            self._dismissed |= self._wanted - wanted
            self._wanted = wanted
            for peer, lane in self._wanted - self._threads.keys():
                if thread := self._start(f"{peer}-{lane}", partial(self._run, peer, lane)):
                    self._threads[peer, lane] = thread
            unwanted = [stream for place, stream in self._streams.items() if place not in self._wanted]
            self._changed.notify_all()
        for stream in unwanted:
            stream.cancel()

    def _start(self, name: str, run: Callable[[], None]) -> threading.Thread | None:
        """None: there is no thread just now. The engine must not wait for one."""
        thread = threading.Thread(target=run, name=f"marble-replica-{self._node}-{name}", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return None
        return thread

    def serve(self, sender: int, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take what node `sender` sends on a stream, until that ends. On the stream's own thread."""
        assert self._transport is not None
        try:
            self.replicators.serve(sender, None, self._transport.codec, reader, writer)
        except ProtocolError as error:
            _log.warning("node %d ends a stream with node %d: %s", self._node, sender, error)

    def break_stuck(self) -> None:
        """Break the streams on which one write has lasted since the previous call. The blocked thread may be the engine."""
        self.replicators.break_stuck()

    def count(self, metrics: Metrics) -> None:
        """Add the native counters to `metrics`. Called each second."""
        if not self._wanted <= self._threads.keys():
            self._open_wanted()
        writes, reads, messages = self.replicators.take_counts()
        if writes:
            seconds, commit_seconds, counts, nbytes = zip(*writes, strict=True)
            metrics.counter("writes_committed").add(sum(counts))
            metrics.counter("write_bytes_committed").add(sum(nbytes))
            metrics.histogram("write_seconds").observe_all(seconds, counts)
            metrics.histogram("commit_seconds").observe_all(commit_seconds, counts)
        if reads:
            seconds, counts = zip(*reads, strict=True)
            metrics.counter("reads_confirmed").add(sum(counts))
            metrics.histogram("read_index_seconds").observe_all(seconds, counts)
        for peer, (sent, received) in messages.items():
            metrics.counter("transport_messages_sent", peer=peer).add(sent)
            metrics.counter("transport_messages_received", peer=peer).add(received)
        syncs, took_s = self._log.appender.take_syncs()
        if syncs:
            metrics.histogram("log_sync_seconds").observe(took_s / syncs, syncs)

    def stop(self, timeout_s: float) -> None:
        """End the streams and their threads."""
        with self._lock:
            self._stopped, self._wanted = True, frozenset()
            streams, threads = list(self._streams.values()), list(self._threads.values())
            self._changed.notify_all()
        for stream in streams:
            stream.cancel()
        self.replicators.stop_syncs()
        if self._syncer is not None:
            threads.append(self._syncer)
        for thread in threads:
            thread.join(timeout_s)

    # -- see `marble._core.node.Owner` -------------------------------------------------------------------------------

    def lane_of(self, group: int) -> int:
        return group and 1 + group % LANES

    def notifier(self, group: int) -> Callable[[], None]:
        return self._engine.looking(group)

    def roll(self, full: int) -> None:
        self._log.roll(full=full)

    @undisturbed
    def failed(self, error: BaseException) -> None:
        self._engine.fail(error)

    def receive(self, sender: int, messages: Sequence[PeerMessage]) -> None:
        # The stream's next messages must not overtake these.
        self._engine.take_in([from_wire(sender, self._node, head, rows) for head, rows in messages]).wait(TURN_S)

    # -- the threads -------------------------------------------------------------------------------------------------

    def _run(self, peer: int, lane: int) -> None:
        while True:
            with self._lock:
                self._changed.wait_for(lambda: self._stopped or (peer, lane) in self._wanted)
                if self._stopped:
                    return
                self._dismissed.discard((peer, lane))
            try:
                self._talk(peer, lane)
            except (*STREAM_ERRORS, MarbleError) as error:
                level = logging.WARNING if isinstance(error, ProtocolError) else logging.DEBUG
                _log.log(level, "node %d has no stream to node %d: %s", self._node, peer, error)
            except Exception:
                # The link still reaches the peer.
                _log.exception("node %d lost its stream to node %d, and tries again", self._node, peer)
            with self._lock:
                self._changed.wait_for(lambda: self._stopped or (peer, lane) in self._dismissed, RETRY_S)

    def _talk(self, peer: int, lane: int) -> None:
        assert self._transport is not None
        stream = self._transport.open_replication(peer)
        if stream is None:
            return
        try:
            with self._lock:
                if self._stopped or (peer, lane) not in self._wanted:
                    return
                self._streams[peer, lane] = stream
            writer, reader = stream.ends
            self.replicators.serve(peer, lane, self._transport.codec, reader, writer)
        finally:
            with self._lock:
                self._streams.pop((peer, lane), None)
            stream.close()
