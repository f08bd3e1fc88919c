"""Applies a filter from DataFusion with DataFusion's meaning.

DataFusion translates a predicate to a pyarrow expression word for word, and trusts the dataset to apply it. The two differ: DataFusion
puts floats in a total order in which NaN equals itself, and its ``not in`` is never true for a null. It sends only comparisons of a column
with constants of the same type, so comparing the ranks of floats in that order gives its result.
"""

from __future__ import annotations

import functools
import operator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble._core.rows import RowFilter, columns_in, conjuncts

_NULL_IS_UNKNOWN: Final = 3
"""Arrow's ``SetLookupOptions::INCONCLUSIVE``, which is SQL's rule for ``in``. pyarrow has no name for it."""

_OPERATORS: Final = {
    "==": operator.eq,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "in": pc.Expression.isin,
}


class DataFusionFilter:
    """A filter, split into a part for the table's scan and a part for `apply`.

    Attributes
    ----------
    pushed
        For the scan; None passes all rows.
    columns
        The columns that `apply` needs. Empty if `pushed` is the whole filter.
    """

    def __init__(self, expression: pc.Expression, schema: pa.Schema) -> None:
        named = sorted(columns_in(expression) or ())
        floats = {name for name in named if pt.is_floating(schema.field(name).type)}
        self._exact = _with_exact_constants(expression)
        self.columns = named if floats else []
        self.pushed: pc.Expression | None = self._exact
        if floats:
            implied = [
                _OPERATORS[op](pc.field(name), constant)
                for name, op, constant in conjuncts(expression)
                if name not in floats and op in _OPERATORS
            ]
            self.pushed = functools.reduce(operator.and_, implied) if implied else None

    def apply(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows of `batch` that pass the filter."""
        originals = {f"_marble_{place}": column for place, column in enumerate(batch.columns)}
        both = pa.record_batch({name: _ranked(batch[name]) for name in self.columns} | originals)
        return RowFilter(self._exact, both.schema, originals).apply(both).rename_columns(batch.schema.names)


def _with_exact_constants(expression: pc.Expression) -> pc.Expression:
    """`expression` with ranks for its floats, and with SQL's rule for nulls in each ``in``.

    pyarrow cannot take an expression apart, but serializes it as one row of its constants and options, with the tree as metadata.
    """
    load, (serialized,) = expression.__reduce__()
    constants = pa.ipc.open_file(serialized).get_batch(0)
    for place, column in enumerate(constants.columns):
        constants = constants.set_column(
            place, "", _set_options(column) if pt.is_struct(column.type) else _ranked(column)
        )
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, constants.schema) as writer:
        writer.write_batch(constants)
    return load(sink.getvalue())


def _set_options(options: pa.StructArray) -> pa.StructArray:
    fields = dict(zip(options.type.names, options.flatten(), strict=True))
    if "value_set" in fields:
        fields["value_set"] = pa.ListArray.from_arrays(fields["value_set"].offsets, _ranked(fields["value_set"].values))
        fields["null_matching_behavior"] = pa.array([_NULL_IS_UNKNOWN], fields["null_matching_behavior"].type)
    return pa.StructArray.from_arrays([*fields.values()], [*fields])


def _ranked(values: pa.Array) -> pa.Array:
    """Floats as integers in IEEE 754's total order, except that both zeros are equal. Other types are returned as they are."""
    if not pt.is_floating(values.type):
        return values
    if not len(values):
        return pa.array([], pa.int64())
    values = values.cast(pa.float64())
    validity, data = values.buffers()
    bits = np.frombuffer(data, np.int64, values.offset + len(values))
    # A negative float is its magnitude with the sign bit set, which reads as the smallest integer plus the magnitude.
    if bits.min(initial=0) < 0:
        bits = np.where(bits < 0, np.iinfo(np.int64).min - bits, bits)
    return pa.Array.from_buffers(pa.int64(), len(values), [validity, pa.py_buffer(bits)], offset=values.offset)
