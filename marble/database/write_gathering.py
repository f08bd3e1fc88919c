"""Small writes of many callers into one table with partitions go out together: each partition gets one message for many of them.

Invariants:
- what one caller writes reaches each partition in the order in which he wrote it;
- a write ends when the partitions that have rows of it have answered, and as they say: what went out with it does not matter;
- rows that a partition refuses, because some of their keys have moved, go out again before all that came after them. So where keys may
  move, nothing is sent while anything is under way: what comes later might be taken.

Nobody waits while nothing is under way. Otherwise small writes gather until as many wait as are under way, or there is an answer; and
never for long, so that a partition without a leader does not hold up the others.

Thread-safe. One thread ("marble-gathered-<table>"), while writes wait and for a moment after that, sends what has gathered.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Set
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from marble._core.rows import bytes_of_buffers, mended
from marble._core.threads import Condition
from marble.database.entries import USUAL_BYTES_MAX
from marble.database.outcomes import PartialOutcomes
from marble.database.window import failed
from marble.errors import LimitError, MovedError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.selection import filter_rows, take_rows
from marble.runtime.deadlines import left_s, until, within
from marble.runtime.settling import PendingWrites, is_calling_back
from marble.runtime.threads import Thread, has_begun

SMALL_BYTES_MAX: Final = 64 * 1024
"""What is larger, for one partition, is worth a message of its own."""

GATHERED_BYTES_MAX: Final = 8 * 1024 * 1024
SMALL_IN_ALL_MAX: Final = GATHERED_BYTES_MAX // 4
"""As `SMALL_BYTES_MAX`, for all partitions together, however many there are."""

WAITING_MAX: Final = 16_384
"""How many writes may wait to be sent. Whoever comes then waits, too."""

ROUNDS_MAX: Final = 3
"""What went out together and has no answer."""

RENEW_S: Final = 0.02
"""Before it is looked again where keys are that are on their way."""

PATIENCE_S: Final = 0.1
"""For how long that holds others back."""

LINGER_S: Final = 1.0
"""For how long the thread waits for further writes."""


class Divided(NamedTuple):
    """Rows, partition by partition: ``order`` has their numbers, ``places`` where each partition begins and ends in it."""

    order: pa.Int64Array
    places: Mapping[int, tuple[int, int]]


class _Write(NamedTuple):
    batch: pa.RecordBatch
    nbytes: int
    answer: PartialOutcomes
    deadline: float = 0.0
    refused: bool = False
    """Whether `answer` still counts who refused these rows. It must: else it would be complete with what others have done."""
    begins: bool = False
    """Whether it has a key of a write before it. It has waited for its turn once."""


class _Part(NamedTuple):
    """Rows for partition ``number`` that are one entry. ``whose``: a number for each, by which those of one write are known."""

    number: int
    rows: pa.RecordBatch
    writes: list[_Write]
    whose: np.ndarray[Any, Any] | None = None


class _Round:
    """What goes out together: which in turn it is, and how many of its parts have no answer."""

    number = owed = sender = 0


class WriteGathering:
    """See the head of this module.

    Parameters
    ----------
    name, partitions
        The table's, and how many it has.
    divide, send
        Says which rows are for which partition; sends one its rows. Both may raise a MarbleError.
    timeout_s
        How long a write may wait for room, and how long its keys may be on their way to another partition.
    renew
        Looks where keys are now, for `divide`. None: they never move.
    together
        What is sent to these partitions in here may go out with its end.
    entry_bytes_max
        How large an entry may be: all that goes out together may be for one partition.
    first_group
        That of partition 0.
    writes_per_entry
        See `marble._core.rows.PlainTable.writes_per_entry`. None: no two writes share an entry. Where keys may move they must go
        `alone` then, or a partition could refuse the first and take the second.
    """

    def __init__(
        self,
        name: str,
        partitions: int,
        divide: Callable[[pa.RecordBatch], Divided],
        send: Callable[[int, pa.RecordBatch], Future[int]],
        timeout_s: float,
        renew: Callable[[], None] | None = None,
        together: Callable[[Iterable[int]], AbstractContextManager[None]] = lambda numbers: nullcontext(),
        entry_bytes_max: int = USUAL_BYTES_MAX,
        first_group: int = 0,
        writes_per_entry: Callable[[pa.RecordBatch, list[int]], list[int]] | None = lambda _, all_: [len(all_)],
    ) -> None:
        self._writes_per_entry = writes_per_entry
        self._name = name
        self._first_group = first_group
        self._gathered_bytes_max = min(GATHERED_BYTES_MAX, entry_bytes_max // 2)
        self._small_bytes_max = min(partitions * SMALL_BYTES_MAX, SMALL_IN_ALL_MAX)
        self._divide = divide
        self._send = send
        self._timeout_s = timeout_s
        self._renew = renew
        self._together = together
        self._refused: list[tuple[int, _Write]] = []
        """Rows whose keys have moved, each with the round in which it went out."""
        self._numbers = itertools.count()
        self._changed = Condition()
        self._waiting: deque[_Write] = deque()
        self._sending: _Round | None = None
        self._open: set[_Round] = set()
        """Those that are owed answers."""
        self._holding: dict[_Round, tuple[float, int]] = {}
        """Those of them with small writes: until when they hold others back, and how many they are."""
        self._unanswered = False
        """Whether the last that has ended had no answer."""
        self._closed = False
        self._thread: threading.Thread | None = None
        self._process = os.getpid()
        self._pending = PendingWrites()

    @property
    def is_settled(self) -> bool:
        """Whether all writes have their answers."""
        return self._pending.is_empty

    def settle(self, touched: Callable[[], Set[int]] | None = None) -> None:
        """Wait until the writes from before the call have ended; see `marble.runtime.settling`.

        `touched` gives the partitions that the caller goes to. Other threads' writes to other partitions delay it only briefly.
        """
        if touched is None:
            return self._pending.settle(left_s(self._timeout_s))
        with contextlib.suppress(UnavailableError):
            return self._pending.settle(left_s(PATIENCE_S))  # Mostly that is sooner than to look at them.
        numbers, own = touched(), threading.get_ident()

        def matters(about: tuple[int, _Write]) -> bool:
            thread, write = about
            if thread == own:
                return True
            return not numbers.isdisjoint(self._divide(write.batch).places.keys() - write.answer.answered)

        return self._pending.settle(left_s(self._timeout_s), matters)

    def write(self, batch: pa.RecordBatch, *, alone: bool = False) -> Future[int]:
        """Write `batch`; the future gets the highest index at which a partition took its part.

        `alone`: nothing is to go out with it.

        Raises UnavailableError if there is no room in time, UsageError after `close`, or what `send` does if nothing was sent.
        """
        if os.getpid() != self._process:
            raise UsageError("this database was opened before a fork and is the parent's: open one in this process")
        nbytes = size_of(batch)
        deadline = until(self._timeout_s)
        answer = PartialOutcomes(self._name, first_group=self._first_group)
        write = _Write(batch, 0 if nbytes > self._small_bytes_max or alone else nbytes, answer, deadline)
        round_ = _Round()
        try:
            if self._may_go(write, round_):
                self._go([write], round_)
            self._pending.add(write.answer, (threading.get_ident(), write))
        except BaseException:
            self._give_up(round_)
            raise
        return write.answer

    def _may_go(self, write: _Write, round_: _Round) -> bool:
        """Whether its caller is to send `write`, as that round. If not, it waits."""
        with self._changed:
            is_held = len(self._waiting) >= WAITING_MAX and not is_calling_back()
            if is_held and not self._changed.wait_for(
                lambda: len(self._waiting) < WAITING_MAX or self._closed, left_s(self._timeout_s)
            ):
                raise LimitError.of(
                    "writes_in_flight", "too many writes wait for their answer: nothing was sent; retry later"
                )
            if self._closed:
                raise UsageError("the database is closed")
            if self._sending or self._waiting or self._may_be_refused() or (write.nbytes and self._under_way()):
                self._start()
                if not self._waiting:
                    self._changed.notify_all()  # First: who is interrupted leaves none that nobody would send.
                self._waiting.append(write)
                if not self._sending and self._may_send():
                    self._changed.notify_all()
                return False
            self._sending, round_.sender = round_, threading.get_ident()
            return True

    def _give_up(self, round_: _Round) -> None:
        """Who sent it has failed, or was interrupted, at whatever point. Nobody is to wait for it."""
        with self._changed:
            if self._sending is round_:
                self._sending = None
            self._open.discard(round_)
            self._holding.pop(round_, None)
            self._changed.notify_all()

    def close(self) -> None:
        """Send what waits, and end the thread. Idempotent."""
        if os.getpid() != self._process:
            return  # The lock and the thread are the parent's.
        is_within = self._changed._is_owned()  # type: ignore[attr-defined]
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            thread = self._thread
            is_within |= self._sending is not None and self._sending.sender == threading.get_ident()
        # A signal's handler may have come in the middle of a write, for which the thread waits.
        if has_begun(thread) and not is_within:
            thread.join()

    def _start(self) -> None:
        if not has_begun(self._thread):
            self._thread = Thread(f"marble-gathered-{self._name}", self._run)
            self._thread.start()

    def _run(self) -> None:
        while True:
            with self._changed:
                while self._sending or not (self._may_send() or (self._closed and not self._may_be_refused())):
                    told = self._changed.wait(PATIENCE_S if self._waiting else LINGER_S)
                    if not (told or self._waiting or self._may_be_refused()):
                        self._thread = None
                        return
                refused = self._take_refused()
                if not self._waiting:
                    return
                writes = self._take()
                round_ = self._sending = _Round()
                self._changed.notify_all()
            try:
                if refused:
                    with within(writes[0].deadline - time.monotonic()):
                        self._look_again()
                self._go(writes, round_)
            except Exception as error:
                self._give_up(round_)
                # A fault of ours, too, has somebody who waits for an answer, and others come after them.
                for write in writes:
                    write.answer.set_exception(error)

    def _take_refused(self) -> bool:
        """Let what was refused wait before all others, in its order. Returns whether there was any."""
        refused, self._refused = sorted(self._refused, key=lambda each: each[0]), []
        self._waiting.extendleft(write for _, write in reversed(refused))
        return bool(refused)

    def _look_again(self) -> None:
        """Find out where keys are that had moved."""
        assert self._renew is not None
        with self._changed:
            self._changed.wait_for(lambda: self._closed, RENEW_S)
        with contextlib.suppress(UnavailableError):  # Then they are refused again.
            self._renew()

    def _may_be_refused(self) -> bool:
        """Whether rows may have to go out again."""
        return bool(self._refused) or (self._renew is not None and bool(self._open))

    def _may_send(self) -> bool:
        if self._refused or self._renew is not None:
            return not self._open and bool(self._refused or self._waiting)
        if not self._waiting:
            return False
        under_way = self._under_way()
        enough = len(self._waiting) >= sum(under_way) and len(under_way) < ROUNDS_MAX
        return enough or not under_way or not self._waiting[0].nbytes or self._waiting[0].begins

    def _under_way(self) -> list[int]:
        """How many writes there are in each round that holds others back."""
        now = time.monotonic()
        return [count for until, count in self._holding.values() if now < until]

    def _take(self) -> list[_Write]:
        """One that goes alone, or all that may go together. Those behind it stay."""
        writes = [self._waiting.popleft()]
        nbytes = writes[0].nbytes
        while nbytes and self._waiting and 0 < self._waiting[0].nbytes <= self._gathered_bytes_max - nbytes:
            # All that goes out together has the earliest deadline.
            if self._waiting[0].begins or abs(self._waiting[0].deadline - writes[0].deadline) > PATIENCE_S:
                break
            writes.append(self._waiting.popleft())
            nbytes += writes[-1].nbytes
        return writes

    def _join(self, writes: list[_Write]) -> pa.RecordBatch:
        """The rows of those `writes` that may go out together. The others leave the list, and wait before all."""
        batch = pa.concat_batches([write.batch for write in writes])
        if self._writes_per_entry is None:
            return batch
        counts = self._writes_per_entry(batch, [write.batch.num_rows for write in writes])
        if len(counts) == 1:
            return batch
        for first in itertools.accumulate(counts[:-1]):
            writes[first] = writes[first]._replace(begins=True)
        with self._changed:
            self._waiting.extendleft(reversed(writes[counts[0] :]))
        del writes[counts[0] :]
        return batch.slice(0, sum(write.batch.num_rows for write in writes))

    def _parts(self, writes: list[_Write]) -> list[_Part]:
        """The entries that `writes` become, those of a partition in their order. See `_join`."""
        batch = writes[0].batch if len(writes) == 1 else self._join(writes)
        order, places = self._divide(batch)
        rows = batch if len(places) == 1 else take_rows(batch, order)
        if len(writes) == 1:
            return [_Part(number, rows.slice(start, end - start), writes) for number, (start, end) in places.items()]
        whose = np.repeat(np.arange(len(writes)), [write.batch.num_rows for write in writes])[order.to_numpy()]
        parts = []
        for number, (start, end) in places.items():
            counts = Counter(whose[start:end].tolist())
            if self._writes_per_entry is not None:
                owners = [writes[each] for each in counts]
                parts.append(_Part(number, rows.slice(start, end - start), owners, whose[start:end]))
                continue
            firsts = itertools.accumulate(counts.values(), initial=start)
            for (each, count), first in zip(counts.items(), firsts, strict=False):
                own = writes[each].batch
                parts.append(_Part(number, own if count == own.num_rows else rows.slice(first, count), [writes[each]]))
        return parts

    def _go(self, writes: list[_Write], round_: _Round) -> None:
        """Send these, which go together; `_sending` says that nobody else does. If it raises, the round is to be given up."""
        parts = self._parts(writes)
        for part in parts:
            for write in part.writes:
                write.answer.count += 1
        for write in writes:
            # Whoever gets the rows now answers in the place of who refused them.
            write.answer.count -= write.refused
        with self._changed:
            round_.number, round_.owed = next(self._numbers), len(parts)
            self._open.add(round_)
            if writes[0].nbytes:
                self._holding[round_] = time.monotonic() + PATIENCE_S, len(writes)
        with self._together({part.number for part in parts}):
            for part in parts:
                self._send_part(part, round_, sole=len(parts) == 1)
        with self._changed:
            self._sending = None
            self._changed.notify_all()

    def _send_part(self, part: _Part, round_: _Round, *, sole: bool) -> None:
        number, rows, writes, _ = part
        # On the thread of the gathering the deadline of who wrote first counts for all that goes out with it.
        remaining_s = min(write.deadline for write in writes) - time.monotonic()
        # Where nobody answers even an attempt without time takes some, and thousands may wait behind it.
        is_in_vain = remaining_s <= 0 and self._unanswered and not round_.sender
        try:
            with within(remaining_s):
                future = _too_late() if is_in_vain else self._send(number, rows)
        except Exception as error:
            self._unanswered = _is_no_answer(error)
            if sole:
                raise
            # Other partitions may have taken theirs by now.
            future = failed(error)

        def done(ended: Future[int]) -> None:
            error = ended.exception()
            self._unanswered = _is_no_answer(error)
            moved = error if self._renew is not None else None
            kept = isinstance(moved, MovedError) and self._keep(round_, part)
            self._part_ended(round_)
            if kept:
                return
            if isinstance(moved, MovedError):
                ended = failed(UnavailableError(f"{moved}: nothing was done; retry later"))
            for write in writes:
                write.answer.take(number, ended)

        future.add_done_callback(done)

    def _keep(self, round_: _Round, refused: _Part) -> bool:
        """Keep these rows until they can go out again. False if that has taken too long, or they were given up."""
        _, rows, writes, whose = refused
        if writes[0].deadline < time.monotonic():
            return False
        parts = (
            [rows]
            if whose is None
            else [filter_rows(rows, pa.array(whose == each)) for each in dict.fromkeys(whose.tolist())]
        )
        again = [
            (round_.number, write._replace(batch=part, refused=True)) for write, part in zip(writes, parts, strict=True)
        ]
        with self._changed:
            if round_ not in self._open:
                return False  # What came after it may have gone out.
            self._start()
            self._refused += again
        return True

    def _part_ended(self, round_: _Round) -> None:
        with self._changed:
            round_.owed -= 1
            if not round_.owed:
                self._open.discard(round_)
                self._holding.pop(round_, None)
                if self._waiting or self._renew is not None:
                    self._changed.notify_all()


def _is_no_answer(error: BaseException | None) -> bool:
    return isinstance(error, UnavailableError | OutcomeUnknownError) and not isinstance(error, MovedError)


def _too_late() -> Future[int]:
    """What becomes of rows whose time has passed while they waited."""
    return failed(
        UnavailableError("writes before this one have had no answer in time, so nothing was sent: is a node away?")
    )


def size_of(batch: pa.RecordBatch) -> int:
    """Bytes of `batch`, which need not be valid, or a few more.

    `pyarrow.RecordBatch.nbytes` lets other threads run. If it did so with each write, hardly any would go out together.
    """
    return bytes_of_buffers(mended(batch))
