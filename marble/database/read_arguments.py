"""Checks of the arguments of reads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, get_args

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.rows import expression_type
from marble.errors import UsageError
from marble.model.schema import TableInfo, nearest
from marble.router.indexes import is_integer
from marble.types import INDEX_MAX

Consistency = Literal["linearizable", "local"]
"""``linearizable``: a read sees every write that was acknowledged anywhere before the read began (Raft §8).
``local``: the read sees some state that the asked replica has reached, without asking another node."""


def check_scan(
    table: TableInfo,
    columns: Sequence[str] | None,
    filter: pc.Expression | None,  # noqa: A002
) -> pa.Schema:
    """Check the projection and filter of a scan, and return the schema of its result.

    Raises
    ------
    UsageError
        For an unknown or repeated column, an empty projection, or a filter that is no boolean expression over the
        table.
    """
    where = f"table {table.name!r}"
    schema = table.schema
    if columns is not None:
        if isinstance(columns, str) or not isinstance(columns, Sequence) or not columns:
            raise UsageError(f"{where}: columns must be a list of at least one name, got {columns!r}")
        for name in columns:
            if name not in schema.names:
                raise UsageError(f"{where} has no column {name!r}{nearest(str(name), schema.names)}")
        if len(set(columns)) < len(columns):
            raise UsageError(f"{where}: a column stands twice in columns={list(columns)}")
    if filter is not None:
        if not isinstance(filter, pc.Expression):
            raise UsageError(
                f"{where}: the filter must be a pyarrow.compute.Expression such as pc.field('a') > 1, "
                f"got {type(filter).__name__}"
            )
        try:
            made = expression_type(filter, schema)
        except UsageError as error:
            raise UsageError(f"{where}: the filter does not fit the table: {error}") from error
        if made != pa.bool_():
            raise UsageError(f"{where}: the filter does not fit the table: it is {made} and not true or false")
    return schema if columns is None else pa.schema([schema.field(name) for name in columns])


def check_count(value: object, what: str, least: int = 0) -> int | None:
    """Return `value` if it is None or a whole number from `least` on, else raise UsageError."""
    if value is not None and (not is_integer(value) or not least <= value <= INDEX_MAX):
        raise UsageError(f"{what} must be an integer from {least}, or None, not {value!r}")
    return value


_CONSISTENCIES: Final[dict[str, Consistency]] = {known: known for known in get_args(Consistency)}


def check_consistency(consistency: str) -> Consistency:
    """Return `consistency` if it is one, else raise UsageError."""
    known = _CONSISTENCIES.get(consistency) if isinstance(consistency, str) else None
    if known is not None:
        return known
    raise UsageError(f"consistency must be one of {', '.join(map(repr, get_args(Consistency)))}, got {consistency!r}")
