"""JSON as rows: one object a line, or all in one list, which may go on over lines.

Rule 1: a file is read twice, as one of text: a type holds for all of a column. Rule 2: of a file of any size no more than some blocks are
in memory.
"""

from __future__ import annotations

import contextlib
import io
import json
import re
from collections.abc import Callable, Iterator, Sequence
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

OBJECT_CHARS_MAX: Final = 1 << 26
"""Of one row: above what an entry of the log may have."""

_BETWEEN: Final = re.compile(r"[\s,]*")

_ESCAPED_HALF: Final = re.compile(r"\\u[dD][89a-fA-F]")
_HALF: Final = re.compile("[\ud800-\udfff]")
"""JSON may write a character in two halves. One that is left alone is no text, and Arrow takes it neither as a value nor as a name."""

_SHAPE: Final = "it should have one JSON object a line, or one list of objects"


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
        for rows in self._blocks(checked=False):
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
        return f"{self._name}, row {row + 1}, column {column!r}"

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
        for rows in self._blocks(checked=True):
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

    def _blocks(self, *, checked: bool) -> Iterator[list[dict[str, Any]]]:
        """The objects, some at a time. `checked`: an earlier reading has looked at their characters."""
        with self._open() as text:
            rest, lines, before, listed = text.read(BLOCK_CHARS), 0, 0, None
            while True:
                place = _BETWEEN.match(rest).end()  # type: ignore[union-attr]
                if listed is None:
                    listed = rest.startswith("[", place)
                    place = _BETWEEN.match(rest, place + listed).end()  # type: ignore[union-attr]
                rows, place, error = _objects(rest, place)
                for number, row in enumerate(rows):
                    if type(row) is not dict:
                        raise UsageError(f"{self._name}: {_SHAPE}, and {row!r:.100} is none (value {number + 1})")
                if not checked and _ESCAPED_HALF.search(rest, 0, place):
                    self._check_characters(rows, before)
                if rows:
                    yield [*map(self._without_nulls, rows)] if self._nulls else rows
                before += len(rows)
                wrong = lines + 1 + rest.count("\n", 0, getattr(error, "pos", place))
                lines += rest.count("\n", 0, place)
                rest = rest[place:]
                more = text.read(max(BLOCK_CHARS, len(rest))) if len(rest) <= OBJECT_CHARS_MAX else ""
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


def _objects(text: str, place: int) -> tuple[list[Any], int, Exception | None]:
    """The values in `text` from `place` on, where the rest begins, and what is wrong with that, if it does not go on."""
    found = []
    try:
        while place < len(text):
            value, end = DECODER.raw_decode(text, place)
            found.append(value)
            place = _BETWEEN.match(text, end).end()  # type: ignore[union-attr]
    except (ValueError, RecursionError) as error:
        return found, place, error
    return found, place, None
