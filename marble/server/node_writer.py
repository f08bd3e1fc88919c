"""The short way of a worker's small writes: for a caller who waits for one, and has nothing else under way.

Rule 1: what has gone out before comes first. While anything is under way, a write takes the way that keeps the order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future

import pyarrow as pa

from marble.client.table_writer import RemoteWriter
from marble.database.backend import TableWriter
from marble.errors import NotLeaderError, UnavailableError
from marble.model.schema import TableInfo
from marble.node.local import PartitionBackend
from marble.node.local_writes import LocalWriter
from marble.runtime.settling import PendingWrites
from marble.server.ordered_writes import OrderedWrites
from marble.types import EntryKind


class NodeWriter:
    """A `marble.database.backend.TableWriter`.

    Parameters
    ----------
    table
        The table.
    leader
        Gives this node's replica while it leads.
    client
        Writes whoever leads.
    pending
        What has no answer yet.
    writes
        The ways that keep the order, by table and kind.
    timeout_s
        How long a write may take at this node.
    """

    def __init__(
        self,
        table: TableInfo,
        leader: Callable[[], PartitionBackend | None],
        client: RemoteWriter,
        pending: PendingWrites,
        writes: Mapping[tuple[int, EntryKind], OrderedWrites],
        timeout_s: float,
    ) -> None:
        self._table = table
        self._place = table.id, EntryKind.WRITE
        self._leader = leader
        self._client = client
        self._pending = pending
        self._writes = writes
        self._timeout_s = timeout_s
        self._here: tuple[PartitionBackend, LocalWriter | None] | None = None

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        return self._change(lambda writer, wait_s: writer.write(batch, wait_s), timeout_s)

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        return self._change(lambda writer, wait_s: writer.delete(keys, wait_s), timeout_s)

    def _change(self, change: Callable[[TableWriter, float], int], timeout_s: float) -> int:
        if not self._pending.is_empty:
            return 0
        leader, here = self._leader(), self._here
        if leader is None:
            return change(self._client, timeout_s)
        if here is None or here[0] is not leader:
            self._here = here = leader, leader.writer(self._table)
        try:
            return 0 if here[1] is None else change(here[1], min(timeout_s, self._timeout_s))
        except (NotLeaderError, UnavailableError):
            return 0  # Nothing was written, and it may lead no more.

    def write_async(self, batch: object, awaited: bool) -> Future[int] | None:
        # Others may follow before it has an answer.
        ordered = self._writes.get(self._place)
        return None if ordered is None else ordered.join(batch, awaited)
