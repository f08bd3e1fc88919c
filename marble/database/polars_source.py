"""A table as a lazy source for Polars.

Invariant: Polars itself applies the whole predicate. The scan gets only those conditions that mean exactly the same in Arrow, so it may
return too many rows but never too few. Floats are left out: Polars orders NaN above all numbers, and Arrow does not.
"""

from __future__ import annotations

import functools
import io
import json
import operator
from collections.abc import Iterator
from typing import Any, Final

import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
from polars.io.plugins import register_io_source

from marble.model.batches import first_rows

_COMPARISONS: Final = {
    "Eq": operator.eq,
    "Lt": operator.lt,
    "LtEq": operator.le,
    "Gt": operator.gt,
    "GtEq": operator.ge,
}
_MIRRORED: Final = {"Eq": "Eq", "Lt": "Gt", "LtEq": "GtEq", "Gt": "Lt", "GtEq": "LtEq"}

_SAME_ORDER: Final = (pl.String, pl.Binary, pl.Boolean, pl.Date, pl.Datetime)
"""Besides integers, the types that Polars and Arrow compare alike."""


def lazy_frame(dataset: ds.Dataset, name: str) -> pl.LazyFrame:
    """Return a LazyFrame that scans `dataset` each time it is collected."""
    schema = pl.DataFrame(dataset.schema.empty_table()).schema

    def scan(
        columns: list[str] | None, predicate: pl.Expr | None, limit: int | None, _: int | None
    ) -> Iterator[pl.DataFrame]:
        where = None
        # The limit counts rows before the predicate.
        if predicate is not None and limit is None:
            where = _Translator(dataset.schema, schema).implied_by(json.loads(predicate.meta.serialize(format="json")))
        batches = dataset.scanner(columns, where).to_batches()
        for batch in batches if limit is None else first_rows(batches, limit):
            frame = pl.DataFrame(batch)
            yield frame if predicate is None else frame.filter(predicate)

    return register_io_source(scan, schema=schema, explain_name="marble", explain_detail=name)


class _Translator:
    """Derives filters for a scan from Polars' expression trees. A node that it does not know restricts nothing."""

    def __init__(self, arrow: pa.Schema, polars: pl.Schema) -> None:
        self._arrow, self._polars = arrow, polars

    def implied_by(self, node: Any) -> pc.Expression | None:
        """A filter that passes at least the rows for which `node` is true; None passes all rows."""
        match node:
            case {"BinaryExpr": {"op": "And" | "LogicalAnd", "left": left, "right": right}}:
                return _all(self.implied_by(left), self.implied_by(right))
            case {"BinaryExpr": {"op": "Or" | "LogicalOr", "left": left, "right": right}}:
                one, other = self.implied_by(left), self.implied_by(right)
                return None if one is None or other is None else one | other
            case {"BinaryExpr": {"op": op, "left": {"Column": name}, "right": constant}} if op in _COMPARISONS:
                return self._compared(name, op, constant)
            case {"BinaryExpr": {"op": op, "left": constant, "right": {"Column": name}}} if op in _COMPARISONS:
                return self._compared(name, _MIRRORED[op], constant)
            case {"Function": {"function": {"Boolean": {"IsBetween": _}}, "input": [{"Column": name}, low, high]}}:
                return _all(self._compared(name, "GtEq", low), self._compared(name, "LtEq", high))
            case {"Function": {"function": {"Boolean": {"IsIn": _}}, "input": [{"Column": name}, constant]}}:
                values = self._values(name, constant, is_list=True)
                return None if values is None else pc.field(name).isin(values)
            case {"Function": {"function": {"StringExpr": "StartsWith"}, "input": [{"Column": name}, constant]}}:
                values = self._values(name, constant)
                return None if values is None else pc.starts_with(pc.field(name), values[0].as_py())
        return None

    def _compared(self, name: str, op: str, constant: Any) -> pc.Expression | None:
        values = self._values(name, constant)
        return None if values is None else _COMPARISONS[op](pc.field(name), values[0])

    def _values(self, name: str, constant: Any, *, is_list: bool = False) -> pa.Array | None:
        """The values of `constant` in the column's Arrow type; None unless it is a literal of the column's type, without nulls."""
        dtype = self._polars[name]
        if not (dtype.is_integer() or isinstance(dtype, _SAME_ORDER)) or "Scalar" not in constant.get("Literal", ()):
            return None
        try:
            values = pl.select(pl.Expr.deserialize(io.StringIO(json.dumps(constant)), format="json")).to_series()
            if is_list and isinstance(values.dtype, pl.List):
                values = values.explode()
            if values.dtype != dtype or values.has_nulls() or values.is_empty():
                return None
            converted = values.to_arrow().cast(self._arrow.field(name).type)
            # Arrow's cast to date64 drops the time of day without an error.
            return converted if pl.Series(converted).equals(values) else None
        except pl.exceptions.PolarsError, pa.ArrowException:
            # The column cannot hold the constant, such as half a second in a column of seconds.
            return None


def _all(*filters: pc.Expression | None) -> pc.Expression | None:
    known = [each for each in filters if each is not None]
    return functools.reduce(operator.and_, known) if known else None
