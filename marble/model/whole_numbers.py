"""Columns of integers that become columns of floats, which have every whole number up to a bound only.

In a table with partitions each of these has rows of its own, and all must agree:

====  ==========  ==========================================================================================
step  who         what
====  ==========  ==========================================================================================
1     catalog     says which number its next table gets
2     partitions  find that their numbers fit, and promise to take no others, until the table has that number
3     catalog     alters the table, which gets that number; the partitions follow
====  ==========  ==========================================================================================

Invariant: the catalog alters the table only while all partitions keep that promise. They let go of it when the number is used, or passed
over: then nobody can come with it any more. Whoever gives up has it passed over, and so has a partition's leader who hears nothing more.

Rule 1: as in `marble.model.schema`: what is said here is part of the replicated state machine, and looks at nothing but its arguments.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.errors import UsageError

_WHOLE_BITS: Final = {pa.float32(): 24, pa.float64(): 53}
"""Of integers that such floats have all of."""


@dataclass(frozen=True, slots=True, eq=False)
class FloatPromise:
    """What a partition has promised: until its table gets the id ``number``, its integers have values of these ``columns`` of floats."""

    number: int
    columns: pa.Schema

    def check(self, table: str, rows: pa.RecordBatch) -> None:
        """Raise UsageError if `rows`, which are to be stored, do not keep it."""
        for floats in self.columns:
            column = rows.column(floats.name)
            most = whole_max(rows.schema.field(floats.name), floats)
            if most is None:
                continue
            ends = pc.min_max(column)
            for value in (ends["min"].as_py(), ends["max"].as_py()):
                if value is not None and abs(value) > most:
                    raise UsageError(f"{unfit(table, floats, most, value)}. That change is in progress")


def is_float_of(field: pa.Field, wanted: pa.Field) -> bool:
    """Whether a column of integers is to become one of floats."""
    return bool(pt.is_integer(field.type) and wanted.type in _WHOLE_BITS)


def whole_max(field: pa.Field, wanted: pa.Field) -> int | None:
    """Up to which number, above zero and below, such floats have every integer; None if `field` has no others, or these are no floats."""
    if not is_float_of(field, wanted):
        return None
    bits = _WHOLE_BITS[wanted.type]
    return None if field.type.bit_width <= bits else 1 << bits


def unfit(table: str, floats: pa.Field, most: int, value: int) -> str:
    """Why a column with `value` cannot become one of floats."""
    return (
        f"table {table!r}: column {floats.name!r} cannot become {floats.type}, which does not hold every integer above {most:,}, and "
        f"there is {value:,}"
    )
