"""What the values of a JSON column are, told from all of them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

import pyarrow as pa

from marble.commands.reading.digits import DECIMAL_DIGITS_MAX, Digits
from marble.commands.reading.inference import Column, Misfits, decide
from marble.commands.reading.json_values import NoneType
from marble.model.schema import NESTING_LEVELS_MAX

_NO_NUMBERS: Final = frozenset({"nan", "inf", "-inf", "NaN", "Infinity", "-Infinity"})
"""What stands for these numbers, of which JSON has none."""

_FLOAT_INTEGER_MAX: Final = 1 << 53
"""Up to here a float holds every integer."""


class MixedKinds(Exception):
    """Some values of a column are of another kind than those before."""

    def __init__(self, row: int, value: object) -> None:
        super().__init__(row, value)
        self.row = row
        self.value = value


class Values:
    """What is known of one column, field or list after some of its values.

    Strings are dates or moments if all are, in ISO 8601, and else text: who wrote them could have written numbers.
    """

    def __init__(self, level: int = 0) -> None:
        self._level = level
        self._first: dict[type, tuple[int, Any]] = {}  # Of each kind, where all numbers count as int.
        self._least = self._most = 0
        self._digits = Digits()
        self._floats = False
        self._strings = Column(misfits={"ymd": Misfits(), "zoned": Misfits()})
        self._texts = False
        self._fields: dict[str, Values] = {}
        self._items: Values | None = None

    def look(self, values: Sequence[Any], row: int) -> None:
        """Take in more values, of which the first is in `row`. Raises RecursionError if they nest deeper than a table's."""
        if self._level >= NESTING_LEVELS_MAX:
            raise RecursionError
        for kind in sorted(set(map(type, values)) - {NoneType}, key=str):
            chosen = [value for value in values if type(value) is kind]
            known = int if kind is bytes else kind
            if known not in self._first:
                self._first[known] = next((row + n, value) for n, value in enumerate(values) if type(value) is kind)
            self._look_at(kind, chosen, row)

    def _look_at(self, kind: type, chosen: Sequence[Any], row: int) -> None:
        if kind is int:
            self._least, self._most = min(self._least, *chosen), max(self._most, *chosen)
        elif kind is bytes:
            self._floats = True
            self._digits.look(pa.array(chosen, pa.binary()).cast(pa.string()))
        elif kind is str:
            self._texts = self._texts or not _NO_NUMBERS.issuperset(chosen)
            try:
                self._strings.look(pa.array(chosen, pa.string()), row)
            except UnicodeEncodeError:
                # Half a character: whoever takes the value says where it is.
                self._strings.misfits.clear()
        elif kind is dict:
            for name in dict.fromkeys(chain.from_iterable(dict.fromkeys(map(tuple, chosen)))):
                self._fields.setdefault(name, Values(self._level + 1)).look([value.get(name) for value in chosen], row)
        elif kind is list:
            self._items = self._items or Values(self._level + 1)
            self._items.look(list(chain.from_iterable(chosen)), row)

    def type(self) -> pa.DataType | None:
        """The type that holds all of them; None if there is no value. Raises MixedKinds."""
        kinds = dict(self._first)
        if not self._texts and int in kinds:
            self._floats = self._floats or kinds.pop(str, None) is not None
        if len(kinds) > 1:
            raise MixedKinds(*max(kinds.values(), key=lambda first: first[0]))
        if not kinds:
            return None
        (kind,) = kinds
        if kind is int:
            return self._type_of_numbers()
        if kind is str:
            return pa.string() if self._strings.outlier else decide([self._strings], None, None, None)[0].type
        if kind is dict and not self._fields:
            return pa.string()
        if kind is dict:
            return pa.struct([(name, values.type() or pa.string()) for name, values in self._fields.items()])
        if kind is list:
            return pa.list_((self._items and self._items.type()) or pa.string())
        return pa.bool_()

    def _type_of_numbers(self) -> pa.DataType:
        largest = max(-self._least, self._most)
        if self._floats:
            self._digits.held = self._digits.held and largest <= _FLOAT_INTEGER_MAX
            self._digits.whole = max(self._digits.whole, len(str(largest)))
            return self._digits.type
        for type_, least, most in ((pa.int64(), -(1 << 63), 1 << 63), (pa.uint64(), 0, 1 << 64)):
            if least <= self._least and self._most < most:
                return type_
        return pa.decimal128(DECIMAL_DIGITS_MAX, 0) if len(str(largest)) <= DECIMAL_DIGITS_MAX else pa.string()
