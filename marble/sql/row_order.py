"""Whether it matters to a query in which order its tables give their rows.

Rule 1: in doubt it matters. That costs time, and the other mistake a wrong answer.
"""

from __future__ import annotations

import functools
import re
from typing import Any, Final

from marble.errors import UsageError
from marble.sql.engine import query
from marble.sql.parameters import nodes_of
from marble.sql.statements import KNOWN_CHARS_MAX, remembered, syntax_tree

_OF_ANY_ORDER: Final = frozenset(
    {"count", "count_star", "count_if", "sum", "avg", "mean", "min", "max", "bool_and", "bool_or"}
    | {"median", "quantile_cont", "quantile_disc", "corr", "covar_pop", "covar_samp"}
    | {"stddev", "stddev_pop", "stddev_samp", "variance", "var_pop", "var_samp"}
)
"""Aggregates that give the same, but for the last digits of floats."""

_MAY_IGNORE: Final = re.compile(rf"\b(group|order|{'|'.join(_OF_ANY_ORDER)})\b", re.IGNORECASE)
"""Spares most other queries the parser."""

_JOINS_BY_VALUE: Final = ("REGULAR", "NATURAL", "CROSS")


def ignores_order(text: str) -> bool:
    """Whether `text` is one ``select`` from tables that groups or sorts their rows, and has no function that looks at their order."""
    return len(text) <= KNOWN_CHARS_MAX and _MAY_IGNORE.search(text) is not None and _read(text)


@remembered
def _read(text: str) -> bool:
    try:
        [statement] = syntax_tree(text)["statements"]
    except (UsageError, ValueError):
        return False
    select = statement["node"]
    if select["type"] != "SELECT_NODE" or select["cte_map"]["map"] or not _is_of_tables(select["from_table"]):
        return False
    nodes = [node for node, _ in nodes_of(select)]
    if any(
        node.get("class") in ("WINDOW", "SUBQUERY") or node.get("sample") or node.get("distinct_on_targets")
        for node in nodes
    ):
        return False
    called = {node["function_name"].lower() for node in nodes if node.get("class") == "FUNCTION"}
    groups = select["group_expressions"] or select["aggregate_handling"] == "FORCE_AGGREGATES" or called & _OF_ANY_ORDER
    sorts = any(each["type"] == "ORDER_MODIFIER" for each in select["modifiers"])
    others = called - _OF_ANY_ORDER
    return bool(groups or sorts) and (not others or others <= _scalar_functions())


def _is_of_tables(source: dict[str, Any]) -> bool:
    if source["type"] == "JOIN":
        return source["ref_type"] in _JOINS_BY_VALUE and all(_is_of_tables(source[side]) for side in ("left", "right"))
    return bool(source["type"] == "BASE_TABLE")


@functools.cache
def _scalar_functions() -> frozenset[str]:
    """No macros, which may stand for aggregates."""
    names = query("select distinct function_name from duckdb_functions() where function_type = 'scalar'", None, {})
    return frozenset(names.column(0).to_pylist())
