"""Keys of three columns with the values at the edges of their types, and any filters of them."""

from __future__ import annotations

import datetime
import functools
import itertools
import math
import operator
import random
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

KEY = ("a", "b", "c")
A, B, C = map(pc.field, KEY)
VALUES: dict[pa.DataType, list[Any]] = {
    pa.uint8(): [0, 1, 2, 254, 255],
    pa.int64(): [-1, 0, 255, 256, 511],
    pa.string(): ["", "\0", "a", "a\0\0", "ab"],
    pa.binary(): [b"", b"\0", b"\0\xff", b"\xff", b"\xff\xff"],
    pa.binary(2): [b"\0\0", b"\0\xff", b"\1\0", b"\xff\xff"],
    pa.float64(): [-math.inf, -1.0, 0.0, 0.5, math.inf],
    pa.bool_(): [False, True],
    pa.date32(): [datetime.date(2027, 1, day) for day in (1, 2, 3)],
    pa.decimal128(5, 1): [Decimal("-0.1"), Decimal(0), Decimal("25.5")],
}
NEARLY = {pa.uint8(): [256, -1, 1.0], pa.int64(): [0.5, 255.0], pa.float64(): [-0.0, math.nan, 0]}
COMPARISONS = (operator.eq, operator.eq, operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)


def all_keys(chance: random.Random, first: pa.DataType) -> pa.Table:
    types = [first, *chance.choices([*VALUES], k=2)]
    rows = [dict(zip(KEY, key, strict=True)) for key in itertools.product(*map(VALUES.get, types))]
    return pa.Table.from_pylist(rows, pa.schema(zip(KEY, types, strict=True)))


def any_filter(chance: random.Random, schema: pa.Schema) -> pc.Expression:
    def demand(field: pa.Field) -> pc.Expression:
        column, values = pc.field(field.name), VALUES[field.type]
        if chance.random() < 0.3:
            return column.isin(pa.array(chance.choices([*values, None], k=chance.randrange(3)), field.type))
        return chance.choice(COMPARISONS)(column, chance.choice(values + NEARLY.get(field.type, [])))

    join = chance.choice([operator.and_] * 4 + [operator.or_])
    return functools.reduce(join, map(demand, chance.choices([*schema], [2, 1, 1], k=chance.randint(1, 3))))
