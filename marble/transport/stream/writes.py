"""A client's stream of writes to one table: pipelined, in order, and each carried out once.

Rule 1: no write of this stream takes effect after a later one. What is sent again goes out before what was not sent yet, and is given
up if a later write may have passed it.
Rule 2: everything sent has a number in a session, under which it is sent again until its deadline: the replicas carry it out once. A
number is never changed while an attempt under it may still take effect. The other end helps with rule 1: after one write of a stream
whose outcome it cannot tell, it refuses all that follow in that stream (`marble.transport.port.put_receiver`), so that they come again in
order.
Rule 3: nothing waits while the stream owes few answers. Above that, small writes are gathered and go out as one batch, under one number,
as soon as an answer comes: they take effect at one index, or none of them does. What was gathered once stays so.

It is a DoExchange and not a DoPut because only an exchange can be cancelled, which is what makes deadlines hold when a server
falls silent. The acknowledgements are the same.

Plain rows go out on the stream of calls to the leader (`CallStream`). What is refused there while he leads goes out on one of their
table's own, to which that keeps for a while.

As long as the answer is "written", everything happens in `marble._core.client`, without Python's lock; what is decided
here is what follows from any other.

Threads: any thread may write. One thread of the stream's own ("marble-put-…") opens it, reads answers and mends it. While the writes go
out on a stream of calls, or there are none, it has none.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.client import CallStream, Message, Pipeline
from marble._core.rows import PlainTable
from marble.errors import (
    ForbiddenError,
    InvariantError,
    LimitError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    SessionExpiredError,
    UnauthenticatedError,
    UnavailableError,
)
from marble.model.refusals import TABLE_DROPPED, is_of_stranger
from marble.runtime.deadlines import left_s, within
from marble.runtime.settling import settle, tells_outcomes
from marble.runtime.threads import Thread, alarm, check_real, has_begun
from marble.transport.stream import limits as patience
from marble.transport.stream.openings import Openings
from marble.transport.wire.acks import Ack, decode_acks, sequence_start
from marble.transport.wire.calls import call_options
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, is_too_long, is_unread
from marble.types import EntryKind

_log = logging.getLogger("marble.client")

Ends = tuple[fl.FlightStreamWriter, fl.FlightStreamReader]
Shared = tuple[CallStream, EntryKind, int, int]
"""A stream; and the kind, the group and the table of the entries in it."""


class WriteStream:
    """Writes to one place (a table, or its deletes), answered in the order in which they came. Thread-safe.

    Parameters
    ----------
    path
        The descriptor's path, e.g. ``("flights", "upsert")``.
    schema
        Of every batch.
    locate
        Finds the node to write to, waiting until the given moment (``time.monotonic()``); raises UnavailableError.
        Its argument ``failed`` says that the last stream broke.
    timeout_s
        How long a write may take before its outcome is unknown.
    open_session
        Opens a session at the node that it is given, until the given moment.
    definition
        The table's id when the columns of `schema` were learnt.
    share
        Gives a stream to the node that was located last, if it takes such, and what entries these are there.
    gather_bytes_max
        How large a batch may become by gathering, in bytes of its IPC message; 0: nothing is gathered. It needs writes that
        cannot fail for what one of them has in it.
    table
        Whose rows these are, if writes of the same key are to get entries of their own (``marble/_core/rows/entry_keys.hpp``).
    openings
        Shared with the other streams to that group.
    """

    def __init__(
        self,
        path: tuple[str, ...],
        schema: pa.Schema,
        locate: Callable[[float, bool], fl.FlightClient],
        timeout_s: float,
        open_session: Callable[[fl.FlightClient, float], int],
        gather_bytes_max: Callable[[], int] = lambda: 0,
        definition: int | None = None,
        share: Callable[[], Shared | None] | None = None,
        table: PlainTable | None = None,
        openings: Openings | None = None,
    ) -> None:
        self._path = path
        self._schema = schema
        self._locate = locate
        self._timeout_s = timeout_s
        self._open_session = open_session
        self._gather_bytes_max = gather_bytes_max
        self._options = call_options(None, definition=definition)
        self._pipeline = pipeline = Pipeline(timeout_s, self._line_ended, self._start, self._begin, table)
        self.write, self.write_plain = pipeline.write, pipeline.write_plain
        self.write_async, self.write_plain_async = pipeline.write_async, pipeline.write_plain_async
        self._session = 0
        self._sequence = 0
        self._client: fl.FlightClient | None = None
        """Of the stream or line that it has."""
        self._share = share
        self._openings = openings or Openings()
        self._alone_s = patience.ALONE_MIN_S
        self._alone_until = 0.0 if share is not None else math.inf
        """Until then it has a stream of its own."""
        self._refused_at = -math.inf
        self._probed_s = self._doubted_s = 0.0
        self._cut: tuple[int, int] | None = None
        """The stamp of the write with which a proxy has cut off the last stream."""
        self._refusal: UnavailableError | None = None
        """Why the last stream did not take what is to go out again, if the node has said so."""
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    @property
    def session(self) -> int:
        """The session under which it numbers what it sends; 0 if it has none now."""
        return self._session

    @property
    def is_settled(self) -> bool:
        """Whether all writes have ended."""
        return not self._pipeline.pending()

    def settle(self, timeout_s: float) -> None:
        """Wait until the writes from before the call have ended, for whose outcome nobody waits here; see `marble.runtime.settling`."""
        if pending := self._pipeline.pending():
            settle(pending, left_s(timeout_s))

    def _start(self) -> None:
        if not has_begun(self._thread):
            self._begin()

    def _begin(self, start: Callable[[Thread], None] = Thread.start, *, at_once: bool = False) -> None:
        """Have a thread of its own, unless there is one: `at_once`, or when its turn has come."""
        with self._lock:
            if not has_begun(self._thread):
                check_real("a client that writes")
                name = "marble-put-" + "/".join(self._path)
                self._thread = Thread(name, self._run)
                if self._openings.admit(self._try_to_begin, anyway=at_once):
                    start(self._thread)

    def _try_to_begin(self) -> None:
        """For who must not wait. `expire` tries again."""
        self._begin(Thread.start_if_possible)

    def _line_ended(self) -> None:
        """Those of all tables end when a leader goes, and most have nothing to send again."""
        with self._lock:
            if self._sleep(leave_line=False):
                return
        self._try_to_begin()  # Other tables wait to hear it.

    def _sleep(self, *, leave_line: bool) -> bool:
        """Do without a stream until the next write, unless there is work or a thread. Under the lock, without which none begins."""
        if has_begun(self._thread) or not self._pipeline.fall_asleep(leave_line):
            return False
        if self._client is not None:
            *_, self._sequence = self._pipeline.detach()
            self._client = None
        return True

    def rest(self) -> None:
        """Leave the stream of calls until the next write, if nothing is under way."""
        with self._lock:
            self._sleep(leave_line=True)

    def expire(self, now: float) -> float:
        """Give up a stream that owes an answer since too long. Returns when to look again (``time.monotonic()``)."""
        if self._thread is not None and not has_begun(self._thread):
            owed = self._pipeline.owed()
            deadline = self._pipeline.first_deadline() if owed is None else owed[0]
            self._begin(Thread.start_if_possible, at_once=deadline <= now + patience.PROBE_AFTER_S)
            return now + patience.PROBE_AFTER_S / 4
        if now >= self._alone_until:
            self._pipeline.renew()
        owed = self._pipeline.owed()
        if owed is None:
            return now + self._timeout_s
        deadline, heard, _ = owed
        due = min(deadline, heard + patience.SILENCE_MAX_S)
        if due <= now:
            self._pipeline.cancel()
            return now + self._timeout_s
        return min(due, now + patience.PROBE_AFTER_S / 4)

    def suspect(self, now: float) -> fl.FlightClient | None:
        """The client of a stream that owes answers for long: whoever asks is to find out whether anybody is there."""
        owed = self._pipeline.owed()
        if owed is None:
            return None
        _, heard, nbytes = owed
        if now < max(heard, self._probed_s) + patience.PROBE_AFTER_S + nbytes / patience.SLOW_BYTES_PER_S:
            return None
        self._probed_s = now
        return self._client

    def doubt(self, now: float) -> fl.FlightClient | None:
        """As `suspect`, also while the writes may be on their way still: whoever asks is to find out from others whether they lead."""
        owed = self._pipeline.owed()
        if owed is None or now < max(owed[1], self._doubted_s) + patience.PROBE_AFTER_S:
            return None
        self._doubted_s = now
        return self._client

    def give_up_silent(self, heard_before: float) -> bool:
        """Give up the stream if it owes answers and its last one came before then (``time.monotonic()``). Whether it was so."""
        owed = self._pipeline.owed()
        if owed is None or owed[1] >= heard_before:
            return False
        self._pipeline.cancel()
        return True

    def abort(self) -> None:
        """Give up at once: what was sent and not answered ends in OutcomeUnknownError. Does not wait."""
        self._pipeline.close(abort=True)

    def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for what is in flight, then end the stream. Idempotent."""
        with self._lock:
            if self._sleep(leave_line=True):
                self._pipeline.close()
                return
        # A server that does not read holds whoever sends; this ends that in time.
        with alarm("marble-put-alarm", timeout_s, self.abort):
            self._pipeline.close()
            self._begin(at_once=True)  # What comes now is its own thread's again.
            assert self._thread is not None
            self._thread.join()

    # -- the stream's own thread -------------------------------------------------------------------------------------

    def _run(self) -> None:
        tells_outcomes()
        while True:
            try:
                self._serve()
                break
            except Exception as error:
                # The fault is ours, and whoever waits for an answer must have one all the same.
                _log.exception("a stream of writes failed, and begins anew")
                self._fail_waiting(InvariantError(f"the write could not be sent: {error!r}"))
        self._openings.leave(self._try_to_begin)

    def _serve(self) -> None:
        failed = False
        pause_s = 0.0
        ends: Ends | None = None
        refuser: fl.FlightClient | None = None
        while (event := self._pipeline.next()) != "closed":
            if event == "rests":
                with self._lock:
                    if self._pipeline.rests or (self._client is None and self._pipeline.fall_asleep()):
                        self._thread = None
                        return
                continue
            if event == "ended":
                mended, progressed = self._settle(None if ends is None else ends[1])
                failed = mended and not self._pipeline.refused
                pause_s = patience.longer(0.0 if progressed else pause_s) if failed else 0.0
                if ends is None and mended:
                    refuser = self._client
                elif ends is not None:
                    ends[1].cancel()
                    # This only collects the status, which is known.
                    with contextlib.suppress(*STREAM_ERRORS):
                        ends[0].close()
                ends = self._client = None
                continue
            if pause_s:
                # Refused or broken: the leader is full, or there is none.
                self._pipeline.pause(pause_s)
            deadline, now = self._pipeline.first_deadline(), time.monotonic()
            earlier = self._refusal if deadline < now + patience.HASTY_S else None
            self._refusal = None
            try:
                if self._pipeline.aborted:
                    raise UnavailableError("the connection is closed")
                if earlier is not None and deadline <= now:
                    raise earlier
                # Who refuses again and again may lead no more, and pass everything on.
                client = self._locate(deadline, failed or self._alone_s > patience.ALONE_MIN_S)
            except MarbleError as error:
                failed = True
                is_late = isinstance(error, UnavailableError) and not self._pipeline.aborted
                self._fail_waiting((earlier or error) if is_late else error, deadline if is_late else math.inf)
                continue
            if refuser is not None:
                self._note_refusal(has_moved=client != refuser)
                refuser = None
            try:
                # Held until the stream is settled: pyarrow ends the whole exchange when its writer is collected.
                with within(deadline - time.monotonic()):
                    ends = self._open(client, deadline, failed)
            except (MarbleError, *STREAM_ERRORS) as failure:
                failed, pause_s = True, patience.longer(pause_s)
                told = from_flight_error(failure)
                mends = isinstance(told, UnavailableError | NotLeaderError | OutcomeUnknownError)
                if not mends and not is_of_stranger(told):
                    self._fail_waiting(told)
                elif time.monotonic() >= deadline:
                    self._fail_waiting(UnavailableError(f"no node took the write in time: {earlier or told}"), deadline)
                elif isinstance(told, LimitError):
                    self._refusal = told
            else:
                self._openings.leave(self._try_to_begin)

    def _note_refusal(self, *, has_moved: bool) -> None:
        """The shared stream has refused something, or was lost. When another node leads, that befalls all tables once: they try his."""
        now = time.monotonic()
        if not has_moved or now < self._refused_at + patience.ALONE_MIN_S:
            self._go_alone()
        self._refused_at = now

    def _go_alone(self) -> None:
        """Have a stream of its own for a while: the shared one refused something, was lost, or is not to be had."""
        now = time.monotonic()
        self._alone_s = (
            min(2 * self._alone_s, patience.ALONE_MAX_S)
            if now < self._alone_until + self._alone_s
            else patience.ALONE_MIN_S
        )
        self._alone_until = now + self._alone_s

    def _open(self, client: fl.FlightClient, deadline: float, asked: bool) -> Ends | None:
        """Open a stream, and return its ends; None if it is a shared one. `asked`: whether the node has just said that it leads."""
        if not self._session:
            until_s = deadline if asked else min(deadline, time.monotonic() + patience.FIRST_ATTEMPT_S)
            self._session, self._sequence = self._open_session(client, until_s), sequence_start()
        if self._share is not None and time.monotonic() >= self._alone_until:
            shared = self._share()
            if shared is not None:
                self._client = client
                stream, kind, group, table = shared
                gather_max = self._gather_bytes_max()
                if stream.attach(self._pipeline, kind, group, table, self._session, self._sequence, gather_max):
                    return None
                self._client = None
            self._go_alone()
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*self._path), self._options)
        writer.begin(self._schema)
        self._client = client
        self._pipeline.attach(writer, reader, self._session, self._sequence, self._gather_bytes_max())
        return writer, reader

    def _settle(self, reader: fl.FlightStreamReader | None) -> tuple[bool, bool]:
        """The stream has ended, or said something else than "written": decide about everything that it owes.

        `reader`: its end, if it was not shared.

        Returns whether anything was wrong, and whether anything was written or refused for good meanwhile.
        """
        messages, said, why, self._sequence = self._pipeline.detach()
        owed = deque(messages)
        wrong = bool(owed) or why is not None
        again: list[Message] = []
        refusals: dict[Message, MarbleError] = {}
        progressed = False
        while said is not None and why is None:
            assert reader is not None
            try:
                for ack in decode_acks(said):
                    progressed |= self._take_ack(owed.popleft(), ack, again, refusals)
                if not owed:
                    reader.cancel()
                    break
                # Nobody else watches a stream that was detached.
                patience_s = min(patience.SILENCE_MAX_S, owed[0].deadline - time.monotonic())
                with alarm("marble-put-alarm", patience_s, reader.cancel):
                    metadata = reader.read_chunk().app_metadata
                said = None if metadata is None else metadata.to_pybytes()
            except StopIteration:
                break
            except IndexError:
                why = UnavailableError("the server acknowledged more than was written")
            except (*STREAM_ERRORS, MarbleError) as error:
                why = error
        told = (
            UnavailableError("the stream ended, or was silent for too long") if why is None else from_flight_error(why)
        )
        too_long = why is not None and is_too_long(why)
        # Who may write is asked before the first batch is read.
        forbidden = isinstance(told, ForbiddenError | UnauthenticatedError) and not too_long
        lost = told if forbidden or too_long else UnavailableError(str(told))
        for message in owed:
            message.open |= not (self._pipeline.refused or forbidden or is_unread(why))
        # A new stream may be short enough, unless it ends at the same place again.
        cut, self._cut = self._cut, (owed[0].session, owed[0].sequence) if too_long and owed else None
        lasting = (forbidden and not is_of_stranger(told)) or (cut is not None and cut == self._cut)
        if lasting and too_long and len(owed) == 1 and isinstance(told, ForbiddenError):
            owed[0].open = False  # A whole stream was too short for it: no attempt has passed.
        now = time.monotonic()
        kept = [each for each in (*again, *(() if lasting else owed)) if each.deadline > now]
        if self._pipeline.aborted:
            kept = []
        self._pipeline.put_back(kept)
        refusal = refusals.get(kept[0], lost if is_unread(why) else None) if kept else None
        self._refusal = refusal if isinstance(refusal, UnavailableError) else None
        stays = set(kept)
        for message in (*again, *owed):
            if message not in stays:
                self._give_up(message, refusals.get(message, lost))
        if lasting and too_long:
            self._fail_waiting(lost)
        return wrong, progressed

    def _take_ack(self, message: Message, ack: Ack, again: list[Message], refusals: dict[Message, MarbleError]) -> bool:
        """Answer `message`, or keep it in `again` to be sent again. Returns whether it has ended."""
        answer = ack.error()
        if self._may_repeat(message, answer, refusals):
            again.append(message)
            return False
        # It may have taken effect: what was refused before it would overtake it. What only has no answer took effect earlier,
        # or this could not have: the other end refuses all that follows what it cannot tell.
        for earlier in [each for each in again if each in refusals]:
            again.remove(earlier)
            self._give_up(earlier, refusals[earlier])
        if answer is None:
            self._pipeline.succeed(message, ack.index)
        elif isinstance(answer, ForbiddenError):
            self._give_up(message, answer)  # That says nothing of earlier attempts.
        else:
            self._pipeline.fail(message, answer)
        return True

    def _may_repeat(self, message: Message, answer: MarbleError | None, refusals: dict[Message, MarbleError]) -> bool:
        """Whether `message` may be sent again after `answer`; notes what is known of it now."""
        # A stream has the token that it began with. The next has the present one, or is refused as a whole.
        if isinstance(answer, NotLeaderError | UnavailableError | UnauthenticatedError):
            refusals[message] = answer
            return True
        if not isinstance(answer, OutcomeUnknownError):
            return False
        if not isinstance(answer, SessionExpiredError):
            message.open = True
            return True
        if message.session == self._session:
            self._session = 0
        if message.open:
            return False
        # No attempt under this number was carried out, so it may have another.
        message.renumber()
        refusals[message] = UnavailableError(f"nothing was written: {answer}")
        return True

    def _give_up(self, message: Message, why: MarbleError) -> None:
        """End `message` with what is known: `why` if nothing was replicated."""
        # Of a table that is gone nothing stays, and no repeat would help.
        if message.open and TABLE_DROPPED not in str(why):
            why = OutcomeUnknownError(f"the write was sent and its answer was lost ({why})")
        self._pipeline.fail(message, why)

    def _fail_waiting(self, error: MarbleError, deadline: float = math.inf) -> None:
        """Of what waits for a stream, end all that has no time beyond `deadline`."""
        waiting, deadline = self._pipeline.take_waiting(), max(deadline, time.monotonic())
        self._pipeline.put_back([message for message in waiting if message.deadline > deadline])
        for message in waiting:
            if message.deadline <= deadline:
                self._give_up(message, error)
