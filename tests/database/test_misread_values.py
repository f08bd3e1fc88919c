"""Values of pandas and NumPy are refused where PyArrow would read others."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from dateutil.relativedelta import relativedelta

from marble.database.python_values import array_of


@pytest.mark.parametrize(
    ("value", "type_"),
    [
        (pd.Timestamp(np.datetime64("12000-01-01", "s")), pa.timestamp("ms")),
        (pd.Timestamp(np.datetime64("-0044-03-15", "s")), pa.date32()),
        (pd.Timedelta(np.timedelta64(2**53, "s")), pa.duration("s")),
        (np.timedelta64(1_000_000, "ns"), pa.time32("ms")),
        (np.datetime64("2026-01-01T12:00", "60s"), pa.timestamp("s")),
        (np.datetime64(1, "ns"), pa.date32()),
    ],
    ids=repr,
)
def test_times_are_refused_at_any_depth(value: object, type_: pa.DataType) -> None:
    for values, wanted in (([value], type_), ([[value]], pa.list_(type_))):
        with pytest.raises(pa.ArrowInvalid, match="another time"):
            array_of(values, wanted)


@pytest.mark.parametrize(
    "value", [pd.Series([2, 1]).sort_values(), np.ma.array([1, 2], mask=[0, 1])], ids=["sorted", "masked"]
)
def test_a_list_keeps_its_order_and_its_gaps(value: pd.Series | np.ndarray) -> None:
    with pytest.raises(pa.ArrowInvalid, match="tolist"):
        array_of([value], pa.list_(pa.int64()))
    assert array_of([value.tolist()], pa.list_(pa.int64())).to_pylist() == [value.tolist()]


def test_what_is_read_rightly_is_kept() -> None:
    assert array_of([pd.Series([2, 1]), np.ma.array([3])], pa.list_(pa.int64())).to_pylist() == [[2, 1], [3]]
    assert array_of([np.timedelta64(7, "ns")], pa.time64("ns"))[0].value == 7
    assert array_of([pd.Timestamp("9999-12-31")], pa.timestamp("s"))[0].as_py().year == 9999


@pytest.mark.parametrize(
    "value",
    [
        (1.5, 2, 3),
        pa.MonthDayNano([1, 2, 3.5]),
        pd.DateOffset(n=3, months=1),
        -pd.DateOffset(months=1),
        pd.DateOffset(),
        pd.DateOffset(day=5),
        pd.DateOffset(days=1, hour=0),
        pd.DateOffset(days=1, normalize=True),
        pd.DateOffset(weeks=0.5),
        relativedelta(hours=1.5),
        relativedelta(weekday=0),
        relativedelta(leapdays=1),
    ],
    ids=repr,
)
def test_intervals_are_refused_at_any_depth(value: object) -> None:
    type_ = pa.month_day_nano_interval()
    for each, wanted in ((value, type_), ([value], pa.list_(type_)), ({"a": value}, pa.map_(pa.string(), type_))):
        with pytest.raises(pa.ArrowInvalid, match="give whole"):
            array_of([each], wanted)


def test_whole_intervals_are_kept() -> None:
    type_ = pa.month_day_nano_interval()
    values = [(0.0, np.int8(8), 0), pd.DateOffset(weeks=1, days=1), relativedelta(days=8.0), pd.Timedelta(days=8)]
    assert array_of([*values, pa.scalar((0, 8, 0), type_)], type_).to_pylist() == [(0, 8, 0)] * 5
    assert array_of([pd.DateOffset(0), -pd.DateOffset(days=0)], type_).to_pylist() == [(0, 0, 0)] * 2


@pytest.mark.parametrize("type_", [pa.float32(), pa.float64()], ids=str)
def test_a_long_float_does_not_become_infinite(type_: pa.DataType) -> None:
    far = np.longdouble("-1e400")
    for value, wanted in ((far, type_), ([far], pa.list_(type_)), (np.array([far]), pa.list_(type_))):
        with pytest.raises(pa.ArrowInvalid, match="too large"):
            array_of([value], wanted)
    assert array_of([np.longdouble(1.5), np.longdouble("inf")], type_).to_pylist() == [1.5, np.inf]
