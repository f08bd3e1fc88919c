"""The streams on which leaders send entries without Python, and the place where they come in.

Rule 1: everything has another way: a peer without such a stream (a long way off, or the stream broke) gets its entries
from the core, over the transport's own.
Rule 2: what comes on such a stream and is not for a replicator goes to the engine, as if it had come by the transport, before the
next is read.
Rule 3: a peer has a bounded number of streams, however many groups there are. Those of a *lane* share one, where each waits for the disk
before the next: group 0 has a lane for itself.

Threads: one for each peer and lane from when this node first leads a group there until it stops ("marble-fast-path-N-M-L"). While the node
leads it opens the stream and then hears the answers in C++. One more syncs what others leave to it ("marble-fast-path-N-disk").
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final, Protocol, runtime_checkable

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.net import PeerStreams, Replicator
from marble._core.threads import undisturbed
from marble.errors import MarbleError, ProtocolError
from marble.logstore.log import Log
from marble.model.machine import Result
from marble.runtime.metrics import Metrics
from marble.transport.link.peer_stream import FlightStream
from marble.transport.wire.acks import Ack, encode_ack
from marble.transport.wire.codec import Codec, Envelope
from marble.transport.wire.errors import STREAM_ERRORS

RETRY_S: Final = 1.0
"""Between a stream to a peer that failed and the next attempt."""

TURN_S: Final = 1.0
"""How long the next message waits for the engine to take in the last one."""

LANES: Final = 2
"""Which groups other than 0 share: as many of them wait for a peer's disk at a time."""

_log = logging.getLogger("marble.transport")


QUESTIONS: Final = 255
"""The lane on which a leader and its followers ask each other, for reads, whether they still are so: there nobody waits for a disk."""


def lane_of(group: int) -> int:
    """The lane of a group; all nodes may have their own idea of it."""
    return group and 1 + group % LANES


@runtime_checkable
class NearTransport(Protocol):
    """What is needed of `marble.transport.port.flight.FlightTransport`."""

    codec: Codec

    def reached_at(self, peer: int) -> list[str]: ...

    def open_fast_path(self, peer: int) -> FlightStream | None: ...


class Engine(Protocol):
    """What is needed of `marble.node.engine.Engine`."""

    def looking(self, group: int) -> Callable[[], None]: ...
    def take_in(self, envelopes: list[Envelope]) -> threading.Event: ...
    def fail(self, error: BaseException) -> None: ...


class _Owner:
    """What the replicator of one group asks for, also on the thread of whoever writes. What that raises stops the node: Ctrl-C must not."""

    def __init__(self, group: int, log: Log, engine: Engine) -> None:
        self._log = log
        self._engine = engine
        self.news = engine.looking(group)

    @undisturbed
    def roll(self, full: int) -> None:
        self._log.roll(full=full)

    @undisturbed
    def failed(self, error: BaseException) -> None:
        self._engine.fail(error)

    def explain(self, result: Result) -> bytes:
        """The error of `result`, as an ack."""
        error = result.error()
        return b"" if error is None else encode_ack(Ack.of_error(error))


class FastPathReplication:
    """What the groups of a node replicate without Python. Thread-safe.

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
        self._peer_streams = (
            None
            if transport is None
            else PeerStreams(node, transport.codec.cluster_hash, transport.codec.entry_bytes_max, self)
        )
        self._replicators: dict[int, Replicator] = {}
        """All that there ever were: streams may still bring something for those whose groups have ended."""

    def replicator(self, group: int) -> Replicator:
        """That of `group`."""
        known = self._replicators.get(group)
        if known is None:
            with self._lock:
                owner = _Owner(group, self._log, self._engine)
                made = Replicator(group, self._node, self._log.appender, owner, self._peer_streams, lane_of(group))
                known = self._replicators.setdefault(group, made)
        return known

    def lead(self, led: Iterable[tuple[int, Collection[int]]]) -> None:
        """This node leads these groups, each with other nodes, which it sends entries to. Returns at once."""
        self._led = frozenset(
            (peer, lane) for group, peers in led for peer in peers for lane in (lane_of(group), QUESTIONS)
        )
        self._open_wanted()

    def ask_at(self, leader: int) -> None:
        """Reads of this node are to be confirmed by that one, from now on and while it is a peer. Returns at once."""
        if (leader, QUESTIONS) not in self._asked:
            with self._lock:
                self._asked |= {(leader, QUESTIONS)}
            self._open_wanted()

    def keep_asking(self, peers: Collection[int]) -> None:
        """These are all peers that there are now."""
        with self._lock:
            self._asked = frozenset(place for place in self._asked if place[0] in peers)
        self._open_wanted()

    def _open_wanted(self) -> None:
        with self._lock:
            if self._stopped or self._peer_streams is None:
                return
            wanted = self._led | self._asked
            self._dismissed |= self._wanted - wanted
            self._wanted = wanted
            for peer, lane in self._wanted - self._threads.keys():
                if thread := self._start(f"{peer}-{lane}", partial(self._run, peer, lane)):
                    self._threads[peer, lane] = thread
            if self._syncer is None:
                self._syncer = self._start("disk", self._peer_streams.sync_for_callers)
            unwanted = [stream for place, stream in self._streams.items() if place not in self._wanted]
            self._changed.notify_all()
        for stream in unwanted:
            stream.cancel()

    def _start(self, name: str, run: Callable[[], None]) -> threading.Thread | None:
        """None: there is no thread just now. The engine must not wait for one."""
        thread = threading.Thread(target=run, name=f"marble-fast-path-{self._node}-{name}", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return None
        return thread

    def serve(self, sender: int, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take what node `sender` sends on a stream, until that ends. On the stream's own thread."""
        assert self._peer_streams is not None
        self._peer_streams.serve(sender, reader, writer)

    def break_stuck(self) -> None:
        """To be called now and then: leaves the peers to the core that have read nothing since the last time.

        Who writes to a peer waits for it, and it may be the engine. A peer whose disk hangs or is full still answers all other streams.
        """
        assert self._peer_streams is not None
        self._peer_streams.break_stuck()

    def count(self, metrics: Metrics) -> None:
        """Add what was done without Python since the last call to what is counted elsewhere."""
        if not self._wanted <= self._threads.keys():
            self._open_wanted()  # This is called each second.
        answered: list[tuple[float, int, int]] = []
        confirmed: list[tuple[float, int]] = []
        sent: Counter[int] = Counter()
        received: Counter[int] = Counter()
        for replicator in [*self._replicators.values()]:
            newly, reads, messages = replicator.take_counts()
            answered += newly
            confirmed += reads
            for peer, (there, back) in messages.items():
                sent[peer] += there
                received[peer] += back
        if answered:
            seconds, writes, nbytes = zip(*answered, strict=True)
            metrics.counter("writes_committed").add(sum(writes))
            metrics.counter("write_bytes_committed").add(sum(nbytes))
            for name in ("write_seconds", "commit_seconds"):
                metrics.histogram(name).observe_all(seconds, writes)
        if confirmed:
            seconds, counts = zip(*confirmed, strict=True)
            metrics.counter("reads_confirmed").add(sum(counts))
            metrics.histogram("read_index_seconds").observe_all(seconds, counts)
        for peer in sent:
            metrics.counter("transport_messages_sent", peer=peer).add(sent[peer])
            metrics.counter("transport_messages_received", peer=peer).add(received[peer])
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
        if self._peer_streams is not None and self._syncer is not None:
            self._peer_streams.end_syncs()
            threads.append(self._syncer)
        for thread in threads:
            thread.join(timeout_s)

    # -- what the streams ask for ------------------------------------------------------------------------------------

    def changed(self) -> None:
        self._engine.looking(0)()  # The others find out with their next tick.

    def receive(self, sender: int, metadata: bytes, rows: pa.RecordBatch | None) -> None:
        """Raises ProtocolError if that is no packet from `sender`."""
        assert self._transport is not None
        self._engine.take_in(self._transport.codec.decode(sender, metadata, rows)).wait(TURN_S)

    def refused(self, sender: int, error: BaseException) -> None:
        _log.warning("node %d ends a stream with node %d: %s", self._node, sender, error)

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
                _log.log(level, "node %d has no quick way to node %d: %s", self._node, peer, error)
            except Exception:
                # The fault is ours, and costs speed at most: there is the other way.
                _log.exception("node %d lost its quick way to node %d, and tries again", self._node, peer)
            with self._lock:
                self._changed.wait_for(lambda: self._stopped or (peer, lane) in self._dismissed, RETRY_S)

    def _talk(self, peer: int, lane: int) -> None:
        assert self._transport is not None
        assert self._peer_streams is not None
        stream = self._transport.open_fast_path(peer)
        if stream is None:
            return
        try:
            with self._lock:
                if self._stopped or (peer, lane) not in self._wanted:
                    return
                self._streams[peer, lane] = stream
            self._peer_streams.read_answers(peer, lane, *stream.ends)
        finally:
            with self._lock:
                self._streams.pop((peer, lane), None)
            stream.close()
