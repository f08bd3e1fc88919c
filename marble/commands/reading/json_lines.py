"""JSON as rows: one object a line, or all in one list, which may go on over lines.

Rule 1: a file is read twice, as one of text: a type holds for all of a column. Rule 2: of a file of any size no more than some blocks are
in memory.
"""

from __future__ import annotations

import contextlib
import io
import json
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, Final

import pyarrow as pa

from marble.commands.reading.converting import WrongValue, converted, respelled
from marble.commands.reading.json_types import MixedKinds, Values
from marble.commands.reading.json_values import DECODER, as_array, as_text
from marble.database.arguments import with_default
from marble.errors import UsageError
from marble.model.schema import NESTING_LEVELS_MAX

OpenText = Callable[[], contextlib.AbstractContextManager[io.TextIOWrapper]]

BLOCK_CHARS: Final = 1 << 20

OBJECT_CHARS_MAX: Final = 1 << 25
"""Of one row: twice the default `max_entry_size`, since bytes are written as hex digits."""

TOKEN_CHARS_MAX: Final = 32
"""An error this close to the end of a block may come from a word or an escape that the block has cut."""

TITLE_LINES_MAX: Final = 10
"""JSON below more lines than this, comments not counted, is taken for a part of a CSV file."""

_OBJECT_LINE: Final = re.compile(r"(?m)^[ \t]*(?:\[\s*)?(?=\{)")
_BEHIND_OBJECT: Final = re.compile(r"[ \t]*(?:\]|,[ \t]*\{|,?[ \t]*(?:[\r\n]|\Z))")

_BETWEEN: Final = re.compile(r"[\s,]*")

_ESCAPED_HALF: Final = re.compile(r"\\u[dD][89a-fA-F]")
_HALF: Final = re.compile("[\ud800-\udfff]")
"""JSON may write a character in two halves. One that is left alone is no text, and Arrow takes it neither as a value nor as a name."""

_SHAPE: Final = "it should have one JSON object a line, or one list of objects"


def check_no_json_below(start: str, name: str) -> None:
    """Raise UsageError if a file that begins with `start` is JSON below a comment or a title: it would be misread as CSV."""
    found = _OBJECT_LINE.search(start)
    if found is None:
        return
    above = start[: found.start()]
    lines = [(number, line.strip()) for number, line in enumerate(above.split("\n"), 1) if line.strip()]
    titles = [line for _, line in lines if line[0] not in "#/*-;%"]
    if not lines or len(titles) > TITLE_LINES_MAX or "".join(titles).count('"') % 2:
        return
    try:
        _, end = DECODER.raw_decode(start, found.end())
    except ValueError, RecursionError:
        return
    if _BEHIND_OBJECT.match(start, end):
        number, line = lines[0]
        raise UsageError(
            f"{name}, line {number}: {line[:100]!r} is no JSON, but line {above.count('\n') + 1} is: remove what stands above the "
            "JSON, or give a --delimiter if this is CSV"
        )


class JsonRows:
    """The rows of what `open_` opens, with the types in `known` for columns of these names. Errors call it `name`.

    `nulls`: values that are written so are none.
    """

    def __init__(self, name: str, open_: OpenText, known: dict[str, pa.DataType], nulls: Sequence[str] = ()) -> None:
        self._name = name
        self._open = open_
        self._known = known
        self._nulls = frozenset(nulls)
        self._has_bare_nulls = any(re.match(r"[-\d]|true|false|NaN|Inf", each) for each in nulls)
        columns: dict[str, Values] = {}
        row = 0
        for rows, _ in self._blocks(checked=False):
            for column in dict.fromkeys(each for names in dict.fromkeys(map(tuple, rows)) for each in names):
                values = columns.setdefault(column, Values())
                if column not in known:
                    with self._nesting(column):
                        values.look([each.get(column) for each in rows], row)
            row += len(rows)
        if row and not columns:
            raise UsageError(f"{name}: no object in it has a column: write one object a line, or a list of objects")
        self.names = tuple(columns)
        self._types = {column: known.get(column) or self._type(column, values) for column, values in columns.items()}

    def _type(self, column: str, values: Values) -> pa.DataType:
        try:
            return values.type() or pa.null()
        except MixedKinds as mixed:
            raise UsageError(
                f"{self.where(mixed.row, column)}: {as_text(mixed.value)!r:.100} is of another kind than the values before: correct it, or "
                f"say --text {column!r} if all are text"
            ) from None

    @contextlib.contextmanager
    def _nesting(self, column: str) -> Iterator[None]:
        try:
            yield
        except RecursionError:
            raise UsageError(
                f"{self._name}, column {column!r}: values nest too deeply: a table has {NESTING_LEVELS_MAX} levels, and with --text "
                f"{column!r} some hundred are kept as text"
            ) from None

    def where(self, row: int, column: str) -> str:
        """Where a value is, for people."""
        line, before = 0, 0
        with contextlib.closing(self._blocks(checked=True)) as blocks:
            for rows, line_of in blocks:
                if row < before + len(rows):
                    line = line_of(row - before)
                    break
                before += len(rows)
        return f"{self._name}, line {line}, row {row + 1}, column {column!r}"

    @property
    def schema(self) -> pa.Schema:
        """The columns, in the order in which they come up."""
        return pa.schema(list(self._types.items()))

    def batches(
        self,
        schema: pa.Schema,
        complain: Callable[[int, pa.Field, Any], UsageError],
        defaults: pa.RecordBatch | None,
        spelling_of: Callable[[pa.DataType], str],
    ) -> Iterator[pa.RecordBatch]:
        """All rows with the columns of `schema`. `complain` makes the error about a value that its column does not hold.

        `spelling_of` says how strings write the values of a type.
        """
        row = 0
        for rows, _ in self._blocks(checked=True):
            columns = []
            for field in schema:
                values = [each.get(field.name) for each in rows]
                try:
                    column = converted(values, partial(_as_column, type_=field.type, how=spelling_of(field.type)))
                except WrongValue as wrong:
                    with self._nesting(field.name):
                        raise complain(row + wrong.place, field, values[wrong.place]) from None
                columns.append(column if defaults is None else with_default(column, field.name, rows, defaults))
            yield pa.RecordBatch.from_arrays(columns, schema=schema)
            row += len(rows)

    def _blocks(self, *, checked: bool) -> Generator[tuple[list[dict[str, Any]], Callable[[int], int]]]:
        """The objects, some at a time, with a function for the line of each. `checked`: an earlier reading has seen their characters."""
        with self._open() as text:
            rest, lines, before, listed = text.read(BLOCK_CHARS), 0, 0, None
            while True:
                place = _BETWEEN.match(rest).end()  # type: ignore[union-attr]
                if listed is None:
                    listed = rest.startswith("[", place)
                    place = _BETWEEN.match(rest, place + listed).end()  # type: ignore[union-attr]
                rows, starts, error = _objects(rest, place)
                place, line_of = starts[-1], partial(_line_of, rest, starts, lines)
                for number, row in enumerate(rows):
                    if type(row) is not dict:
                        raise UsageError(f"{self._name}, line {line_of(number)}: {_SHAPE}, and {row!r:.100} is none")
                if not checked and _ESCAPED_HALF.search(rest, 0, place):
                    self._check_characters(rows, before)
                if rows:
                    yield [*map(self._without_nulls, rows)] if self._nulls else rows, line_of
                before += len(rows)
                wrong = lines + 1 + rest.count("\n", 0, getattr(error, "pos", place))
                is_cut = _may_be_cut(error, len(rest))
                lines += rest.count("\n", 0, place)
                rest = rest[place:]
                if not is_cut and not (listed and rest.strip() == "]"):
                    break
                if len(rest) > OBJECT_CHARS_MAX:
                    raise UsageError(
                        f"{self._name}, line {lines + 1}: this object is longer than {OBJECT_CHARS_MAX >> 20} MiB, the limit for a "
                        "row of JSON: close its quotes and brackets, or shorten it. Rows belong in one list, or one on each line"
                    )
                more = text.read(max(BLOCK_CHARS, min(len(rest), OBJECT_CHARS_MAX - len(rest))))
                if not more:
                    break
                rest += more
            if rest.strip() and not (listed and rest.strip() == "]"):
                raise UsageError(f"{self._name}, line {wrong}: {_SHAPE}: {getattr(error, 'msg', error)}")
            if listed and not rest.strip():
                raise UsageError(f"{self._name}, line {wrong}: its list has no end: the file is cut off")

    def _without_nulls(self, row: dict[str, Any]) -> dict[str, Any]:
        return row | {
            name: None
            for name, value in row.items()
            if (value if type(value) is str else self._has_bare_nulls and as_text(value)) in self._nulls
            and not isinstance(value, dict | list)
        }

    def _check_characters(self, rows: list[dict[str, Any]], before: int) -> None:
        if not _has_half(rows):
            return
        for number, row in enumerate(rows, before):
            for column, value in row.items():
                if _has_half([column, value]):
                    shown = f"{as_text(value)!r:.200}" if _has_half(value) else "its name"
                    raise UsageError(
                        f"{self.where(number, column)}: {shown} has half a character (a lone surrogate) in it: correct it"
                    )


def _as_column(values: Sequence[Any], type_: pa.DataType, how: str) -> pa.Array:
    if how != "text":
        texts = respelled(pa.array([each if type(each) is str else None for each in values], pa.string()), how)
        values = [each if text is None else text for each, text in zip(values, texts.to_pylist(), strict=True)]
    return as_array(values, type_)


def _has_half(value: object) -> bool:
    return _HALF.search(json.dumps(value, ensure_ascii=False, default=bytes.decode)) is not None


def _objects(text: str, place: int) -> tuple[list[Any], list[int], Exception | None]:
    """The values in `text` from `place` on, where each and then the rest begins, and what is wrong with that, if it does not go on."""
    found, starts = [], [place]
    try:
        while place < len(text):
            value, end = DECODER.raw_decode(text, place)
            found.append(value)
            starts.append(place := _BETWEEN.match(text, end).end())  # type: ignore[union-attr]
    except (ValueError, RecursionError) as error:
        return found, starts, error
    return found, starts, None


def _line_of(text: str, starts: Sequence[int], lines_before: int, number: int) -> int:
    return lines_before + 1 + text.count("\n", 0, starts[number])


def _may_be_cut(error: Exception | None, length: int) -> bool:
    """Whether more text could go on from a block of `length` characters, whose decoding has ended with `error`."""
    if not isinstance(error, json.JSONDecodeError):
        return error is None
    return error.msg.startswith("Unterminated string") or error.pos >= length - TOKEN_CHARS_MAX
