"""Cells of text: which character parts them, where the header is, and the rows below it."""

from __future__ import annotations

import csv
import io
import itertools
import re
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from marble.commands.reading.encoding import CHUNK_BYTES, Blocks
from marble.commands.reading.lending import RETURN_S, Lent
from marble.errors import UsageError

SAMPLE_BYTES: Final = 256 << 10
"""Of the beginning, by which the delimiter is found."""

DELIMITERS: Final = (",", ";", "\t", "|")

QUOTE: Final = '"'

BLOCK_BYTES: Final = 8 << 20
"""What pyarrow parses at a time, and so the longest row that is sure to be read. None of more than twice as much is."""

PADDED_SHARE: Final = 0.7
"""Of the cells: so many begin with a space where one follows each delimiter."""

CELL_CHARS_MAX: Final = 1 << 24

SHOWN_CHARS: Final = 100
"""How much of a row an error quotes."""


@dataclass(frozen=True, slots=True)
class Layout:
    """Where the cells are.

    Attributes
    ----------
    delimiter
        Between two cells.
    names
        Of the columns.
    lines
        Lines up to the first row below the header.
    padded
        Whether a space follows each delimiter.
    unnamed
        Columns without a name in the header, which are none if they are empty: rows may end with a delimiter.
    quote
        What encloses text with delimiters or line breaks in it; empty if nothing does.
    """

    delimiter: str
    names: tuple[str, ...]
    lines: int
    padded: bool = False
    unnamed: frozenset[str] = frozenset()
    quote: str = QUOTE


class RaggedRow(Exception):
    """A row has more or fewer cells than the header."""

    def __init__(self, cells: int, text: str) -> None:
        super().__init__(cells, text)
        self.cells = cells
        self.text = text


def row_too_long(name: str, line: int) -> UsageError:
    """The error for a row that begins on `line`."""
    return UsageError(
        f"{name}, line {line}: this row is longer than {BLOCK_BYTES >> 20} MiB, the limit for CSV. If a quote in it is not closed, "
        "close it, or say --quote '' if quotes are only text; otherwise shorten the row, or load it from Parquet"
    )


def with_bounded_lines(file: io.BufferedReader, name: str) -> io.BufferedReader:
    """A file of UTF-8 that raises UsageError at a line that pyarrow cannot read, before any reader holds all of that line."""

    def blocks() -> Iterator[bytes]:
        line, length, last = 1, 0, b""
        while block := file.read(CHUNK_BYTES):
            end = max(block.rfind(b"\n"), block.rfind(b"\r")) + 1
            length = len(block) - end + (0 if end else length)
            line += _line_breaks(last + block) - _line_breaks(last)
            if length > 2 * BLOCK_BYTES:
                raise row_too_long(name, line)
            last = block[-1:]
            yield block

    return io.BufferedReader(Blocks(blocks()), CHUNK_BYTES)


def _line_breaks(data: bytes) -> int:
    return data.count(b"\n") + (data.count(b"\r") - data.count(b"\r\n") if b"\r" in data else 0)


def check_rows(text: io.TextIOBase, name: str, layout: Layout) -> None:
    """Raise UsageError for the first row that is too long, or whose quotes pyarrow would silently misread.

    pyarrow lets an open quote swallow the rows below, and drops the quotes of ``"Big" Ben``. The second is what spreadsheets do,
    and is refused only between tabs, where cells are seldom quoted. Reading stops within `BLOCK_BYTES` of the row's start.
    """
    first, nbytes = 1, 0
    row: list[str] = []

    def bounded() -> Iterator[str]:
        nonlocal nbytes
        for line in itertools.chain(text, ["\n"]):  # The extra line makes an open quote in the last row span lines too.
            nbytes += len(line.encode())
            if nbytes > BLOCK_BYTES:
                raise row_too_long(name, first)
            row.append(line)
            yield line

    lines = bounded()
    for line in lines:
        if layout.quote and layout.quote in line:
            next(csv.reader(itertools.chain([line], lines), delimiter=layout.delimiter, quotechar=layout.quote))
            if len(row) > 1 or (layout.delimiter == "\t" and first > layout.lines):
                _check_quotes(row, f"{name}, line {first}", layout)
        first, nbytes = first + len(row), 0
        row.clear()


def _check_quotes(lines: Sequence[str], where: str, layout: Layout) -> None:
    """Raise UsageError unless each quoted cell of the row in `lines` ends with its quote, apart from spaces."""
    row = "".join(lines)
    if f"{layout.quote} " in row or (layout.delimiter != "\t" and f"{layout.quote}\t" in row):
        row = re.sub(rf"(?<={re.escape(layout.quote)})[ \t]+(?=[{re.escape(layout.delimiter)}\r\n])", "", row)
    try:
        next(csv.reader([row], delimiter=layout.delimiter, quotechar=layout.quote, strict=True))
    except csv.Error:
        fault = (
            "a cell begins with a quote that ends before the cell does"
            if len(lines) == 1
            else f"a quote in the row {lines[0].rstrip()[:SHOWN_CHARS]!r} is not closed at the end of its cell"
        )
        raise UsageError(
            f"{where}: {fault}: enclose the whole cell and double the quotes within it, or say --quote '' if quotes are only text "
            "in this file"
        ) from None


def find_layout(start: bytes, name: str, delimiter: str | None, quote: str = QUOTE, *, whole: bool) -> Layout:
    """The layout of a file that begins so. `whole`: nothing follows."""
    text = start.decode("utf-8", "ignore")
    if not whole:
        # The last line may have been cut.
        text = text[: max(text.rfind("\n"), text.rfind("\r")) + 1] or text
    first = text.partition("\n")[0].strip().strip('"')
    if len(first) == 5 and first.lower().startswith("sep="):
        # Excel's own way to say it.
        delimiter = first[4]
    if delimiter and not delimiter.isascii():
        raise UsageError(f"{name}: only an ASCII character can part cells: replace {delimiter!r} in the file by one")
    choices = (delimiter,) if delimiter else DELIMITERS
    delimiter = max(choices, key=lambda each: _fit(text, each, quote)) if len(choices) > 1 else choices[0]
    padded = _is_padded(text, delimiter, quote)
    rows = list(_rows(text, delimiter, quote, padded))
    width = _width(rows)
    if width == 0:
        raise UsageError(f"{name}: there is no row in it")
    lines = list(io.StringIO(text, newline=""))
    for place, (line, row) in enumerate(rows):
        title = width > 1 and not any(cell.strip() for cell in row[1:])
        cells = [cell.strip() for cell in row]
        below = [each for _, each in rows[place + 1 :] if len(each) == width]
        if len(row) == width + 1 and not cells[-1]:
            cells.pop()
        elif len(row) == width - 1 and below and len(rows[place + 1][1]) == width:
            quoted = bool(quote) and lines[line].lstrip().startswith(quote)
            cells = _completed(cells, below, f"{name}, line {line}", quoted=quoted, commas=delimiter == ",")
        # A title stands alone in its row, or in the first of cells that are empty otherwise.
        if len(cells) != width or (title and len(row) == width) or _is_above_header(cells, rows[place + 1 : place + 2]):
            continue
        names = _names(cells, f"{name}, line {line}")
        unnamed = frozenset(found for found, cell in zip(names, cells, strict=True) if not cell)
        return Layout(delimiter, names, line, padded, unnamed, quote)
    raise UsageError(f"{name}: there is no header: the first row that counts must name the columns")


def _is_padded(text: str, delimiter: str, quote: str) -> bool:
    """Whether a space follows delimiters. That of a text in quotes is its own, and rows above the header may have none."""
    if mark := re.escape(quote):
        text = re.sub(rf"{mark}[^{mark}]*(?:{mark}|\Z)", quote, text)  # The last one may have been cut.
    count = len(re.findall(rf"{re.escape(delimiter)}[^{re.escape(delimiter)}\r\n]", text))
    return delimiter != " " and 0 < PADDED_SHARE * count <= text.count(f"{delimiter} ")


def _completed(cells: list[str], below: Sequence[list[str]], where: str, *, quoted: bool, commas: bool) -> list[str]:
    """The names in `cells`, one less than the rows `below` have cells, with an empty one; or `cells`, if it is a title.

    `quoted`: the rows begin with a text in quotes, as those of R do, which have names. `commas`: these part the cells.
    """
    if not all(cells) or any(map(_is_written_number, cells)):
        return cells
    if not any(row[-1].strip() for row in below):
        return [*cells, ""]
    first = [row[0].strip() for row in below]
    if any(first == [str(number) for number in range(start, start + len(first))] for start in (0, 1)) and (
        quoted or len(cells) == 1 or not (commas and _may_be_cut_numbers(below))
    ):
        return ["", *cells]
    values = [cell for cell in below[0] if _is_written_number(cell) and not re.fullmatch(r"(?:19|20)\d\d", cell)]
    if len(cells) == 1 or not values:
        return cells
    if quoted and len(set(first)) == len(first):
        return ["", *cells]
    raise UsageError(
        f"{where}: the header has {len(cells)} names, and the rows below have {len(below[0])} cells: name each column, and put quotes "
        f"around a cell that has a delimiter in it"
    )


def _may_be_cut_numbers(rows: Sequence[list[str]]) -> bool:
    """Whether two columns behind the first may be one of numbers with a decimal comma."""
    columns = [*zip(*rows, strict=True)][1:]
    return any(
        all(cell.strip().lstrip("+-").isdigit() for cell in whole) and all(map(str.isdigit, fraction))
        for whole, fraction in itertools.pairwise(columns)
    )


def _is_written_number(cell: str) -> bool:
    return cell.strip().lstrip("+-").replace(".", "", 1).replace(",", "", 1).isdigit()


def _is_above_header(cells: Sequence[str], following: Sequence[tuple[int, list[str]]]) -> bool:
    """Whether `cells` only group the columns that the next row names."""
    below = [cell.strip() for cell in following[0][1]] if following else []
    named = len(below) == len(cells) and all(cell and not any(letter.isdigit() for letter in cell) for cell in below)
    return named and cells.count("") >= 2


def check_distinct(names: Sequence[str], where: str) -> None:
    """Raise UsageError if two columns have one name."""
    twice = [name for name, count in Counter(names).items() if count > 1]
    if twice:
        raise UsageError(f"{where}: more than one column is called {twice[0]!r}: rename one")


def _names(cells: Sequence[str], where: str) -> tuple[str, ...]:
    names = tuple(cell or f"column_{number}" for number, cell in enumerate(cells, start=1))
    check_distinct(names, where)
    if all(map(_is_written_number, cells)):
        raise UsageError(f"{where}: these are numbers, and no names of columns: put a header above the first row")
    return names


def numbered_rows(text: io.TextIOBase, layout: Layout) -> Iterator[tuple[int, int]]:
    """For each row below the header the number of its last line, and of its cells."""
    return (
        (line, len(row))
        for line, row in _rows(text, layout.delimiter, layout.quote, layout.padded)
        if line > layout.lines
    )


def _rows(text: str | io.TextIOBase, delimiter: str, quote: str, padded: bool) -> Iterator[tuple[int, list[str]]]:
    """Rows that are not blank, each with the number of its last line."""
    csv.field_size_limit(CELL_CHARS_MAX)
    lines = io.StringIO(text, newline="") if isinstance(text, str) else text
    reader = csv.reader(
        lines,
        delimiter=delimiter,
        quotechar=quote or None,
        quoting=csv.QUOTE_MINIMAL if quote else csv.QUOTE_NONE,
        skipinitialspace=padded,
    )
    try:
        for row in reader:
            if any(cell.strip() for cell in row):
                yield reader.line_num, row
    except csv.Error:
        return


def _width(rows: Sequence[tuple[int, list[str]]]) -> int:
    """How many cells most rows have."""
    counts = Counter(len(row) for _, row in rows)
    return max(counts, key=lambda width: (counts[width], width), default=0)


def _fit(text: str, delimiter: str, quote: str) -> tuple[float, int]:
    """How well `delimiter` makes a table: how many rows are alike, then how many columns there are."""
    rows = list(_rows(text, delimiter, quote, _is_padded(text, delimiter, quote)))
    width = _width(rows)
    if width < 2:
        return 0.0, width
    return sum(len(row) == width for _, row in rows) / len(rows), width


def read_cells(file: io.BufferedReader, name: str, layout: Layout) -> Iterator[pa.RecordBatch]:
    """The rows below the header, all as text. An empty cell is null, ``""`` is empty text, and rows of empty cells are left out.

    Raises RaggedRow, and UsageError for what is no table at all.
    """
    wrong: list[RaggedRow] = []

    def refuse(row: pyarrow.csv.InvalidRow) -> str:
        if not row.text.strip():
            return "skip"
        wrong.append(RaggedRow(row.actual_columns, row.text))
        return "error"

    names = list(layout.names)
    returned, reader = threading.Event(), None
    try:
        reader = pyarrow.csv.open_csv(
            pa.PythonFile(Lent(file, returned), "r"),
            pyarrow.csv.ReadOptions(
                use_threads=False, block_size=BLOCK_BYTES, skip_rows=layout.lines, column_names=names
            ),
            pyarrow.csv.ParseOptions(
                delimiter=layout.delimiter,
                quote_char=layout.quote or False,
                newlines_in_values=bool(layout.quote),
                invalid_row_handler=refuse,
            ),
            pyarrow.csv.ConvertOptions(
                column_types=dict.fromkeys(names, pa.string()),
                null_values=[""],
                strings_can_be_null=True,
                quoted_strings_can_be_null=False,
            ),
        )
        for batch in reader:
            if layout.padded:
                batch = pa.RecordBatch.from_arrays(
                    [pc.utf8_ltrim(column, " ") for column in batch.columns], names=names
                )
            yield _without_blank(batch)
    except pa.ArrowInvalid as error:
        if "Empty CSV" in str(error):
            return
        if wrong:
            raise wrong[0] from None
        raise UsageError(f"{name}: {error}") from None
    finally:
        reader = None
        returned.wait(RETURN_S)


def _without_blank(batch: pa.RecordBatch) -> pa.RecordBatch:
    # A spreadsheet ends with many of these.
    if not batch.num_rows or min(column.null_count for column in batch.columns) == 0:
        return batch
    some = batch.column(0).is_valid()
    for column in batch.columns[1:]:
        some = pc.or_(some, column.is_valid())
    return batch.filter(some)
