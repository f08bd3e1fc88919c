"""One Flight client's stream of writes, which a follower forwards to the leader through a `WriteQueue`.

The queue keeps their order, and retries what the leader has refused. A write without an answer is not retried: only its
client can do that safely. If it had a request id, the stream takes no more writes, which would overtake that retry.

The link is a DoExchange, because a DoPut cannot be cancelled. It has two threads, which send and receive.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.router import Entry, Pending, Request, Resend, Sequencer, WriteQueue, flush_answered
from marble.errors import (
    InvariantError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    ProtocolError,
    UnavailableError,
    UsageError,
)
from marble.runtime.threads import Event, Thread
from marble.transport.wire.acks import Ack, Stamp, decode_acks, encode_stamp
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, is_unread
from marble.types import EntryKind

REFUSED: Final = NotLeaderError, UnavailableError

PAUSE_MIN_S: Final = 0.01
PAUSE_MAX_S: Final = 0.5
"""Before another attempt to reach the leader, doubling."""

_log = logging.getLogger("marble.transport")


class _Write(NamedTuple):
    batch: pa.RecordBatch
    stamp: Stamp | None
    size: int


class RelayedWrites:
    """Writes or deletes for one table, acknowledged in order. Thread-safe.

    Parameters
    ----------
    path, schema
        Of the Flight descriptor, and of every batch.
    locate
        Finds the leader until a deadline of ``time.monotonic()``, or raises UnavailableError. It is also told whether the
        last attempt has failed.
    timeout_s
        How long a write may take.
    options
        Of the Flight call, without a deadline.
    """

    def __init__(
        self,
        path: tuple[str, ...],
        schema: pa.Schema,
        locate: Callable[[float, bool], fl.FlightClient],
        timeout_s: float,
        options: fl.FlightCallOptions | None = None,
    ) -> None:
        self._name = "marble-put-" + "/".join(path)
        self._descriptor = fl.FlightDescriptor.for_path(*path)
        self._schema = schema
        self._locate = locate
        self._timeout_s = timeout_s
        self._options = options
        self._sequencer = Sequencer(timeout_s, by_key=False)
        self._queue = WriteQueue(self._connect, lambda _: None, timeout_s)
        self._link: _Exchange | None = None
        self._thread: Thread | None = None
        self._refusal: MarbleError | None = None
        self._ended = Event()

    def write(self, batch: pa.RecordBatch, stamp: Stamp | None = None) -> Future[Ack]:
        """Send `batch` with its client's request id. Blocks while too much is in flight."""
        if self._refusal is not None:
            raise self._refusal
        future: Future[Ack] = Future()
        future.set_running_or_notify_cancel()
        request = Request(self._queue, EntryKind.WRITE, 0, _Write(batch, stamp, batch.nbytes))
        request.then(partial(_complete, future))
        self._sequencer.submit(request)
        return future

    def expire(self, now: float) -> None:
        """Fail the writes whose time is over at `now`, by ``time.monotonic()``."""
        if self._link is not None and self._link.is_owed:
            self.give_up_silent(now - self._timeout_s)
        else:
            self._queue.expire(now)

    def give_up_silent(self, heard_before: float) -> bool:
        """Break the link if it owes answers, and has given none since that time. Returns whether it was so."""
        link = self._link
        if link is None or not link.is_owed or link.heard_at >= heard_before:
            return False
        link.cancel()
        return True

    def leave(self) -> None:
        """Have the next write look for the leader again, if none is in flight."""
        if self._link is not None and not self._link.is_owed:
            self._link.cancel()

    def abort(self) -> None:
        """Fail all writes at once. Their clients have done nothing wrong, and can ask another node."""
        self._end(UnavailableError("the connection is closed: nothing was sent"))
        if self._link is not None:
            self._link.cancel()

    def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for answers, then end the stream. Idempotent."""
        if not self._sequencer.drain(timeout_s):
            self.abort()
        self._end(UsageError("the connection is closed: nothing was sent"))
        if self._link is not None:
            self._link.finish()
        if (thread := self._thread) is not None:
            thread.join(timeout_s)
            if thread.is_alive():
                self.abort()
                thread.join(timeout_s)

    def _end(self, refusal: MarbleError) -> None:
        self._refusal = self._refusal or refusal
        self._ended.set()
        self._queue.close(self._refusal)

    def _connect(self, writes: WriteQueue, mode: int) -> None:
        if self._link is not None:
            self._link.cancel()
        thread = Thread(self._name, self._run)
        try:
            thread.start()
            self._thread = thread
        except RuntimeError as no_thread:
            self._end(UnavailableError(f"nothing was written: {no_thread}"))

    def _run(self) -> None:
        try:
            link = self._open()
        except Exception as error:
            if not isinstance(error, MarbleError):
                _log.exception("a relayed stream of writes could not be opened")
                error = InvariantError(f"the write could not be sent: {error!r}")
            if not isinstance(error, Resend):
                self._queue.fail(error)
            self._queue.connect_failed(error, time.monotonic())
            return
        self._link = link
        self._queue.attach(link, REFUSED, 0)
        if self._ended.is_set():
            link.cancel()
        link.receive()

    def _open(self) -> _Exchange:
        if failures := self._queue.failures:
            self._ended.wait(min(PAUSE_MIN_S * 2 ** min(failures - 1, 16), PAUSE_MAX_S))
        client = self._locate(self._queue.first_deadline(), failures > 0)
        try:
            writer, reader = client.do_exchange(self._descriptor, self._options)
            writer.begin(self._schema)
        except STREAM_ERRORS as failure:
            told = from_flight_error(failure)
            raise (Resend(str(told)) if isinstance(told, (*REFUSED, OutcomeUnknownError)) else told) from None
        return _Exchange(self._name, writer, reader, self._stop_after_unknown)

    def _stop_after_unknown(self, entry: Entry, error: MarbleError) -> None:
        self._refusal = self._refusal or UnavailableError(
            "the outcome of an earlier write of this stream is not known: nothing was written"
        )
        entry.answer(None, 0, error)
        self._end(self._refusal)


class _Exchange:
    """A `marble._core.router.Link`. Each entry is answered with its `Ack`, unless the queue is to act on an error.

    `unknown` answers a write with a request id whose outcome is not known.
    """

    def __init__(
        self,
        name: str,
        writer: fl.FlightStreamWriter,
        reader: fl.FlightStreamReader,
        unknown: Callable[[Entry, MarbleError], None],
    ) -> None:
        self.heard_at = 0.0
        self._writer = writer
        self._reader = reader
        self._unknown = unknown
        self._sent: deque[tuple[Entry, _Write]] = deque()
        self._outbox: queue.SimpleQueue[_Write | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._is_open = True
        self._sender = Thread(name, self._send_all)
        self._sender.start()

    @property
    def is_owed(self) -> bool:
        return bool(self._sent)

    def send(self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: Any) -> Exception | None:
        with self._lock:
            if not self._is_open:
                return Resend("the connection broke")
            if not self._sent:
                self.heard_at = time.monotonic()
            self._sent.append((entry, data))
            self._outbox.put(data)
        return None

    def flush(self, mode: int) -> None:
        """The sending thread takes each write at once."""

    def finish(self) -> None:
        """End the stream after what was sent."""
        with self._lock:
            self._is_open = False
        self._outbox.put(None)

    def cancel(self) -> None:
        self.finish()
        self._reader.cancel()

    def _send_all(self) -> None:
        with contextlib.suppress(*STREAM_ERRORS):  # The receiving thread learns why.
            for batch, stamp, _ in iter(self._outbox.get, None):
                if stamp is None:
                    self._writer.write_batch(batch)
                else:
                    self._writer.write_with_metadata(batch, pa.py_buffer(encode_stamp(stamp)))
            self._writer.done_writing()

    def receive(self) -> None:
        """Answer entries until the stream ends, and then all that are left."""
        try:
            for chunk in self._reader:
                self._take(decode_acks(chunk.app_metadata))
            why: Exception = ProtocolError("the leader ended the stream")
        except Exception as error:
            why = error
        self.cancel()
        reason = from_flight_error(why)
        lost = OutcomeUnknownError(f"the write was sent and its answer was lost ({reason})")
        self._answer([UnavailableError(str(reason)) if is_unread(why) else lost] * len(self._sent))
        self._sender.join()
        with contextlib.suppress(*STREAM_ERRORS):  # This only collects the status, which is known.
            self._writer.close()

    def _take(self, acks: list[Ack]) -> None:
        if len(acks) > len(self._sent):
            raise ProtocolError("the leader acknowledged more than was written")
        self.heard_at = time.monotonic()
        errors = [ack.error() for ack in acks]
        self._answer(
            [
                error if error and (isinstance(error, REFUSED) or type(error) is OutcomeUnknownError) else ack
                for ack, error in zip(acks, errors, strict=True)
            ]
        )

    def _answer(self, answers: Sequence[Ack | MarbleError]) -> None:
        entries = []
        for answer in answers:
            entry, write = self._sent.popleft()
            entries.append(entry)
            if isinstance(answer, Ack):
                entry.answer(answer)
            elif isinstance(answer, OutcomeUnknownError) and write.stamp is not None:
                self._unknown(entry, answer)
            else:
                entry.answer(None, 0, answer)
        flush_answered(entries)


def _complete(future: Future[Ack], request: Pending) -> None:
    if (error := request.error or request.result().error()) is None:
        future.set_result(request.result())
    else:
        future.set_exception(error)
