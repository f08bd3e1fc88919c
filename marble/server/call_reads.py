"""What small calls read: Python's part of ``marble/_core/net/replication/called_reads.hpp``.

Rule 1: who may not, asks for what is not here, or has to wait for a transaction, is sent another way, which has all answers.
"""

from __future__ import annotations

import functools
import logging
import secrets
import weakref
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.lsm import Reader
from marble._core.node import Replicator, scan_small
from marble._core.rows import KeyCodec
from marble.database.read_arguments import check_scan
from marble.errors import MarbleError, UnavailableError
from marble.lsm.catalog import Catalog
from marble.lsm.keyrange import KeyRange
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView, here, reader_of
from marble.model.key_ranges import KeySpan
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo, expired_rows
from marble.model.selection import filter_rows
from marble.model.table_options import expired_until
from marble.node.held_reads import holding
from marble.node.local_replica import LocalReplica
from marble.transport.port.authentication import demand
from marble.transport.security.tokens import ANYWHERE, Access
from marble.transport.wire.tables import encode_tables
from marble.transport.wire.tickets import decode_ticket
from marble.types import INDEX_MAX

DEFINITIONS_MAX: Final = 64
"""That are kept as one client was told them."""

INDEXED_ROWS_MAX: Final = 1024
SCAN_BYTES_MAX: Final = 256 * 1024
"""Of a scan by an index, for which other calls of its client wait."""

PRESENT_KEPT_US: Final = 2_000_000
"""Twice `kKept` of ``called_reads.hpp``."""

Scan = tuple[list[int], bytes, bytes | None, bool, int]
"""Columns by their places, the two ends of the keys, whether from the last one down, and how many rows at most."""

Found = tuple[pa.RecordBatch | None, int, int]
"""Rows, unless they must be read by a Flight call; and `index` and `joint_index` of their `TableView`."""

_log = logging.getLogger("marble.server")


class Present(NamedTuple):
    """A table after entry ``at``, for kernels. Without a ``reader`` they answer nothing; else for the keys from ``lower`` on and
    before ``upper``, unless a row is gone whose time in column ``times`` is ``expired_until`` or earlier. Below 0: none ever is.
    """

    at: int
    joint_index: int
    reader: Reader | None
    lower: bytes
    upper: bytes | None
    times: int
    expired_until: int


def or_elsewhere[**P, T](method: Callable[P, T]) -> Callable[P, T | None]:
    """Give None in the place of an error, which sends the caller another way."""

    @functools.wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> T | None:
        try:
            return method(*args, **kwargs)
        except MarbleError:
            return None
        except Exception:
            # The fault is ours, and costs speed at most.
            _log.exception("%s failed in a stream of calls", method.__name__)
            return None

    return call


class CallReads:
    """Those of one client's stream, whose `context` this is: see `marble._core.net.ClientCalls`."""

    def __init__(self, backend: LocalReplica, context: Any) -> None:
        self._backend = backend
        self._node = backend.node
        self._context = context
        self._told: dict[bytes, tuple[TableInfo, bytes]] = {}
        self._mark: tuple[Callable[[], Catalog | None], bytes] = lambda: None, b""

    @or_elsewhere
    def open(self, group: int, table: int) -> Replicator | None:
        machine = self._machine(group)
        demand(self._context, Access.READ, machine.table(table).name if table else ANYWHERE)
        return None if self._backend.only_read else self._node.replicator(group)

    @or_elsewhere
    def present(self, group: int, table: int, index: int) -> Present:
        view = self._view(group, table, index)
        info, span = view.info, view.info.span or KeySpan()
        reader = None if span.closed or info.held else reader_of(view.snapshot)
        times = -1 if view.expired_until is None else info.schema.get_field_index(info.options.ttl_column)
        # Kernels keep this for a while, and leave rows that may expire meanwhile to `find` and `scan`.
        soon = view.expired_until
        if not info.options.ttl_watermark:
            soon = expired_until(info.schema, info.options, self._node.time_us(group) + PRESENT_KEPT_US)
        return Present(
            view.index,
            view.joint_index,
            reader,
            span.lower,
            span.upper,
            times,
            0 if soon is None else max(view.expired_until or soon, soon),
        )

    @or_elsewhere
    def find(self, group: int, table: int, keys: list[bytes], index: int) -> Found:
        view = self._view(group, table, index)
        wanted = KeyCodec(view.info.key_schema).decode(keys)
        return None if holding(view.info, wanted) else view.get_many(wanted), view.index, view.joint_index

    @or_elsewhere
    def scan(self, group: int, table: int, asked: Scan, index: int) -> Found:
        view = self._view(group, table, index)
        return None if view.info.held or view.is_restoring else _scan(view, *asked), view.index, view.joint_index

    @or_elsewhere
    def scan_index(self, group: int, table: int, ticket: bytes, index: int) -> Found:
        view = self._view(group, table, index)
        if view.info.held or view.is_restoring:
            return None, view.index, view.joint_index
        return _scan_index(view, decode_ticket(ticket).request), view.index, view.joint_index

    @or_elsewhere
    def definition(self, group: int, name: bytes, index: int) -> bytes | None:
        catalog = self._machine(group, index).catalog
        if not name:
            if self._mark[0]() is not catalog:
                self._mark = weakref.ref(catalog), secrets.token_hex(16).encode()
            return self._mark[1]
        info = catalog.by_name.get(name.decode(errors="replace"))
        if info is None:
            return None
        demand(self._context, Access.READ, info.name)
        told = self._told.get(name)
        # Tables that are equal may have other indexes.
        if told is None or told[0] is not info:
            if len(self._told) >= DEFINITIONS_MAX:
                self._told.clear()
            told = self._told[name] = info, encode_tables([info])
        return told[1]

    def _machine(self, group: int, index: int = 0) -> TableMachine:
        """When it has applied entry `index`."""
        machine = self._backend.shared_machine(group)
        self._node.catch_up(group, index)
        return machine

    def _view(self, group: int, table: int, index: int) -> TableView:
        view = self._machine(group, index).read(table)
        if view.info.id != table:
            raise UnavailableError(f"table {view.info.name!r} has other columns by now")
        return view


def _scan(
    view: TableView, columns: list[int], lower: bytes, upper: bytes | None, reverse: bool, limit: int
) -> pa.RecordBatch | None:
    """As `scan_small`, of a table whose rows expire, or of which only some keys are here."""
    info, keys = view.info, KeyRange(lower, upper)
    if info.span is not None:
        keys = here(info.name, info.span, keys)
    if view.expired_until is None:
        return scan_small(reader_of(view.snapshot), columns, keys.lower, keys.upper, reverse, limit)
    read = [*dict.fromkeys([*columns, info.schema.get_field_index(info.options.ttl_column)])]
    # Rows that have expired do not count for the limit.
    for most in (limit, INDEX_MAX):
        rows = scan_small(reader_of(view.snapshot), read, keys.lower, keys.upper, reverse, most)
        if rows is None:
            break
        living = filter_rows(rows, pc.invert(expired_rows(rows, info, view.expired_until)))
        if rows.num_rows < most or living.num_rows >= limit:
            return living.select(range(len(columns))).slice(0, min(limit, living.num_rows))
    return None


def _scan_index(view: TableView, request: ScanRequest) -> pa.RecordBatch | None:
    """The rows that an index names for `request`; None if they are many, or only a scan of the table finds them."""
    check_scan(view.info, request.columns, None)
    special = request.at_index is not None or request.moment is not None or (request.lower and request.upper)
    if special or request.entries is None or view.keys_for is None:
        return None
    # As for a scan that ends with its first row, for which few keys are worth gathering.
    keys = view.keys_for(view.info, None, request.entries, 1)
    if keys is None or keys.row_count > INDEXED_ROWS_MAX:
        return None
    found = replace(view, keys_for=lambda *_: keys).scan(
        request.columns,
        keys=KeyRange(request.lower or b"", request.upper),
        reverse=request.reverse,
        limit=request.limit,
        batch_bytes_max=SCAN_BYTES_MAX // 4,
        entries=request.entries,
    )
    batches, nbytes = [], 0
    for batch in found:
        batches.append(batch)
        if (nbytes := nbytes + batch.nbytes) > SCAN_BYTES_MAX:
            return None
    return pa.concat_batches(batches) if batches else pa.RecordBatch.from_pylist([], found.schema)
