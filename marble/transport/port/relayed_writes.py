"""One stream of writes that a follower passes on to the leader: in order, and honest about what it does not know.

Rule 1: no write of this stream takes effect after a later one. What the leader refused is sent again, with all that came after it, until
its deadline, and is given up if a later write may have passed it.
Rule 2: what was sent and never answered is not sent again: it ends in `OutcomeUnknownError`. Where it carried a client's stamp the stream
then takes no more, since what followed would overtake a write that its client sends again.

It is a DoExchange and not a DoPut because only an exchange can be cancelled, which is what makes deadlines hold when a server
falls silent. The acknowledgements are the same.

Threads: any thread may `write`. One thread of the stream's own ("marble-put-…") opens it, reads acknowledgements and mends it.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.flight as fl

from marble.errors import (
    InvariantError,
    LimitError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    ProtocolError,
    SessionExpiredError,
    UnavailableError,
    UsageError,
)
from marble.runtime.threads import Thread
from marble.transport.stream import limits as patience
from marble.transport.wire.acks import Ack, Stamp, decode_acks, encode_stamp
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, is_unread

_log = logging.getLogger("marble.transport")


@dataclass(slots=True, eq=False)
class _Write:
    """One batch on its way. ``refusal``: why the last attempt was not replicated."""

    batch: pa.RecordBatch
    future: Future[Ack]
    deadline: float
    stamp: Stamp | None
    refusal: MarbleError | None = None


class RelayedWrites:
    """Writes to one place (a table, or its deletes), acknowledged in order. Thread-safe.

    - ``_sent`` holds what the current stream owes an answer for; ``_waiting`` what waits for a stream; ``_refused``, which only the
      stream's own thread knows, what the leader refused and may be sent again. Each write without an answer is in one of them.
    - ``_order`` is held while sending, so that order on the wire is order in ``_sent``; never take it while holding ``_state``.
    - ``_order`` is never waited for by the thread that reads: who holds it may wait for the other end, which waits for who reads acks.
    - ``_dead``, once set, stays.

    Parameters
    ----------
    path
        The descriptor's path, e.g. ``("flights", "put")``.
    schema
        Of every batch.
    locate
        Finds the node to write to, waiting until the given moment (``time.monotonic()``); raises UnavailableError.
        Its argument ``failed`` says that the last stream broke.
    timeout_s
        How long a write may take before its outcome is unknown.
    options
        Of the Flight call; it must not carry a deadline, as the stream lives as long as it is used.
    """

    def __init__(
        self,
        path: tuple[str, ...],
        schema: pa.Schema,
        locate: Callable[[float, bool], fl.FlightClient],
        timeout_s: float,
        options: fl.FlightCallOptions | None = None,
    ) -> None:
        self._path = path
        self._schema = schema
        self._locate = locate
        self._timeout_s = timeout_s
        self._options = options
        self._dead: MarbleError | None = None
        self._heard_s = 0.0
        self._progressed = False
        self._order = threading.Lock()
        self._state = threading.Condition()
        self._waiting: deque[_Write] = deque()
        self._sent: deque[_Write] = deque()
        self._refused: list[_Write] = []
        self._bytes = 0
        self._count = 0
        self._writer: fl.FlightStreamWriter | None = None
        self._reader: fl.FlightStreamReader | None = None
        self._closing = False
        self._aborted = False
        self._thread: threading.Thread | None = None

    def write(self, batch: pa.RecordBatch, stamp: Stamp | None = None) -> Future[Ack]:
        """Send `batch`. The future ends with an Ack whose ``error_code`` is None, or with what the Ack said.

        `stamp` is its client's number of this write.

        Waits while too much is in flight; raises UnavailableError if there is no room in time or after `abort`, UsageError after `close`.
        """
        future: Future[Ack] = Future()
        future.set_running_or_notify_cancel()
        write = _Write(batch, future, time.monotonic() + self._timeout_s, stamp)
        with self._state:
            self._admit(write)
        with self._order:
            with self._state:
                if self._dead is not None or self._closing:
                    self._leave(write)
                    raise self._dead or self._closed()
                writer = self._writer
                if writer is None or self._waiting:
                    self._waiting.append(write)
                    self._state.notify_all()
                    return future
                self._owe(write)
            self._send(writer, write)
        return future

    def _closed(self) -> MarbleError:
        """A node that stops aborts its streams. Their clients have done nothing wrong, and are to ask another one."""
        return (UnavailableError if self._aborted else UsageError)("the connection is closed: nothing was sent")

    def expire(self, now: float) -> None:
        """Give up a stream that owes an answer since too long; `now` as `time.monotonic` says."""
        with self._state:
            late = self._reader if self._sent and self._sent[0].deadline <= now else None
        if late is not None:
            late.cancel()

    def give_up_silent(self, heard_before: float) -> bool:
        """Give up the stream if it owes answers and its last one came before then (``time.monotonic()``). Whether it was so."""
        with self._state:
            reader = self._reader if self._sent and self._heard_s < heard_before else None
        if reader is not None:
            reader.cancel()
        return reader is not None

    def leave(self) -> None:
        """Have the next write find its node anew, if none is under way."""
        with self._state:
            reader = None if self._sent else self._reader
            if reader is not None:
                self._writer = None
        if reader is not None:
            reader.cancel()

    def abort(self) -> None:
        """Give up at once: what was sent and not answered ends in OutcomeUnknownError. Does not wait."""
        with self._state:
            self._closing = self._aborted = True
            reader = self._reader
            self._state.notify_all()
        if reader is not None:
            reader.cancel()

    def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for what is in flight, then end the stream. Idempotent."""
        with self._state:
            # First, so that a `write` that waits for room gives up.
            self._closing = True
            self._state.notify_all()
        if self._order.acquire(timeout=max(0.0, timeout_s)):
            try:
                self._end_writing()
            finally:
                self._order.release()
        else:
            self.abort()  # A server that does not read holds whoever sends.
        with self._state:
            thread = self._thread
        if thread is None:
            return
        try:
            thread.join(timeout_s)
        except RuntimeError:
            return  # A Ctrl-C came while it was being started: nothing was sent.
        if thread.is_alive():
            self.abort()
            thread.join(timeout_s)

    # -- under the caller's thread -----------------------------------------------------------------------------------

    def _admit(self, write: _Write) -> None:
        size = write.batch.nbytes

        def room() -> bool:
            full = self._count >= patience.IN_FLIGHT_BATCHES_MAX or self._bytes + size > patience.IN_FLIGHT_BYTES_MAX
            return not full or not self._count or self._closing

        if not self._state.wait_for(room, max(0.0, write.deadline - time.monotonic())):
            raise LimitError.of(
                "writes_in_flight", "too many writes wait for their answer: nothing was sent; retry later"
            )
        if self._closing:
            raise self._closed()
        self._count += 1
        self._bytes += size
        if self._thread is None:
            name = "marble-put-" + "/".join(self._path)
            self._thread = Thread(name, self._run)
            self._thread.start()

    def _send_waiting(self) -> None:
        """Send what waits, in order, if a stream is open. Called under ``_order``."""
        while True:
            with self._state:
                writer = self._writer
                if writer is None or not self._waiting:
                    return
                write = self._waiting.popleft()
                self._owe(write)
            self._send(writer, write)

    def _end_writing(self) -> None:
        """The last of what waits goes out, if a stream is open. Called under ``_order``."""
        self._send_waiting()
        if (writer := self._writer) is not None:
            # If the stream broke at the same moment, its thread finds out and ends all the same.
            with contextlib.suppress(*STREAM_ERRORS):
                writer.done_writing()

    def _owe(self, write: _Write) -> None:
        """`write` is about to be sent. Called under ``_state``."""
        if not self._sent:
            self._heard_s = time.monotonic()
        self._sent.append(write)

    def _send(self, writer: fl.FlightStreamWriter, write: _Write) -> None:
        """Called under ``_order``."""
        try:
            if write.stamp is None:
                writer.write_batch(write.batch)
            else:
                writer.write_with_metadata(write.batch, pa.py_buffer(encode_stamp(write.stamp)))
        except STREAM_ERRORS:
            # Part of it may have left. The thread that reads sees the stream end and says so to all that wait.
            with self._state:
                reader = self._reader
            if reader is not None:
                reader.cancel()

    # -- the stream's own thread -------------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            try:
                self._serve()
                return
            except Exception as error:
                # The fault is ours, and whoever waits for an answer must have one all the same.
                _log.exception("a relayed stream of writes failed, and begins anew")
                reader = self._reader
                self._fail_waiting(InvariantError(f"the write could not be sent: {error!r}"))
                self._settle(error)
                if reader is not None:
                    reader.cancel()

    def _serve(self) -> None:
        failed = False
        pause_s = 0.0
        while True:
            with self._state:
                if pause_s:
                    # Refused or broken: the leader is full, or there is none. `close` cuts the pause short.
                    self._state.wait_for(lambda: self._aborted or (self._closing and not self._waiting), pause_s)
                self._state.wait_for(lambda: self._waiting or self._closing)
                if not self._waiting:
                    return
                deadline = self._waiting[0].deadline
            try:
                if self._aborted:
                    raise UnavailableError("the connection is closed")
                client = self._locate(deadline, failed)
            except MarbleError as error:
                failed = True
                self._fail_waiting(error)
                continue
            try:
                # Held until the stream is settled: pyarrow ends the whole exchange when its writer is collected.
                writer = self._open(client)
            except STREAM_ERRORS as failure:
                failed, pause_s = True, patience.longer(pause_s)
                told = from_flight_error(failure)
                mends = isinstance(told, UnavailableError | NotLeaderError | OutcomeUnknownError)
                if not mends or time.monotonic() >= deadline:
                    late = UnavailableError(f"no node took the write in time: {told}")
                    self._fail_waiting(late if mends else told)
                continue
            why = self._read_acks()
            failed = bool(self._refused) or why is not None
            pause_s = patience.longer(0.0 if self._progressed else pause_s) if failed else 0.0
            self._settle(why)
            # After the end of the stream this only collects its status, which is known.
            with contextlib.suppress(*STREAM_ERRORS):
                writer.close()

    def _open(self, client: fl.FlightClient) -> fl.FlightStreamWriter:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path(*self._path), self._options)
        writer.begin(self._schema)
        with self._order:
            with self._state:
                self._writer, self._reader = writer, reader
                self._progressed = False
            self._send_waiting()
            if self._closing:
                writer.done_writing()
        return writer

    def _read_acks(self) -> BaseException | None:
        """Answer writes until the stream ends, or until it takes no more and owes nothing. Returns what broke the stream."""
        reader = self._reader
        assert reader is not None
        while True:
            try:
                acks = decode_acks(reader.read_chunk().app_metadata)
            except StopIteration:
                return None
            except (*STREAM_ERRORS, MarbleError) as error:
                return error
            for ack in acks:
                answer = ack.error()
                with self._state:
                    self._heard_s = time.monotonic()
                    if not self._sent:
                        return ProtocolError("the server acknowledged more than was written")
                    write = self._sent.popleft()
                self._take_ack(write, ack, answer)
            with self._state:
                if self._writer is None and not self._sent:
                    reader.cancel()
                    return None

    def _take_ack(self, write: _Write, ack: Ack, answer: MarbleError | None) -> None:
        """End `write` with what `ack` says, which is `answer` if that is an error, or keep it to be sent again."""
        refused = self._refused
        if isinstance(answer, NotLeaderError | UnavailableError):
            write.refusal = answer
            refused.append(write)
            with self._state:
                # Nothing more goes out here; it waits behind what is to be sent again.
                self._writer = None
            return
        # This may have taken effect: what was refused before it would overtake it.
        for earlier in refused:
            self._end(earlier, earlier.refusal)
        refused.clear()
        self._progressed = True
        if isinstance(answer, OutcomeUnknownError) and not isinstance(answer, SessionExpiredError) and write.stamp:
            with self._state:
                self._writer = None
                self._die()
        self._end(write, answer, ack)

    def _settle(self, why: BaseException | None) -> None:
        """The stream has ended: decide about everything that it still owed."""
        refused, self._refused = self._refused, []
        reason = from_flight_error(why) if isinstance(why, STREAM_ERRORS) else why
        with self._state:
            self._writer = self._reader = None
            unknown = list(self._sent)
            self._sent.clear()
            if is_unread(why):
                refused, unknown = unknown, []
                for write in refused:
                    write.refusal = UnavailableError(str(reason))
            if any(write.stamp is not None for write in unknown):
                self._die()
            now, kept = time.monotonic(), []
            if not (self._dead or unknown or self._closing):
                kept = [write for write in refused if write.deadline > now]
                self._waiting.extendleft(reversed(kept))
            dead, late = self._dead, list(self._waiting) if self._dead else []
            if dead:
                self._waiting.clear()
        stays = set(kept)
        for write in refused:
            if write not in stays:
                self._end(write, write.refusal)
        lost = OutcomeUnknownError(
            f"the write was sent and its answer was lost ({reason or 'the server ended the stream'})"
        )
        self._end_all(unknown, lost)
        self._end_all(late, dead)

    def _die(self) -> None:
        """Take no more: what followed would overtake a write that may be sent again elsewhere. Called under ``_state``."""
        self._dead = UnavailableError(
            "the outcome of an earlier write of this stream is not known: nothing was written"
        )

    def _fail_waiting(self, error: MarbleError) -> None:
        with self._state:
            waiting = list(self._waiting)
            self._waiting.clear()
        self._end_all(waiting, error)

    def _end_all(self, writes: Iterable[_Write], error: MarbleError | None) -> None:
        for write in writes:
            self._end(write, error)

    def _end(self, write: _Write, error: MarbleError | None, ack: Ack | None = None) -> None:
        """`write` has its answer: `error`, or `ack` if that is None."""
        with self._state:
            self._leave(write)
        if error is None:
            assert ack is not None
            write.future.set_result(ack)
        else:
            write.future.set_exception(error)

    def _leave(self, write: _Write) -> None:
        """`write` is on its way no more. Called under ``_state``."""
        self._count -= 1
        self._bytes -= write.batch.nbytes
        self._state.notify_all()
