"""The short way of a client's small writes into one table: a kernel looks at their rows. What is not right as it is goes another way."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.client import WriteShortcut
from marble._core.plain import checked_table
from marble.database.entries import limit_of
from marble.database.window import attempted
from marble.model.schema import TableInfo
from marble.runtime.settling import is_telling
from marble.transport.stream.writes import WriteStream
from marble.types import EntryKind

ENTRY_BYTES_MIN: Final = 128 * 1024
"""All rows that kernels take as small fit into such an entry. Where entries are smaller, rows are measured first."""


class RemoteWriter:
    """A `marble.database.backend.PartWriter`.

    Parameters
    ----------
    table
        The table.
    writes, deletes
        Give the streams of these.
    is_settled
        Whether all writes have their answers: none may come after a delete.
    check_open
        Raises if the connection is closed, or another process's.
    together
        See `marble.client.call_streams.CallStreams.together`.
    """

    def __init__(
        self,
        table: TableInfo,
        writes: Callable[[], WriteStream],
        deletes: Callable[[], WriteStream],
        is_settled: Callable[[], bool],
        check_open: Callable[[], None],
        together: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._plain = checked_table(table)
        self._open = writes
        self._open_deletes = deletes
        self._is_settled = is_settled
        self._check_open = check_open
        self._together = together
        self._stream: WriteStream | None = None
        self._deletes: WriteStream | None = None

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        return 0 if is_telling() else self._ready().write_plain(self._plain, batch, timeout_s)

    def shortcut(self, database: object, timeout_s: float) -> WriteShortcut:
        """See `marble.database.backend.FirstWriter`."""

        def choose() -> Callable[..., int] | None:
            return self._ready().write_plain if limit_of(database) >= ENTRY_BYTES_MIN else None

        return WriteShortcut(choose, self._plain, database, timeout_s)

    def write_async(self, batch: object) -> Future[int] | None:
        return self._ready().write_plain_async(self._plain, batch)

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        self._check_open()
        if is_telling() or not self._is_settled():
            return 0
        return self._deleting().write(keys, timeout_s)

    def delete_async(self, keys: pa.RecordBatch) -> Future[int] | None:
        """As `delete`, without waiting for anything. None: writes before it have no answer yet."""
        self._check_open()
        return self._deleting().write_async(keys) if self._is_settled() else None

    def change_each(
        self, kind: EntryKind, parts: Sequence[tuple[RemoteWriter, pa.RecordBatch]], timeout_s: float
    ) -> list[Future[int] | None]:
        with self._together():
            return [attempted(partial(writer._send, kind, batch)) for writer, batch in parts]

    def _send(self, kind: EntryKind, batch: pa.RecordBatch) -> Future[int] | None:
        return self._ready().write_async(batch) if kind is EntryKind.WRITE else self.delete_async(batch)

    def _deleting(self) -> WriteStream:
        if self._deletes is None:
            self._deletes = self._open_deletes()
        return self._deletes

    def _ready(self) -> WriteStream:
        self._check_open()
        if self._stream is None:
            self._stream = self._open()
        return self._stream
