"""What conditions and additions are given becomes the same batch whichever way it goes: by kernels, or value by value."""

from __future__ import annotations

import random
from math import nan
from typing import Any

import pyarrow as pa
import pytest

from marble._core.plain import plain_table
from marble.database.arguments import addition, conditions_of
from marble.errors import UsageError
from marble.model.conditions import ConditionKind
from marble.model.schema import TableInfo

TYPES = {
    "small": pa.int8(),
    "count": pa.int64(),
    "large": pa.uint64(),
    "half": pa.float32(),
    "real": pa.float64(),
    "text": pa.string(),
    "flag": pa.bool_(),
    "day": pa.date32(),
    "many": pa.list_(pa.int64()),
}
SCHEMA = pa.schema([("place", pa.int64()), ("name", pa.string()), *TYPES.items()])
TABLE = TableInfo(1, "t", SCHEMA, ("name", "place"))
VALUES = [0, 1, -1, 200, 2**63, 1.5, nan, "a", "", True, None, [1, None], b"a", 10**30]


def outcome(make: Any, *arguments: Any, **named: Any) -> object:
    """The columns and values of what is made, or what is said against it."""
    try:
        made = make(TABLE, *arguments, **named)
    except UsageError as error:
        return str(error)
    parts = made if isinstance(made, list) else [made]
    return [(each.kind, [(f.name, f.type) for f in each.batch.schema], str(each.batch.to_pylist())) for each in parts]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("seed", range(4))
def test_conditions_and_additions_are_the_same_either_way(seed: int) -> None:
    rng, plain = random.Random(seed), plain_table(TABLE)
    assert plain is not None
    assert plain.asked_of(ConditionKind.AT_LEAST, ("a", 1), {"count": 3}) is not None
    right = 0
    for _ in range(1500):
        key = rng.choice(
            [("a", 1), ("a", 1), ("", -5), ("a", 1.0), ("a", None), (1, "a"), "a", {"place": 1, "name": "a"}]
        )
        names = rng.sample([*TYPES], rng.choice([1, 1, 2]))
        if rng.random() < 0.05:
            names.append(rng.choice(["nobody", "name"]))
        values = {name: rng.choice(VALUES) for name in names}
        how = rng.choice(["equals", "at_least", "at_most", "add"])
        quick, slow = (
            outcome(addition, key, values, known)
            if how == "add"
            else outcome(conditions_of, key, known, **{how: values})
            for known in (plain, None)
        )
        assert quick == slow, (key, how, values)
        right += not isinstance(quick, str)
    assert right > 100
