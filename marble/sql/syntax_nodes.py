"""The kinds of nodes in DuckDB's syntax trees that marble's checks understand.

A check that skipped an unknown node could miss a table, a file or a side effect in it, so a tree with such a node is refused. Review these
lists before raising the upper bound of DuckDB's version.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from marble.errors import UsageError

PURE_TABLE_FUNCTIONS: Final = frozenset({"generate_series", "json_each", "json_tree", "range", "repeat", "unnest"})
"""Table functions that compute rows from their arguments, and neither read nor change anything else."""

_EXPRESSIONS: Final = frozenset(
    {"BETWEEN", "CASE", "CAST", "COLLATE", "COLUMN_REF", "COMPARISON", "CONJUNCTION", "CONSTANT", "DEFAULT", "FUNCTION"}
    | {"LAMBDA", "OPERATOR", "PARAMETER", "POSITIONAL_REFERENCE", "STAR", "SUBQUERY", "TYPE", "WINDOW"}
)
"""Values of a node's ``class``."""

_OTHERS: Final = frozenset(
    {"SELECT_NODE", "SET_OPERATION_NODE", "RECURSIVE_CTE_NODE"}
    | {"BASE_TABLE", "EMPTY", "EXPRESSION_LIST", "JOIN", "PIVOT", "SHOW_REF", "SUBQUERY", "TABLE_FUNCTION"}
    | {"DISTINCT_MODIFIER", "LIMIT_MODIFIER", "ORDER_MODIFIER", "ORDER_DEFAULT", "ASCENDING", "DESCENDING"}
)
"""Values of ``type`` in nodes without a class: queries, table references and their modifiers."""


def walk(tree: Any) -> Iterator[dict[str, Any]]:
    """Yield every node of a syntax tree."""
    pending = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, list):
            pending.extend(node)
        elif isinstance(node, dict):
            pending.extend(node.values())
            yield node


def check_known(tree: Any) -> None:
    """Raise UsageError if `tree` has a node of an unknown kind."""
    for node in walk(tree):
        kind, known = (node["class"], _EXPRESSIONS) if "class" in node else (node.get("type"), _OTHERS)
        # The description of a data type has no effect of its own.
        if isinstance(kind, str) and kind not in known and not kind.endswith("_TYPE_INFO"):
            raise UsageError(
                f"the statement uses syntax that marble does not support here (DuckDB calls it {kind}): write it another way"
            )


def impure_table_functions(tree: Any) -> list[str]:
    """Return the table functions that `tree` calls and that are not in `PURE_TABLE_FUNCTIONS`."""
    calls = (node.get("function") or {} for node in walk(tree) if node.get("type") == "TABLE_FUNCTION")
    names = (str(call.get("function_name", "this function")).lower() for call in calls)
    return [name for name in names if name not in PURE_TABLE_FUNCTIONS]
