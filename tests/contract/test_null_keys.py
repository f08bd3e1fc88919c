"""Key columns in `nullable_key` hold SQL's null group."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import Create, follow, position, rows

SCHEMA = pa.schema([("city", pa.string()), ("year", pa.int32()), ("n", pa.int64())])
KEYS = [(city, year) for city in ("", "a", "b", None) for year in (-1, 0, None)]


@pytest.fixture
def table(create: Create) -> marble.Table:
    table = create(SCHEMA, ["city", "year"], nullable_key=True, index=["n"], keep_before=True)
    table.write([{"city": city, "year": year, "n": n} for n, (city, year) in reversed([*enumerate(KEYS)])])
    return table


def numbers(table: marble.Table, *args: object, **options: object) -> list[int]:
    return [row["n"] for row in rows(table, ["n"], *args, **options)]


def test_nulls_are_keys_that_sort_last(table: marble.Table) -> None:
    assert numbers(table) == [*range(12)]
    assert table.get((None, None)) == {"city": None, "year": None, "n": 11}
    assert table.get((None, 5)) is None
    assert table.get_many([*KEYS, ("c", None)])["n"].to_pylist() == [*range(12), None]
    assert numbers(table, prefix=(None,)) == [9, 10, 11]
    assert table.scan_many(pa.array([None, "a"]), ["n"], limit=1)["n"].to_pylist() == [9, 3]


def test_filters_treat_them_as_sql_does(db: marble.Database, table: marble.Table) -> None:
    city, year = pc.field("city"), pc.field("year")
    assert numbers(table, city > "a") == [6, 7, 8]
    assert numbers(table, (city == "a") & (year >= 0)) == [4]
    assert numbers(table, city.is_null() & year.is_null()) == [11]
    assert numbers(table, city.isin(["", "b"])) == [0, 1, 2, 6, 7, 8]
    assert numbers(table, city.isin(["b", None])) == [*range(6, 12)]
    assert numbers(table, pc.field("n") == 11) == [11]
    db.sql(f"delete from {table.name} where city = null and year = 0")
    db.sql(f"update {table.name} set n = n + 100 where city is null")
    db.sql(f"insert or replace into {table.name} values (null, null, 5)")
    assert numbers(table, prefix=(None,)) == [109, 110, 5]


def test_transactions_and_subscribers_find_them(db: marble.Database, table: marble.Table) -> None:
    since = position(table)
    with db.transaction() as t:
        t.update(table, {"city": None, "year": None, "n": t.get(table, (None, None))["n"] + 1})
        assert t.get(table, (None, None))["n"] == 12
        t.delete_range(table, prefix=(None,))
    changes = [(row["_marble_operation"], row["_marble_before"]["n"]) for row in follow(table, since, before=True)[0]]
    assert changes == [("write", 11), ("delete", 9), ("delete", 10), ("delete", 12)]


def test_the_null_group_is_merged(create: Create) -> None:
    totals = create(SCHEMA.remove(1), ["city"], nullable_key=["city"], merge={"n": "sum"})
    for _ in range(2):
        totals.write(pa.table({"city": [None, "", None], "n": [1, 2, 3]}))
    assert (totals.get(None), totals.get("")) == ({"city": None, "n": 8}, {"city": "", "n": 4})


def test_what_could_not_be_read_back_is_refused(create: Create, table: marble.Table) -> None:
    empty = dict.fromkeys(SCHEMA.names)
    for change in (table.write, table.update):
        with pytest.raises(marble.UsageError, match="null in every column"):
            change(empty)
    with pytest.raises(marble.UsageError, match="without any value"):
        table.alter(drop=["n"])
    with pytest.raises(marble.UsageError, match="'year' is in the key and is null"):
        create(SCHEMA, ["city", "year"], "other", nullable_key=["city"]).write(empty | {"n": 1})
    with pytest.raises(marble.UsageError, match="columns of the key"):
        create(SCHEMA, ["city"], "third", nullable_key=["n"])
