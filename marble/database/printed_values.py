"""Formats values as DuckDB prints them."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.types as pt

from marble.database.sql_columns import type_in_sql
from marble.database.values import loosened, with_leaves
from marble.sql.engine import SETTINGS, load_duckdb


def printed(rows: pa.Table, chars_max: int) -> list[list[str | None]]:
    """The text of each value, row by row, cut to `chars_max` characters."""
    readable = pa.table({f"c{number}": _readable(column) for number, column in enumerate(rows.columns)})
    # Its own engine: an internal error of DuckDB's would end the queries on a shared one.
    with load_duckdb().connect(config=SETTINGS | {"threads": 1}) as connection:
        connection.execute("set timezone = 'UTC'").register("shown", readable)
        found = connection.execute(f"select left(columns(*)::varchar, {chars_max + 1}) from shown").fetchall()
    return [
        [text if text is None or len(text) <= chars_max else text[: chars_max - 1] + "…" for text in row]
        for row in found
    ]


def _readable(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """`column` in types that DuckDB has. If these cannot hold its values, decimals become text, and times counts of their unit."""
    if column.type == pa.binary(16):  # As tables store a UUID.
        return column.cast(pa.uuid())
    wanted = with_leaves(column.type, _duckdb_type)
    if wanted == column.type:
        return column
    try:
        return column.cast(loosened(wanted))
    except pa.ArrowInvalid:
        return column.cast(loosened(with_leaves(column.type, _plain_type)))


def _duckdb_type(type_: pa.DataType) -> pa.DataType:
    if pt.is_timestamp(type_) and type_.unit != "ns":
        return pa.timestamp("us", type_.tz)
    return pa.duration("us") if pt.is_duration(type_) and type_.unit != "ns" else type_in_sql(type_)


def _plain_type(type_: pa.DataType) -> pa.DataType:
    if pt.is_timestamp(type_) or pt.is_duration(type_):
        return pa.int64()
    return pa.string() if pt.is_decimal(type_) else type_in_sql(type_)
