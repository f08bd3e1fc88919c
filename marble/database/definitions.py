"""The arguments of `create_table` as a table's columns, key and options."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta

import pyarrow as pa

from marble.errors import UsageError
from marble.model.keeping import Keep
from marble.model.schema import check_columns, check_table, nearest
from marble.model.table_options import POSITION, TableOptions, unit_ns


def columns_and_key(
    name: str, schema: pa.Schema, key: Sequence[str] | None, explicit: str | None
) -> tuple[pa.Schema, tuple[str, ...]]:
    """As `check_table`. Without a `key`, the table gets the columns `POSITION`. `explicit`: the column that numbers its partitions."""
    if key is None:
        schema = check_columns(schema, f"table {name!r}")
        schema = pa.schema([*schema, *(field for field in POSITION if field not in schema)])
        key = [*filter(None, [explicit]), *POSITION.names]
    return check_table(name, schema, key)


def nullable_columns(name: str, key: Sequence[str], nullable: object) -> tuple[str, ...]:
    """The argument ``nullable_key``, in key order."""
    if isinstance(nullable, bool):
        return tuple(key) if nullable else ()
    if isinstance(nullable, str) or not isinstance(nullable, Iterable) or not all(map(key.__contains__, nullable)):
        raise UsageError(
            f"table {name!r}: nullable_key is True, or a list of columns of the key {list(key)}, not {nullable!r:.200}"
        )
    return tuple(column for column in key if column in nullable)


def operators(
    name: str, schema: pa.Schema, key: Sequence[str], merge: Mapping[str, str] | None, keep: object
) -> tuple[tuple[str, str], ...]:
    """The arguments ``merge`` and ``keep`` as `TableOptions.merge`."""
    if keep is not None and merge:
        raise UsageError(f"table {name!r}: keep chooses whole rows, and merge combines columns: give only one of them")
    if isinstance(keep, Keep):
        merge = {keep.column: keep.operator}
    elif keep == "first":
        merge = {key[0]: "keep_first"}
    elif keep is not None:
        raise UsageError(
            f"table {name!r}: keep is 'first', marble.largest(column) or marble.smallest(column), not {keep!r}"
        )
    try:
        given = dict(merge or {})
    except TypeError, ValueError:
        example = {schema.names[-1]: "sum"}
        raise UsageError(f"table {name!r}: merge has operators by column, such as {example}, not {merge!r}") from None
    for column in given:
        if column not in schema.names:
            raise UsageError(f"table {name!r} has no column {column!r} to merge{nearest(str(column), schema.names)}")
    return tuple((column, given[column]) for column in schema.names if column in given)


def with_ttl(
    name: str, options: TableOptions, ttl: float | timedelta | None, column: str | None, stamped: bool, clock: object
) -> TableOptions:
    """`options` with the arguments on expiry."""
    if clock not in ("wall", "watermark"):
        raise UsageError(f"table {name!r}: ttl_clock is 'wall' or 'watermark', not {clock!r:.80}")
    if ttl is None:
        if column is not None or clock == "watermark":
            what = "ttl_clock" if column is None else "ttl_column"
            raise UsageError(f"table {name!r}: a {what} needs a ttl: how long rows live, in seconds")
        return options
    if column is None:
        raise UsageError(f"table {name!r}: a ttl needs a ttl_column, which says since when a row lives")
    try:
        lives = ttl if isinstance(ttl, timedelta) else timedelta(seconds=ttl)
    except TypeError, ValueError, OverflowError:
        raise UsageError(f"table {name!r}: a ttl is a number of seconds or a timedelta, not {ttl!r}") from None
    ttl_us = lives // timedelta(microseconds=1)
    return replace(options, ttl_column=column, ttl_us=ttl_us, ttl_stamped=bool(stamped), ttl_watermark=clock != "wall")


def check_stamp(name: str, schema: pa.Schema, options: TableOptions) -> None:
    """Refuse a ttl that may be over when a row is written. Replicas cannot: they have taken such tables."""
    if (
        options.ttl_stamped
        and pa.types.is_date(schema.field(options.ttl_column).type)
        and options.ttl_us * 1000 < unit_ns(pa.date32())
    ):
        raise UsageError(
            f"table {name!r}: a date is stamped with its midnight, so that rows with a ttl below a day would be gone at once: make "
            f"{options.ttl_column!r} a timestamp"
        )
