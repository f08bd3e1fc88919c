"""Numbers whose point is far from their column's are refused: Arrow's cast would end the process."""

from __future__ import annotations

from decimal import Decimal

import pyarrow as pa
import pytest

import marble
from marble.database.values import as_column
from marble.errors import UsageError

PRICE = pa.decimal128(9, 2)
FAR = [kind(9, scale) for kind in (pa.decimal32, pa.decimal128, pa.decimal256) for scale in (10**8, -(10**8))]


def five(type_: pa.DataType) -> pa.Array:
    return pa.Array.from_buffers(type_, 1, [None, pa.py_buffer((5).to_bytes(32, "little"))])


@pytest.mark.parametrize("wanted", [PRICE, pa.int64(), pa.float64()], ids=str)
def test_a_write_of_such_decimals_is_refused(wanted: pa.DataType) -> None:
    with marble.open(":memory:") as db:
        table = db.create_table("t", pa.schema([("id", pa.int64()), ("n", wanted)]), ["id"])
        for far in FAR:
            with pytest.raises(UsageError, match="column 'n'"):
                table.write(pa.record_batch({"id": [1], "n": five(far)}))
        assert table.count_rows() == 0


@pytest.mark.parametrize("value", [5, 5.0, "5", Decimal(5)], ids=repr)
def test_no_usual_number_becomes_such_a_decimal(value: object) -> None:
    for far in FAR:
        with pytest.raises(UsageError, match="scale"):
            as_column(pa.chunked_array([[value]]), pa.field("n", far), "t")


@pytest.mark.parametrize("text", ["1e-100000000", "1E-0100", "0." + "0" * 10**6 + "1"], ids=len)
def test_a_text_with_too_many_places_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="has more places than"):
        as_column(pa.chunked_array([["1.5", text]]), pa.field("n", PRICE), "t")


def test_what_is_near_enough_is_taken() -> None:
    for column in pa.array(["150e-002"]), pa.array([Decimal("1.5")], pa.decimal256(76, 75)):
        assert as_column(pa.chunked_array([column]), pa.field("n", PRICE), "t").to_pylist() == [Decimal("1.50")]
