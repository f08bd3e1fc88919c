"""Numbers that are added to where an entry is applied, by transactions and by SQL, through each of the three ways to a database."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import marble
from marble.database import Database, Table, sql_adjustments, sql_changes
from marble.errors import ConditionError, UsageError
from marble.lsm import outcomes

STOCK = pa.schema([("item", pa.string()), ("count", pa.int64()), ("note", pa.string())])


@pytest.fixture
def stock(db: Database) -> Iterator[Table]:
    table = db.create_table("stock", STOCK, ["item"])
    table.write([{"item": "pen", "count": 50, "note": "blue"}, {"item": "ink", "count": None}])
    yield table
    db.drop_table("stock")


def take(db: Database, item: str, count: int = 1) -> None:
    with db.transaction() as t:
        t.require("stock", item, at_least={"count": count})
        t.add("stock", item, {"count": -count})


def add(db: Database, *additions: tuple[Table, object, dict[str, Any]]) -> None:
    with db.transaction() as t:
        for addition in additions:
            t.add(*addition)


def test_sql_takes_items_without_reading_them(db: Database, stock: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql_changes.Asking, "read", None)  # A statement that reads the row fails.

    def buy(_: int) -> bool:
        done = db.sql("update stock set count = count - ? where item = ? and count >= 7", [7, "pen"])
        return bool(done["index"][0].as_py())

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(buy, range(9))) == [False] * 2 + [True] * 7
    assert stock.get("pen")["count"] == 1
    for nothing in ("item = 'nib'", "item = 'ink' and count > 0", "item = 'pen' and note = 'red' and 5 > count"):
        assert db.sql(f"update stock set count = 1 + count where {nothing}").to_pylist() == [{"index": None}]
    assert db.sql("update STOCK set COUNT = Count + 1 where Item = 'ink'")["index"][0].as_py()
    assert stock.get("ink")["count"] is None


def test_bounds(db: Database, stock: Table) -> None:
    def holds(key: str, **demands: Any) -> bool:
        try:
            with db.transaction() as t:
                t.require(stock, key, **demands)
        except ConditionError:
            return False
        return True

    assert holds("pen", at_least={"count": 50, "note": "blue"}, at_most={"count": 50}, equals={"note": "blue"})
    assert not holds("pen", at_least={"count": 51})
    assert not holds("pen", at_most={"count": 49})
    assert not holds("pen", at_most={"count": 50, "note": "blu"})
    assert not holds("ink", at_least={"count": -1000})
    assert not holds("ink", at_most={"count": 1000})
    assert not holds("nib", at_least={"count": 0})
    for wrong, why in (
        ({"at_least": {"size": 1}}, "has no column 'size'"),
        ({"at_least": {"count": None}}, "null is no bound"),
        ({"at_least": {"count": "many"}}, "column 'count' must be int64"),
        ({"at_most": 5}, "at_most must be a dict"),
        ({"at_most": {"count": 5}, "absent": True}, "a row that is absent has no values"),
    ):
        with pytest.raises(UsageError, match=why):
            holds("pen", **wrong)


def test_what_cannot_be_added(db: Database, stock: Table) -> None:
    merged = db.create_table("merged", STOCK, ["item"], merge={"count": "sum"})
    for table, numbers, why in (
        (stock, {"note": 1}, "column 'note' is string: add to integers"),
        (stock, {"item": 1}, "in the key"),
        (stock, {"cuont": 1}, "did you mean 'count'"),
        (stock, {"count": 1.5}, "must be int64"),
        (stock, {"count": None}, "null cannot be added"),
        (stock, {}, "say what is added"),
        (stock, 5, "say what is added"),
        (merged, {"count": 1}, "merge operators: write what is to be merged"),
    ):
        with pytest.raises(UsageError, match=why), db.transaction() as t:
            t.add(table, "pen", numbers)  # type: ignore[arg-type]
    with pytest.raises(ConditionError, match="there is no row"), db.transaction() as t:
        t.add(stock, "nib", {"count": 1})
    with pytest.raises(ConditionError, match="there is no row"):
        add(db, (stock, "pen", {"count": 1}), (stock, "nib", {"count": 1}))

    with pytest.raises(UsageError, match=r"column 'count' is .* does not hold what comes of adding"):
        add(db, (stock, "pen", {"count": 2**63 - 1}))
    assert stock.get("pen")["count"] == 50
    db.drop_table("merged")


def test_changes_outlive_a_restart_and_have_an_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def follow(db: Database, since: int, **how: Any) -> list[int]:
        with db.table("stock").changes(since=since, timeout_s=0, **how) as changes:
            return [row["count"] for batch in changes for row in batch.to_pylist() if row["item"]]

    with marble.open(tmp_path) as db:
        db.create_table("stock", STOCK, ["item"]).write({"item": "pen", "count": 9, "note": None})
        take(db, "pen")
        db.checkpoint(tmp_path / "copy")
        take(db, "pen")
        assert follow(db, 0) == [9, 8, 7]
    with marble.open(tmp_path) as db:
        assert follow(db, 0) == [9, 8, 7]
        monkeypatch.setattr(outcomes, "SUMS_BYTES_MAX", 100)
        for _ in range(6):
            take(db, "pen")
        with pytest.raises(UsageError, match="are not kept any more"):
            follow(db, 0)
        assert follow(db, 0, snapshot=True) == [1]


@pytest.mark.slow
def test_an_update_by_one_entry_leaves_what_reading_the_row_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    schema = pa.schema(
        [("a", pa.int32()), ("b", pa.string()), ("n", pa.int8()), ("m", pa.uint16()), ("s", pa.string())]
    )
    draw = random.Random(7)
    alone = 0
    adjust = sql_adjustments._adjustment

    def counted(*arguments: Any) -> int | None:
        nonlocal alone
        alone += (found := adjust(*arguments)) is not None
        return found

    monkeypatch.setattr(sql_adjustments, "_adjustment", counted)
    with marble.open(":memory:") as db:
        rows = [
            {
                "a": a,
                "b": b,
                "n": draw.choice([None, 0, 5, 126]),
                "m": draw.choice([None, 0, 3]),
                "s": draw.choice("xy"),
            }
            for a in range(3)
            for b in "pq"
        ]
        one, other = (db.create_table(name, schema, ["a", "b"]) for name in ("one", "other"))
        one.write(rows)
        other.write(rows)
        for _ in range(150):
            sets = draw.sample(["n = n + 1", "n = n - 2", "m = m - 1", "m = 2 + m", "n = 1 + n"], 1)
            where = [f"a = {draw.randrange(4)}", draw.choice(["b = 'p'", "'q' = b", "b in ('p')"])]
            where += draw.sample(
                ["n > 0", "n >= 300", "3 >= m", "m = 3", "s = 'x'", "n < 126.5", "m <> 0", "a = 1"], draw.randrange(3)
            )
            draw.shuffle(where)
            said = []
            for name in ("one", "other"):
                with monkeypatch.context() as way:
                    if name == "other":
                        way.setattr(sql_adjustments, "_adjustment", lambda *_: None)
                    try:
                        done = db.sql(f"update {name} set {sets[0]} where {' and '.join(where)}")
                        said.append(done["index"][0].is_valid)
                    except UsageError as error:
                        said.append(str(error).replace(name, "T"))
            assert said[0] == said[1], (sets, where)
        assert one.scan().to_table().to_pylist() == other.scan().to_table().to_pylist()
    assert alone > 50
