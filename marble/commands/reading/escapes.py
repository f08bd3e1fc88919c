"""Quotes as pyarrow reads them: doubled within a text, where Spark marks them by a backslash, and right behind the delimiter.

A backslash may as well be the end of a text, as of a directory's path. So a file has such marks only if what follows the quote could not
follow the end of a text, and if it makes no sense without them: in ``"a\\"",b"`` a backslash, a quote and a comma are text.
"""

from __future__ import annotations

import contextlib
import io
import re
from collections.abc import Callable, Iterator
from typing import Final

from marble.commands.reading.encoding import Blocks

BLOCK_CHARS: Final = 1 << 20

OPEN_CHARS_MAX: Final = 1 << 24
"""A quote that is open for so long is not closed, which the reader will say."""

_ENDS: Final = r"[,;\t|\r\n]"
"""What follows a cell."""

_BETWEEN: Final = re.compile(rf"|(?={_ENDS}).*{_ENDS} ?", re.DOTALL)
"""What may stand between a quote that closes and one that opens."""


def has_escaped_quotes(open_: Callable[[], contextlib.AbstractContextManager[io.TextIOBase]], quote: str) -> bool:
    """Whether a backslash marks quotes in the text that `open_` opens."""
    with open_() as text:
        if not quote or not _seems_escaped(text, quote):
            return False
    with open_() as text:
        return not _is_well_formed(text, quote)


def _is_well_formed(text: io.TextIOBase, quote: str) -> bool:
    """Whether each quote of `text` begins or ends a cell, or is doubled within one."""
    inside, rest = 0, "\n"
    while block := text.read(BLOCK_CHARS):
        *parts, rest = (rest + block).split(quote)
        if not all(map(_BETWEEN.fullmatch, {*parts[inside::2]})):
            return False
        inside = (inside + len(parts)) % 2
        rest = rest[:1] + rest[1:][-2:]
    return not inside and _BETWEEN.fullmatch(rest + "\n") is not None


def _seems_escaped(text: io.TextIOBase, quote: str) -> bool:
    mark = re.escape(quote)
    quoted = rf"(?:\A|{_ENDS} ?){mark}(?:[^{mark}]|{mark}{mark})*?"
    evidence = re.compile(rf"{quoted}\\(?:{mark}(?!{_ENDS}|\Z|{mark})|{mark}{mark}(?={_ENDS}|\Z))")
    before = ""
    while block := text.read(BLOCK_CHARS):
        # A line that is cut in two is seen with the next block.
        whole = before + block
        if f"\\{quote}" in whole and evidence.search(whole):
            return True
        before = whole[whole.rfind("\n") + 1 :][-BLOCK_CHARS:]
    return False


def doubled(text: str, quote: str) -> str:
    """`text` with each quote doubled that a backslash marks. Two backslashes before a quote are one, which marks nothing."""

    def respelled(found: re.Match[str]) -> str:
        count = len(found[1])
        return "\\" * (count // 2) + quote * (1 + count % 2)

    return re.sub(rf"(?<!\\)(\\++){re.escape(quote)}", respelled, text)


def with_doubled(file: io.BufferedReader, quote: str) -> io.BufferedReader:
    """The same for a file of UTF-8."""

    def blocks() -> Iterator[bytes]:
        text = io.TextIOWrapper(file, "utf-8", newline="")
        before = ""
        while block := text.read(BLOCK_CHARS):
            whole = before + block
            # Backslashes at the end may mark what comes next.
            end = len(whole.rstrip("\\"))
            before = whole[end:]
            yield doubled(whole[:end], quote).encode()
        yield before.encode()

    return io.BufferedReader(Blocks(iter(filter(None, blocks()))), BLOCK_CHARS)


def with_tight_quotes(file: io.BufferedReader, delimiter: str, quote: str) -> io.BufferedReader:
    """A file of UTF-8 without the spaces between a delimiter and a quote that opens a cell."""
    end, mark = re.escape(delimiter), re.escape(quote)
    ditto = rf" +{mark}(?:{end}[^{mark}\r\n]*+)?[\r\n]"  # A cell of its own, and the last quote of its line.
    cell = re.compile(rf"(?:(?<={end})(?!{ditto}) *+|(?<![^\r\n]))({mark}(?:[^{mark}]++|{mark}{mark})*+({mark})?)")

    def blocks() -> Iterator[bytes]:
        text = io.TextIOWrapper(file, "utf-8", newline="")
        before = ""
        while block := "".join(text.readlines(max(BLOCK_CHARS, len(before)))):
            *done, before = _tightened(cell, before + block)
            yield "".join(done).encode()
            if len(before) > OPEN_CHARS_MAX:
                yield before.encode()
                before = ""
        yield before.encode()

    return io.BufferedReader(Blocks(iter(filter(None, blocks()))), BLOCK_CHARS)


def _tightened(cell: re.Pattern[str], text: str) -> Iterator[str]:
    """The parts of `text` without those spaces. The last one is a cell whose quote is not closed yet, or empty."""
    place = 0
    for found in cell.finditer(text):
        yield from (text[place : found.start()], found[1])
        if found[2] is None:
            return
        place = found.end()
    yield from (text[place:], "")
