"""Text as values of a type: cells of CSV, and what JSON writes as text.

Rule 1: a value that the type does not hold is a `pyarrow.ArrowException`, and never another value. Fractions in columns of floats become
the nearest one, since that is what floats are for.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from marble.commands.reading.inference import (
    DATE,
    MONTH,
    MONTHS,
    PATTERNS,
    Spelling,
    is_no_value,
    plain_numbers,
    trimmed,
)
from marble.commands.reading.letters import may_have
from marble.database.values import TICKS_PER_S, cast, is_binary, is_number, is_text

_ZONE: Final = r"(Z|[+-]\d{2}:?\d{2})"

_DURATION: Final = re.compile(r"(?:(-?\d+) days?,? \+?)?(\d+):(\d\d):(\d\d)(?:\.(\d{1,9}))?$", re.ASCII)
"""As Python and pandas write it."""

_FAR_YEAR: Final = r"^(?P<year>-\d{4,5}|[1-9]\d{4})-"
"""Before 0 and after 9999: Arrow writes these, and does not read them."""

_ISO: Final = r"^\d{4}-\d\d-\d\d(?:$|[T ]\d\d)"

_MONTH_LETTERS: Final = "JFMASONDjfmasond"

_DAY: Final = r"^((?:1[6-9]|2\d|99)\d\d)(0[1-9]|1[0-2])([0-3]\d)$"

_RECENT_S: Final = 10**8, 10**11
"""From 1973 to 5138: a count of ticks is in there for one unit alone."""

_LAST_DAY: Final = 2_932_896
"""9999-12-31, which stands for never."""

_CYCLE_YEARS: Final = 400
_CYCLE_S: Final = 146_097 * 86_400
"""After so long the calendar repeats itself."""

_ANY_DIGITS: Final = pa.decimal256(76, 38)


class WrongValue(Exception):
    """A value that its column does not hold."""

    def __init__(self, place: int) -> None:
        super().__init__(place)
        self.place = place


def converted(values: Any, convert: Callable[[Any], pa.Array]) -> pa.Array:
    """What `convert` makes of `values`, a list or an array. Raises WrongValue with the place of the first that cannot be converted."""
    try:
        return convert(values)
    except ValueError, OverflowError, RecursionError, pa.ArrowException:
        low, high = 0, len(values)  # The first `low` can be converted, the first `high` cannot.
        while high - low > 1:
            middle = (low + high) // 2
            try:
                convert(values[:middle])
                low = middle
            except ValueError, OverflowError, RecursionError, pa.ArrowException:
                high = middle
        raise WrongValue(low) from None


def values_of(texts: pa.Array, spelling: Spelling) -> pa.Array:
    """`texts` as values of the type of `spelling`, which is not nested."""
    type_ = spelling.type
    if is_text(type_):
        return texts.cast(type_)
    texts = trimmed(texts)
    none = is_no_value(texts)
    if is_binary(type_):
        # Bytes may be none at all.
        return _from_hex(pc.if_else(pc.and_(none, pc.not_equal(texts, "")), pa.scalar(None, texts.type), texts), type_)
    if pt.is_floating(type_):
        # A number too, which is what `marble export` writes for it.
        none = pc.and_(none, pc.not_equal(texts, "nan").fill_null(True))
    texts = pc.if_else(none, pa.scalar(None, texts.type), texts)
    if spelling.how in ("int", "point", "comma"):
        texts = _as_programs_write(texts, spelling.how)
    if is_number(type_):
        return _numbers(texts, type_)
    if pt.is_boolean(type_):
        return pc.utf8_lower(texts).cast(type_)
    if pt.is_duration(type_):
        return _durations(texts, type_)
    if pt.is_time(type_):
        return _times(texts, type_)
    if spelling.how == "int":
        return _counted_moments(texts, type_)
    return _moments(plain_times(texts, spelling.how), type_)


def respelled(texts: pa.Array, how: str) -> pa.Array:
    """Numbers or times that are written so, as programs write them."""
    texts = trimmed(texts)
    plain = plain_times(texts, how) if how in ("dmy", "mdy") else _as_programs_write(texts, how)
    return pc.if_else(is_no_value(texts), texts, plain)


def _as_programs_write(numbers: pa.Array, how: str) -> pa.Array:
    if how != "int" and may_have(numbers, thousands := "," if how == "point" else "."):
        grouped = numbers.filter(pc.match_substring(numbers, thousands))
        if pc.match_substring_regex(grouped, PATTERNS[how]).false_count:
            raise pa.ArrowInvalid("a sign that parts thousands stands elsewhere")
    return plain_numbers(numbers, how)


def _counted_moments(texts: pa.Array, type_: pa.DataType) -> pa.Array:
    """Integers as dates or timestamps: 20240131, or ticks since 1970 that cannot be those of another unit."""
    is_day = pc.match_substring_regex(texts, _DAY)
    if 2 * is_day.true_count < pc.not_equal(texts, "0").true_count:  # Some ticks look like days.
        is_day = pa.repeat(False, len(texts))
    days = _moments(pc.replace_substring_regex(pc.if_else(is_day, texts, None), _DAY, r"\1-\2-\3"), type_)
    ticks = pc.if_else(is_day, None, texts).cast(pa.int64())
    if ticks.null_count == len(ticks):
        return days
    if type_ == pa.date32():
        raise pa.ArrowInvalid("programs count days from different ones")
    counts, per_s = ticks.drop_null().to_numpy(), TICKS_PER_S[getattr(type_, "unit", "ms")]
    counts = counts[counts // per_s // 86_400 != _LAST_DAY]
    most, farthest_s = counts.max(initial=0), abs(counts // per_s).max(initial=0)
    if farthest_s < _RECENT_S[0] <= most or most // per_s >= _RECENT_S[1]:
        raise pa.ArrowInvalid("these are ticks of another unit")
    return pc.coalesce(days, ticks.cast(type_))


def _from_hex(texts: pa.Array, type_: pa.DataType) -> pa.Array:
    try:
        found = [None if text is None else bytes.fromhex(text.removeprefix("\\x")) for text in texts.to_pylist()]
    except ValueError:
        raise pa.ArrowInvalid("bytes are written as hex digits") from None
    return pa.array(found, type_)


def _numbers(texts: pa.Array, type_: pa.DataType) -> pa.Array:
    if pt.is_floating(type_):
        return cast(texts, type_)
    if pt.is_integer(type_) and may_have(texts, "."):
        texts = pc.replace_substring_regex(texts, r"^([+-]?\d+)\.0*$", r"\1")
    try:
        return cast(texts, type_)
    except pa.ArrowInvalid:
        # With an exponent, or zeros behind the last digit that counts.
        exact = cast(texts, _ANY_DIGITS)
        return (exact.cast(pa.decimal256(38, 0)) if pt.is_integer(type_) else exact).cast(type_)


def plain_times(texts: pa.Array, how: str) -> pa.Array:
    """Dates and times as ISO 8601 has them."""
    if how in ("dmy", "mdy"):
        texts = pc.replace_substring_regex(texts, "^" + DATE, r"\3-\2-\1" if how == "dmy" else r"\3-\1-\2")
    if not pc.match_substring_regex(texts, _ISO).false_count:
        return texts
    if may_have(texts, _MONTH_LETTERS):
        texts = _with_numbered_months(texts)
    texts = pc.replace_substring(texts, "/", "-")
    texts = pc.replace_substring_regex(texts, r"^(\d{4})-(\d)-", r"\1-0\2-")
    texts = pc.replace_substring_regex(texts, r"^(\d{4}-\d{2})-(\d)($|[T ])", r"\1-0\2\3")
    return pc.replace_substring_regex(texts, r"([T ])(\d):", r"\10\2:")


def _with_numbered_months(texts: pa.Array) -> pa.Array:
    """``31 Jan 2024`` and ``January 31, 2024`` as ``2024-1-31``."""
    texts = pc.replace_substring_regex(texts, rf"^(\d{{1,2}})[ -]({MONTH})[ -](\d{{4}})", r"\3-\2-\1")
    texts = pc.replace_substring_regex(texts, rf"^({MONTH}) (\d{{1,2}}),? (\d{{4}})", r"\3-\1-\2")
    for number, month in enumerate(MONTHS, start=1):
        texts = pc.replace_substring_regex(texts, rf"(?i)-{month}-", f"-{number}-")
    return texts


def _without_zeros(texts: pa.Array) -> pa.Array:
    """Times without zeros at their end, which Arrow would take for more than a second, or a part of one, holds."""
    if not may_have(texts, "."):
        return texts
    texts = pc.replace_substring_regex(texts, rf"(\.\d*[1-9])0+{_ZONE}?$", r"\1\2")
    return pc.replace_substring_regex(texts, rf"\.0+{_ZONE}?$", r"\1")


def _moments(texts: pa.Array, type_: pa.DataType) -> pa.Array:
    """Dates and timestamps. A moment without a zone is one of UTC where the column has zones."""
    has_zone = pc.match_substring_regex(texts, rf":\d{{2}}.*{_ZONE}$")
    zoned = pc.any(has_zone).as_py()
    if zoned and not pc.all(has_zone).as_py():  # Arrow reads one kind at a time.
        kinds = pc.if_else(has_zone, texts, None), pc.if_else(has_zone, None, texts)
        return pc.coalesce(*(_moments(each, type_) for each in kinds))
    unit = type_.unit if pt.is_timestamp(type_) else "s"
    found = _timestamps(_without_zeros(texts), pa.timestamp(unit, "UTC" if zoned else None))
    if pt.is_timestamp(type_):
        return found.cast(type_)
    days = found.cast(type_)
    if not days.cast(found.type).equals(found):
        raise pa.ArrowInvalid("a date has no time of day")
    return days


def _timestamps(texts: pa.Array, type_: pa.TimestampType) -> pa.Array:
    try:
        return texts.cast(type_)
    except pa.ArrowInvalid:
        years = pc.struct_field(pc.extract_regex(texts, _FAR_YEAR), "year").cast(pa.int64())
        if years.null_count == len(years):
            raise
    cycles, rests = divmod(years.fill_null(0).to_numpy(), _CYCLE_YEARS)
    near = pc.utf8_lpad(pa.array(rests).cast(texts.type), 4, "0")
    behind = pc.replace_substring_regex(texts, _FAR_YEAR, "")
    moved = pc.if_else(years.is_valid(), pc.binary_join_element_wise(near, behind, pa.scalar("-", texts.type)), texts)
    return pc.add_checked(moved.cast(type_), pa.array(cycles * _CYCLE_S, pa.duration("s")))


def _times(texts: pa.Array, type_: pa.DataType) -> pa.Array:
    first_day = pc.binary_join_element_wise("1970-01-01", pc.utf8_lpad(texts, 5, "0"), " ")
    return _without_zeros(first_day).cast(pa.timestamp(type_.unit)).cast(type_)


def _durations(texts: pa.Array, type_: pa.DataType) -> pa.Array:
    try:
        return texts.cast(pa.int64()).cast(type_)
    except pa.ArrowInvalid:
        ticks = [None if text is None else _ticks(text, TICKS_PER_S[type_.unit]) for text in texts.to_pylist()]
        return pa.array(ticks, pa.int64()).cast(type_)


def _ticks(text: str, per_s: int) -> int:
    """A duration, of which `per_s` ticks make a second: their number, or days, hours, minutes and seconds."""
    parts = _DURATION.match(text)
    if parts is None:
        return int(text)
    days, hours, minutes, seconds = (int(part or 0) for part in parts.groups()[:4])
    ticks, finer = divmod(int(f"{parts[5] or 0:0<9}") * per_s, 10**9)
    if finer:
        raise pa.ArrowInvalid("a duration is finer than the column")
    return (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * per_s + ticks
