"""Changes of tables from afar: one stream of one node, and when that goes, of another, from the last entry of which all was given.

Rule 1: what has come is given out with its index before more is asked for, so nothing comes twice, and nothing is left out.
Rule 2: who has caught up waits at the leader by a small call, which costs the node no thread, and brings plain writes as soon as they are
applied. What such a call does not tell comes by a stream.
Rule 3: who wants to rest, and has no such call, joins a relay: one stream for all of this client who are about as far as he is.
Rule 4: whose call ends after it has long been quiet, as all do with their leader, catches up by a stream that ends by itself, and calls
again. So thousands need no more threads than a few. Such a stream needs a leader; while there is none for long, one that lasts does.
Rule 5: who has had the drop of all his tables asks nobody again: a partition may be gone by then.
Rule 6: a call knows no last entry. What it brings behind that is dropped here, and its word on how far nothing has happened is looked for.
"""

from __future__ import annotations

import bisect
import contextlib
import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.client import Followed
from marble._core.raft import ENTRY_SCHEMA, decode_payload
from marble.client.endpoints import EndpointTracker
from marble.client.leader_client import Backoff
from marble.client.relays import Relay
from marble.client.turns import Turns
from marble.client.watchdog import OpenScan
from marble.errors import REFUSALS, MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.lsm.changes import CERTAIN, TableChanges, changes_in
from marble.model.changes import DROP, NOT_KEPT, OPERATION, ChangesRequest, ChangeStep
from marble.model.schema import TableInfo
from marble.runtime import forks
from marble.runtime.deadlines import within
from marble.runtime.threads import Event
from marble.transport.wire.changes import decode_step, encode_changes_ticket, fits_stream
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error
from marble.types import INDEX_MAX

SILENCE_S: Final = 10.0
"""A node says something every second. After so long without a word it is given up, if it has not been found to be gone before."""

BEGIN_S: Final = 1.0
"""How long the leader may take to say that it lets a call wait. Meanwhile nothing else is read."""

WORTH_S: Final = 0.05
"""Who ends sooner keeps his stream: another one tells the end."""

AGAIN_MIN_S: Final = 0.05
AGAIN_MAX_S: Final = 60.0
"""For how long changes come by a stream after a call could not tell them; doubling while that goes on."""

STILL_S: Final = 1.0
CATCH_UPS_MAX: Final = 3
"""Rule 4 is for a call that has waited so long, and for so many tries: the first calls at a new leader may come too early."""

ELECTION_S: Final = 5.0
"""How long Rule 4 waits for a leader."""

QUIET_S: Final = 10.0
ENDING_S: Final = 0.25
"""So often a position moves on while nothing happens to the tables; and for who ends at some entry, if the node has told it."""

Wait = Callable[[int, Sequence[TableInfo]], Followed | None]
"""Begins a call that waits for changes of tables after an entry, at the leader; None: there is none that could."""

Follow = Callable[[bytes, threading.Event], tuple[str, OpenScan]]
"""Begins the stream of a ticket at some node that has what it asks for; its endpoint, and the stream. The event ends the search."""

Watch = Callable[[fl.FlightStreamReader, float, str], contextlib.AbstractContextManager[None]]
"""See `marble.client.watchdog.StreamWatchdog.watched`."""


class RemoteChanges:
    """A `marble.model.changes.ChangeStream` of a cluster.

    Parameters
    ----------
    request
        What is wanted.
    follow, watched, wait
        See above.
    timeout_s
        How long it is tried to go on when no node gives anything.
    closed
        Set when the client is closed.
    tracker
        Hears of a node whose stream broke off, which may be cut off from the others and still be taken for the leader; knows who is silent.
    applied
        Up to which entry the node at an endpoint has applied, at least.
    seek
        Lets `tracker` know who leads, if that can be found out within so many seconds.
    check_end
        Raises if the client was closed for a reason that is not to look like the end of the changes.
    turns
        Shared with the others who follow this group.
    relayed
        It is the stream of a relay: it begins with its first step, and joins none.
    find
        Gives the present definition of a table by its name, if that can be had quickly.
    """

    def __init__(
        self,
        request: ChangesRequest,
        follow: Follow,
        watched: Watch,
        timeout_s: float,
        closed: threading.Event,
        tracker: EndpointTracker | None = None,
        wait: Wait = lambda *_: None,
        applied: Callable[[str], int] = lambda _: 0,
        seek: Callable[[float], None] = lambda _: None,
        check_end: Callable[[], None] = lambda: None,
        turns: Turns | None = None,
        relayed: bool = False,
        find: Callable[[str], TableInfo | None] = lambda _: None,
    ) -> None:
        self.index = request.since
        self._request = request
        self._follow = follow
        self._watched = watched
        self._timeout_s = timeout_s
        self._client_closed = closed
        self._closed = Event()
        self.deadline = math.inf if request.timeout_s is None else time.monotonic() + request.timeout_s
        self._backoff: Backoff | None = None
        self._reader: tuple[str, OpenScan] | None = None
        self._wait = wait
        self._tracker = tracker or EndpointTracker(())
        self._applied = applied
        self._seek = seek
        self._check_end = check_end
        self._turns, self._called = turns or Turns(), Event()
        self._there = 0
        """Changes up to this entry are known to be there."""
        self._until = INDEX_MAX if request.until is None else request.until
        self._quiet_s = QUIET_S if request.until is None else ENDING_S
        self._waiting: Followed | None = None
        self._tables = {info.id: TableChanges(info, before=request.before) for info in request.tables}
        """For what calls bring, which they do only for who names the present definition."""
        self._undropped = {*self._tables}
        self._find = find
        self._is_altered = False
        """Whether changes have come in other columns than those of `_tables`."""
        self._again_s, self._again = AGAIN_MIN_S, 0.0
        """For how long the next failure to wait keeps this from trying again, and until when the last one does."""
        self._quiet_since = 0.0
        """When the call began, or brought something."""
        self._catch_ups, self._is_lapsed = 0, False
        """How many tries of Rule 4 are left, and whether one is due."""
        self._ending_reader: object = None
        """`_reader`, if it is such a stream."""
        self._asked: float | None = None
        """Since when the next step is wanted, if it has waited for a thread."""
        self._relayed = relayed
        self._relay: Relay | None = None
        self._begun = False
        forks.keep_in_children(self)  # Its call would take its leave on the parent's stream.
        # The first message of a stream says where it begins: what is written from now on comes. A call would wait for news.
        self._first: ChangeStep | None = None if relayed else self._take_first()
        self._begun = True
        self.span = None if self._first is None else self._first.span
        # A call that was refused at once came too early: the next one follows when this has caught up.
        self._again = 0.0
        if relayed:
            self._wait_later()  # A call has just failed.

    def _take_first(self) -> ChangeStep | None:
        first = self._request.first
        # The request may be that of a stream which has gone on elsewhere since.
        if first is None or first.index is None or self.index not in (None, first.index):
            return self._take()
        self.index = first.index
        if self._may_share:
            self._rest_in_relay(lambda: None)  # Now: nobody may ask for a step until the log has forgotten this place.
        return first

    def __next__(self) -> ChangeStep:
        forks.check_grpc()
        step = self._from_relay()
        self._change_relay(None)
        step, self._first = step or self._first or self._take(), None
        if step is None:
            raise StopIteration
        return step

    @property
    def is_behind(self) -> bool:
        # To give a node up takes seconds, which all of its streams are to spend at the same time.
        reader = self._reader
        return self._has_more and not (reader is not None and self._tracker.is_silent(reader[0]))

    @property
    def _has_more(self) -> bool:
        """Whether the next step, or the end, needs no news."""
        waits_for_news = self.index is not None and self._there <= self.index < self._until and self._left_s
        return self._closed.is_set() or not waits_for_news

    def rest(self, wake: Callable[[], None]) -> bool:
        if self._first is not None:
            wake()
        elif self._may_share:
            return self._rest_in_relay(wake)
        elif self._waiting is None or self._has_more:
            return False
        else:
            self._waiting.rest(wake, self._quiet_s)
        return True

    def ask_soon(self) -> bool:
        """See `marble.client.relays.RelayedStream`."""
        if self._reader is not None and self._reader is not self._ending_reader:
            return False
        self._asked = time.monotonic()
        return True

    def take_ready(self) -> ChangeStep | None:
        step, self._first = self._first, None
        if step is not None or self._waiting is None:
            return step or self._from_relay()
        return self._waited(0.0) or (ChangeStep({}, self.index) if self._may_share else None)

    @property
    def _may_share(self) -> bool:
        """Whether a relay can give what comes next. It knows no last entry, and from entry 0 a table's making is no change."""
        if self._waiting is not None or self._relayed or self._request.until is not None:
            return False
        return bool(self.index and self._left_s) and not self.is_behind

    def _rest_in_relay(self, wake: Callable[[], None]) -> bool:
        assert self.index is not None
        subject = tuple(info.id for info in self._request.tables), self._request.before, self._request.spans
        relay = self._relay
        if relay is None or not relay.has_last_steps(self.index):
            relay = self._turns.relays.join(self, subject, self.index, self._for_relay)
        self._change_relay(relay)
        self._there = 0
        self._end_reader()
        if self._closed.is_set():
            relay.leave(self)
            return False
        try:
            relay.rest(self, self.index, wake)
        except RuntimeError:
            return False  # The taker tries for a thread, and tells if there is none.
        return True

    def _for_relay(self) -> RemoteChanges:
        stream = RemoteChanges(
            replace(self._request, since=self.index, timeout_s=None, snapshot=False),
            self._follow,
            self._watched,
            self._timeout_s,
            self._client_closed,
            self._tracker,
            self._wait,
            self._applied,
            self._seek,
            self._check_end,
            self._turns,
            relayed=True,
            find=self._find,
        )
        stream._catch_ups, stream._is_lapsed = self._catch_ups, self._is_lapsed
        return stream

    def _change_relay(self, relay: Relay | None) -> None:
        former, self._relay = self._relay, relay
        if former is not None and former is not relay:
            former.leave(self)

    def _from_relay(self) -> ChangeStep | None:
        """What the relay has, if there is one; None: `_take` is to tell."""
        relay = self._relay
        if relay is None or self.index is None:
            return None
        try:
            step = relay.take(self.index)
        except StopIteration:
            self.close()
            return None
        except UsageError as error:
            if is_too_old(error):
                return None  # This one may be further, or want a state instead.
            raise
        self.index = step.index
        self._note_drops(step)
        return step

    def _note_drops(self, step: ChangeStep) -> None:
        for id_, batch in step.batches.items():
            if batch.num_rows and batch[OPERATION][-1].as_py() == DROP:
                self._undropped.discard(id_)
                if step.index is not None and not self._undropped:
                    self.close()

    def close(self) -> None:
        if forks.is_grpc_lost():
            return
        self._closed.set()
        self._called.set()
        self._change_relay(None)
        self._end_reader()
        if (waiting := self._waiting) is not None:
            waiting.close()

    def _take(self) -> ChangeStep | None:
        """The next step, from whoever gives it; None at the end."""
        while not self._closed.is_set() and not self._client_closed.is_set():
            if self._begun and self._reader is None and self._waits():
                step = self._waited(0.0 if self._relayed else min(self._quiet_s, self._left_s))
                if step is not None:
                    return step
                continue
            try:
                if (found := self._reader) is not None:
                    return self._read(*found)
                return self._go_on() if self._begun else self._read(*self._begin(self._left_s))
            except StopIteration:
                goes_on = found is not None and found is self._ending_reader
                self._end_reader()
                if goes_on:
                    self._again = 0.0
                    continue
                self._closed.set()
                return None
            except (MarbleError, *STREAM_ERRORS) as failure:
                if self._closed.is_set() or self._client_closed.is_set():
                    break
                try:
                    self._lose(from_flight_error(failure))
                except MarbleError:
                    if self._closed.is_set():
                        return None
                    raise
        was_open = not self._closed.is_set()
        self.close()
        if was_open:
            self._check_end()
        return None

    def _read(self, endpoint: str, reader: OpenScan) -> ChangeStep:
        return self._give_out(self._next_of(endpoint, reader))

    def _next_of(self, endpoint: str, reader: OpenScan) -> ChangeStep:
        with self._watched(reader.stream(), SILENCE_S, endpoint):
            chunk = reader.stream().read_chunk()
        return decode_step(self._request.tables, chunk.data, chunk.app_metadata)

    def _give_out(self, step: ChangeStep) -> ChangeStep:
        """Move on behind `step` of a stream."""
        self.index, self._backoff, self._asked = step.index, None, None
        self._is_altered |= any(
            not batch.schema.equals(self._tables[id_].schema) for id_, batch in step.batches.items()
        )
        self._note_drops(step)
        with contextlib.suppress(MarbleError):  # The step is not to be lost: the next one meets that again.
            self._waits()  # Now: nobody may ask for the next step for long.
        return step

    def _go_on(self) -> ChangeStep:
        """The first step of another stream."""
        self._called.clear()
        self._check_open()
        asked, self._asked = self._asked, None
        with self._turns.take(self._called, self._timeout_s, asked) as timeout_s:
            self._check_open()
            deadline = time.monotonic() + timeout_s
            if self._is_lapsed and (step := self._catch_up(min(ELECTION_S, timeout_s / 2))) is not None:
                return self._give_out(step)
            with within(deadline - time.monotonic()):
                found = self._begin(self._left_s)
            return self._read(*found)

    def _catch_up(self, timeout_s: float) -> ChangeStep | None:
        """Rule 4: the first step with changes, or else how far there are none. None: a stream that goes on is to tell."""
        self._is_lapsed, self._catch_ups = False, self._catch_ups - 1
        if self._turns.is_leaderless and self._tracker.leader is None:
            return None
        try:
            with within(timeout_s):
                self._seek(BEGIN_S)
                found = self._begin(0.0)
        except UnavailableError:
            self._turns.is_leaderless = True
            return None
        self._turns.is_leaderless = False
        self._again, step = 0.0, ChangeStep({}, self.index)
        try:
            while not step.batches and step.index is not None and step.span is None:
                step = self._next_of(*found)
        except StopIteration:
            self._end_reader()
        else:
            self._catch_ups, self._ending_reader = 0, found
        return step

    def _end_reader(self) -> None:
        reader, self._reader, self._ending_reader = self._reader, None, None
        if reader is not None:
            reader[1].cancel()

    def _check_open(self) -> None:
        if self._closed.is_set():
            raise UsageError("the changes are closed")

    def _waits(self) -> bool:
        """Whether a call waits for what comes next. If a stream is open, it ends only when the node says that it lets the call wait."""
        if self._waiting is not None and not self._left_s:
            self._waiting.close()
            self._waiting = None
        if self._waiting is not None:
            return True
        if self._is_lapsed or time.monotonic() < self._again:
            return False
        if self.index is None or self._has_more or self._left_s < WORTH_S:
            return False
        if (reader := self._reader) and self._request.until is not None and self._applied(reader[0]) >= self._until:
            self._there = self._until
            return False
        if self._is_altered:
            self._learn_columns()
        waiting = self._wait(self.index, [each.info for each in self._tables.values()])
        if waiting is None or (reader is not None and not waiting.begins(min(BEGIN_S, self._left_s))):
            self._wait_later()
            if reader is not None:
                self._there = self._applied(reader[0])
                # A stream goes on at any node, so that nothing else would tell of another leader.
                self._seek(min(BEGIN_S, self._left_s))
            return False
        self._waiting, self._quiet_since = waiting, time.monotonic()
        self._end_reader()
        if self._closed.is_set():
            waiting.close()
        return True

    def _learn_columns(self) -> None:
        """Of one table: calls bring no changes of several."""
        if len(self._tables) != 1:
            return
        [(id_, known)] = self._tables.items()
        with contextlib.suppress(MarbleError):  # Until then streams tell all.
            if (present := self._find(known.info.name)) is not None:
                self._is_altered = False
                if present.is_same_table(known.info):
                    self._tables = {id_: TableChanges(present, before=known.before)}

    @property
    def _left_s(self) -> float:
        return max(0.0, self.deadline - time.monotonic())

    def _wait_later(self) -> None:
        self._again = time.monotonic() + self._again_s
        self._again_s = min(2 * self._again_s, AGAIN_MAX_S)

    def _waited(self, patience_s: float) -> ChangeStep | None:
        """What the call has brought; None: a stream is to tell it."""
        waiting = self._waiting
        assert waiting is not None
        index, entries, goes_on = waiting.take(patience_s)
        self.index = min(index, self._until)
        if index >= self._until:
            self.close()
        elif not goes_on:
            self._waiting = None
            # A slow taker also finds a call long after it was refused.
            if time.monotonic() >= self._quiet_since + STILL_S and waiting.begins(0.0):
                self._again_s, self._catch_ups = AGAIN_MIN_S, CATCH_UPS_MAX
            self._is_lapsed = self._catch_ups > 0
            self._wait_later()
            return None
        if not entries:
            return ChangeStep({}, self.index)
        self._again_s, self._quiet_since, self._catch_ups = AGAIN_MIN_S, time.monotonic(), 0
        batches = [decode_payload(each, ENTRY_SCHEMA) for each in entries]
        joined = pa.concat_batches(batches) if len(batches) > 1 else batches[0]
        if index > self._until:
            joined = joined.slice(0, bisect.bisect_right(joined["index"].to_pylist(), self._until))
        return ChangeStep(changes_in(joined, self._tables, CERTAIN), self.index)

    def _begin(self, lasts_s: float) -> tuple[str, OpenScan]:
        # Of a state a part may have come, with the end of all rows before it: then nothing but a whole one will do.
        asked = replace(self._request, since=self.index, timeout_s=None if lasts_s == math.inf else lasts_s)
        found = self._follow(encode_changes_ticket(asked), self._closed)
        if not fits_stream(self._request.tables, found[1].schema):
            raise UsageError("a table that was followed is another one now: look it up by name again")
        self._reader = found
        if self._closed.is_set():
            found[1].cancel()
        return found

    def _lose(self, error: MarbleError) -> None:
        """The stream has ended with `error`: go on with another one, if that can help, after a moment."""
        had, self._reader, self._ending_reader = self._reader, None, None
        # Its token may have been replaced since it began. Who has lost the right is refused the next one.
        if had is None or not (isinstance(error, (*REFUSALS, OutcomeUnknownError)) or is_too_old(error)):
            raise error
        self._tracker.refused(had[0])
        if self._backoff is None:
            self._backoff = Backoff(time.monotonic() + self._timeout_s, self._closed)
            return
        self._backoff.wait(error)


def is_too_old(error: MarbleError) -> bool:
    """Whether a node has said that it does not keep what was asked for: another one may."""
    return isinstance(error, UsageError) and NOT_KEPT in str(error)
