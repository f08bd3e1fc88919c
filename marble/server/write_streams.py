"""Clients' streams of writes at this node: its own tables take them while it leads, and the leader otherwise.

What is acknowledged, in which order, and what a stream does after a refusal, is `marble.transport.port.put_receiver`'s.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import pyarrow as pa

from marble.database.entries import fits, parts
from marble.database.rows import check_valid, conform_keys, conform_rows
from marble.errors import MarbleError, NotLeaderError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.schema import TableInfo
from marble.node.engine import NodeStoppedError
from marble.node.local_replica import ANSWER_MARGIN_S, LocalReplica
from marble.replica.futures import Committed, OfferStream, then
from marble.server.actions import may_forward
from marble.server.stopped import abroad
from marble.transport.port.authentication import authority
from marble.transport.port.put_receiver import PutReceiver, StreamEndedError, WriteRoutes
from marble.transport.port.relay import Relays
from marble.transport.wire import acks
from marble.transport.wire import tables as wire
from marble.transport.wire.calls import CallHeaders
from marble.types import NO_NODE


class WriteStreams:
    """Takes the streams of all clients. Thread-safe.

    Parameters
    ----------
    backend
        The node and its tables.
    relays
        To the leader.
    not_leader
        Makes the error that names the leader.
    """

    def __init__(
        self,
        backend: LocalReplica,
        relays: Relays,
        not_leader: Callable[[], NotLeaderError],
    ) -> None:
        self._backend = backend
        self._timeout_s = backend.node.options.propose_timeout_s
        self._relays = relays
        self._not_leader = not_leader
        self._lock = threading.Lock()
        self._receivers: set[PutReceiver] = set()
        self._stopped = False

    def finish(self, deadline: float) -> None:
        """End all streams, each when it owes nothing, if another node leads by now: what comes here is answered there. Ends at `deadline`
        (``time.monotonic()``).
        """
        if self._backend.replica.leader in (NO_NODE, self._backend.node.options.node_id):
            return
        with self._lock:
            receivers = list(self._receivers)
        for receiver in receivers:
            receiver.finish(deadline - time.monotonic())

    def stop(self) -> None:
        """End all streams: what is under way is answered with OutcomeUnknownError. Idempotent."""
        with self._lock:
            self._stopped = True
            receivers = list(self._receivers)
        for receiver in receivers:
            receiver.stop()

    def take(
        self,
        context: Any,
        still: Callable[[], None],
        path: tuple[str, str],
        reader: Any,
        answer: Callable[[bytes], None],
        acks_max: int = 1,
    ) -> MarbleError | None:
        """Take a stream of batches to its end, while `still` does not raise. Returns the error of the first that failed."""
        name, verb = path
        wire.check_texts(reader.schema)
        write = self._backend.write_entry if verb == wire.UPSERT else self._backend.delete_entry

        headers: CallHeaders = context.get_middleware(CallHeaders.KEY) or CallHeaders(True)
        definition, rights = headers.definition(), [*authority(context), *headers.along()]
        term, lane, confirmed_term = 0, OfferStream(), 0

        def offer(batch: pa.RecordBatch, stamp: acks.Stamp | None, begins: bool) -> Future[acks.Ack]:
            nonlocal term, lane, confirmed_term
            if begins:
                # All that is under way at once belongs to one leadership, so that none of it can pass what was refused.
                term, lane = self._backend.replica.leading_term, OfferStream()
            if not term:
                raise self._not_leader()
            try:
                table = self._meant(name, definition, is_current=confirmed_term == term)
                confirmed_term = term
                if stamp is not None or fits(batch, self._backend.entry_bytes_max):
                    return then(write(table, batch, term, stamp, lane), _ack, abroad)
                cut = _cut(batch, table, verb, self._backend.entry_bytes_max)
                return then(_in_parts(cut, lambda part: write(table, part, term, None, lane)), _ack, abroad)
            except NodeStoppedError as error:
                raise abroad(error) from None

        routes = WriteRoutes(
            offer=offer,
            leads=lambda: self._backend.replica.leading_term != 0,
            open_relay=(lambda: self._relays.open_stream(path, reader.schema, rights))
            if may_forward(context)
            else None,
            timeout_s=self._timeout_s + ANSWER_MARGIN_S,
        )
        whole = False
        with PutReceiver(name, routes, answer, acks_max) as receiver, self._listed(receiver):
            for chunk in chunks_of(reader):
                stamp = None
                try:
                    rows = _measurable(chunk.data, f"table {name!r}")
                    stamp = None if chunk.app_metadata is None else acks.decode_stamp(chunk.app_metadata)
                    still()
                except MarbleError as error:
                    receiver.refuse(error)
                else:
                    receiver.take(rows, stamp)
            whole = True
        if receiver.fault is not None:
            raise receiver.fault
        if not whole and receiver.failure is None:
            # Most clients look at the end of the call alone, and would take what came last for written.
            raise UnavailableError(
                "this node stops, and has not taken all of the stream: write the rest to another one"
            )
        return receiver.failure

    def _meant(self, name: str, definition: int | None, *, is_current: bool) -> TableInfo:
        """The table as its writer knows it. Who names a `definition` has seen it, so one that is not there was dropped.

        A name alone means what it does now. `is_current`: this leader is known to have applied what those before it committed.
        """
        if definition is None:
            if not is_current or name not in self._backend.machine.catalog.by_name:
                self._backend.confirm()
            return self._backend.machine.table(name)
        self._backend.await_definition(definition)
        try:
            present = self._backend.machine.table(name)
        except UsageError:
            raise UsageError(f"there is no table {name!r}: it has been dropped; look it up by name again") from None
        self._backend.check_meant(present, definition)
        return present.definition(definition) or present

    @contextlib.contextmanager
    def _listed(self, receiver: PutReceiver) -> Iterator[None]:
        """Let `stop` find `receiver`."""
        with self._lock:
            if self._stopped:
                raise StreamEndedError
            self._receivers.add(receiver)
        try:
            yield
        finally:
            with self._lock:
                self._receivers.discard(receiver)


def chunks_of(reader: Any) -> Iterator[Any]:
    """The messages that a client sends."""
    while True:
        try:
            yield reader.read_chunk()
        except StopIteration:
            return


def _measurable(batch: pa.RecordBatch | None, where: str) -> pa.RecordBatch:
    """The rows of a message, checked as far as it takes to measure them or pass them on: of flat columns only their ends."""
    if batch is None:
        raise UsageError(f"{where}: there is a message without rows in the stream")
    return check_valid(batch, where, full=any(map(_has_children, batch.schema.types)))


def _has_children(type_: pa.DataType) -> bool:
    return bool(type_.num_fields) or isinstance(type_, pa.DictionaryType | pa.BaseExtensionType)


def _cut(batch: pa.RecordBatch, table: TableInfo, verb: str, bytes_max: int) -> Iterator[pa.RecordBatch]:
    """Parts of `batch` that an entry holds. What rows share, as in dictionaries, is written out before they are measured."""
    conform = conform_rows if verb == wire.UPSERT else conform_keys
    for part in parts(check_valid(batch, f"table {table.name!r}"), bytes_max):
        yield from parts(conform(part, table), bytes_max)


def _in_parts(cut: Iterator[pa.RecordBatch], write: Callable[[pa.RecordBatch], Future[Committed]]) -> Future[Committed]:
    """What the last part of a large batch ends with, once all have ended.

    It ends with OutcomeUnknownError if some are written and others are not: to say less would be taken for nothing.
    """
    futures: list[Future[Committed]] = []
    refusal: MarbleError | None = None
    try:
        futures.extend(map(write, cut))
    except MarbleError as error:
        if not futures:
            raise
        refusal = error
    whole: Future[Committed] = Future()
    left = itertools.count(len(futures) - 1, -1)

    def end(_: Future[Committed]) -> None:
        if next(left):
            return
        error = refusal or next((found for each in futures if (found := each.exception()) is not None), None)
        if error is None:
            rows = sum(each.result().value for each in futures)
            whole.set_result(dataclasses.replace(futures[-1].result(), value=rows))
        else:
            said = f"the batch takes several entries of the log, of which some may be written: {error}"
            whole.set_exception(OutcomeUnknownError(said))

    for future in futures:
        future.add_done_callback(end)
    return whole


def _ack(committed: Committed) -> acks.Ack:
    return acks.Ack(committed.index, committed.term, committed.value)
