"""The values of ``marble query``. A terminal has nothing but text, which DuckDB casts to what stands beside it: ``'2.4'`` to 2.

Rule 1: a value stays text wherever that keeps it as it is. Which type a column has is only guessed here, by its name.
"""

from __future__ import annotations

import contextlib
import re
import uuid
from collections import defaultdict
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, Final

import pyarrow as pa
import pyarrow.types as pt

from marble.database.database import Database
from marble.errors import UsageError
from marble.model.schema import TableInfo
from marble.sql.parameters import DIGITS_MAX, nodes_of, queries_of
from marble.sql.statements import explained, read_statement, syntax_tree

_NUMBER: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,3})?")
_REFUSAL: Final = re.compile("Binder Error|Conversion Error: Unimplemented type for cast")
_ARITHMETIC: Final = ("+", "-", "*", "/", "//", "%")
_GIVE_NUMBERS: Final = (
    *_ARITHMETIC,
    "sum",
    "count",
    "count_star",
    "abs",
    "round",
    "length",
    "year",
    "month",
    "day",
    "hour",
)
_KEEP_THE_TYPE: Final = ("min", "max")
_ORDERING: Final = ("LESSTHAN", "GREATERTHAN", "BETWEEN")


def run_with_texts(db: Database, statement: str, texts: Sequence[str]) -> pa.Table:
    """What `Database.sql` returns, with numbers for those of `texts` that are reckoned or compared with numbers."""
    if not texts:
        return db.sql(statement)
    uses = _uses(statement, len(texts), db.tables())
    surely, likely = (
        [_value(text, uses[str(number)], guesses=guesses) for number, text in enumerate(texts, start=1)]
        for guesses in (False, True)
    )
    try:
        return db.sql(statement, likely)
    except UsageError as error:
        # DuckDB refuses to compare text or an interval with a number, before anything is done.
        if likely == surely or not _REFUSAL.match(str(error)):
            raise
    return db.sql(statement, surely)


def _uses(statement: str, count: int, tables: Sequence[TableInfo]) -> Mapping[str, set[str]]:
    """For each parameter what is done with it, by the words of `_use`."""
    read = read_statement(statement, [None] * count)
    nodes = [node for query, _ in queries_of(read, ()) for node in nodes_of(syntax_tree(explained(query)))]
    named = {str(node.get("table_name")).lower() for node, _ in nodes}
    kinds: dict[str, set[str]] = defaultdict(set)
    for field in (field for info in tables if info.name.lower() in named for field in info.schema):
        kinds[field.name.lower()].add(_kind(field.type))
    for node, _ in nodes:
        kinds[str(node.get("alias")).lower()].add(
            "computed" if node.get("function_name") in _GIVE_NUMBERS else "unknown"
        )
    uses: dict[str, set[str]] = defaultdict(set)
    for node, operands in nodes:
        if "class" in node:
            use = _use(node, {kind for each in operands for kind in _kinds_of(each, kinds)})
            for each in operands:
                if each["class"] == "PARAMETER":
                    uses[each["identifier"]].add(use)
    return uses


def _kind(type_: pa.DataType) -> str:
    return "exact" if pt.is_integer(type_) or pt.is_decimal(type_) else "uuid" if type_ == pa.binary(16) else "other"


def _kinds_of(expression: dict[str, Any], columns: Mapping[str, set[str]]) -> set[str]:
    """As far as its own name or that of its column tells."""
    if expression["class"] == "COLUMN_REF":
        return columns[expression["column_names"][-1].lower()]
    if expression.get("function_name") in _KEEP_THE_TYPE:
        _, operands = next(nodes_of(expression))
        return _kinds_of(operands[0], columns) if len(operands) == 1 else set()
    return {"computed"} if expression.get("function_name") in _GIVE_NUMBERS else set()


def _use(expression: dict[str, Any], kinds: set[str]) -> str:
    """What it does with its operands: "reckoned", "guessed", "other", or the one kind of what it compares."""
    if expression.get("function_name") in _ARITHMETIC:
        return "reckoned"
    if not expression["type"].startswith("COMPARE_"):
        return "other"
    if "computed" in kinds and kinds <= {"computed", "exact"}:
        return "guessed"  # The difference of two moments is no number.
    if len(kinds) == 1 and kinds != {"unknown"}:
        return kinds.pop()
    return "guessed" if any(word in expression["type"] for word in _ORDERING) else "other"


def _value(text: str, uses: set[str], *, guesses: bool) -> object:
    if uses == {"uuid"}:
        with contextlib.suppress(ValueError):
            return uuid.UUID(text)
    if not uses or not _NUMBER.fullmatch(text) or not uses <= {"reckoned", "exact", "guessed" if guesses else "exact"}:
        return text
    number = Decimal(text)
    if "reckoned" not in uses and number == number.to_integral_value():
        return text
    if "e" in text.lower() or len(text) > DIGITS_MAX:  # As in a statement.
        return float(text)
    return number if "." in text else int(text)
