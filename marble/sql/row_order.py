"""Whether it matters to a query in which order its tables give their rows.

Rule 1: in doubt it matters. That costs time, and the other mistake a wrong answer.
"""

from __future__ import annotations

import functools
import re
from typing import Any, Final

from marble.errors import UsageError
from marble.sql.delegation import delegated
from marble.sql.engine import query
from marble.sql.parameters import nodes_of
from marble.sql.statements import KNOWN_CHARS_MAX, remembered, syntax_tree

Node = dict[str, Any]
"""Of a syntax tree."""

_OF_ANY_ORDER: Final = frozenset(
    {"count", "count_star", "count_if", "sum", "avg", "mean", "min", "max", "bool_and", "bool_or"}
    | {"median", "quantile_cont", "quantile_disc", "corr", "covar_pop", "covar_samp"}
    | {"stddev", "stddev_pop", "stddev_samp", "variance", "var_pop", "var_samp"}
)
"""Aggregates that give the same, but for the last digits of floats."""

_MAY_IGNORE: Final = re.compile(rf"\b(group|order|distinct|{'|'.join(_OF_ANY_ORDER)})\b", re.IGNORECASE)
"""Spares most other queries the parser."""

_NUMBER: Final = re.compile(r"\b[0-9]+\b")
"""Queries that differ only in these are parsed once."""

_JOINS_BY_VALUE: Final = ("REGULAR", "NATURAL", "CROSS")
_PLAIN_SOURCES: Final = ("BASE_TABLE", "SUBQUERY", "EXPRESSION_LIST", "EMPTY")


def ignores_order(text: str) -> bool:
    """Whether the query `text` ends by grouping or sorting, and no part of it looks at the order of rows."""
    if len(text) > KNOWN_CHARS_MAX or _MAY_IGNORE.search(text) is None:
        return False
    return _read(_NUMBER.sub("1", text))


@remembered
@delegated
def _read(text: str) -> bool:
    try:
        [statement] = syntax_tree(text)["statements"]
    except UsageError, ValueError:
        return False
    last = statement["node"]
    nodes = [node for node, _ in nodes_of(last)]
    if not (_modifiers(last) & {"ORDER_MODIFIER", "DISTINCT_MODIFIER"} or _groups(last)) or any(map(_heeds, nodes)):
        return False
    others = {node["function_name"].lower() for node in nodes if node.get("class") == "FUNCTION"} - _OF_ANY_ORDER
    return not others or others <= _scalar_functions()


def _modifiers(part: Node) -> set[str]:
    return {each["type"] for each in part["modifiers"]}


def _groups(part: Node) -> bool:
    if part["type"] != "SELECT_NODE":
        return False
    if part["group_expressions"] or part["aggregate_handling"] == "FORCE_AGGREGATES":
        return True
    nodes = [node for node, _ in nodes_of(part["select_list"])]
    is_own = not any(node.get("class") == "SUBQUERY" for node in nodes)
    return is_own and any(node.get("function_name", "").lower() in _OF_ANY_ORDER for node in nodes)


def _heeds(node: Node) -> bool:
    """Whether this very node may look at the order, unless it is a function."""
    if node.get("class") == "WINDOW" or node.get("sample") or node.get("distinct_on_targets"):
        return True
    if "modifiers" not in node:
        return False
    if "ORDER_MODIFIER" not in _modifiers(node) and _modifiers(node) - {"DISTINCT_MODIFIER"}:
        return True  # A limit takes the first rows.
    return not _is_plain(node["from_table"]) if node["type"] == "SELECT_NODE" else node["type"] != "SET_OPERATION_NODE"


def _is_plain(source: Node) -> bool:
    if source["type"] == "JOIN":
        return source["ref_type"] in _JOINS_BY_VALUE and _is_plain(source["left"]) and _is_plain(source["right"])
    return source["type"] in _PLAIN_SOURCES


@functools.cache
def _scalar_functions() -> frozenset[str]:
    """No macros, which may stand for aggregates."""
    names = query("select distinct function_name from duckdb_functions() where function_type = 'scalar'", None, {})
    return frozenset(names.column(0).to_pylist())
