"""`scan_many` and `delete_ranges` do what a call for each prefix would."""

from __future__ import annotations

import random

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import Create, elsewhere, rows, transact

SCHEMA = pa.schema([("user", pa.string()), ("time", pa.int64()), ("n", pa.int64())])
USERS = ["", "a", "a\0", "ab", "b", *map(str, range(20))]


@pytest.fixture
def table(create: Create) -> marble.Table:
    table, rng = create(SCHEMA, ["user", "time"]), random.Random(97)
    table.write([{"user": rng.choice(USERS[:-2]), "time": rng.randrange(-20, 20), "n": n} for n in range(300)])
    return table


def check_against_scans(table: marble.Table, rng: random.Random) -> None:
    users = rng.choices(USERS, k=rng.choice([1, 3, 12]))
    ends = [
        rng.choice([None, rng.randrange(-20, 20), pa.array(rng.choices(range(-25, 25), k=len(users)))]) for _ in "ab"
    ]
    options = {"reverse": rng.random() < 0.5, "limit": rng.choice([None, 0, 1, 3])}
    expected = []
    for at, user in enumerate(users):
        between = [each[at].as_py() if isinstance(each, pa.Array) else each for each in ends]
        expected += [
            {"_marble_request": at} | row for row in rows(table, ["n"], prefix=user, between=between, **options)
        ]
    assert table.scan_many(users, ["n"], between=ends, **options).to_pylist() == expected


def test_scan_many_equals_a_scan_for_each_prefix(table: marble.Table) -> None:
    rng = random.Random(1)
    for _ in range(20):
        check_against_scans(table, rng)


def test_scan_many_sees_the_changes_of_its_block(db: marble.Database, table: marble.Table) -> None:
    rng = random.Random(2)
    with db.transaction() as t:
        for turn in range(8):
            t.write(table, [{"user": rng.choice(USERS), "time": rng.randrange(-20, 20), "n": -1} for _ in range(9)])
            t.delete(table, [(rng.choice(USERS), rng.randrange(-20, 20)) for _ in range(99)])
            t.delete_ranges(table, rng.sample(USERS, 3 * (turn > 4)), between=(0, None))
            check_against_scans(table, rng)
        seen = rows(table)
    assert rows(table) == seen


def test_prefixes_are_arrow_data_or_lists(table: marble.Table) -> None:
    expected = table.scan_many(["b", "a"])
    for given in (pa.array(["b", "a"]), pa.table({"user": ["b", "a"]}), [("b",), ("a",)]):
        assert table.scan_many(given) == expected
    assert table.scan_many(expected.select(["time", "user"])).drop_columns("_marble_request") == expected.select(
        SCHEMA.names
    )
    assert table.scan_many([]) == expected[:0]


def test_wrong_prefixes_are_refused(table: marble.Table) -> None:
    for given, between, says in (
        (pa.table({"time": [1]}), None, "user"),
        ([None], None, "null"),
        ([("a", 1, 1)], None, "not 3 values"),
        ([("a", 1)], (1, 2), "no column is left"),
        (["a"], ([1, 2], None), "2 bounds for 1 prefixes"),
        (["a"], 5, "pair"),
    ):
        for call in (table.scan_many, table.delete_ranges):
            with pytest.raises(marble.UsageError, match=says):
                call(given, between=between)


def test_delete_ranges_deletes_what_scan_many_finds(table: marble.Table) -> None:
    users, between = ["a", "b", "a", "7"], (pa.array([-9, 5, 0, 3]), 4)
    before, doomed = rows(table), table.scan_many(users, between=between)["n"].to_pylist()
    assert table.delete_ranges(users, between=between) > table.delete_ranges([]) == 0
    assert doomed
    assert rows(table) == [row for row in before if row["n"] not in doomed]


def test_only_writes_under_its_prefixes_conflict(db: marble.Database, table: marble.Table) -> None:
    def overtaken_in(user: str) -> None:
        steps = lambda t: t.scan_many(table, ["a", "b"]), lambda _: elsewhere(table.write, {"user": user, "time": 99})
        transact(db, *steps, lambda t: t.delete(table, ("z", 0)))

    overtaken_in("ab")
    with pytest.raises(marble.ConditionError):
        overtaken_in("b")


def test_isin_on_the_first_key_column_finds_each_prefix(table: marble.Table) -> None:
    users = USERS[::2]
    assert rows(table, None, pc.field("user").isin(users)) == [row for row in rows(table) if row["user"] in users]


def test_get_many_selects_columns(table: marble.Table) -> None:
    first = rows(table)[0]
    assert table.get_many([(first["user"], first["time"]), ("z", 0)], ["n"]).to_pydict() == {"n": [first["n"], None]}
    with pytest.raises(marble.UsageError, match="nn"):
        table.get_many([("z", 0)], ["nn"])


def test_partitions_of_a_batch_are_those_of_its_rows(table: marble.Table) -> None:
    if table.partitions:
        assert table.partitions_of(pa.table({"user": USERS, "n": USERS})).to_pylist() == [
            *map(table.partition_of, USERS)
        ]
    with pytest.raises(marble.UsageError, match="lack" if table.partitions else "no partitions"):
        table.partitions_of(pa.table({"n": [1]}))
