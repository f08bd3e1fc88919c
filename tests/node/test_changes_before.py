"""Changes that say what was there before: each has what the one before it left, whatever happened and however often a node began anew."""

from __future__ import annotations

import contextlib
from pathlib import Path
from random import Random

import pyarrow as pa
import pytest
from node.changes import KEYS, MERGE, MERGED, Ledger, repeat, rows

import marble
from marble.database import Database, Table
from marble.errors import ConditionError, UsageError
from marble.lsm import replaced_store
from marble.model.changes import BEFORE, OPERATION

PLAIN = pa.schema(
    [pa.field("id", pa.int64(), nullable=False), pa.field("text", pa.string()), pa.field("n", pa.int64())]
)
DEADLINE_S = 30.0


def create(db: Database) -> dict[str, Table]:
    return {
        "plain": db.create_table("plain", PLAIN, key=["id"], keep_before=True, exist_ok=True),
        "merged": db.create_table("merged", MERGED, key=["id"], merge=MERGE, keep_before=True, exist_ok=True),
    }


def some(name: str, random: Random) -> pa.RecordBatch:
    """A few rows, keys more than once among them."""
    if name == "merged":
        return rows(name, random)
    ids = [random.randrange(KEYS) for _ in range(random.randrange(1, 4))]
    return pa.record_batch([ids, ["x"] * len(ids), [random.randrange(99) for _ in ids]], schema=PLAIN)


def disturb(db: Database, random: Random) -> None:
    tables = create(db)
    name = random.choice(list(tables))
    table, low = tables[name], random.randrange(KEYS)
    match random.randrange(9):
        case 0:
            table.write(some(name, random))
        case 1 | 2:
            # So that several are applied together.
            for each in [table.write_async(some(name, random)) for _ in range(random.randrange(30))]:
                each.result(DEADLINE_S)
        case 3:
            table.delete([low, random.randrange(KEYS), low])
        case 4:
            table.delete_range(between=(low, random.choice([None, low + 3])))
        case 5:
            with db.transaction() as t:
                for _ in range(random.randrange(1, 7)):
                    name, low = random.choice(list(tables)), random.randrange(KEYS)
                    match random.randrange(3):
                        case 0:
                            t.write(name, some(name, random))
                        case 1:
                            t.delete(name, [low, random.randrange(KEYS)])
                        case _:
                            t.delete_range(name, between=(low, low + 4))
        case 6:
            with contextlib.suppress(ConditionError), db.transaction() as t:
                t.write("plain", some("plain", random))
                t.add("plain", low, {"n": 5})
                t.add("plain", low, {"n": 1})
        case 7:
            with contextlib.suppress(ConditionError):
                tables["plain"].write(some("plain", random), if_absent=True)
        case _:
            repeat(db, table, some(name, random))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_each_change_has_what_the_one_before_left(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replaced_store, "PART_BYTES", [300, 5000, 2**20][seed % 3])
    random = Random(seed)
    kept = {"plain": Ledger("n"), "merged": Ledger("total")}
    reached = 0
    for life in range(4):
        with marble.open(tmp_path, snapshot_distance=7 + 9 * life) as db:
            for _ in range(4):
                for _ in range(10):
                    disturb(db, random)
                tables = create(db)
                with db.changes(list(tables), reached, timeout_s=0, before=True) as changes:
                    for batches in changes:
                        for name, batch in batches.items():
                            kept[name].take(batch)
                reached = changes.index or 0
                for name, table in tables.items():
                    kept[name].check(table)
            # Whoever reads all of it again, from the files of this life and others, is told the same.
            for name, table in tables.items():
                anew = Ledger("n" if name == "plain" else "total")
                for batch in table.changes(0, timeout_s=0, before=True):
                    anew.take(batch)
                assert (anew.rows, anew.total, anew.changes) == (kept[name].rows, kept[name].total, kept[name].changes)
    assert min(each.changes for each in kept.values()) > 100


def test_it_says_what_was_there_of_every_kind_of_change(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = create(db)["plain"]
        since = table.write({"id": 1, "text": "a", "n": 1}) - 1
        table.write({"id": 1, "text": "b", "n": 2})
        with db.transaction() as t:
            t.add("plain", 1, {"n": 40})
        table.write({"id": 2, "text": "c", "n": 3})
        table.delete([1, 7])
        table.delete_range(between=(0, None))
        found = [
            (each[OPERATION], each["id"], each["n"], each[BEFORE] and tuple(each[BEFORE].values()))
            for batch in table.changes(since, timeout_s=0, before=True)
            for each in batch.to_pylist()
        ]
        assert found == [
            ("write", 1, 1, None),
            ("write", 1, 2, (1, "a", 1)),
            ("write", 1, 42, (1, "b", 2)),
            ("write", 2, 3, None),
            ("delete", 1, None, (1, "b", 42)),
            ("delete", 7, None, None),
            ("delete", 2, None, (2, "c", 3)),
        ]
        # Who does not ask gets what he always got.
        (plain,) = table.changes(since, timeout_s=0)
        assert BEFORE not in plain.schema.names
        assert plain[OPERATION].to_pylist() == [*4 * ["write"], "delete", "delete", "delete_range"]


def test_an_altered_table_goes_on_in_its_new_columns(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = create(db)["plain"]
        since = table.write({"id": 1, "text": "a", "n": 1})
        table.alter(add={"more": pa.int64()}, drop=["text"])
        table.write({"id": 1, "n": 2, "more": 7})
        table.delete(1)
        found = [each for batch in table.changes(since, timeout_s=0, before=True) for each in batch.to_pylist()]
    with marble.open(tmp_path) as db:
        again = db.table("plain").changes(since, timeout_s=0, before=True)
        assert [each for batch in again for each in batch.to_pylist()] == found
    assert [(each[OPERATION], each[BEFORE]) for each in found] == [
        ("alter", None),
        ("write", {"id": 1, "n": 1, "more": None}),
        ("delete", {"id": 1, "n": 2, "more": 7}),
    ]


def test_a_table_without_it_says_how_to_get_it(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        with pytest.raises(UsageError, match=r"create_table\(..., keep_before=True\)"):
            db.create_table("t", PLAIN, key=["id"]).changes(before=True)
        with pytest.raises(UsageError, match="exists already: it differs in"):
            db.create_table("t", PLAIN, key=["id"], keep_before=True, exist_ok=True)


def test_what_is_not_kept_any_more_is_refused_or_comes_as_the_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replaced_store, "RANGE_BYTES_MAX", 2000)
    with marble.open(tmp_path) as db:
        table = create(db)["plain"]
        since = table.write(pa.record_batch([range(500), ["x"] * 500, range(500)], schema=PLAIN))
        ledger = Ledger("n")
        for batch in table.changes(0, timeout_s=0, before=True):
            ledger.take(batch)
        table.delete_range(between=(10, None))
        table.write({"id": 5, "text": "y", "n": 1000})
        with pytest.raises(UsageError, match="are not kept any more, only those after entry"):
            table.changes(since, before=True)
        assert list(table.changes(since, timeout_s=0))  # What it says without is in the log.
        for batch in table.changes(since, timeout_s=0, before=True, snapshot=True):
            ledger.take(batch)
        ledger.check(table)


@pytest.mark.parametrize("count", [200, 5000])
@pytest.mark.parametrize("change", ["write", "write twice", "delete", "delete twice"])
@pytest.mark.parametrize("fits", [True, False])
def test_a_change_takes_effect_however_much_it_replaces(
    monkeypatch: pytest.MonkeyPatch, count: int, change: str, fits: bool
) -> None:
    monkeypatch.setattr(replaced_store, "MEMORY_BYTES_MAX", count * (80 if fits else 20))
    texts = [f"{key:20}" for key in range(count)]
    keys = [*reversed(range(count))] * (2 if "twice" in change else 1)
    with marble.open(":memory:") as db:
        table = create(db)["plain"]
        since = table.write(pa.record_batch([range(count), texts, range(count)], schema=PLAIN))
        if "write" in change:
            table.write(pa.record_batch([keys, ["y" * 8] * len(keys), keys], schema=PLAIN))
        else:
            table.delete(keys)
        assert table.scan().to_table()["text"].to_pylist() == ["y" * 8] * (count if "write" in change else 0)
        if fits:
            before = pa.Table.from_batches(table.changes(since, timeout_s=0, before=True))["_marble_before"]
            assert [row["text"] for row in before[:count].to_pylist()] == texts[::-1]
        else:
            with pytest.raises(UsageError, match="are not kept any more"):
                table.changes(since, before=True)


@pytest.mark.parametrize("damage", ["missing", "damaged"])
def test_a_file_that_is_lost_costs_reach_and_nothing_else(tmp_path: Path, damage: str) -> None:
    with marble.open(tmp_path) as db:
        table = create(db)["plain"]
        since = table.write({"id": 1, "text": "a", "n": 1})
        table.write({"id": 1, "text": "a", "n": 2})
        db._router.host.catalog.node.snapshot().result(DEADLINE_S)
    (file,) = tmp_path.rglob("*-outcomes-*")
    if damage == "missing":
        file.unlink()
    else:
        file.write_bytes(file.read_bytes()[:-1] + b"?")
    with marble.open(tmp_path) as db:
        table = db.table("plain")
        last = table.write({"id": 1, "text": "a", "n": 3})
        with pytest.raises(UsageError, match="are not kept any more"):
            list(table.changes(since, timeout_s=0, before=True))
        (batch,) = table.changes(last - 1, timeout_s=0, before=True)
        assert batch[BEFORE].to_pylist() == [{"id": 1, "text": "a", "n": 2}]


def test_files_go_with_the_log_and_the_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replaced_store, "PART_BYTES", 2000)

    def files() -> int:
        return len([*tmp_path.rglob("*-outcomes-*")])

    def write(table: Table, times: int) -> None:
        for number in range(times):
            table.write({"id": number % 5, "text": "x" * 1000, "n": number})
        table._router.host.catalog.node.snapshot().result(DEADLINE_S)

    with marble.open(tmp_path, changes_bytes_max=40_000) as db:
        table = create(db)["plain"]
        for _ in range(4):
            write(table, 60)
            assert 0 < files() < 50
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        other = db.create_table("other", PLAIN, key=["id"])
        for name in ("plain", "merged"):
            db.drop_table(name)
        for _ in range(3):
            write(other, 5)
        assert files() <= 1
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        for _ in range(3):
            write(db.table("other"), 5)
        assert files() == 0


def test_each_of_many_merged_rows_comes_with_its_own_former_one(tmp_path: Path) -> None:
    """Arrow's groups are in the order of their rows only while they are few."""
    chance, schema = Random(1), pa.schema([("k", pa.int64()), ("n", pa.int64())])
    with marble.open(tmp_path / "db") as db:
        table = db.create_table("sums", schema, ["k"], keep_before=True, merge={"n": "sum"})
        there = chance.sample(range(4000), 2000)
        since = table.write(pa.table({"k": there, "n": there}))
        table.write(pa.table({"k": chance.sample(range(4000), 2000), "n": [1] * 2000}))
        [batch] = table.changes(since=since, timeout_s=0, before=True)
    known = {key: {"k": key, "n": key} for key in there}
    assert batch["_marble_before"].to_pylist() == [known.get(key) for key in batch["k"].to_pylist()]
