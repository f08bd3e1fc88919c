"""Files into a table, for ``marble load``.

A load is one transaction, unless it goes in steps. Before a table is made or a step is written, every value of every file has been
converted once. A load can be run again, since rows replace those with the same key; so a table whose rows add up is refused.
"""

from __future__ import annotations

import contextlib
import dataclasses
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.commands.reading.reader import Hints, Rows, check_file, read_file, read_stream
from marble.database import Database, Table
from marble.database.values import as_column, is_text, pieces, storable, with_leaves
from marble.database.workspace import TRANSACTION_BYTES_MAX, too_many_changes
from marble.errors import UsageError
from marble.model.metadata import is_nullable_key
from marble.model.schema import check_table
from marble.model.table_options import KEEP_OPERATORS

REPEATABLE: Final = ("min", "max", "last", "bit_or", *KEEP_OPERATORS)
"""Merge operators that give the same when rows come again."""

KEPT_BYTES_MAX: Final = 256 << 20
"""Of converted rows. A file that gives more is converted again while it is written."""

TELL_S: Final = 0.2
"""How often a terminal hears of it."""


def load(
    open_: Callable[[], Database],
    name: str,
    files: Sequence[str],
    key: Sequence[str] | None,
    hints: Hints,
    *,
    new: bool,
    in_steps: bool = False,
) -> str:
    """Write the rows of all `files` (``-`` is standard input) to table `name`, made with `key` if it is not there, and say how many.

    `open_` gives the database. A `new` one is opened, which makes it, only when its table can be made.
    """
    for file in files:
        if file != "-":
            check_file(Path(file))
    exists = not new and any(info.name == name for info in open_().tables())
    table = open_().table(name) if exists else None
    if table is None and key is None:
        raise UsageError(
            f"there is no table {name!r} yet: to make it, name the columns that tell its rows apart, with --key A,B"
        )
    if table is not None and key is not None and tuple(key) != table.key:
        raise UsageError(f"table {name!r} has the key {','.join(table.key)}, not {','.join(key)}: leave --key out")
    if table is not None and any(operator not in REPEATABLE for _, operator in table.info.options.merge):
        raise UsageError(f"table {name!r} adds rows up, so that a load run again would count twice: use Table.write")
    if table is not None and in_steps and table.info.options.append_only:
        raise UsageError(
            f"table {name!r} has no key, so a repeated load would append its rows twice: leave --in-steps out"
        )
    if table is not None:
        _check_types(table, hints)
    if table is not None and table.info.lineage is not None:
        hints = dataclasses.replace(hints, defaults=table.info.lineage.defaults)
    progress = _Progress(name)
    try:
        first = _read(files[0], hints, None if table is None else table.schema)
        untyped = first.untyped if table is None else ()
        if untyped and len(untyped) == len(first.schema):
            raise UsageError(
                f"{files[0]}: no value in it shows what the columns hold, and all would be text for good: begin with a file that has "
                f"rows, or say it, as --type {untyped[0]}=int64"
            )
        wanted, key = (_schema_for(first.schema), key or ()) if table is None else (table.schema, table.key)
        sources = [first, *(_read(file, hints, wanted) for file in files[1:])]
        convert = partial(_converted, [*zip(sources, files, strict=True)], wanted, key)
        batches = _all_checked(convert, in_steps) if table is None or in_steps else convert()
        if table is None:
            check_table(name, wanted, key)
            table = open_().create_table(name, wanted, key=list(key))
        _write(open_(), table, progress, batches, in_steps)
    finally:
        progress.end()
    table._present()  # A client's later rows would have gone into another table of its name.
    there = table.count_rows()
    said = f"{name}: {progress.rows:,} rows loaded, {progress.rows / progress.seconds:,.0f} a second; the table has {there:,}"
    if not exists and there < progress.rows:
        said += f": {progress.rows - there:,} had the key of a later one ({','.join(table.key)}) and were replaced"
    if untyped:
        said += (
            f"\n{name}: made with text in {', '.join(untyped)}, of which the first file has no value: for anything else drop the table, "
            f"and say --type {untyped[0]}=TYPE"
        )
    return said


def _check_types(table: Table, hints: Hints) -> None:
    """Refuse types that the table has not: only its making decides them."""
    for column, type_ in hints.types_by_name().items():
        there = table.schema.field(column).type if column in table.schema.names else type_
        if there != type_ and not (is_text(there) and is_text(type_)):
            raise UsageError(
                f"table {table.name!r} has {there} in column {column!r}, not {type_}: leave that out, or load into a new table"
            )


def _read(file: str, hints: Hints, wanted: pa.Schema | None) -> Rows:
    return read_stream(sys.stdin.buffer, hints, wanted) if file == "-" else read_file(Path(file), hints, wanted)


def _write(db: Database, table: Table, progress: _Progress, batches: Iterator[pa.RecordBatch], in_steps: bool) -> None:
    try:
        with contextlib.nullcontext() if in_steps else db.transaction():
            # Files may differ in which columns they have.
            for schema, alike in groupby(progress.counted(batches), attrgetter("schema")):
                table.write(pieces(schema, alike))
    except UsageError as error:
        if not (in_steps and progress.rows):
            raise
        raise UsageError(
            f"{error}\n{table.name}: up to {progress.rows:,} rows were loaded before that: loading them again does no harm"
        ) from error


def _all_checked(convert: Callable[[], Iterator[pa.RecordBatch]], in_steps: bool) -> Iterator[pa.RecordBatch]:
    """What `convert` gives, when it has come to the end once."""
    kept, nbytes = [], 0
    for batch in convert():
        kept.append(batch)
        nbytes += batch.nbytes
        if nbytes > KEPT_BYTES_MAX:
            kept.clear()
        if nbytes > TRANSACTION_BYTES_MAX and not in_steps:
            raise too_many_changes()
    return convert() if nbytes > KEPT_BYTES_MAX else iter(kept)


def _converted(files: Sequence[tuple[Rows, str]], wanted: pa.Schema, key: Sequence[str]) -> Iterator[pa.RecordBatch]:
    for rows, file in files:
        yield from _fitted(rows, wanted, key, file)


def _fitted(rows: Rows, wanted: pa.Schema, key: Sequence[str], file: str) -> Iterator[pa.RecordBatch]:
    """The rows of a file with the types of a table's columns `wanted`."""
    names = rows.schema.names
    fields = [wanted.field(field.name) if field.name in wanted.names else field for field in rows.schema]
    before = 0
    for batch in rows.batches():
        if batch.num_rows == 0:
            continue
        for name in key:
            if name in names and batch[name].null_count and not is_nullable_key(wanted.field(name)):
                row = before + pc.index(batch[name].is_null(), True).as_py()
                raise UsageError(
                    f"{rows.where(row, name)}: there is no value, and this column is in the key, which each row needs: fill it "
                    "in, or remove the row"
                )
        before += batch.num_rows
        data = pa.table(batch)
        columns = [as_column(column, field, file) for column, field in zip(data.columns, fields, strict=True)]
        yield from pa.table(columns, names=names).to_batches()


def _schema_for(found: pa.Schema) -> pa.Schema:
    """The schema of a new table for a file, with the file's metadata."""
    return pa.schema(
        [pa.field(each.name, with_leaves(each.type, _plain), metadata=each.metadata) for each in found], found.metadata
    )


def _plain(type_: pa.DataType) -> pa.DataType:
    """The type of a new table's column for what a file holds: text, if that has no value."""
    found = storable(type_)
    return pa.string() if pt.is_null(found) else found


class _Progress:
    """How far it is, on a terminal; nothing elsewhere."""

    def __init__(self, name: str) -> None:
        self.rows = 0
        self._name = name
        self._start = self._told = time.monotonic()
        self._seen = sys.stderr.isatty()

    @property
    def seconds(self) -> float:
        return max(time.monotonic() - self._start, 1e-3)

    def counted(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            yield batch
            self.add(batch.num_rows)

    def add(self, rows: int) -> None:
        self.rows += rows
        now = time.monotonic()
        if self._seen and now - self._told >= TELL_S:
            self._told = now
            print(
                f"\r{self._name}: {self.rows:,} rows, {self.rows / self.seconds:,.0f} a second\x1b[K",
                end="",
                file=sys.stderr,
            )

    def end(self) -> None:
        if self._seen:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)
