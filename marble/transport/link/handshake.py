"""What two nodes tell each other before the first message: who they are, and with which data directory.

Rule 1: both ends of a stream say hello, and neither uses it before it knows the other: the one that connects sends nothing
after its hello before the answer has come, the one that is called answers before it hands anything on.
Rule 2: a node is its id *and* its directory. Whoever comes under a known id with another directory has forgotten its votes
and what it acknowledged; it is refused, at both ends (Raft §5.1: what a node answered must survive its crash).
Rule 3: where the cluster has a secret, both prove that they know it before either believes the other (`marble.transport.security.proof`).
Rule 4: whom this node meets it keeps from the hello on, not from the first message: followers have nothing to say to each
other until the leader is gone, and then it matters.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol, runtime_checkable

import pyarrow as pa

from marble.errors import LimitError, ProtocolError
from marble.runtime.metrics import Metrics
from marble.transport.link.peer_stream import NO_HELLO, FlightStream
from marble.transport.security.proof import CalleeProof, CallerProof, Secret
from marble.transport.wire.codec import Codec, Hello, Lane
from marble.types import NO_NODE

ONLY: Final = 1 << 9
"""A flag of the stream's opener: there is one network path to the peer, so this stream replaces earlier ones of its lane."""

WAY_BACK: Final = 1 << 15
"""A flag of the stream's opener: the stream only answers a peer that is not a member."""

Chunk = tuple[pa.Buffer | None, pa.RecordBatch | None]
"""As a `FlightArrival` gives it."""


class PeerIncarnations(Protocol):
    """Which directory this node has and which ones the others have: `marble.replica.identity.PeerIncarnations`."""

    @property
    def incarnation(self) -> int:
        """Of this node's own directory."""
        ...

    def meet(self, node: int, incarnation: int) -> None:
        """Keep for good that `node` has this directory. Raises ProtocolError if it is known with another one."""
        ...


@runtime_checkable
class Acquaintances(Protocol):
    """`PeerIncarnations` that also compare the incarnations of the initial members."""

    def meet(self, node: int, incarnation: int, founders: Mapping[int, int] | None = None) -> None: ...
    def founders(self) -> Mapping[int, int]: ...


class NoIncarnations:
    """For transports without a data directory: it tells nothing and takes everybody for who they say they are."""

    incarnation = 0

    def meet(self, node: int, incarnation: int) -> None:
        """Nothing is kept."""


class IncomingPeer(NamedTuple):
    """Who opened a stream to this node: what it said, and how it proves that."""

    hello: Hello
    proof: CalleeProof


class Handshake:
    """One node's part in opening streams. Thread-safe; `incarnations` is set before the first stream is opened.

    Parameters
    ----------
    codec
        Of this node.
    advertised
        Where it takes answers.
    strangers_max
        How many streams may be open that have not said yet who they are.
    metrics
        Where refused calls are counted.
    secret
        Gives the cluster's secret, if it has one.
    """

    def __init__(
        self,
        codec: Codec,
        advertised: str,
        strangers_max: int,
        metrics: Metrics,
        secret: Callable[[], Secret | None] = lambda: None,
    ) -> None:
        self.incarnations: PeerIncarnations = NoIncarnations()
        """The flags that each hello of this node carries."""
        self._codec = codec
        self._advertised = advertised
        self._strangers_max = strangers_max
        self._secret = secret
        self._strangers = 0
        self._lock = threading.Lock()
        self._refused = metrics.counter("transport_calls_refused")

    def hello(self, to: int, lane: Lane, flags: int = 0) -> bytes:
        """What this node says to `to` when it opens a stream for `lane`; to `NO_NODE`: who are you?"""
        return self._codec.hello(to, self._advertised, self.incarnations.incarnation, lane, flags)

    def greet(self, chunks: Iterator[Chunk]) -> IncomingPeer | None:
        """Find out who opened this stream; None if it ended at once. Nothing is kept of it before it has proved who it is.

        Raises ProtocolError unless it says that it is a node of this cluster, with the directory that it always had.
        """
        proof = CalleeProof(self._secret())
        with self._stranger():
            chunk = next(chunks, None)
        if chunk is None:
            # A peer that stops while it connects sends none.
            return None
        hello = self._codec.check_hello(proof.take_hello(_metadata(*chunk)))
        if not proof.needed:
            self._keep(hello)
        return IncomingPeer(hello, proof)

    def reply(self, caller: IncomingPeer) -> bytes:
        """What to answer `caller`."""
        said, own = caller.hello, self.incarnations
        founders = [*own.founders().items()] if isinstance(own, Acquaintances) else []
        answer = self._codec.hello(said.sender, self._advertised, own.incarnation, said.lane, 0, founders)
        return caller.proof.answer(answer)

    def confirm(self, caller: IncomingPeer, chunks: Iterator[Chunk]) -> bool:
        """After the answer: hear the proof of `caller`, if there must be one, and keep who it is. False if it has gone.

        Raises ProtocolError unless it is what it says, with the directory that it always had.
        """
        if caller.proof.needed:
            with self._stranger():
                chunk = next(chunks, None)
            if chunk is None:
                return False
            caller.proof.check_last_word(_metadata(*chunk))
            self._keep(caller.hello)
        return True

    def call(self, peer: int, lane: Lane, stream: FlightStream, flags: int = 0) -> None:
        """Say hello on `stream`, with these flags of the stream, and wait for the answer of `peer`.

        Raises ProtocolError as `greet` and `confirm`, and what the stream raises.
        """
        hello, last_word = self._meet(peer, lane, stream, f"node {peer}", flags)
        if hello.sender != peer:
            raise ProtocolError(f"node {hello.sender} answers at the endpoint of node {peer}")
        self._keep(hello, dict(hello.founders))
        if last_word is not None:
            stream.write(last_word, None)

    def ask(self, stream: FlightStream, endpoint: str) -> int:
        """Ask who is at the other end of `stream`, at `endpoint`; the stream is of no other use. Raises as `call`."""
        hello, _ = self._meet(NO_NODE, Lane.CONTROL, stream, f"who is at {endpoint}")
        self._keep(hello, dict(hello.founders))
        return hello.sender

    def _meet(
        self, peer: int, lane: Lane, stream: FlightStream, who: str, flags: int = 0
    ) -> tuple[Hello, bytes | None]:
        """The answer to a hello, proved where there is a secret, and what is to be sent in return."""
        proof = CallerProof(self._secret())
        stream.write(proof.hello(self.hello(peer, lane, flags)), None)
        answer = stream.answer()
        if answer is None:
            raise ProtocolError(f"{who} ends the stream without a hello")
        answer, last_word = proof.check_answer(answer, who)
        return self._codec.check_hello(answer), last_word

    @contextmanager
    def _stranger(self) -> Iterator[None]:
        """Count a stream while it waits for somebody who has not proved who it is."""
        with self._lock:
            refused = self._strangers >= self._strangers_max
            self._strangers += not refused
        if refused:
            self._refused.add()
            raise LimitError.of(
                "unknown_peers", f"too many streams to node {self._codec.node_id} that do not say where they come from"
            )
        try:
            yield
        finally:
            with self._lock:
                self._strangers -= 1

    def _keep(self, hello: Hello, founders: Mapping[int, int] | None = None) -> None:
        if isinstance(self.incarnations, Acquaintances):
            self.incarnations.meet(hello.sender, hello.incarnation, founders)
        else:
            self.incarnations.meet(hello.sender, hello.incarnation)


def _metadata(metadata: pa.Buffer | None, batch: pa.RecordBatch | None) -> bytes:
    if metadata is None or batch is not None:
        raise ProtocolError(NO_HELLO)
    return bytes(metadata.to_pybytes())
