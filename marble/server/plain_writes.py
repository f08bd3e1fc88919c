"""Which streams of writes a leader takes in without Python: those of marble's own clients into tables that have nothing to decide.

Rule 1: the first batch of a stream is taken the usual way, and shows that the session is there. What is asked about the table and the
session is asked when it has been applied, so that `marble.fast_path` knows from which entry on it must look whether that still holds.
"""

from __future__ import annotations

import time
from typing import Any, Final, NamedTuple

import pyarrow as pa

from marble._core.plain import plain_table
from marble.errors import UnavailableError, UsageError
from marble.node.local import LocalBackend
from marble.transport.wire.acks import Stamp

TRIES_MAX: Final = 8
REST_S: Final = 1.0
"""After so many attempts that brought nothing a stream is left as it is for so long: the node may just have begun to lead."""


class Chunk(NamedTuple):
    """As `pyarrow.flight.FlightStreamChunk`."""

    data: pa.RecordBatch | None
    app_metadata: pa.Buffer | None


class PlainWrites:
    """Takes in what one client's stream brings, for as long as that is possible.

    Parameters
    ----------
    backend
        The node, and the tables of a group of it.
    name
        The table.
    reader, writer
        The stream's ends.
    """

    def __init__(self, backend: LocalBackend, name: str, reader: Any, writer: Any) -> None:
        self._node = backend.node
        self._replicator = backend.node.replicator(backend.group)
        self._replica = backend.replica
        self._machine = backend.machine
        self._name = name
        self._reader = reader
        self._writer = writer
        self._tries = 0
        self._again = 0.0

    @property
    def worth_trying(self) -> bool:
        """Whether the next batches could be taken here, as far as can be told before the last one was answered."""
        if self._replicator is None or self._replica.leading_term == 0:
            return False
        return self._tries < TRIES_MAX or time.monotonic() >= self._again

    def take(self, stamp: Stamp, definition: int | None = None) -> Chunk | None:
        """Take in what comes after the write with `stamp`, which was answered. The next batch that is not for here; None: there is none.

        `definition`: see `marble.transport.wire.calls.DEFINITION_HEADER`.

        Raises
        ------
        UnavailableError
            What became of the last ones is not known here: their client is to ask the leader, under the same stamps.
        """
        replicator, term = self._replicator, self._replica.leading_term
        self._tries += 1
        self._again = time.monotonic() + REST_S
        known_at = self._machine.applied_index
        used_us, sequence = self._machine.session_used_us(stamp.session), self._machine.last_sequence(stamp.session)
        try:
            table = self._machine.table(self._name)
        except UsageError:
            return self._next()
        plain = plain_table(table)
        if definition is not None and definition != table.id:
            return self._next()  # These rows are in former columns.
        if replicator is None or not term or plain is None or used_us is None or sequence < stamp.sequence:
            return self._next()
        before = replicator.answered
        ended, data, metadata = replicator.take_writes(
            plain,
            self._node.options.entry_bytes_max,
            known_at,
            stamp.session,
            sequence,
            used_us,
            term,
            self._reader,
            self._writer,
        )
        if replicator.answered > before:
            self._tries = 0
        if ended == "lost":
            raise UnavailableError("the outcome of the last writes of this stream is not known here: ask the leader")
        if ended == "closed":
            return None
        return Chunk(data, metadata) if ended == "other" else self._next()

    def _next(self) -> Chunk | None:
        try:
            chunk = self._reader.read_chunk()
        except StopIteration:
            return None
        return Chunk(chunk.data, chunk.app_metadata)
