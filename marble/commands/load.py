"""Files into a table, for ``marble load``.

Rule 1: a load that ended halfway can be run again: rows replace those with the same key. A table whose rows add up is refused, since
nobody could say which were added already.
Rule 2: each value of a file is converted once before a table is made or a row written, so that a wrong one leaves nothing half done.
"""

from __future__ import annotations

import dataclasses
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.commands.reading.reader import Hints, Rows, check_file, read_file, read_stream
from marble.database import Database, Table
from marble.database.values import as_column, is_text, pieces, storable, with_leaves
from marble.errors import UsageError
from marble.model.schema import check_table

REPEATABLE: Final = ("min", "max", "last")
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
    if table is not None:
        _check_types(table, hints)
    if table is not None and table.info.lineage is not None:
        hints = dataclasses.replace(hints, defaults=table.info.lineage.defaults)
    progress = _Progress(name)
    untyped: Sequence[str] = ()
    try:
        for file in files:
            wanted = None if table is None else table.schema
            rows = read_stream(sys.stdin.buffer, hints, wanted) if file == "-" else read_file(Path(file), hints, wanted)
            if table is None:
                untyped = rows.untyped
                if untyped and len(untyped) == len(rows.schema):
                    raise UsageError(
                        f"{file}: no value in it shows what the columns hold, and all would be text for good: begin with a file that has "
                        f"rows, or say it, as --type {untyped[0]}=int64"
                    )
                wanted = _schema_for(rows.schema)
            batches = _all_checked(partial(_fitted, rows, wanted, key or () if table is None else table.key, file))
            if table is None:
                check_table(name, wanted, key or ())
                table = open_().create_table(name, wanted, key=list(key or ()))
            if (first := next(batches, None)) is not None:
                table.write(pieces(first.schema, progress.counted(chain([first], batches))))
    except UsageError as error:
        if not progress.rows:
            raise
        raise UsageError(
            f"{error}\n{name}: up to {progress.rows:,} rows were loaded before that: loading them again does no harm"
        ) from error
    finally:
        progress.end()
    assert table is not None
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


def _all_checked(convert: Callable[[], Iterator[pa.RecordBatch]]) -> Iterator[pa.RecordBatch]:
    """What `convert` gives, when it has come to the end once (rule 2)."""
    kept, nbytes = [], 0
    for batch in convert():
        kept.append(batch)
        nbytes += batch.nbytes
        if nbytes > KEPT_BYTES_MAX:
            kept.clear()
    return convert() if nbytes > KEPT_BYTES_MAX else iter(kept)


def _fitted(rows: Rows, wanted: pa.Schema, key: Sequence[str], file: str) -> Iterator[pa.RecordBatch]:
    """The rows of a file with the types of a table's columns `wanted`."""
    names = rows.schema.names
    fields = [wanted.field(field.name) if field.name in wanted.names else field for field in rows.schema]
    before = 0
    for batch in rows.batches():
        if batch.num_rows == 0:
            continue
        for name in key:
            if name in names and batch[name].null_count:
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
