"""Rows of a ``values`` list that can be asked for together.

DuckDB gives each column of such a list one type, and rounds to it: beside ``5``, the text ``'19.99'`` becomes 20.
"""

from __future__ import annotations

import datetime
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from itertools import takewhile
from typing import Final

import pyarrow as pa
import pyarrow.types as pt

from marble.sql.engine import Parameters, value_of
from marble.sql.statements import listed_values

_PARAMETER: Final = re.compile(r"\$\w+")
_EXACT: Final = re.compile(r"[+-]?\s*(\d+\.?\d*|\.\d+)")
_TEXT: Final = re.compile(r"'[^']*'|\$(\w*)\$.*?\$\1\$", re.DOTALL)
_DIGITS: Final = re.compile(r"-?\d+")
_NULL: Final = ""

_MOMENTS: Final = {"DATE": "day", "TIMESTAMP": "moment", "TIMESTAMP WITH TIME ZONE": "moment", "VARCHAR": "moment"}
"""The kinds of DuckDB's types, for a column of moments."""


def alike_rows(
    query: str, parameters: Parameters, types: Sequence[pa.DataType | None], ask: Callable[[str], pa.Table]
) -> Mapping[str, Sequence[int]]:
    """For columns of `types`, the rows of `query` as several lists, each with the places of its rows. Empty if it may stay as it is.

    `ask` runs a query with some of `parameters`.
    """
    rows = listed_values(query)
    if len(rows) < 2 or any(len(row) != len(types) for row in rows):
        return {}
    judged = [
        (place, pt.is_timestamp(type_) and type_.unit != "ns")
        for place, type_ in enumerate(types)
        if type_ is not None and _may_be_rounded(type_)
    ]
    kinds = [_kinds([row[place] for row in rows], parameters, is_moment, ask) for place, is_moment in judged]
    kinds += [
        _leading_texts([row[place] for row in rows], parameters)
        for place, type_ in enumerate(types)
        if type_ is not None and (pt.is_temporal(type_) or pt.is_boolean(type_))
    ]
    kinds += [
        _inner_kinds([row[place] for row in rows], parameters)
        for place, type_ in enumerate(types)
        if type_ is not None and type_.num_fields and _may_be_rounded(type_)
    ]
    mixed = [column for column in kinds if len({*column} - {_NULL}) > 1]
    groups: dict[tuple[str, ...], list[int]] = {}
    for place, kind in enumerate(zip(*mixed, strict=True)):
        groups.setdefault(kind, []).append(place)
    return {"values " + ", ".join(f"({', '.join(rows[at])})" for at in places): places for places in groups.values()}


def _may_be_rounded(type_: pa.DataType) -> bool:
    if type_.num_fields:
        return any(_may_be_rounded(type_.field(at).type) for at in range(type_.num_fields))
    return any(kind(type_) for kind in (pt.is_integer, pt.is_floating, pt.is_decimal, pt.is_timestamp))


def _kinds(cells: Sequence[str], parameters: Parameters, is_moment: bool, ask: Callable[[str], pa.Table]) -> list[str]:
    """The same for cells that get one type without loss, as far as their column would show it. `is_moment`: in microseconds at most."""
    kinds = {cell: _kind(cell, parameters, is_moment) for cell in cells}
    shapes = {cell: _shape(cell, parameters) for cell, kind in kinds.items() if kind is None}
    examples = {shape: cell for cell, shape in shapes.items()}
    if examples and len(kinds) > 1:
        found = ask(f"select [{', '.join(f'typeof({cell})' for cell in examples.values())}]").column(0)[0].as_py()
        types = dict(zip(examples, (_MOMENTS.get(each, each) if is_moment else each for each in found), strict=True))
        kinds.update((cell, types[shape]) for cell, shape in shapes.items())
    return [kinds[cell] or _NULL for cell in cells]


def _leading_texts(cells: Sequence[str], parameters: Parameters) -> list[str]:
    """Kinds that set apart texts before the first other value: DuckDB reads those behind it as of its type, and refuses these."""
    leading = [*takewhile({"str", _NULL}.__contains__, (_kind(cell, parameters, False) for cell in cells))]
    count = len(leading) if "str" in leading else 0
    return ["leading"] * count + ["other"] * (len(cells) - count)


def _inner_kinds(cells: Sequence[str], parameters: Parameters) -> list[str]:
    """Kinds that set apart lists and dicts among the parameters by the places where they have values of different kinds."""
    values = (value_of(parameters, cell[1:]) if _PARAMETER.fullmatch(cell) else None for cell in cells)
    leaves = [{*_leaves(value, "")} for value in values]
    count = Counter(path for path, _ in set().union(*leaves))
    return [str(sorted(leaf for leaf in each if count[leaf[0]] > 1)) for each in leaves]


def _leaves(value: object, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _leaves(each, f"{path}.{name}")
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _leaves(each, path)
    elif value is not None:
        yield path, _kind_of_value(value)


def _shape(cell: str, parameters: Parameters) -> str:
    """The same for cells that are computed alike from values of the same kinds: DuckDB is asked for the type of one."""
    without_texts = _TEXT.sub("''", cell)
    return _DIGITS.sub("0", _PARAMETER.sub(lambda found: f"${_kind(found[0], parameters, False)}", without_texts))


def _kind(cell: str, parameters: Parameters, is_moment: bool) -> str | None:
    """As `_kinds`, of one cell; None if it is computed."""
    if _PARAMETER.fullmatch(cell):
        value = value_of(parameters, cell[1:])
        value = value.as_py() if isinstance(value, pa.Scalar) and not pt.is_timestamp(value.type) else value
        if value is None:
            return _NULL
        if is_moment:
            return "day" if type(value) is datetime.date else "moment"
        return _kind_of_value(value)
    if cell.lower() == "null":
        return _NULL
    if _TEXT.fullmatch(cell):
        return "moment" if is_moment else "str"
    return "exact" if _EXACT.fullmatch(cell) else None


def _kind_of_value(value: object) -> str:
    return "exact" if isinstance(value, int | Decimal) else type(value).__name__
