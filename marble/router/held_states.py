"""States of partitions for a query that reads them several times.

Invariant: all reads of one partition are of one state, whichever of its tables they are of: that of the first of them. A partition that is
not read is not asked for one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack

from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.group import Group

_Scan = Callable[[TableInfo, ScanRequest], Batches]


class HeldStates:
    """Thread-safe: a query reads in several threads."""

    def __init__(self, query: ExitStack) -> None:
        self._query = query
        self._lock = threading.Lock()
        self._held: dict[Group, Future[_Scan]] = {}

    def scan(
        self, group: Group, table: TableInfo, request: ScanRequest, tables: Callable[[], Sequence[TableInfo]]
    ) -> Batches:
        """As a scan, of the state in which all `tables` are held that the query reads there."""
        with self._lock:
            held = self._held.get(group)
            is_first = held is None
            if held is None:
                held = self._held[group] = Future()
        if is_first:
            try:
                held.set_result(group.read(lambda there: there.hold(tables(), self._query)))
            except BaseException as error:
                # Who tries again asks again.
                del self._held[group]
                held.set_exception(error)
        return held.result()(table, request)
