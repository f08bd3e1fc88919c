"""SQL queries and changes."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

import marble
from contract.support import Create, rows

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])


def values(table: marble.Table) -> dict[int, int]:
    return {row["id"]: row["n"] for row in rows(table)}


def test_queries(db: marble.Database, create: Create, name: str) -> None:
    create(SCHEMA, ["id"])
    db.sql(f"insert into {name} select range, range * 2 from range(1000)")
    assert db.sql(f"select n from {name} where id = ?", [7]).to_pylist() == [{"n": 14}]
    assert db.sql(f"select n from {name} where id = any($ids) order by n", {"ids": [9, 8]})["n"].to_pylist() == [16, 18]
    both = db.sql(f"select a.n from {name} a join {name} b on a.n = b.id where b.id > 900 order by a.n")
    assert both["n"].to_pylist() == list(range(902, 1000, 2))
    db.sql(f"delete from {name} where id in (1, 2)")
    assert db.sql(f"select count(*) as n from {name}").to_pylist() == [{"n": 998}]
    assert name in db.sql("show tables")["name"].to_pylist()


def test_each_statement_that_changes_rows(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"])
    for statement, expected in (
        ("insert into T values (1, 10), (2, 20)", {1: 10, 2: 20}),
        ("insert or ignore into T values (2, 0), (3, 30)", {1: 10, 2: 20, 3: 30}),
        ("insert or replace into T values (1, 11), (4, 40)", {1: 11, 2: 20, 3: 30, 4: 40}),
        ("delete from T where n >= 30", {1: 11, 2: 20}),
        ("insert into T values (2, 1), (3, 3) on conflict do update set n = T.n + excluded.n", {1: 11, 2: 21, 3: 3}),
        ("update T set n = n * 2 where n > 10", {1: 22, 2: 42, 3: 3}),
        ("delete from T", {}),
    ):
        assert db.sql(statement.replace("T", name))["index"][0].as_py() > 0
        assert values(table) == expected


def test_returning_gives_the_changed_rows(db: marble.Database, create: Create, name: str) -> None:
    create(SCHEMA, ["id"])
    assert db.sql(f"insert into {name} values (1, 10) returning n").to_pylist() == [{"n": 10}]
    assert db.sql(f"update {name} set n = n + 1 returning *").to_pylist() == [{"id": 1, "n": 11}]
    assert db.sql(f"delete from {name} where id = 1 returning n").to_pylist() == [{"n": 11}]


def test_insert_merges_in_a_table_with_operators(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"], merge={"n": "sum"})
    db.sql(f"insert into {name} values (1, 1), (1, 2), (2, 5)")
    with pytest.raises(marble.UsageError):
        db.sql(f"update {name} set n = 0")
    assert values(table) == {1: 3, 2: 5}


def test_concurrent_updates_lose_nothing(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"])
    table.write([{"id": 1, "n": 50}, {"id": 2, "n": 1}])

    def work(_: int) -> bool:
        db.sql(f"update {name} set n = n * 2 where id = 2")
        return db.sql(f"update {name} set n = n - ? where id = 1 and n >= 7", [7])["index"][0].is_valid

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(work, range(9))) == 7
    assert values(table) == {1: 1, 2: 2**9}


def test_a_bad_statement_changes_nothing(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"])
    table.write([{"id": 1, "n": 1}, {"id": 2, "n": 2**62}])
    for statement, error in (
        ("insert into T values (5, 5), (6, 6), (1, 0)", marble.ConditionError),
        ("insert into T values (5, 5), (5, 6)", marble.ConditionError),
        ("insert into T values (5, 5), (null, 6)", marble.UsageError),
        ("insert into T values (5, 1.5)", marble.UsageError),
        ("update T set n = n * 2", marble.UsageError),
        ("update T set id = 9 where id = 1", marble.UsageError),
        ("select nope from T", marble.UsageError),
        ("select * from Tnope", marble.UsageError),
        ("selec 1", marble.UsageError),
        ("drop table T", marble.UsageError),
    ):
        with pytest.raises(error):
            db.sql(statement.replace("T", name))
    assert values(table) == {1: 1, 2: 2**62}
