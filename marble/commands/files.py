"""Writing rows to files that people and other tools open: Parquet, CSV, JSON lines, Arrow.

Rule 1: a file is there whole or not at all. Rule 2: text stays text, also when a spreadsheet opens the file. Rule 3: what is written here,
`marble.commands.reading` reads into columns of the same types as the same values.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import json
import math
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.database.shown_values import as_python, local_times
from marble.database.values import is_binary, is_text
from marble.errors import UsageError
from marble.replica.identity import IDENTITY_FILE
from marble.runtime import paths
from marble.runtime.replacing import replacing

FORMULA: Final = "^'*[=+\\-@\t\r＝＋－＠]"
"""Text that a spreadsheet takes for a formula. An apostrophe before it says that it is none; so that it can be taken away again, text
that has some gets one more."""

Write = Callable[[pa.RecordBatch], object]


def check_output(path: Path) -> None:
    """Raise UsageError if `path` is no name for a file of `write_file`."""
    if path.suffix.lower() not in _FORMATS:
        raise UsageError(f"{path}: the ending says the format: one of {', '.join(_FORMATS)}")
    if not paths.is_directory(path.parent):
        raise UsageError(f"{path}: there is no directory {path.parent}")
    if paths.is_directory(path) and not path.is_symlink():
        raise UsageError(f"{path} is a directory: name a file")
    if path.name == IDENTITY_FILE and paths.is_directory(path.parent / "log"):
        raise UsageError(f"{path} belongs to a database: name a file outside of {path.parent}")


def write_file(path: Path, schema: pa.Schema, batches: Iterator[pa.RecordBatch], *, plain: bool = False) -> int:
    """Write `batches` to `path`, in the format that its ending names, and return the number of rows.

    `plain`: leave text as it is where CSV would mark it as no formula.
    """
    check_output(path)
    begin = _FORMATS[path.suffix.lower()]
    if begin in (json_writer, _parquet_writer) and (names := _distinct(schema.names)) != schema.names:
        schema = pa.schema(map(pa.Field.with_name, schema, names, strict=True))
        batches = (batch.rename_columns(names) for batch in batches)
    rows = 0
    with replacing(path) as file:
        with begin(file, schema, plain) as write:
            for batch in batches:
                write(batch)
                rows += batch.num_rows
        file.flush()
        os.fsync(file.fileno())
    return rows


def _distinct(names: list[str]) -> list[str]:
    """Where columns are found by their names, the second ``id`` of a join is ``id_1``."""
    taken, found = set(names), dict[str, None]()
    for name in names:
        others = (other for number in itertools.count(1) if (other := f"{name}_{number}") not in taken)
        free = next(others) if name in found else name
        found[free] = None
        taken.add(free)
    return [*found]


@contextlib.contextmanager
def csv_writer(file: IO[bytes], schema: pa.Schema, plain: bool = False) -> Iterator[Write]:
    """Comma-separated UTF-8 with a header; lists, structs and intervals as JSON. Null is nothing, and empty text is ``""``."""
    import pyarrow.csv

    def as_text(column: pa.Array, type_: pa.DataType) -> pa.Array:
        if pt.is_nested(column.type) or pt.is_interval(column.type):
            return pa.array([None if value is None else _json(value) for value in as_python(column)], type_)
        if is_binary(column.type):
            return pa.array([None if value is None else value.hex() for value in column.to_pylist()], type_)
        if pt.is_timestamp(column.type) and pt.is_string(type_):
            return local_times(column)
        return column if column.type == type_ else column.cast(type_)

    def marked(column: pa.Array) -> pa.Array:
        column = column.dictionary_decode() if pt.is_dictionary(column.type) else column
        return column if plain or not is_text(column.type) else _no_formula(column)

    names = marked(pa.array(schema.names, pa.string())).to_pylist()
    written = pa.schema([(name, _csv_type(type_)) for name, type_ in zip(names, schema.types, strict=True)])
    try:
        pyarrow.csv.CSVWriter(file, written).close()
    except pa.ArrowInvalid as error:
        raise UsageError(
            f"CSV cannot hold all of these columns: cast them to text, or write an .arrow file ({error})"
        ) from None

    def write(batch: pa.RecordBatch) -> None:
        """By its own types: a column may have been widened since the header."""
        _check_times(batch)
        columns = [as_text(marked(column), _csv_type(column.type)) for column in batch.columns]
        rows = pa.RecordBatch.from_arrays(columns, names=names)
        pyarrow.csv.write_csv(rows, file, pyarrow.csv.WriteOptions(include_header=False))

    yield write


def _no_formula(column: pa.Array) -> pa.Array:
    formula = pc.match_substring_regex(column, FORMULA)
    return pc.if_else(
        formula, pc.binary_join_element_wise(pa.scalar("'", column.type), column, pa.scalar("", column.type)), column
    )


def _csv_type(type_: pa.DataType) -> pa.DataType:
    type_ = type_.value_type if pt.is_dictionary(type_) else type_
    local = pt.is_timestamp(type_) and type_.tz not in (None, "UTC")
    spelled = pt.is_nested(type_) or pt.is_interval(type_) or is_binary(type_) or pt.is_string_view(type_)
    return pa.string() if spelled or local else type_


def _check_times(batch: pa.RecordBatch) -> None:
    """Refuse times that are too far away to be written down."""
    for name, column in zip(batch.schema.names, batch.columns, strict=True):
        if pt.is_timestamp(column.type) or pt.is_date(column.type):
            ends = pc.min_max(column)
            if any(str(end.cast(pa.string())).startswith("<") for end in (ends["min"], ends["max"])):
                raise UsageError(
                    f"column {name!r} has times too far away to be written as text: use .parquet or .arrow"
                )


@contextlib.contextmanager
def json_writer(file: IO[bytes], schema: pa.Schema, plain: bool) -> Iterator[Write]:
    """One object a line."""

    def write(batch: pa.RecordBatch) -> None:
        _check_times(batch)
        for row in zip(*map(as_python, batch.columns), strict=True):
            file.write(f"{_json(dict(zip(batch.schema.names, row, strict=True)))}\n".encode())

    yield write


def _json(value: object) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, default=_plain_value, allow_nan=False)
    except ValueError:
        return json.dumps(_without_nan(value), ensure_ascii=False, default=_plain_value)


def _without_nan(value: object) -> object:
    """JSON has no word for these numbers either."""
    if isinstance(value, dict):
        return {name: _without_nan(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_without_nan(each) for each in value]
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def _plain_value(value: Any) -> object:
    """What JSON has no word for: times as ISO 8601, bytes as hex digits, decimals as text, so that no digit is lost."""
    if isinstance(value, datetime.datetime) and (offset := value.utcoffset()) and offset.seconds % 60:
        value = value.astimezone(datetime.UTC)  # No offset says seconds.
    if isinstance(value, datetime.datetime | datetime.date | datetime.time):
        return value.isoformat()
    return value.hex() if isinstance(value, bytes) else str(value)


@contextlib.contextmanager
def _parquet_writer(file: IO[bytes], schema: pa.Schema, plain: bool) -> Iterator[Write]:
    import pyarrow.parquet

    try:
        writer = pyarrow.parquet.ParquetWriter(file, schema, compression="zstd")
    except pa.ArrowNotImplementedError as error:
        raise UsageError(f"Parquet cannot hold all of these columns: write an .arrow file ({error})") from None
    with writer:
        yield writer.write_batch


@contextlib.contextmanager
def _arrow_writer(file: IO[bytes], schema: pa.Schema, plain: bool) -> Iterator[Write]:
    with pa.ipc.new_file(file, schema) as writer:
        yield writer.write_batch


_FORMATS: Final[dict[str, Callable[[IO[bytes], pa.Schema, bool], contextlib.AbstractContextManager[Write]]]] = {
    ".parquet": _parquet_writer,
    ".csv": csv_writer,
    ".json": json_writer,
    ".jsonl": json_writer,
    ".arrow": _arrow_writer,
}
