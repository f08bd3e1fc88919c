"""A `Decimal` is kept exactly or refused, however many digits it has. PyArrow makes 0 of some."""

from __future__ import annotations

from decimal import Decimal
from fractions import Fraction

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import marble
from marble.database.python_values import array_of
from marble.errors import UsageError

TYPES = [pa.decimal32(9, 2), pa.decimal32(9, -9), pa.decimal64(18, 9), pa.decimal128(12, 4), pa.decimal256(76, 38)]
NUMBERS = st.builds(
    lambda digits, zeros, exponent: Decimal(f"{digits}{'0' * zeros}e{exponent - zeros}"),
    st.integers() | st.integers(0, 260).map(lambda bits: 2**bits),
    st.integers(0, 80),
    st.integers(-10, 10) | st.integers(-90, 90),
)


def kept(value: object, type_: pa.DataType) -> object:
    """None: it is refused."""
    try:
        return array_of([value, None], type_)[0].as_py()
    except pa.ArrowInvalid:
        return None


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("type_", TYPES, ids=str)
@settings(max_examples=300, derandomize=True, deadline=None, database=None)
@given(NUMBERS)
def test_what_fits_is_kept_and_nothing_else(type_: pa.DataType, value: Decimal) -> None:
    digits = Fraction(value) * Fraction(10) ** type_.scale
    fits = digits.denominator == 1 and abs(digits) < 10**type_.precision
    assert kept(value, type_) == (value if fits else None)
    assert kept([value], pa.list_(type_)) in ([value], None)
    assert kept({"a": value}, pa.map_(pa.string(), type_)) in ([("a", value)], None)


def test_usual_numbers_are_kept_within_others() -> None:
    numbers = [Decimal("1.50000000"), Decimal("1e2"), 7, None]
    assert kept({"a": numbers}, pa.struct({"a": pa.list_(pa.decimal128(12, 4))})) == {"a": numbers}


@pytest.mark.parametrize(
    ("value", "type_"),
    [
        (Decimal.from_float(64.12), pa.decimal128(12, 4)),
        (Decimal(10) / 3, pa.decimal64(18, 2)),
        (Decimal("1e-100000000"), pa.decimal128(12, 4)),
        (Decimal("1e100000000"), pa.decimal128(12, 4)),
        (Decimal("sNaN"), pa.decimal128(12, 4)),
        (pa.array([1], pa.decimal128(38)).view(pa.decimal128(38, 10**8))[0], pa.int64()),
    ],
    ids=["of a float", "a third", "tiny", "huge", "no number", "a scalar"],
)
def test_no_call_takes_it_for_zero(value: object, type_: pa.DataType) -> None:
    with marble.open(":memory:") as db:
        table = db.create_table("t", pa.schema([("id", type_), ("n", type_)]), ["id"])
        table.write({"id": 0, "n": 1})
        with db.transaction() as t:
            for call in (
                lambda: t.write(table, {"id": 0, "n": value}),
                lambda: t.delete(table, [value]),
                lambda: t.add(table, 0, {"n": value}),
                lambda: t.require(table, 0, at_least={"n": value}),
                lambda: table.get(value),
                lambda: table.scan(between=(value, None)),
            ):
                with pytest.raises(UsageError, match="must be"):
                    call()
        with pytest.raises(UsageError, match="must be"):
            table.alter(add={"more": type_}, default={"more": value})
        assert table.scan().to_table().to_pylist() == [{"id": 0, "n": 1}]
