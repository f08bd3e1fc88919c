"""No partition that has a wanted row is left out, and those that cannot have one are."""

from __future__ import annotations

import itertools
import os
import random
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from reference.key_filters import KEY, VALUES, A, B, C, all_keys, any_filter

import marble
from marble._core.rows import KeyCodec
from marble.model.key_ranges import Part
from marble.model.schema import TableInfo
from marble.router.pruning import pruned_by_range

SEED = int(os.environ.get("MARBLE_TEST_SEED", "1"))


def any_range(chance: random.Random, schema: pa.Schema) -> dict[str, Any]:
    one, other = (tuple(chance.choice(VALUES[type_]) for type_ in schema.types) for _ in range(2))
    common = chance.randrange(3)
    ends = tuple(key[common : chance.randint(common, 3)] or None for key in (one, other))
    return {"prefix": one[:common] or None, "between": ends}


@pytest.mark.slow(sample=1)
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
