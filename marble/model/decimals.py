"""Decimals of any scale. Arrow's functions refuse one below 0, and `as_py` one above the most digits of its width."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from typing import Final

import pyarrow as pa
import pyarrow.types as pt

_WHOLE: Final = {32: pa.int32(), 64: pa.int64(), 128: pa.decimal128(38), 256: pa.decimal256(76)}
_DIGITS: Final = {32: 9, 64: 18, 128: 38, 256: 76}
EXACT: Final = Context(MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)


def check_rescaling(type_: pa.DataType, wanted: pa.DataType) -> None:
    """Raise ArrowInvalid where a cast moves the point by more digits than there are: Arrow would read beyond its powers of ten."""
    if pt.is_decimal(wanted) and abs(wanted.scale) > _DIGITS[256] and not (pt.is_decimal(type_) or pt.is_null(type_)):
        raise pa.ArrowInvalid(f"only decimals can be cast to a scale of {wanted.scale}")
    if not pt.is_decimal(type_) or not (pt.is_decimal(wanted) or pt.is_integer(wanted)):
        return
    scale, width = (wanted.scale, wanted.bit_width) if pt.is_decimal(wanted) else (0, 0)
    if abs(type_.scale - scale) > _DIGITS[max(type_.bit_width, width)]:
        raise pa.ArrowInvalid(f"their scales, {type_.scale} and {scale}, are too far apart")


def decimals_of(values: Iterable[Decimal | int | None], type_: pa.DataType) -> pa.Array:
    """Exactly `values`, or ArrowInvalid. Of more digits or places than its width has, `pyarrow.array` makes 0, or ends the process."""
    precision, scale = type_.precision, type_.scale

    def digits_of(value: Decimal) -> int:
        if not value:
            return 0
        if value.is_finite() and 0 <= value.adjusted() + scale < precision:
            digits = value.scaleb(scale, EXACT)
            if digits == (whole := int(digits)):
                return whole
        raise pa.ArrowInvalid(f"{value!s:.100} has more digits or places than {type_} holds")

    found = [None if value is None else digits_of(Decimal(value)) for value in values]
    return pa.array(found, _WHOLE[type_.bit_width]).view(type_)


def check_decimals(values: Sequence[Decimal | int], type_: pa.DataType) -> None:
    """Raise ArrowInvalid unless `pyarrow.array` gives what `decimals_of` does."""
    exact = decimals_of(values, type_)
    places = (max(0, -int(Decimal(value).as_tuple().exponent)) for value in values)
    is_near = all(abs(each - type_.scale) <= _DIGITS[type_.bit_width] for each in places)
    if not is_near or not pa.array(values, type_).equals(exact):
        raise pa.ArrowInvalid(f"a number is written with too many zeros for {type_}: use its normalize()")


def unscaled(column: pa.Array) -> pa.Array:
    """Of decimals their digits without a point, which have the same order; any other `column` as it is."""
    return column.view(_WHOLE[column.type.bit_width]) if pt.is_decimal(column.type) else column


def decimal_of(value: pa.Scalar) -> Decimal:
    """As ``as_py`` of a decimal that is not null."""
    sign, digits, _ = Decimal(unscaled(pa.repeat(value, 1))[0].as_py()).as_tuple()
    return Decimal((sign, digits, -value.type.scale))
