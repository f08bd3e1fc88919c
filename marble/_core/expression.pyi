"""What a filter is and says. Ownership, threads and invariants: head of ``expression.pyx``."""

from collections.abc import Iterable
from typing import Self, final

import pyarrow as pa
import pyarrow.compute as pc

def key_bounds(filter: pc.Expression, key_schema: pa.Schema) -> tuple[bytes, bytes | None] | None:  # noqa: A002
    """Say whether `filter` is a range of keys, and which.

    Parameters
    ----------
    filter
        Over any columns.
    key_schema
        The key columns in key order, as for `marble._core.key_codec.KeyCodec`.

    Returns
    -------
    tuple or None
        ``(lower, upper)``, encoded; no upper bound is None. A row passes `filter` if and only if ``lower <= key < upper``.
        None: the filter says something else, or it is not seen here that it does not: ranges are seen in comparisons of
        integers, texts and bytes with constants of the like, in ``starts_with``, and in these joined by ``&``.

    Raises
    ------
    UsageError
        `key_schema` is not that of a key.
    """

def conjuncts(filter: pc.Expression) -> list[tuple[str, str, pa.Scalar | pa.Array]]:  # noqa: A002
    """What a filter demands of single columns: triples of column, operator and constant.

    Operators are ``==``, ``<``, ``<=``, ``>``, ``>=``, ``starts_with`` and ``in``, whose constant is an array. Every row
    that passes the filter fulfils all of them; constants are never null, and of the type that the filter gives them.
    Parts of the filter that have another form are left out.
    """

def expression_type(expression: pc.Expression, schema: pa.Schema) -> pa.DataType:
    """Return the type of what `expression` gives for each row of `schema`.

    Raises
    ------
    UsageError
        It does not fit the schema, or is not computed row by row.
    """

def columns_in(expression: pc.Expression) -> set[str] | None:
    """Return the names of the columns that `expression` looks at, or into; None if it refers to any by position."""

@final
class RowFilter:
    """Applies a filter to batches of one schema.

    Parameters
    ----------
    filter
        An expression that is true or false for each row.
    schema
        That of the batches.
    columns
        Names of those to be given, in this order.

    Raises
    ------
    pyarrow.ArrowException
        `filter` does not fit the schema.
    UsageError
        There is no such column.
    """

    def __new__(cls, filter: pc.Expression, schema: pa.Schema, columns: Iterable[str]) -> Self: ...  # noqa: A002
    def apply(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows for which the filter is true, in their order.

        Raises
        ------
        pyarrow.ArrowException
            It cannot be computed for them: a division by zero, say.
        """
