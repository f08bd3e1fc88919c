"""No partition that has a wanted row is left out, and those that cannot have one are."""

from __future__ import annotations

import datetime
import functools
import itertools
import math
import operator
import os
import random
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from marble._core.key_codec import KeyCodec
from marble.database.pruning import pruned_by_range
from marble.model.key_ranges import Part
from marble.model.schema import TableInfo

SEED = int(os.environ.get("MARBLE_TEST_SEED", "1"))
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


def any_range(chance: random.Random, schema: pa.Schema) -> dict[str, Any]:
    one, other = (tuple(chance.choice(VALUES[type_]) for type_ in schema.types) for _ in range(2))
    common = chance.randrange(3)
    ends = tuple(key[common : chance.randint(common, 3)] or None for key in (one, other))
    return {"prefix": one[:common] or None, "between": ends}


@pytest.mark.parametrize("first", VALUES, ids=str)
def test_hashes_lose_no_row(tmp_path: Path, first: pa.DataType) -> None:
    print(f"MARBLE_TEST_SEED={SEED}")
    chance = random.Random(f"{SEED} {first}")
    rows = all_keys(chance, first)
    with marble.open(tmp_path) as db:
        whole = db.create_table("whole", rows.schema, KEY)
        for by in ("a", chance.choice(["b", "ab", "ba", "ac"])):
            tables = whole, db.create_table(by, rows.schema, KEY, partitions=5, partition_by=[*by])
            for step in range(60):
                keys, wanted = any_range(chance, rows.schema), any_filter(chance, rows.schema)
                how = chance.choice([keys, {"filter": wanted}, {"filter": wanted, **keys}])
                if step % 6 == 0:
                    for table in tables:
                        table.write(rows)
                elif step % 6 == 5:
                    how = {}
                    for table in tables:
                        table.delete_range(**keys)
                right, found = (table.scan(**how).to_table().to_pylist() for table in tables)
                assert found == right, how or keys


@pytest.mark.parametrize("first", VALUES, ids=str)
def test_ranges_lose_no_row(first: pa.DataType) -> None:
    print(f"MARBLE_TEST_SEED={SEED}")
    chance = random.Random(f"{SEED} {first}")
    rows = all_keys(chance, first)
    table = TableInfo(1, "t", rows.schema, KEY)
    keys = KeyCodec(rows.schema).encode(rows.to_batches()[0]).to_pylist()
    rows, left_out = rows.append_column("key", pa.array(keys)), 0
    for _ in range(200):
        cuts = sorted({key[: chance.randint(1, len(key))] for key in chance.choices(keys, k=6)})
        parts = [Part(number, *ends) for number, ends in enumerate(itertools.pairwise([b"", *cuts, None]))]
        wanted = any_filter(chance, table.schema)
        asked = pruned_by_range(table, parts, wanted)
        left_out += len(parts) - len(asked)
        for key in rows.filter(wanted)["key"].to_pylist():
            assert any(part.lower <= key and (part.upper is None or key < part.upper) for part in asked), wanted
    assert left_out


def test_only_the_partitions_of_the_named_values_are_read(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table(
            "t", pa.schema({"a": pa.string(), "b": pa.int8(), "c": pa.int8()}), ["a", "b"], partitions=8
        )
        for scan, values in [
            (table.scan(filter=(A == "x") & (C > 1)), "x"),
            (table.scan(filter=(A == "x") & (B > 1)), "x"),
            (table.scan(prefix="x", between=(1, 5)), "x"),
            (table.scan(filter=A.isin(["x", "y", "z"])), "xyz"),
            (table.scan(filter=(A == "x") | (A == "y")), "xy"),
        ]:
            scan.to_table()
            assert scan.index.by_group.keys() == {table.info.group(table.partition_of(each)) for each in values}
