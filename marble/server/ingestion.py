"""Rows that a caller of Flight SQL ingests, and the table that is made for them if it is wanted.

A table is dropped or made only when its definition and all rows are known to be valid. A replacement with the same columns keeps the
table, and is one transaction.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from marble.database.divisions import division_beside
from marble.database.rows import check_valid, conform_rows
from marble.database.spill import Spill
from marble.database.sql_inserts import check_distinct
from marble.database.values import as_column, pieces, storable, with_leaves
from marble.database.workspace import TRANSACTION_BYTES_MAX, too_many_changes
from marble.errors import UsageError
from marble.lsm import payload
from marble.model.partitioning import Division
from marble.model.requests import TableChange
from marble.model.schema import TableInfo, nearest
from marble.model.table_options import DEFAULT_OPTIONS
from marble.transport.wire import tables as wire
from marble.types import EntryKind


class Target(NamedTuple):
    """Where rows go.

    Attributes
    ----------
    info
        The table as the rows must fit it. One that is to be made has no id yet.
    creation
        The body of the action "create_table" that makes it; None if the rows go to a table that is there.
    replaces
        Whether the rows of a table of this name must go: with the table itself if there is a ``creation``.
    """

    info: TableInfo
    creation: bytes | None = None
    replaces: bool = False


def target_of(asked: Any, schema: pa.Schema, tables: Sequence[TableInfo], every: Sequence[TableInfo]) -> Target:
    """Where a CommandStatementIngest wants rows of `schema`, if its caller sees `tables` out of `every`.

    Raises UsageError if that cannot be.
    """
    if asked.temporary or asked.catalog or asked.schema:
        raise UsageError("tables are neither temporary nor in catalogs or schemas")
    options = asked.table_definition_options
    create, fail, replace = options.if_not_exist == 1, options.if_exists == 1, options.if_exists == 3
    there = next((info for info in tables if info.name == asked.table), None)
    if there is None and not create:
        raise UsageError(f"there is no table {asked.table!r}{nearest(asked.table, [info.name for info in tables])}")
    if there is not None and fail:
        raise UsageError(f"table {asked.table!r} exists already")
    if there is not None and not replace:
        return Target(there)
    key = [each for option in asked.options if option.key == "key" for each in option.value.split(",")]
    if there is None:
        if not key:
            raise UsageError(
                f"table {asked.table!r} needs a primary key: make it with create_table and ingest with mode 'append'"
            )
        return _made(_creation(asked.table, schema, key, None, None))
    try:
        beside = next((info for info in every if info.lies_with(there) and info.name != there.name), None)
        made = _made(_creation(asked.table, schema, key or there.key, there, beside), replaces=True)
        is_same = (made.info.schema, made.info.key, made.info.options.metadata) == (
            there.schema,
            there.key,
            there.options.metadata,
        )
        return Target(there, None, replaces=True) if is_same else made
    except UsageError as error:
        raise UsageError(
            f"{error}. The table is as it was: mode 'replace' keeps its key, options and partitions. If it is to have others, drop it "
            "and recreate it with create_table"
        ) from None


def _creation(
    name: str, schema: pa.Schema, key: Sequence[str], former: TableInfo | None, beside: TableInfo | None
) -> bytes:
    """The body of the action that makes a table, with all that its `former` one had besides columns, and together with `beside`."""
    options = DEFAULT_OPTIONS if former is None else former.options
    for column in (*dict(options.merge), options.ttl_column):
        if column is not None and column not in schema.names:
            what = "time to live" if column == options.ttl_column else "merge operator"
            raise UsageError(f"table {name!r} has a {what} for column {column!r}, which the new rows do not have")
    schema = pa.schema([_as_stored(field) for field in schema], schema.metadata)
    division = None
    if former is not None and (parts := former.partitioning) is not None:
        ranged = parts.ranges is not None
        if beside is None:
            division = Division(parts.count, tuple(key) if ranged else parts.by, parts.replicas, ranged)
        else:
            division = division_beside(name, schema, key, parts.by, beside)
    return wire.encode_creation(name, schema, key, options, division)


def _as_stored(field: pa.Field) -> pa.Field:
    """`field`, unless it is spelled in a way that no table has, as Polars' text is."""
    found = with_leaves(field.type, storable)
    return field if found == with_leaves(field.type, lambda leaf: leaf) else field.with_type(found)


def _made(creation: bytes, *, replaces: bool = False) -> Target:
    """The table that `creation` makes, read as the action reads it, which so has nothing left to refuse."""
    definition = wire.decode_creation(creation).definition
    return Target(TableInfo(0, *payload.decode_create_table(definition)), creation, replaces)


def fitted(reader: Any, table: TableInfo, entry_bytes_max: int) -> Iterator[pa.RecordBatch]:
    """The rows of a stream as `table` has them, in batches for one entry each."""
    known = {field.name: field for field in table.schema}
    for chunk in reader:
        batch = chunk.data
        if batch is None or batch.num_rows == 0:
            continue
        batch = check_valid(batch, f"table {table.name!r}")
        columns = [
            as_column(pa.chunked_array([column]), known.get(field.name, field), f"table {table.name!r}")
            for field, column in zip(batch.schema, batch.columns, strict=True)
        ]
        rows = pa.table(columns, names=batch.schema.names)
        for piece in pieces(rows.schema, rows.to_batches(), entry_bytes_max // 2):
            # Rows that shared their values take more than they did.
            for found in pieces(table.schema, [conform_rows(piece, table)], entry_bytes_max // 2):
                if found.num_rows == 1:
                    _check_size(found, table, entry_bytes_max)
                yield found


def _check_size(row: pa.RecordBatch, table: TableInfo, entry_bytes_max: int) -> None:
    """Raise UsageError if a row, which cannot be cut, is too large for an entry."""
    if row.nbytes > entry_bytes_max // 2:
        entry = payload.encode_transaction([payload.operation_of(TableChange(EntryKind.WRITE, table, row))])
        if len(entry) > entry_bytes_max:
            raise UsageError(f"table {table.name!r}: a row has {row.nbytes:,} bytes, more than fit in max_entry_size")


def checked_whole(rows: Iterable[pa.RecordBatch], table: TableInfo, directory: str | None) -> list[pa.RecordBatch]:
    """All `rows`, which an empty `table` will take in one transaction. Many are kept in a file in `directory`."""
    kept, nbytes = [], 0
    with contextlib.closing(Spill(directory)) as spill:
        for batch in rows:
            if (nbytes := nbytes + batch.nbytes) > TRANSACTION_BYTES_MAX:
                raise too_many_changes()
            kept.append(spill.keep(batch, batch.nbytes))
    if kept and not table.options.accumulates:
        check_distinct(table, pa.concat_batches([batch.select(table.key) for batch in kept]))
    return kept
