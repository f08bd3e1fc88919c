"""Tables and queries for the node's page: what `marble.web.application` asks for, and nothing is changed.

Rule 1: whoever asks sees the tables that their token may read. Everything becomes text, of bounded length, in bounded number.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

import pyarrow as pa

from marble.database.printed_values import printed
from marble.database.values import is_number
from marble.errors import UsageError
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.node.local_replica import LocalReplica
from marble.router.partitions import bytes_there
from marble.router.route import GroupRoute
from marble.router.router import Router
from marble.sql.processes import QueryProcesses, limited_query
from marble.transport.security.tokens import Access, Principal

ROWS_SHOWN: Final = 100

TEXT_CHARS_MAX: Final = 300
"""Of one value."""

QUERY_TIMEOUT_S: Final = 4.0
"""Below what the port gives to a request."""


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
        backend: LocalReplica,
        partitions: Callable[[str | None], AbstractContextManager[Router]],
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
                return {"partitions": [], "rows": self._backend.view(info, "local").row_count}
            return _as_text(self._backend.view(info, "local").scan(limit=ROWS_SHOWN).read_all())
        with self._partitions(authorization) as partitions:
            if path == "/api/partitions":
                places = _places(partitions, info, self._offline(info))
                counts = [place["rows"] for place in places]
                return {"partitions": places, "rows": None if None in counts else sum(counts)}
            return _as_text(partitions.route(info).scan(ScanRequest(limit=ROWS_SHOWN, consistency="local")).read_all())

    def _offline(self, table: TableInfo) -> set[int]:
        """The partitions of `table` that the node's status calls offline."""
        ids = {each.id for each in self._backend.machine.tables() if each.lies_with(table)}
        faults = self._backend.status().get("partition_faults", ())
        return {
            number for fault in faults if fault["offline"] and fault["table"] in ids for number in fault["partitions"]
        }

    def _described(self, info: TableInfo) -> dict[str, Any]:
        columns = [{"name": field.name, "type": str(field.type)} for field in info.schema]
        described = {"name": info.name, "key": list(info.key), "columns": columns}
        if info.partitioning is not None:
            # How large they are, those know who have them.
            return described | {"bytes": None, "partitions": info.partitioning.count}
        return described | {"bytes": self._backend.machine.table_bytes.get(info.id, 0), "partitions": 0}

    def _query(self, backend: Router, tables: Sequence[TableInfo], text: str) -> dict[str, Any]:
        from marble.database.sql import read
        from marble.sql.statements import is_query

        if self._queries is None:
            raise UsageError("this node answers no queries: add [node.sql] to its config")
        with self._queries.serving(timeout_s=QUERY_TIMEOUT_S):
            if not is_query(text):
                raise UsageError("this page only reads: write a query that begins with select")
            try:
                rows = read(backend, tables, text, None, limited_query)
            except UsageError as error:
                raise UsageError(_shortened(str(error))) from None
        return _as_text(rows) | {"count": rows.num_rows}


def _shortened(error: str) -> str:
    """DuckDB's message without its list of overloads and its copy of the query."""
    cause = re.split(r"\s*Candidate functions:|\n\nLINE \d", error)[0]
    return textwrap.shorten(cause, TEXT_CHARS_MAX, placeholder=" …")


def _places(partitions: Router, table: TableInfo, offline: Collection[int]) -> list[dict[str, Any]]:
    """Where the partitions of `table` are, and how large. An `offline` one is not asked: it may still name its last leader."""
    voters = () if table.partitioning is None else table.partitioning.voters

    def unknown(number: int) -> dict[str, Any]:
        nothing = {"leader": None, "moves": False, "rows": None, "bytes": None}
        return {"number": number, "nodes": voters[number], "offline": number in offline} | nothing

    def ask(number: int, part: GroupRoute) -> dict[str, Any]:
        status: Mapping[str, Any] = part.group.status()
        return unknown(number) | {
            "nodes": status["members"],
            "leader": status["leader_id"] or None,
            "moves": set(status["members"]) != set(voters[number]),
            "rows": part.count_rows("local"),
            "bytes": bytes_there(part, status),
        }

    return partitions.partitions(table).ask_all(
        len(voters), lambda number, part: unknown(number) if number in offline else ask(number, part), unknown
    )


def _as_text(rows: pa.Table) -> dict[str, Any]:
    return {
        "columns": [
            {"name": field.name, "type": str(field.type), "number": is_number(field.type)} for field in rows.schema
        ],
        "rows": printed(rows.slice(0, ROWS_SHOWN), TEXT_CHARS_MAX),
    }
