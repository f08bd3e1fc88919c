"""Tables and queries for the node's page: what `marble.web.http` asks for, and nothing is changed.

Rule 1: whoever asks sees the tables that their token may read. Everything becomes text, of bounded length, in bounded number.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol, cast, runtime_checkable

import pyarrow as pa
import pyarrow.types as pt

from marble.database import Backend
from marble.database.partitions import Partitions, bytes_there
from marble.database.shown_values import as_python
from marble.database.single_rows import Part
from marble.database.values import is_number
from marble.errors import UsageError
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.sql.processes import QueryProcesses, limited_query
from marble.transport.security.tokens import Access, Principal

ROWS_SHOWN: Final = 100

TEXT_CHARS_MAX: Final = 300
"""Of one value."""

QUERY_TIMEOUT_S: Final = 4.0
"""Below what the port gives to a request."""


class ViewedTables(Protocol):
    """The node's `marble.database.Backend`, as far as the page needs more than that."""

    machine: TableMachine

    def view(self, table: TableInfo, consistency: str) -> TableView: ...


@runtime_checkable
class CountedTables(Protocol):
    """A `marble.database.Backend` that knows how many rows a table has."""

    def row_count(self, table: TableInfo) -> int: ...


class PageData:
    """Answers for one node. Thread-safe.

    Parameters
    ----------
    backend
        The node's tables.
    partitions
        Gives the way to partitions for who brings this ``Authorization`` header.
    queries
        Runs the queries. None: there are no queries.
    """

    def __init__(
        self,
        backend: ViewedTables,
        partitions: Callable[[str | None], AbstractContextManager[Partitions]],
        queries: QueryProcesses | None = None,
    ) -> None:
        self._backend = backend
        self._partitions = partitions
        self._queries = queries

    def answer(
        self, path: str, asked: Mapping[str, str], caller: Principal, authorization: str | None
    ) -> dict[str, Any]:
        """What `caller` may see at `path`, for JSON. Its header `authorization` goes along to other nodes."""
        # Also while the cluster has no leader.
        tables = [info for info in self._backend.machine.tables() if caller.may(Access.READ, info.name)]
        if path == "/api/tables":
            return {"tables": [self._described(info) for info in tables], "sql": self._queries is not None}
        if path == "/api/query":
            with self._partitions(authorization) as partitions:
                return self._query(partitions, tables, asked.get("sql", ""))
        info = next((info for info in tables if info.name == asked.get("table")), None)
        if info is None:
            raise UsageError("there is no such table")
        if info.partitioning is None:
            if path == "/api/partitions":
                return {"partitions": []}
            return _as_text(self._backend.view(info, "local").scan(limit=ROWS_SHOWN).read_all())
        with self._partitions(authorization) as partitions:
            if path == "/api/partitions":
                return {"partitions": _places(partitions, info)}
            return _as_text(partitions.scan(info, ScanRequest(limit=ROWS_SHOWN, consistency="local")).read_all())

    def _described(self, info: TableInfo) -> dict[str, Any]:
        columns = [{"name": field.name, "type": str(field.type)} for field in info.schema]
        described = {"name": info.name, "key": list(info.key), "columns": columns}
        if info.partitioning is not None:
            # How large they are, those know who have them.
            return described | {"bytes": None, "partitions": info.partitioning.count}
        return described | {"bytes": self._backend.machine.table_bytes.get(info.id, 0), "partitions": 0}

    def _query(self, backend: Partitions, tables: Sequence[TableInfo], text: str) -> dict[str, Any]:
        from marble.database.sql import read
        from marble.sql.statements import is_query

        if self._queries is None:
            raise UsageError("this node answers no queries: add [node.sql] to its config")
        with self._queries.serving(timeout_s=QUERY_TIMEOUT_S):
            if not is_query(text):
                raise UsageError("this page only reads: write a query that begins with select")
            return _as_text(read(cast(Backend, backend), tables, text, None, limited_query))


def _places(partitions: Partitions, table: TableInfo) -> list[dict[str, Any]]:
    """Where the partitions of `table` are, and how large."""

    def ask(number: int, part: Part) -> dict[str, Any]:
        status: Mapping[str, Any] = part.backend.status()
        wanted = () if table.partitioning is None else table.partitioning.voters[number]
        return {
            "number": number,
            "nodes": status["members"],
            "leader": status["leader_id"] or None,
            "moves": set(status["members"]) != set(wanted),
            "rows": part.backend.row_count(part.info) if isinstance(part.backend, CountedTables) else None,
            "bytes": bytes_there(part, status),
        }

    def silent(number: int) -> dict[str, Any]:
        nodes = () if table.partitioning is None else table.partitioning.voters[number]
        return {"number": number, "nodes": nodes, "leader": None, "moves": False, "rows": None, "bytes": None}

    return partitions.ask_all(table, ask, silent)


def _as_text(rows: pa.Table) -> dict[str, Any]:
    shown = rows.slice(0, ROWS_SHOWN)
    columns = [_column_as_text(column) for column in shown.columns]
    return {
        "columns": [{"name": field.name, "number": is_number(field.type)} for field in rows.schema],
        "rows": [list(row) for row in zip(*columns, strict=True)],
        "count": rows.num_rows,
    }


def _column_as_text(column: pa.ChunkedArray) -> list[str | None]:
    is_moment = pt.is_timestamp(column.type) or pt.is_date(column.type) or pt.is_time(column.type)
    values = as_python(column.cast(pa.string()) if is_moment else column)
    texts = (None if value is None else str(value) for value in values)
    return [text if text is None or len(text) <= TEXT_CHARS_MAX else text[: TEXT_CHARS_MAX - 1] + "…" for text in texts]
