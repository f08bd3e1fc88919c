"""Which tables a query names, read by DuckDB's own parser.

Rule 1: what is in doubt counts. A table too many costs time, and one too few makes the query fail, or mix states.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from marble.errors import UsageError
from marble.sql.delegation import delegated
from marble.sql.statements import explained, remembered, syntax_tree

_OWN_SCHEMAS: Final = ("main", "temp")
"""By which DuckDB finds what it is given. ``temp`` is a catalog, too."""

_CATALOG_SCHEMAS: Final = ("information_schema", "pg_catalog")
_CATALOG_NAMES: Final = ("duckdb_", "pg_", "pragma_", "sqlite_")
"""How the names of DuckDB's tables and functions begin that tell which tables there are."""

_INDIRECT: Final = ("query", "query_table")
"""Functions that read the tables whose names they are given."""

_NOT_PLAIN: Final = re.compile(
    rf"\b(with|show|describe|desc)\b|query|pivot|{'|'.join((*_CATALOG_SCHEMAS, *_CATALOG_NAMES))}"
)
"""What a query has that reads more than it names, or asks which tables there are."""


@dataclass(frozen=True, slots=True)
class Named:
    """What a query names.

    - ``tables``: names in lower case, and how often each stands in the place of a table. None: it may read any table.
    - ``repeats``: whether a part of the query may run several times, and so read again what it names once.
    - ``lists``: whether the query asks which tables there are.
    """

    tables: Mapping[str, int] | None
    repeats: bool
    lists: bool


class _Scope(NamedTuple):
    """Names that a ``with`` gives, as far as they hold at some place: the first `end` ones, and those `above`."""

    places: Mapping[str, int]
    end: int
    above: _Scope | None

    def has(self, name: str) -> bool:
        scope: _Scope | None = self
        while scope is not None:
            if scope.places.get(name, scope.end) < scope.end:
                return True
            scope = scope.above
        return False


def named_tables(text: str, names: Collection[str]) -> Named:
    """What the query `text` names; `names` are those of all tables.

    One that DuckDB cannot take apart may name anything: running it says what is wrong.
    """
    folded = text.lower()
    there = {name.lower(): folded.count(name.lower()) for name in names if name.lower() in folded}
    if sum(there.values()) <= 1 and _NOT_PLAIN.search(folded) is None:
        # A parser would take as long as a look-up, and find no more.
        return Named(there, repeats=False, lists=False)
    return _read(text)


@remembered
@delegated
def _read(text: str) -> Named:
    try:
        tree = syntax_tree(explained(text))
    except UsageError:
        return Named(None, repeats=True, lists=True)
    tables: Counter[str] = Counter()
    parts: Counter[str] = Counter()
    repeats = lists = False
    for node, scope in _sources(tree):
        kind = node["type"]
        if kind in ("RECURSIVE_CTE_NODE", "PIVOT"):
            repeats = True
        elif kind == "TABLE_FUNCTION":
            name = str((node.get("function") or {}).get("function_name", "")).lower()
            if name in _INDIRECT:
                return Named(None, repeats=True, lists=True)
            lists = lists or name.startswith(_CATALOG_NAMES)
        elif node.get("show_type") in ("SHOW_SPECIAL", "SHOW_FROM"):
            lists = True
        elif node.get("table_name") and not node.get("query"):
            *path, name = (str(each).lower() for each in node["qualified_name"]["path"])
            if not path and scope.has(name):
                parts[name] += 1
            elif all(each in _OWN_SCHEMAS for each in path):
                tables[name] += 1
                lists = lists or name.startswith(_CATALOG_NAMES)
            else:
                lists = lists or path[-1] in _CATALOG_SCHEMAS
    return Named(tables, repeats or any(times > 1 for times in parts.values()), lists)


def _sources(tree: dict[str, Any]) -> Iterator[tuple[dict[str, Any], _Scope]]:
    """What stands in the place of a table or repeats a part, with the names that hold there."""
    pending: list[tuple[Any, _Scope]] = [(tree, _Scope({}, 0, None))]
    while pending:
        node, scope = pending.pop()
        if isinstance(node, list):
            pending.extend((each, scope) for each in node)
        elif isinstance(node, dict):
            if node.get("type") in ("BASE_TABLE", "SHOW_REF", "TABLE_FUNCTION", "RECURSIVE_CTE_NODE", "PIVOT"):
                yield node, scope
            if node.get("type") == "RECURSIVE_CTE_NODE":
                scope = _Scope({str(node["cte_name"]).lower(): 0}, 1, scope)
            parts = (node.get("cte_map") or {}).get("map") or []
            if parts:
                # Each part knows those before it.
                places = {str(part["key"]).lower(): place for place, part in enumerate(parts)}
                pending.extend((part["value"], _Scope(places, place, scope)) for place, part in enumerate(parts))
                scope = _Scope(places, len(parts), scope)
            pending.extend((each, scope) for name, each in node.items() if name != "cte_map")
