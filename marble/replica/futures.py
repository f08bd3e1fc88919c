"""Proposals on their way to the engine, and the futures of reads that wait there."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from marble._core.node import QueuedWrite
from marble._core.raft import Proposal
from marble.errors import MarbleError, UnavailableError, UsageError
from marble.model.refusals import too_large
from marble.raft.messages import ReadState
from marble.runtime.engine_thread import EngineFuture
from marble.types import EntryKind

_DRIVERS_KINDS: Final = (EntryKind.HARD_STATE, EntryKind.NOOP, EntryKind.MEMBERSHIP, EntryKind.SNAPSHOT)


@dataclass(frozen=True, slots=True)
class Committed:
    """The answer to a proposal: it is durable on a quorum and applied here.

    A repeat within a session has the ``index`` and ``value`` of the first of its kind, and the ``term`` of its own entry.
    """

    index: int
    term: int
    value: int


class OfferStream:
    """What the offers of one stream share: once one of them is refused, those after it are, or they would overtake it.

    ``refusal`` is the engine thread's. Unless it is `patient`, what would have to wait for a transaction is refused.
    """

    __slots__ = ("patient", "refusal")

    def __init__(self, *, patient: bool = True) -> None:
        self.patient = patient
        self.refusal: MarbleError | None = None


def check_proposal(proposal: Proposal, bytes_max: int) -> EntryKind:
    """Raise UsageError unless a user may propose `proposal`, of at most `bytes_max` bytes. Returns its kind.

    Who the members are, and where leadership begins, is in entries that only the driver makes: an entry of such a kind from
    elsewhere would take effect without the core's checks.
    """
    kind = proposal.kind
    if kind in _DRIVERS_KINDS:
        raise UsageError(f"entries of kind {kind.name} are made by the node alone")
    if proposal.nbytes > bytes_max:
        raise too_large(proposal.nbytes, bytes_max)
    return kind


class Offer(NamedTuple):
    """A proposal on its way to the core; under the leadership of `term` only, and in `lane`, if these are not None.

    ``came``: when it was made, in seconds of the node's monotonic clock.
    """

    proposal: Proposal
    future: Future[Committed] | QueuedWrite
    term: int | None
    lane: OfferStream | None = None
    came: float | None = None


@dataclass(slots=True)
class _Read:
    """``index`` is 0 until the core has answered; ``ticks`` counts since it was last asked; ``asked``: whether it is asked at all."""

    future: Future[int]
    deadline: float
    lease: bool = False
    index: int = 0
    ticks: int = 0
    asked: bool = True


class IndexFuture(EngineFuture):
    """What is told where an entry was committed, and gives out the index alone."""

    def set_result(self, result: Committed) -> None:
        super().set_result(result.index)


def promise(future: Future[Any] | None = None) -> Future[Any]:
    """A future, a new one unless it is given, that a caller cannot cancel: what was proposed cannot be called back."""
    future = EngineFuture() if future is None else future
    future.set_running_or_notify_cancel()
    return future


def _same(error: BaseException) -> BaseException:
    return error


def then[A, B](
    future: Future[A], function: Callable[[A], B], told: Callable[[BaseException], BaseException] = _same
) -> Future[B]:
    """A future of `function` applied to the result of `future`, or of `told` applied to its error."""
    answer: Future[B] = promise()

    def done(source: Future[A]) -> None:
        error = source.exception()
        if error is not None:
            answer.set_exception(told(error))
        else:
            answer.set_result(function(source.result()))

    future.add_done_callback(done)
    return answer


class ReadFutures:
    """Futures of reads, by request number. Each ends exactly once. The engine thread owns it.

    A read is known to the core under one number at a time; an answer to an older number no longer counts.

    Parameters
    ----------
    read_timeout_s
        How long one may stay undecided.
    ask
        Asks the core for a read index under a new number; by lease if the second argument says so.
    ask_again_ticks
        A read that the core has not answered for so long is asked again: question or answer was lost.
    confirm_timeout_s
        A read that no leader has confirmed for so long is refused; at once, if no leader is known for so long already.
        None: as `read_timeout_s`, which what a leader has confirmed may take until it is applied here.
    """

    def __init__(
        self,
        read_timeout_s: float,
        ask: Callable[[int, bool], None],
        ask_again_ticks: int,
        confirm_timeout_s: float | None = None,
    ) -> None:
        self.halted = ""
        """Why this node falls behind the others, if that is known."""
        self._read_timeout_s = read_timeout_s
        self._confirm_timeout_s = read_timeout_s if confirm_timeout_s is None else confirm_timeout_s
        self._leaderless_since: float | None = None
        self._ask = ask
        self._ask_again_ticks = ask_again_ticks
        self._reads: dict[int, _Read] = {}
        self._next_request = 1

    def add_read(self, future: Future[int], now: float, lease: bool = False) -> None:
        """Ask the core for a read index; `lease`: one that rests on a lease will do."""
        if self._leaderless_since is not None and now - self._leaderless_since >= self._confirm_timeout_s:
            future.set_exception(self._unconfirmed())
        else:
            self._begin(_Read(future, now + self._read_timeout_s, lease))

    def add_applied(self, future: Future[int], index: int, now: float) -> None:
        """`future` ends when entry `index`, which is committed, is applied here."""
        request, self._next_request = self._next_request, self._next_request + 1
        self._reads[request] = _Read(future, now + self._read_timeout_s, index=index, asked=False)

    def led(self, led: bool, now: float) -> None:
        """A leader is known from now on, or none is."""
        if led:
            self._leaderless_since = None
            for read in self._reads.values():
                read.ticks = self._ask_again_ticks  # Whoever was asked before may have led no more, or not yet.
        elif self._leaderless_since is None:
            self._leaderless_since = now

    @property
    def any(self) -> bool:
        """Whether anybody waits."""
        return bool(self._reads)

    def answered(self, reads: Iterable[ReadState], applied_index: int) -> list[float]:
        """The core answered `reads`, and everything up to `applied_index` is applied here.

        Returns when those were asked for that have their answer now.
        """
        if not self._reads:
            return []
        for answer in reads:
            read = self._reads.get(answer.request)
            if read is not None:
                # Index 0: the core dropped it. `expire` asks again, perhaps of another leader.
                read.index = answer.index
        begun = []
        for request in [request for request, read in self._reads.items() if 0 < read.index <= applied_index]:
            read = self._reads.pop(request)
            read.future.set_result(applied_index)
            if read.asked:
                begun.append(read.deadline - self._read_timeout_s)
        return begun

    def expire(self, now: float) -> bool:
        """Once a tick: end reads that have waited too long, and ask again for others. Returns whether it asked again."""
        asked = False
        for request, read in list(self._reads.items()):
            read.ticks += 1
            if not read.index and now - (read.deadline - self._read_timeout_s) >= self._confirm_timeout_s:
                del self._reads[request]
                read.future.set_exception(self._unconfirmed())
            elif read.deadline <= now:
                del self._reads[request]
                read.future.set_exception(
                    UnavailableError(f"the read's index was not applied here within {self._read_timeout_s:g} s: retry")
                )
            elif not read.index and read.ticks > self._ask_again_ticks:
                del self._reads[request]
                self._begin(read)
                asked = True
        return asked

    def refuse_reads(self, after: int, why: str) -> None:
        """End the reads that wait for an entry behind `after`, or for an answer: their question may wait for the disk, too."""
        for request, read in list(self._reads.items()):
            if read.index > after or (not read.index and read.ticks >= self._ask_again_ticks):
                self._reads.pop(request).future.set_exception(UnavailableError(why))

    def abandon(self, gone: MarbleError) -> None:
        """The engine has ended because of `gone`: answer everyone who still waits."""
        reads, self._reads = self._reads, {}
        for read in reads.values():
            read.future.set_exception(gone)

    def _unconfirmed(self) -> UnavailableError:
        return UnavailableError(
            self.halted
            or f"no leader confirmed the read within {self._confirm_timeout_s:g} s: this node may be cut off, or removed; ask another one"
        )

    def _begin(self, read: _Read) -> None:
        request, self._next_request = self._next_request, self._next_request + 1
        read.ticks = 0
        self._reads[request] = read
        self._ask(request, read.lease)
