"""What others ask of a node's engine: actions for its thread, in order, and within bounds as far as they bring writes.

Rule 1: what one thread offers is proposed in that order. Gathered writes stand where the first of them came, and whatever is offered
later ends the gathering.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any, Final

from marble._core.raft import Proposal, encode_payload
from marble._core.rows import GatheredWrites, PlainTable
from marble._core.threads import Actions
from marble.errors import LimitError, MarbleError
from marble.replica.futures import Committed, Offer, OfferStream
from marble.runtime.lazy_future import LazyFuture
from marble.runtime.threads import are_greenlets
from marble.types import EntryKind

GATHERED_BYTES_MAX: Final = 8 << 20
"""Writes that are gathered at a time."""


class SharedOutcome(LazyFuture):
    """What is told how an entry ended, and tells all whose writes are in it."""

    def __init__(self, futures: Iterable[LazyFuture]) -> None:
        self._futures = futures

    def set_result(self, result: Committed) -> None:
        for future in self._futures:
            future.set_result(result.index)

    def set_exception(self, exception: BaseException | None) -> None:
        for future in self._futures:
            future.set_exception(exception)


class Inbox:
    """Any thread may put something in; the engine's takes it out.

    Parameters
    ----------
    bytes_max, entry_bytes_max
        What may wait, and what one entry may have.
    check_running
        Raises if nobody takes anything out any more.
    """

    def __init__(self, bytes_max: int, entry_bytes_max: int, check_running: Callable[[], None]) -> None:
        # A greenlet that waited outside of Python would stop all others.
        self.actions: Actions | queue.SimpleQueue[Callable[[], None]] = (
            queue.SimpleQueue() if are_greenlets() else Actions()
        )
        self.lock = threading.Lock()
        """Held while the engine ends: nothing comes in behind its back."""
        self.gathered: GatheredWrites[LazyFuture] | None = None
        """Takes more writes, unless it was taken."""
        self._closed = False
        self._bytes_max = bytes_max
        self._entry_bytes_max = entry_bytes_max
        self._check_running = check_running
        self._bytes = 0
        """Of offers, and of what was gathered and takes no more."""
        self._sealed: dict[GatheredWrites[LazyFuture], int] = {}
        """What of that was gathered, and is still to be taken."""

    @property
    def has_offers(self) -> bool:
        """Whether any write waits to be proposed, or none must pass this by."""
        gathered = self.gathered
        # In this order: what is taken, or takes no more, was counted before.
        return (gathered is not None and not gathered.taken) or self._bytes > 0 or self._closed

    def close(self) -> None:
        """Nobody takes anything out any more. Needs no lock, which a forked child could not get."""
        self._closed, self.gathered = True, None

    def post(self, action: Callable[[], None], future: Future[Any]) -> None:
        """Have `action` run; `future` hears of it if that cannot be."""
        with self.lock:
            try:
                self._check_running()
            except MarbleError as error:
                future.set_exception(error)
                return
            self.actions.put(action)

    def offer(self, nbytes: int, action: Callable[[], None], *, needs_room: bool = True) -> None:
        """Have `action` run, which proposes `nbytes`. Raises UnavailableError if it `needs_room`, and too much waits already."""
        with self.lock:
            self._check_running()
            if needs_room:
                self._check_room(nbytes)
            self._seal()
            self._bytes += nbytes  # No call may come between these two: Ctrl-C could.
            self.actions.put(action)

    def gather(
        self,
        group: int,
        table: PlainTable,
        batch: object,
        take: Callable[[GatheredWrites[LazyFuture]], None],
        term: int | None = None,
        lane: OfferStream | None = None,
    ) -> LazyFuture | None:
        """Begin to gather with the write of `batch`, until `take` runs. None: it must go another way. Raises as `offer`.

        `term`, `lane`: as of an `Offer`; a lane has one term.
        """
        with self.lock:
            self._check_running()
            gathered = self.gathered
            if gathered is not None and (future := gathered.add(group, table, batch, term, lane)) is not None:
                return future
            self._seal()
            self._check_room(0)
            fresh = GatheredWrites(GATHERED_BYTES_MAX, self._entry_bytes_max, LazyFuture)
            future = fresh.add(group, table, batch, term, lane)
            if future is not None:
                # Others may add to it once it has its place.
                self.actions.put(lambda: take(fresh))
                self.gathered = fresh
            return future

    def join(self, batch: object, future: object) -> bool:
        """Let `batch` share the entry, and the `future`, of the write that was gathered last. False: it must go another way."""
        gathered = self.gathered
        return gathered is not None and gathered.join(batch, future)

    def take(self, gathered: GatheredWrites[LazyFuture], now: float) -> list[tuple[int, Offer]]:
        """What was gathered, as offers to groups, which wait from now on."""
        with self.lock:
            self._bytes += 1  # So that something waits all the time.
        offers = []
        for group, table, rows, futures, term, lane in gathered.take():
            proposal = Proposal(EntryKind.WRITE, table, encode_payload(rows))
            offers.append((group, Offer(proposal, SharedOutcome(futures), term, lane, now)))
        with self.lock:
            self._bytes += sum(offer.proposal.nbytes for _, offer in offers) - 1 - self._sealed.pop(gathered, 0)
        return offers

    def release(self, nbytes: int) -> None:
        """So many bytes of what was offered wait no longer."""
        with self.lock:
            self._bytes -= nbytes

    def _seal(self) -> None:
        """Whatever comes next stands behind what was gathered. Under ``lock``."""
        gathered = self.gathered
        if gathered is not None and not gathered.taken:
            nbytes = gathered.nbytes  # Who has found it a moment ago may still add to it.
            self._sealed[gathered] = nbytes
            self._bytes += nbytes
        self.gathered = None

    def _check_room(self, nbytes: int) -> None:
        if self._bytes and self._bytes + nbytes > self._bytes_max:
            raise LimitError.of(
                "proposals", "too many proposals wait on this node: retry later, or keep fewer writes in flight"
            )
