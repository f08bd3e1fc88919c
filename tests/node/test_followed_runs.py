"""A kernel puts small changes together for who follows them: it gives what Python makes of them one by one."""

from __future__ import annotations

import contextlib
from random import Random
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest

import marble
from marble.errors import ConditionError
from marble.lsm.changes import TableChanges

SCHEMA = pa.schema([("n", pa.int64()), ("b", pa.string()), ("a", pa.int32()), ("tags", pa.list_(pa.string()))])
OPTIONS: dict[str, dict[str, Any]] = {"one": {}, "two": {}, "summed": {"merge": {"n": "sum"}}, "other": {}}


def change(db: marble.Database, tables: list[marble.Table], random: Random) -> None:
    with contextlib.suppress(ConditionError), db.transaction() as t:
        for _ in range(random.choice([1, 1, 2, 5])):
            table, (a, b) = random.choice(tables), (random.randrange(3), random.choice("xy"))
            kind = random.randrange(20)
            if kind == 0:
                t.delete_range(table, prefix=a)
            elif kind == 1 and table.name != "summed":
                t.add(table, (a, b), {"n": 1})
            elif kind < 5:
                t.require(table, (a, b))
            elif kind < 10:
                t.delete(table, [(a, b), (0, b)])
            else:
                tags = random.choices([None, [b], [b * 140_000]], [20, 20, 1])[0]
                t.write(table, [{"n": kind, "b": b, "a": a, "tags": tags}] * random.choice([1, 2]))


def one_by_one(entries: pa.RecordBatch, _: object, refused: frozenset[int]) -> list[int]:
    return [row for row, index in enumerate(entries["index"].to_pylist()) if index not in refused]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("before", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_both_ways_give_the_same(seed: int, before: bool) -> None:
    random = Random(seed)
    with marble.open(":memory:") as db:
        tables = [db.create_table(name, SCHEMA, ["a", "b"], keep_before=True, **how) for name, how in OPTIONS.items()]
        for count in range(300):
            change(db, tables, random)
            if count == 200:
                db.table("two").alter(add={"more": pa.int8()})

        def followed() -> list[dict[str, pa.RecordBatch]]:
            return [*db.changes(["one", "two", "summed"], since=0, timeout_s=0, before=before)]

        with mock.patch("marble.lsm.changes.followed_runs", one_by_one):
            expected = followed()
        assert sum(len(batch) for step in expected for batch in step.values()) > 300
        assert followed() == expected


def test_plain_changes_between_those_of_others_need_no_look_each() -> None:
    with marble.open(":memory:") as db:
        one, other = (db.create_table(name, SCHEMA, ["a"]) for name in ("one", "other"))
        for a in range(20):
            one.write({"n": 0, "b": "", "a": a, "tags": None}, if_absent=True)
            other.delete(a)
        for a in range(10):
            one.delete(a)
        with mock.patch.object(TableChanges, "_add", autospec=True, side_effect=TableChanges._add) as added:
            assert sum(map(len, one.changes(0, timeout_s=0))) == 30
        assert added.call_count == 2
