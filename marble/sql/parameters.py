"""Which parameters a statement has, their values as DuckDB is to get them, and their types: what stands beside each of them says so.

DuckDB takes a value of any type. Drivers for JDBC and ODBC want to know beforehand, and convert what their users bind.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Final

import numpy as np
import pyarrow as pa

from marble.errors import UsageError
from marble.model.decimals import EXACT
from marble.sql.delegation import delegated
from marble.sql.engine import Parameters, connection, given, load_duckdb, value_of
from marble.sql.statements import Delete, Insert, Select, Update, read_statement, readable, remembered, syntax_tree
from marble.sql.syntax_nodes import walk

DIGITS_MAX: Final = 38
"""Of DuckDB's decimals."""

_AS_THEY_ARE: Final = frozenset({int, float, str, bytes})

_COMPARING: Final = ("COMPARISON", "BETWEEN", "OPERATOR")

_PARAMETER: Final = re.compile(r"\?|\$(\d+)")
_BARE_ROW: Final = re.compile(r"values\s*\(\s*(\?|\$\d+)\s*(,\s*(\?|\$\d+)\s*)*\)", re.IGNORECASE)


@remembered
@delegated
def parameter_names(text: str) -> Sequence[str]:
    """``1``, ``2`` and so on, or names, in order."""
    with connection() as own:
        (statement,) = own.extract_statements(readable(text))
        return sorted(statement.named_parameters, key=lambda name: (not name.isdigit(), len(name), name))


def values_for(text: str, parameters: Parameters) -> Parameters:
    """Those of `parameters` that a part of a statement uses."""
    return {name: value_of(parameters, name) for name in parameter_names(text)} or None


def exact(parameters: Parameters) -> Parameters:
    """`parameters` so that DuckDB keeps their values. Of pandas' moments it would drop nanoseconds, and take numpy's for integers."""
    values = given(parameters)
    if isinstance(values, dict):
        return {name: _exact(value) for name, value in values.items()}
    return values and [_exact(value) for value in values]


def _exact(value: Any) -> object:
    if isinstance(value, np.datetime64) and value.dtype == "datetime64[ns]":
        value = pa.scalar(value)
    elif isinstance(value, datetime) and getattr(value, "nanosecond", 0) > 0:
        value = pa.scalar(value, pa.timestamp("ns", value.tzinfo and "UTC"))
    elif isinstance(value, np.generic) and value.dtype.kind in "biuf":
        value = value.item()
    if not isinstance(value, pa.Scalar):
        return _held(value)
    if isinstance(value, pa.TimestampScalar) and value.type.unit == "ns" and (value.value or 0) % 1000:
        duckdb, text = load_duckdb(), str(np.datetime64(value.value, "ns"))
        return duckdb.Value(text, duckdb.sqltype("timestamptz_ns" if value.type.tz else "timestamp_ns"))
    try:
        return _held(_as_python(value))
    except ValueError, ArithmeticError:
        raise UsageError(
            f"a parameter of type {value.type} has a value that SQL cannot take: pass it as text"
        ) from None


def _as_python(value: pa.Scalar) -> object:
    """Raises ValueError for nanoseconds in a time of day, which `as_py` drops."""
    if "time64[ns]" in str(value.type):
        pending = [value]
        while pending:
            each = pending.pop()
            if each.is_valid and pa.types.is_nested(each.type):
                pending += each.values() if pa.types.is_struct(each.type) else each.values
            elif each.type == pa.time64("ns"):
                each.cast(pa.time64("us"))
    return value.as_py()


def _held(value: Any) -> object:
    """`value` so that DuckDB has all of it, at any depth. It would cut nanoseconds, and make a float of a long decimal."""
    if type(value) in (list, tuple):
        return value if {*map(type, value)} <= _AS_THEY_ARE else type(value)(map(_held, value))
    if type(value) is dict:
        return {name: _held(each) for name, each in value.items()}
    if type(value) is int and 2**127 <= value < 2**128:  # It would come back as a negative one.
        return str(value)
    if isinstance(value, Decimal) and value.is_finite() and _digits(value) > DIGITS_MAX:
        return _shortened(value)
    if isinstance(value, datetime | timedelta) and getattr(value, "nanosecond", getattr(value, "nanoseconds", 0)) > 0:
        raise UsageError(
            f"SQL would drop the nanoseconds of the parameter {value!r}: round it, or use the methods of Table"
        )
    return value


def _shortened(value: Decimal) -> Decimal:
    """Without zeros at its end. Raises UsageError if it has too many digits still, and is no float either."""
    short, is_float = value.normalize(EXACT), value in (Decimal(float(value)), Decimal(repr(float(value))))
    if len(short.as_tuple().digits) > DIGITS_MAX and not is_float:
        raise UsageError(
            f"a parameter has more than the {DIGITS_MAX} digits of SQL's decimals: round it, or pass it as text"
        )
    return Decimal(f"{short:f}") if abs(value.adjusted()) <= DIGITS_MAX else value


def _digits(value: Decimal) -> int:
    """Before and behind its point."""
    return max(value.adjusted() + 1, 0) + max(-int(value.as_tuple().exponent), 0)


def places_in_row(statement: Insert, count: int) -> list[int] | None:
    """Which of `count` parameters each value is, if `statement` inserts one row of them as they are, and has no other use for them."""
    changed = statement.conflict and statement.conflict.rows
    if not _BARE_ROW.fullmatch(statement.query) or (changed and parameter_names(changed.query("1"))):
        return None
    places = [int(number) - 1 if number else at for at, number in enumerate(_PARAMETER.findall(statement.query))]
    return places if {*places} == {*range(count)} else None


def unknown_values(names: Sequence[str]) -> Parameters:
    """A null for each of these parameters."""
    return [None] * len(names) if all(name.isdigit() for name in names) else dict.fromkeys(names)


@delegated
def parameter_schema(text: str, tables: Mapping[str, pa.Schema]) -> pa.Schema:
    """A field for each parameter of a statement over `tables`, of text where nothing tells its type.

    Raises UsageError as `read_statement`.
    """
    names = parameter_names(text)
    if not names:
        return pa.schema([])
    statement = read_statement(text, unknown_values(names))
    folded = {table.lower(): schema for table, schema in tables.items()}
    columns: dict[str, pa.DataType] = {}
    for schema in folded.values():
        columns.update({field.name.lower(): field.type for field in schema})
    own = pa.schema([]) if isinstance(statement, Select) else folded.get(statement.table.lower(), pa.schema([]))
    columns.update({field.name.lower(): field.type for field in own})
    found: dict[str, pa.DataType] = {}
    for query, targets in queries_of(statement, own.names):
        tree = syntax_tree(query)
        found |= _of_targets(tree, [columns.get(name.lower()) for name in targets])
        for name, type_ in _beside(tree, columns):
            found.setdefault(name, type_)
    return pa.schema([(name, found.get(name, pa.string())) for name in names])


def queries_of(
    statement: Select | Insert | Update | Delete, columns: Sequence[str]
) -> Iterator[tuple[str, Sequence[str]]]:
    """The parts of a statement as queries, each with those of its table's `columns` that its values are for."""
    if isinstance(statement, Select):
        yield statement.text, ()
    elif isinstance(statement, Delete):
        yield statement.rows.query("1"), ()
    elif isinstance(statement, Update):
        yield statement.rows.query(), statement.columns
    else:
        yield statement.query, () if statement.by_name else statement.columns or columns
        if statement.conflict and statement.conflict.rows:
            yield statement.conflict.rows.query(), statement.conflict.columns


def _of_targets(tree: dict[str, Any], targets: list[pa.DataType | None]) -> Iterator[tuple[str, pa.DataType]]:
    """Parameters that are a column's new value as they are."""
    node = tree["statements"][0]["node"]
    rows = [node.get("select_list") or [], *((node.get("from_table") or {}).get("values") or [])]
    for row in rows:
        for value, type_ in zip(row, targets, strict=False):
            if value["class"] == "PARAMETER" and type_ is not None:
                yield value["identifier"], type_


def _beside(tree: Any, columns: Mapping[str, pa.DataType]) -> Iterator[tuple[str, pa.DataType]]:
    """Parameters that are compared or reckoned with a column, and numbers of rows."""
    for node, operands in nodes_of(tree):
        type_ = None
        if node.get("type") == "LIMIT_MODIFIER":
            type_ = pa.int64()
        elif node.get("class") in _COMPARING or node.get("is_operator"):
            types = (_type_of(each["column_names"], columns) for each in operands if each["class"] == "COLUMN_REF")
            type_ = next((each for each in types if each is not None), None)
        if type_ is not None:
            yield from ((each["identifier"], type_) for each in operands if each["class"] == "PARAMETER")


def nodes_of(tree: Any) -> Iterator[tuple[dict[str, Any], list[dict[str, Any]]]]:
    """All parts of a syntax tree, each with the expressions that stand next below it."""
    return ((node, list(_operands(list(node.values())))) for node in walk(tree))


def _type_of(names: list[str], columns: Mapping[str, pa.DataType]) -> pa.DataType | None:
    """That of a column, or of a field in one. What stands before it, such as a table, is passed over."""
    found = None
    for name in map(str.lower, names):
        fields: list[pa.Field] = [*found] if found is not None and pa.types.is_struct(found) else []
        found = next((field.type for field in fields if field.name.lower() == name), columns.get(name))
    return found


def _operands(tree: Any) -> Iterator[dict[str, Any]]:
    """The expressions that stand next below."""
    if isinstance(tree, list):
        for each in tree:
            yield from _operands(each)
    elif isinstance(tree, dict):
        if "class" in tree:
            yield tree
        else:
            yield from _operands(list(tree.values()))
