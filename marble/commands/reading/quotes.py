"""Quotes that are opened and not closed, and take the rows below into a text.

A cell that begins with a quote goes on, over line breaks too, up to the next quote that is not doubled, which may be that of another
cell. So a text with line breaks counts as closed only if a delimiter or the end of the line follows its last quote.
"""

from __future__ import annotations

import csv
import io
import itertools
import re
from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa

from marble.commands.reading.letters import may_have

SHOWN_CHARS: Final = 40


def has_line_break(texts: pa.Array) -> bool:
    """Whether some text may have one, as each has that took in the end of its line."""
    return may_have(texts, "\n\r")


def early_quote(text: io.TextIOBase, delimiter: str, quote: str, above: int) -> int | None:
    """The line, from 1, of the first cell below the lines `above` that goes on behind its closing quote, if there is one."""
    number, spaced = 0, re.compile(rf"(?<={re.escape(quote)}) +(?={re.escape(delimiter)}|\r|$)")

    def counted() -> Iterator[str]:
        nonlocal number
        for number, line in enumerate(text, start=1):
            if number > above:
                yield spaced.sub("", line) if f"{quote} " in line else line

    lines = counted()
    try:
        for line in lines:
            if quote in line:
                next(csv.reader(itertools.chain([line], lines), delimiter=delimiter, quotechar=quote, strict=True))
    except csv.Error:
        return number
    return None


def open_quote(text: io.TextIOBase, delimiter: str, quote: str) -> tuple[int, str] | None:
    """The line, from 1, of the first quote that opens a cell and is not closed, and how that cell begins; None if there is none.

    `text` must leave line ends as they are.
    """
    lines: list[str] = []

    def kept() -> Iterator[str]:
        for line in text:
            lines.append(line)
            yield line

    reader = csv.reader(kept(), delimiter=delimiter, quotechar=quote)
    before = 0
    last: list[str] = []
    try:
        for _ in reader:
            # A row of one line can only be the last one if its quote is open.
            if len(lines) > 1 and (found := _open_in(lines, delimiter, quote)):
                return before + found[0], found[1]
            before += len(lines)
            last = lines[:]
            lines.clear()
    except csv.Error:
        # A cell is longer than any should be.
        last, before = lines, before + len(lines)
    found = _open_in(last, delimiter, quote)
    return found and (before - len(last) + found[0], found[1])


def _open_in(lines: Sequence[str], delimiter: str, quote: str) -> tuple[int, str] | None:
    """The same for the `lines` of one row."""
    row = "".join(lines)
    mark, end = re.escape(quote), rf"(?:{re.escape(delimiter)}|\r\n?|\n|\Z)"
    quoted = re.compile(rf"{mark}((?:[^{mark}]++|{mark}{mark})*+)(?:({mark})(?:[ \t]*{end})?+)?+")
    plain = re.compile(rf"[^{re.escape(delimiter)}\r\n]*+{end}")
    place = 0
    while place < len(row):
        cell = quoted.match(row, place)
        if cell is not None and (
            cell[2] is None or (cell.end() == cell.end(2) < len(row) and re.search("[\r\n]", cell[1]))
        ):
            for number, line in enumerate(lines, start=1):
                if place < len(line):
                    return number, line[place:].rstrip()[:SHOWN_CHARS]
                place -= len(line)
        if cell is not None and cell.end() > cell.end(2):
            place = cell.end()
            continue
        # Within one line a quote may end before its cell does.
        rest = plain.match(row, place if cell is None else cell.end())
        assert rest is not None
        place = rest.end()
    return None
