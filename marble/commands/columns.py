"""Tables as lines of plain text, laid out by `rich`: one line for each row, without borders, colours or wrapping."""

from __future__ import annotations

import io
import shutil
import sys
import unicodedata
from collections.abc import Iterator, Sequence
from typing import Final

lazy from rich.console import Console
lazy from rich.rule import Rule
lazy from rich.table import Table
lazy from rich.text import Text

CELL_WIDTH_MAX: Final = 60
"""Terminal cells of a stored value that are shown."""

_UNLIMITED: Final = 1 << 30


def in_columns(rows: Sequence[Sequence[str]], numbers: Sequence[bool] | None = None) -> Iterator[str]:
    """A line for each of `rows`, with whole cells. Columns flagged in `numbers` are aligned to the right."""
    return _rendered(rows, numbers)


def as_lines(heads: Sequence[str], rows: Sequence[Sequence[str]], numbers: Sequence[bool]) -> Iterator[str]:
    """`rows` below underlined `heads`. Long cells are shortened, and so are lines that are wider than the terminal."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else _UNLIMITED
    return _rendered([heads, *rows], numbers, underline=True, cell_width=CELL_WIDTH_MAX, line_width=width)


def _rendered(
    rows: Sequence[Sequence[str]],
    numbers: Sequence[bool] | None,
    *,
    underline: bool = False,
    cell_width: int | None = None,
    line_width: int = _UNLIMITED,
) -> Iterator[str]:
    table = Table.grid(padding=(0, 2))
    for column in range(len(rows[0])):
        table.add_column(justify="right" if numbers and numbers[column] else "left", no_wrap=True, max_width=cell_width)
    for number, row in enumerate(rows):
        table.add_row(*(Text(_escaped(cell)) for cell in row))  # As Text, no cell is read as markup.
        if underline and number == 0:
            table.add_row(*(Rule() for _ in row))
    # Given the terminal's width, rich would shorten every column, numbers too.
    console = Console(file=io.StringIO(), width=_UNLIMITED, height=1)
    for segments in console.render_lines(table, pad=False):
        line = Text("".join(segment.text for segment in segments).rstrip())
        line.truncate(line_width, overflow="ellipsis")
        yield line.plain


def _escaped(value: str) -> str:
    """`value` with escapes for whatever could move the cursor, colour the terminal or begin a line."""
    return "".join(
        letter.encode("unicode_escape").decode()
        if unicodedata.category(letter).startswith(("C", "Zl", "Zp"))
        else letter
        for letter in value
    )
