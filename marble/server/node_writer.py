"""The short way of a worker's small writes: for a caller who waits for one, and has nothing else under way.

Rule 1: what has gone out before comes first. While anything is under way, a write takes the way that keeps the order.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future

import pyarrow as pa

from marble.client.table_writer import RemoteWriter
from marble.database.backend import PartWriter, TableWriter
from marble.errors import NotLeaderError, UnavailableError
from marble.model.schema import TableInfo
from marble.node.local import PartitionBackend
from marble.node.local_writes import LocalWriter
from marble.runtime.settling import PendingWrites
from marble.server.ordered_writes import OrderedWrites
from marble.types import EntryKind


class NodeWriter:
    """A `marble.database.backend.PartWriter`.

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
        way = self._way()
        if way is self._client:
            return change(self._client, timeout_s)
        try:
            return 0 if way is None else change(way, min(timeout_s, self._timeout_s))
        except NotLeaderError, UnavailableError:
            return 0  # Nothing was written, and it may lead no more.

    def change_each(
        self, kind: EntryKind, parts: Sequence[tuple[NodeWriter, pa.RecordBatch]], timeout_s: float
    ) -> list[Future[int] | None]:
        ways = [(writer._way(), batch) for writer, batch in parts]
        made: dict[object, Future[int] | None] = {}
        # Other nodes work while this thread waits here.
        for sort in (RemoteWriter, LocalWriter):
            some: list[tuple[PartWriter, pa.RecordBatch]] = [(way, batch) for way, batch in ways if type(way) is sort]
            if some:
                sent = some[0][0].change_each(kind, some, min(timeout_s, self._timeout_s))
                made.update(zip((way for way, _ in some), sent, strict=True))
        return [made.get(way) for way, _ in ways]

    def _way(self) -> PartWriter | None:
        if not self._pending.is_empty:
            return None
        leader, here = self._leader(), self._here
        if leader is None:
            return self._client
        if here is None or here[0] is not leader:
            self._here = here = leader, leader.writer(self._table)
        return here[1]

    def write_async(self, batch: object) -> Future[int] | None:
        # Others may follow before it has an answer.
        ordered = self._writes.get(self._place)
        return None if ordered is None else ordered.join(batch)
