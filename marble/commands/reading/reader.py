"""Files as rows: CSV and its kin, JSON lines, Parquet and Arrow, told apart by what is in them.

Rule 1: a file of text is read twice, first to learn how it writes its values: a type holds for all of a column.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import re
import shutil
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence, Set
from pathlib import Path
from typing import IO, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.commands.files import FORMULA
from marble.commands.reading.converting import WrongValue, converted, values_of
from marble.commands.reading.delimited import (
    QUOTE,
    SAMPLE_BYTES,
    SHOWN_CHARS,
    Layout,
    RaggedRow,
    check_distinct,
    check_rows,
    find_layout,
    numbered_rows,
    read_cells,
    with_bounded_lines,
)
from marble.commands.reading.encoding import ENCODING_ADVICE, check_utf8, decompressed, utf8
from marble.commands.reading.escapes import doubled, has_escaped_quotes, with_doubled, with_tight_quotes
from marble.commands.reading.inference import TEXT, Column, Contrary, Outlier, Spelling, Undecided, decide
from marble.commands.reading.json_lines import JsonRows, check_no_json_below
from marble.commands.reading.json_values import as_array, as_text, parsed
from marble.commands.reading.lending import RETURN_S, Lent
from marble.commands.reading.letters import may_have
from marble.commands.reading.types import is_one_of, what_to_do
from marble.database.rows import stored
from marble.database.values import cast, is_number, is_text
from marble.errors import UsageError
from marble.model.schema import nearest
from marble.runtime import paths

Open = Callable[[], IO[bytes]]

JSON_BEGINNING: Final = re.compile(rb"\s*(?:\{|\[\s*(?:[{\]]|$))")
"""An object, or a list that has some."""

MARKED: Final = f"^'({FORMULA.lstrip('^')})"
"""Text that `marble.commands.files` has marked as no formula."""


@dataclasses.dataclass(frozen=True, slots=True)
class Hints:
    """What the user says of a file. None: what the file shows.

    - ``encoding``: as Python calls it.
    - ``delimiter``: between cells.
    - ``quote``: around text with delimiters in it; empty if quotes are text themselves.
    - ``decimal``: "point" or "comma".
    - ``dates``: "dmy" or "mdy".
    - ``nulls``: text that means that there is no value, in every column.
    - ``texts``: columns that are text, whatever is in them.
    - ``types``: of columns, by name; ``texts`` are short for some.
    - ``plain``: an apostrophe before ``=``, ``+``, ``-`` or ``@`` belongs to the text.
    - ``defaults``: a row of what the table has for columns that an object of JSON leaves out.
    """

    encoding: str | None = None
    delimiter: str | None = None
    decimal: str | None = None
    dates: str | None = None
    nulls: tuple[str, ...] = ()
    texts: tuple[str, ...] = ()
    plain: bool = False
    quote: str = QUOTE
    types: tuple[tuple[str, pa.DataType], ...] = ()
    defaults: pa.RecordBatch | None = None

    def types_by_name(self) -> dict[str, pa.DataType]:
        """The types of all columns of which the user says them."""
        return dict.fromkeys(self.texts, pa.string()) | dict(self.types)

    def spelling_of(self, type_: pa.DataType) -> str:
        """How the user says that values of `type_` are written; "text": as programs do."""
        said = self.decimal if is_number(type_) else self.dates if pt.is_date(type_) or pt.is_timestamp(type_) else None
        return said or "text"


@dataclasses.dataclass(frozen=True, slots=True)
class Rows:
    """Rows of a file, read batch by batch as they are asked for. ``batches`` reads from the beginning each time.

    ``where`` tells people where a value is, by the number of its row, from 0, and its column. ``untyped`` has the columns whose type is a
    guess, since no value shows it.
    """

    schema: pa.Schema
    batches: Callable[[], Iterator[pa.RecordBatch]]
    where: Callable[[int, str], str]
    untyped: tuple[str, ...] = ()

    def to_table(self) -> pa.Table:
        """All of them."""
        return pa.Table.from_batches(self.batches(), self.schema)


def check_file(path: Path) -> None:
    """Raise UsageError if `read_file` would find no file at `path`."""
    if not (paths.is_file(path) or path.is_fifo()):
        raise UsageError(f"{path}: no such file")


def read_file(path: Path, hints: Hints = Hints(), wanted: pa.Schema | None = None) -> Rows:
    """The rows of the file at `path`. `wanted`: the columns of the table that they are for, which says their types."""
    check_file(path)
    if path.is_fifo():
        with path.open("rb") as pipe:
            return read_stream(pipe, hints, wanted, str(path))
    return read_rows(str(path), lambda: path.open("rb"), hints, wanted)


def read_stream(stream: IO[bytes], hints: Hints, wanted: pa.Schema | None, name: str = "standard input") -> Rows:
    """The rows of a stream that can be read only once, such as standard input: it is kept in a temporary file meanwhile."""
    spool = tempfile.NamedTemporaryFile(prefix="marble-")  # noqa: SIM115  (it goes with the last reader)

    def open_() -> IO[bytes]:
        return open(spool.name, "rb")

    weakref.finalize(open_, spool.close)
    shutil.copyfileobj(stream, spool, 1 << 20)
    spool.flush()
    return read_rows(name, open_, hints, wanted)


def read_rows(name: str, open_: Open, hints: Hints = Hints(), wanted: pa.Schema | None = None) -> Rows:
    """The rows of what `open_` opens, each time anew; errors call it `name`."""
    with open_() as file:
        start = decompressed(file, name).peek(8)[:8]
    if not start:
        raise UsageError(f"{name}: the file is empty")
    if start.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise UsageError(f"{name}: this is a workbook or an archive: save it as CSV, or unpack it")
    if start.startswith((b"PAR1", b"ARROW1", b"\xff\xff\xff\xff")):
        with open_() as file:
            if file.read(len(start)) != start:  # Compressed: their readers want to seek.
                file.seek(0)
                return read_stream(decompressed(file, name), hints, wanted, name)
    if start.startswith(b"PAR1"):
        return _as_said(_parquet(name, open_), name, hints, wanted)
    if start.startswith((b"ARROW1", b"\xff\xff\xff\xff")):
        return _as_said(_arrow(name, open_, start.startswith(b"ARROW1")), name, hints, wanted)
    with opened_utf8(name, open_, hints.encoding) as text:
        sample = text.read(SAMPLE_BYTES)
    if b"\0" in sample.partition(b"\n")[0]:  # Zero bytes decode, and would end up in column names.
        raise UsageError(f"{name}, line 1: the text has zero bytes: {ENCODING_ADVICE}")
    if JSON_BEGINNING.match(sample):
        return _json(name, open_, hints, wanted)
    if hints.delimiter is None:
        check_no_json_below(sample.decode("utf-8", "ignore"), name)

    @contextlib.contextmanager
    def lines() -> Iterator[io.TextIOWrapper]:
        with opened_utf8(name, open_, hints.encoding) as text:
            yield io.TextIOWrapper(with_bounded_lines(text, name), "utf-8", newline="")

    escaped = has_escaped_quotes(lines, hints.quote)
    if escaped:
        sample = doubled(sample.decode("utf-8", "ignore"), hints.quote).encode()
    layout = find_layout(sample, name, hints.delimiter, hints.quote, whole=len(sample) < SAMPLE_BYTES)
    if not hints.plain:
        names = tuple(re.sub(MARKED, r"\1", each) for each in layout.names)
        layout = dataclasses.replace(layout, names=names if len(set(names)) == len(names) else layout.names)
    _check_named(layout.names, name, hints, wanted)
    return _Delimited(name, open_, hints, layout, escaped=escaped).rows(wanted)


@contextlib.contextmanager
def opened_utf8(name: str, open_: Open, encoding: str | None) -> Iterator[io.BufferedReader]:
    """A file of text in UTF-8, whatever it is in."""
    with open_() as file:
        yield utf8(decompressed(file, name), name, encoding)


@contextlib.contextmanager
def opened_text(name: str, open_: Open, encoding: str | None) -> Iterator[io.TextIOWrapper]:
    """The same as text, with its line ends as they are."""
    with opened_utf8(name, open_, encoding) as file:
        yield io.TextIOWrapper(file, "utf-8", newline="")


def _check_named(names: Sequence[str], name: str, hints: Hints, wanted: pa.Schema | None) -> None:
    """Refuse a type for a column that is neither among `names`, as the file has them, nor in the table."""
    known = [*names, *([] if wanted is None else wanted.names)]
    for column in hints.types_by_name():
        if column not in known:
            option = "--text" if column in hints.texts else "--type"
            raise UsageError(f"{name}: {option} {column!r}: there is no such column{nearest(column, known)}")


# -- text --------------------------------------------------------------------------------------------------------------


class _Delimited:
    def __init__(self, name: str, open_: Open, hints: Hints, layout: Layout, *, escaped: bool) -> None:
        self._name = name
        self._open = open_
        self._hints = hints
        self._layout = layout
        self._escaped = escaped
        self._wanted: pa.Schema | None = None

    def rows(self, wanted: pa.Schema | None) -> Rows:
        names = self._layout.names
        types = self._hints.types_by_name()
        if wanted is not None:
            types |= {field.name: field.type for field in wanted}
            self._wanted = wanted
        columns = self._look({name for name, type_ in types.items() if is_text(type_)})
        for name, column in zip(names, columns, strict=True):
            if name in types and column.outlier is not None and is_one_of(types[name], column.outlier[1]):
                column.forgive()
        likely = "point" if self._layout.delimiter == "," else None
        try:
            spellings = decide(columns, self._hints.decimal, self._hints.dates, likely)
        except Contrary as slip:
            raise _not_written_so(self._where(slip.row, names[slip.column]), slip.value, slip.how) from None
        except Outlier as slip:
            raise UsageError(
                f"{self._where(slip.row, names[slip.column])}: {slip.value!r} is neither number nor date, as the others are: correct or "
                f"remove it, say --null {slip.value!r} if it means that there is no value, or --text {names[slip.column]!r} if all are text"
            ) from None
        except Undecided as question:
            where = self._where(question.row, names[question.column])
            ways = " or ".join(f"{question.option} {way}" for way in question.ways)
            raise UsageError(f"{where}: {question.value!r} can be read in two ways: say {ways}") from None
        spellings = [
            Spelling(self._hints.spelling_of(types[name]) if each == TEXT else each.how, types[name])
            if name in types
            else each
            for name, each in zip(names, spellings, strict=True)
        ]
        fields = [pa.field(name, spelling.type) for name, spelling in zip(names, spellings, strict=True)]
        # Rows that end with a delimiter seem to have one more column.
        kept = [
            field.name
            for field, column in zip(fields, columns, strict=True)
            if column.seen or field.name not in self._layout.unnamed
        ]
        schema = pa.schema(fields)
        return Rows(
            pa.schema([schema.field(name) for name in kept]),
            lambda: (batch.select(kept) for batch in self._typed(spellings, schema)),
            self._where,
            tuple(name for name, column in zip(names, columns, strict=True) if not column.seen and name not in types),
        )

    def _look(self, texts: Set[str]) -> list[Column]:
        """What is in the columns, of which those of `texts` need not be looked at."""
        names = self._layout.names
        columns = [Column() for _ in names]
        row = 0
        # `check_rows` can object to quotes only between tabs, or where a cell has a line break.
        suspect = self._layout.delimiter == "\t" or may_have(pa.array(names), "\r\n")
        try:
            for batch in self._cells():
                for name, column, values in zip(names, columns, batch.columns, strict=True):
                    suspect = suspect or may_have(values, "\r\n")
                    if name not in texts:
                        column.look(values, row)
                row += batch.num_rows
        except UsageError:
            # All else that is wrong may only follow from a row without an end, or from a quote.
            self._check_rows()
            raise
        if suspect and self._layout.quote:
            self._check_rows()
        return columns

    def _check_rows(self) -> None:
        with self._text() as text:
            check_rows(text, self._name, self._layout)

    def _cells(self) -> Iterator[pa.RecordBatch]:
        with self._utf8() as text:
            nulls = [check_utf8("--null", each) for each in self._hints.nulls]
            try:
                for batch in read_cells(text, self._name, self._layout):
                    yield _without(batch, nulls)
            except RaggedRow as row:
                width, delimiter = len(self._layout.names), self._layout.delimiter
                raise UsageError(
                    f"{self._name}, line {self._line(lambda number, cells: cells != width)}: {row.cells} cells instead of {width}: "
                    f"{row.text[:SHOWN_CHARS]!r}: a cell with {delimiter!r} in it must stand in quotes; --delimiter says what parts cells"
                ) from None

    def _typed(self, spellings: list[Spelling], schema: pa.Schema) -> Iterator[pa.RecordBatch]:
        row = 0
        for batch in self._cells():
            columns = [
                self._column(values, spelling, field, row)
                for values, spelling, field in zip(batch.columns, spellings, schema, strict=True)
            ]
            row += batch.num_rows
            yield pa.RecordBatch.from_arrays(columns, schema=schema)

    def _column(self, texts: pa.Array, spelling: Spelling, field: pa.Field, row: int) -> pa.Array:
        def convert(texts: pa.Array) -> pa.Array:
            if pt.is_nested(field.type) or pt.is_interval(field.type):
                return as_array(parsed(texts), field.type)
            if is_text(field.type) and not self._hints.plain:
                # What a spreadsheet would have taken for a formula was marked as text.
                texts = pc.replace_substring_regex(texts, MARKED, r"\1")
            return values_of(texts, spelling)

        try:
            return converted(texts, convert)
        except WrongValue as wrong:
            where, value = self._where(row + wrong.place, field.name), texts[wrong.place].as_py()
            raise _no_such_value(where, value, field, self._wanted, spelling.how) from None

    def _where(self, row: int, column: str) -> str:
        return f"{self._name}, line {self._line(lambda number, _: number == row)}, column {column!r}"

    def _line(self, is_it: Callable[[int, int], bool]) -> int:
        """The line on which the first row ends of which `is_it` says so, given its number and that of its cells."""
        with self._text() as text:
            rows = numbered_rows(text, self._layout)
            return next((line for number, (line, cells) in enumerate(rows) if is_it(number, cells)), 0)

    @contextlib.contextmanager
    def _utf8(self) -> Iterator[io.BufferedReader]:
        with opened_utf8(self._name, self._open, self._hints.encoding) as whole:
            layout, text = self._layout, with_bounded_lines(whole, self._name)
            doubled_ = with_doubled(text, layout.quote) if self._escaped else text
            yield (
                with_tight_quotes(doubled_, layout.delimiter, layout.quote)
                if layout.padded and layout.quote
                else doubled_
            )

    @contextlib.contextmanager
    def _text(self) -> Iterator[io.TextIOWrapper]:
        with self._utf8() as text:
            yield io.TextIOWrapper(text, "utf-8", newline="")


def _without(batch: pa.RecordBatch, nulls: Sequence[str]) -> pa.RecordBatch:
    """`batch` without these values in its columns of text."""
    if not nulls:
        return batch
    texts = pa.array([each.encode(errors="surrogateescape") for each in nulls], pa.large_binary())

    def without(column: pa.Array) -> pa.Array:
        if pt.is_dictionary(column.type) and is_text(column.type.value_type):
            indices = pc.if_else(without(column.dictionary).is_valid().take(column.indices), column.indices, None)
            return pa.DictionaryArray.from_arrays(indices, column.dictionary, ordered=column.type.ordered)
        if not is_text(column.type):
            return column
        plain = column.cast(pa.large_string())
        return pc.if_else(pc.is_in(plain.cast(texts.type), texts), None, plain).cast(column.type)

    return pa.RecordBatch.from_arrays([*map(without, batch.columns)], schema=batch.schema)


def _json(name: str, open_: Open, hints: Hints, wanted: pa.Schema | None) -> Rows:
    known = hints.types_by_name() | ({} if wanted is None else {field.name: field.type for field in wanted})
    found = JsonRows(name, lambda: opened_text(name, open_, hints.encoding), known, hints.nulls)
    _check_named(found.names, name, hints, wanted)
    # An object may leave out what it has no value for, and so may all.
    schema = pa.schema(
        [*(wanted or ()), *(field for field in found.schema if field.name not in (wanted or pa.schema([])).names)]
    )

    def complain(row: int, field: pa.Field, value: object) -> UsageError:
        how = hints.spelling_of(field.type)
        return _no_such_value(found.where(row, field.name), as_text(value), field, wanted, how)

    untyped = tuple(field.name for field in schema if pt.is_null(field.type))
    return Rows(
        schema, lambda: found.batches(schema, complain, hints.defaults, hints.spelling_of), found.where, untyped
    )


def _not_written_so(where: str, value: str, how: str) -> UsageError:
    written = {"dmy": "the day first", "mdy": "the month first"}.get(how, f"a decimal {how}")
    option = "--dates" if how in ("dmy", "mdy") else "--decimal"
    return UsageError(
        f"{where}: {value!r:.200} is not written with {written}, as the others are: correct it, or say another {option}"
    )


def _no_such_value(where: str, value: str, field: pa.Field, wanted: pa.Schema | None, how: str) -> UsageError:
    if how in ("point", "comma") and is_one_of(field.type, value):
        return _not_written_so(where, value, how)
    advice = what_to_do(value, field, of_table=wanted is not None and field.name in wanted.names)
    return UsageError(f"{where}: {value!r:.200} is no {field.type}: {advice}")


def _by_row(name: str) -> Callable[[int, str], str]:
    return lambda row, column: f"{name}, row {row + 1}, column {column!r}"


# -- what has types of its own -----------------------------------------------------------------------------------------


def _as_said(rows: Rows, name: str, hints: Hints, wanted: pa.Schema | None) -> Rows:
    """`rows` without the texts that mean no value, and with the types that the user says, where no table has others."""
    _check_named(rows.schema.names, name, hints, wanted)
    check_distinct(rows.schema.names, name)
    types = {each: type_ for each, type_ in hints.types_by_name().items() if wanted is None or each not in wanted.names}
    untyped = tuple(field.name for field in rows.schema if pt.is_null(field.type) and field.name not in types)
    schema = pa.schema([field.with_type(types.get(field.name, field.type)) for field in rows.schema])
    if schema == rows.schema and not hints.nulls:
        return dataclasses.replace(rows, untyped=untyped)

    def convert(column: pa.Array, field: pa.Field) -> pa.Array:
        if isinstance(column.type, pa.BaseExtensionType) and column.type != field.type:
            column = stored(column, as_text=is_text(field.type))
        try:
            return column if column.type == field.type else _checked_cast(column, field.type)
        except pa.ArrowException as error:
            raise UsageError(
                f"{name}: column {field.name!r} is {column.type}, and cannot be {field.type}: {error}: "
                "say a --type that holds its values, or none"
            ) from None

    def batches() -> Iterator[pa.RecordBatch]:
        for batch in rows.batches():
            yield pa.RecordBatch.from_arrays(
                list(map(convert, _without(batch, hints.nulls).columns, schema, strict=True)), schema=schema
            )

    return Rows(schema, batches, rows.where, untyped)


def _checked_cast(column: pa.Array, wanted: pa.DataType) -> pa.Array:
    """As Arrow's cast, but a number stays what it is, or becomes the nearest float. A float becomes the nearest decimal."""
    if not is_number(wanted):
        return column.cast(wanted)
    column = column.dictionary_decode() if pt.is_dictionary(column.type) else column
    found = cast(column, wanted)
    if not is_number(column.type) or (pt.is_floating(column.type) and not pt.is_floating(wanted)):
        return found
    before, after = (each.drop_null().cast(pa.float64(), safe=False).to_numpy() for each in (column, found))
    # Arrow notices lost places, but makes floats infinite, and lets decimals wrap around.
    wrong = np.isinf(after) != np.isinf(before) if pt.is_floating(wanted) else ~np.isclose(after, before, atol=0)
    if wrong.any():
        raise pa.ArrowInvalid("a value has more digits or places than that holds")
    return found


@contextlib.contextmanager
def _reading(name: str, what: str, open_: Open) -> Iterator[IO[bytes]]:
    try:
        with open_() as file:
            yield file
    except (OSError, pa.ArrowException) as error:
        raise UsageError(f"{name}: cannot be read as {what}: {error}") from None


def _parquet(name: str, open_: Open) -> Rows:
    import pyarrow.parquet

    def batches() -> Iterator[pa.RecordBatch]:
        with _reading(name, "Parquet", open_) as file:
            yield from pyarrow.parquet.ParquetFile(file).iter_batches()

    with _reading(name, "Parquet", open_) as file:
        return Rows(pyarrow.parquet.ParquetFile(file).schema_arrow, batches, _by_row(name))


def _batches_of(file: IO[bytes]) -> Iterator[pa.RecordBatch]:
    returned, reader = threading.Event(), None
    try:
        reader = pa.ipc.open_file(Lent(file, returned))
        for number in range(reader.num_record_batches):
            yield reader.get_batch(number)
    finally:
        reader = None
        returned.wait(RETURN_S)


def _arrow(name: str, open_: Open, is_file: bool) -> Rows:
    def batches() -> Iterator[pa.RecordBatch]:
        with _reading(name, "Arrow", open_) as file:
            if is_file:
                yield from _batches_of(file)
            else:
                yield from pa.ipc.open_stream(file)

    with _reading(name, "Arrow", open_) as file:
        return Rows((pa.ipc.open_file if is_file else pa.ipc.open_stream)(file).schema, batches, _by_row(name))
