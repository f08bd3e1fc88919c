"""Which transaction the calls of a thread or task belong to."""

from __future__ import annotations

import sys
import threading
from contextvars import ContextVar
from typing import Final, NamedTuple

import pyarrow as pa

from marble.database.workspace import Workspace
from marble.errors import UsageError
from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.connections import Row
from marble.router.indexes import GroupIndexes
from marble.router.route import Route
from marble.router.router import Router


class Block(NamedTuple):
    """An open ``with db.transaction()`` of ``owner``. ``around``: the one of another database that it stands in."""

    work: Workspace
    owner: object
    around: Block | None


open_block: Final[ContextVar[Block | None]] = ContextVar("open_block", default=None)


def caller() -> object:
    """The running task, or else the thread. Tasks and threads can inherit a context, so that alone does not tell."""
    asyncio = sys.modules.get("asyncio")
    is_in_loop = asyncio is not None and asyncio._get_running_loop() is not None
    return (asyncio.current_task() if asyncio and is_in_loop else None) or threading.current_thread()


def workspace_of(router: Router) -> Workspace | None:
    """Of the caller's open block on the database of `router`."""
    block = open_block.get()
    while block is not None:
        if block.work.router is router and block.work.is_open and block.owner is caller():
            return block.work
        block = block.around
    return None


def refuse_in_block(router: Router, what: str, remedy: str = "call it before or after the block") -> None:
    """Raise UsageError if the caller has an open block, of which `what` cannot be a part."""
    if workspace_of(router) is not None:
        raise UsageError(f"{what} cannot be part of a transaction, so nothing was done: {remedy}")


class TransactionRoute:
    """The reads of a `Route`, as a transaction sees them.

    Parameters
    ----------
    stored
        The route to the table `whole`, or to its `partition`.
    """

    def __init__(self, work: Workspace, stored: Route, whole: TableInfo, partition: int | None, validate: bool) -> None:
        self.table = stored.table
        self._work = work
        self._stored = stored
        self._whole = whole
        self._partition = partition
        self._validate = validate

    def get_row(self, key: tuple[object, ...], consistency: str) -> Row:
        return False  # It takes the log index, which only `get_many` gives.

    def get_many(self, keys: pa.RecordBatch, consistency: str, at_index: int | None) -> tuple[pa.RecordBatch, int]:
        route = self._stored if self._partition is None else None
        return self._work.own_reads.get_many(self._whole, keys, consistency, route, validate=self._validate)

    def get_many_with_index(self, keys: pa.RecordBatch, consistency: str) -> tuple[pa.RecordBatch, int]:
        """As `get_many`, with a log index for ``unchanged_since`` also if the transaction has changed these rows."""
        self._work.await_previous()
        rows, index = self.get_many(keys, consistency, None)
        return rows, index or self._stored.get_many(keys, consistency, None)[1]

    def scan(self, request: ScanRequest) -> Batches:
        return self._work.own_reads.scan(self._scan, self._whole, request, self._partition, validate=self._validate)

    def count_rows(self, consistency: str) -> int | None:
        return None

    def _scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        found = self._stored.scan(request)
        if self._partition is not None:
            found.index = GroupIndexes.of({table.group(self._partition): found.index or 0})
        return found
