"""States of partitions for a query that reads them several times.

Invariant: all reads of one partition are of one state, whichever of its tables they are of: that of the first of them. A partition that is
not read is not asked for one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack

from marble.database.backend import Backend, HoldingBackend
from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo

_Scan = Callable[[TableInfo, ScanRequest], Batches]


class HeldStates:
    """Thread-safe: a query reads in several threads."""

    def __init__(self, query: ExitStack) -> None:
        self._query = query
        self._lock = threading.Lock()
        self._held: dict[Backend, Future[_Scan]] = {}

    def scan(
        self, backend: Backend, table: TableInfo, request: ScanRequest, tables: Callable[[], Sequence[TableInfo]]
    ) -> Batches:
        """As `Backend.scan`, of the state in which all `tables` are held that the query reads there."""
        if not isinstance(backend, HoldingBackend):
            return backend.scan(table, request)
        with self._lock:
            held = self._held.get(backend)
            is_first = held is None
            if held is None:
                held = self._held[backend] = Future()
        if is_first:
            try:
                held.set_result(backend.hold(tables(), self._query))
            except BaseException as error:
                # Who tries again asks again.
                del self._held[backend]
                held.set_exception(error)
        return held.result()(table, request)
