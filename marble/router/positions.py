"""Positions in the change feed of one partition, which say which table they belong to.

A table that is dropped and created again counts its entries from the start. A bare log index of the old table would skip changes of
the new one, so the id of the partition's groups is stored in the high bits of the number.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Final

from marble.model.schema import TableInfo

INDEX_BITS: Final = 48
"""Bits of a log index. Above them a number can say which partition or table it belongs to."""

_MARK: Final = 1 << 62
_TABLES: Final = (_MARK >> INDEX_BITS) - 3
"""How many tables are told apart. A prime, since a restore raises ids by a power of two."""


def _comparison(compare: Callable[[int, int], bool]) -> Callable[[int, object], bool]:
    def by_log_index(self: int, other: object) -> bool:
        if not isinstance(other, int):
            return NotImplemented  # type: ignore[no-any-return]
        return compare(int(self) if _is_position(other) else log_index(self), int(other))

    return by_log_index


class Position(int):
    """``Changes.index`` of one partition. It fits an int64 column; with a plain log index it compares as its own log index."""

    __eq__, __ne__ = _comparison(operator.eq), _comparison(operator.ne)
    __lt__, __le__ = _comparison(operator.lt), _comparison(operator.le)
    __gt__, __ge__ = _comparison(operator.gt), _comparison(operator.ge)
    __hash__ = int.__hash__


def position(table: TableInfo, index: int) -> int:
    """The position after entry `index` of a partition of `table`. 0 is the beginning of every table."""
    return index and Position(_tag(table) | index)


def log_index[T](value: T) -> T | int:
    """The log index of a position; any other value as it is."""
    return value & (1 << INDEX_BITS) - 1 if isinstance(value, int) and _is_position(value) else value


def is_foreign(table: TableInfo, value: object) -> bool:
    """Whether `value` is a position in another table than `table`."""
    return isinstance(value, int) and _is_position(value) and value - log_index(value) != _tag(table)


def _is_position(value: int) -> bool:
    return value >> 62 == 1 and (value >> INDEX_BITS) - (_MARK >> INDEX_BITS) < _TABLES


def _tag(table: TableInfo) -> int:
    return _MARK | table.home % _TABLES << INDEX_BITS
