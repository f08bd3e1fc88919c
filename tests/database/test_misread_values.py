"""Values of pandas and NumPy are refused where PyArrow would read others."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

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
