"""Changes of tables, followed in the process that has them: done again, they make the table."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any

import pyarrow as pa
import pytest
from node.changes import PLAIN, Mirror, create, disturb

import marble
from marble.database import Table
from marble.errors import UsageError
from marble.model.changes import INDEX, KEY, OPERATION
from marble.transport.wire.acks import Stamp
from marble.types import EntryKind

DEADLINE_S = 30.0


@pytest.fixture
def closing() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def text(first: int, count: int = 1, value: str = "x") -> pa.RecordBatch:
    return pa.record_batch({"id": range(first, first + count), "text": [value] * count}, schema=PLAIN)


def operations(table: Table, since: int = 0) -> list[tuple[object, ...]]:
    """Operation, index and key column of each change until now."""
    batches = list(table.changes(since, timeout_s=0))
    return [(row[OPERATION], row[INDEX], row["id"]) for batch in batches for row in batch.to_pylist()]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("seed", range(4))
def test_changes_done_again_make_the_tables_whatever_happened(tmp_path: Path, closing: ExitStack, seed: int) -> None:
    random = Random(seed)
    whole: list[int | None] = []
    with marble.open(tmp_path) as db:
        mirror = Mirror(create(db).values(), closing)
        names = list(create(db))
    reached = 0
    for life in range(3):
        # Snapshots come and go in each life, and the log of the one before is read in the next.
        with marble.open(tmp_path, snapshot_distance=7 + 5 * life) as db:
            for _ in range(25):
                disturb(db, random)
            tables = create(db)
            with db.changes(names, reached if life else 0, timeout_s=0 if life < 2 else 0.01) as changes:
                for batches in changes:
                    for name, batch in batches.items():
                        mirror.do(name, batch)
                    whole.append(changes.index)
            reached = changes.index or 0
            for name, table in tables.items():
                assert mirror.rows(name) == table.scan().to_table().to_pylist(), name
            anew = Mirror(tables.values(), closing)
            for name, table in tables.items():
                for batch in table.changes(0, timeout_s=0):
                    anew.do(name, batch)
                assert anew.rows(name) == mirror.rows(name)
    assert whole == sorted(whole)


def test_it_goes_on_from_every_index(tmp_path: Path) -> None:
    random = Random(5)
    with marble.open(tmp_path, snapshot_distance=20) as db:
        for _ in range(40):
            disturb(db, random)
        for table in create(db).values():
            everything = operations(table)
            assert len(everything) > 10
            last = db.status()["applied_index"]
            for since in range(last + 1):
                assert operations(table, since) == [change for change in everything if change[1] > since]
            with pytest.raises(UsageError, match="no entry 10000 yet"):
                table.changes(10_000)


def test_it_goes_on_live_and_ends_when_it_is_told_to(tmp_path: Path) -> None:
    db = marble.open(tmp_path)
    table = db.create_table("t", PLAIN, key=["id"])
    table.write(text(0))
    changes = table.changes()
    found: list[list[int]] = []
    seen = threading.Semaphore(0)

    def follow() -> None:
        for batch in changes:
            found.append(batch["id"].to_pylist())
            seen.release()

    reader = threading.Thread(target=follow)
    reader.start()
    for key in (1, 2):
        index = table.write(text(key))
        assert seen.acquire(timeout=DEADLINE_S)
    assert changes.index == index
    changes.close()
    reader.join(DEADLINE_S)
    assert not reader.is_alive()
    assert found == [[1], [2]]
    # Up to an index, and until the database is closed.
    assert [batch["id"].to_pylist() for batch in table.changes(0, until=index)] == [[0, 1, 2]]
    changes = table.changes(index)
    reader = threading.Thread(target=follow)
    reader.start()
    db.close()
    reader.join(DEADLINE_S)
    assert not reader.is_alive()
    with pytest.raises(UsageError, match="closed"):
        table.changes()


def test_what_is_too_old_is_refused_with_where_to_begin_or_comes_as_the_table(
    tmp_path: Path, closing: ExitStack
) -> None:
    with marble.open(tmp_path, snapshot_distance=10, changes_bytes_max=0) as db:
        table = db.create_table("t", PLAIN, key=["id"])
        follower = table.changes(1)
        for key in range(35):
            table.write(text(key))
        db._router.host.catalog.node.snapshot().result(DEADLINE_S)
        table.delete([3])
        for begin in (lambda: table.changes(1), lambda: list(follower)):
            with pytest.raises(UsageError, match=r"only those after entry \d+") as caught:
                begin()
        floor = int(re.findall(r"only those after entry (\d+)", str(caught.value))[0])
        assert [change[0] for change in operations(table, floor)] == ["delete"]
        for since in (None, 1):
            with table.changes(since, snapshot=True, timeout_s=0) as changes:
                mirror = Mirror([table], closing)
                mirror.do("t", text_to_be_gone(table))
                assert changes.index is None
                for batch in changes:
                    mirror.do("t", batch)
            assert mirror.rows("t") == table.scan().to_table().to_pylist()
            assert changes.index == db.status()["applied_index"]


def test_what_was_acknowledged_when_the_time_is_up_comes(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", PLAIN, key=["id"])
        for key in range(20):
            changes = table.changes(table.write(text(-1)), timeout_s=0)
            index = table.write(text(key)) if key % 2 else table.delete([key])
            assert [batch["id"].to_pylist() for batch in changes] == [[key]]
            assert changes.index == index


def text_to_be_gone(table: Table) -> pa.RecordBatch:
    """A change that a snapshot must undo."""
    (batch,) = table.changes(table.write(text(99)) - 1, timeout_s=0)
    table.delete([99])
    return batch


def test_a_limit_in_bytes_keeps_about_so_much_behind_a_snapshot(tmp_path: Path) -> None:
    with marble.open(tmp_path, snapshot_distance=10, changes_bytes_max=40_000) as db:
        table = db.create_table("t", PLAIN, key=["id"])
        for key in range(100):
            table.write(text(key, value="x" * 2000))
        db._router.host.catalog.node.snapshot().result(DEADLINE_S)
        with pytest.raises(UsageError, match="are not kept any more") as caught:
            table.changes(1)
        floor = int(re.findall(r"only those after entry (\d+)", str(caught.value))[0])
        kept = sum(batch.nbytes for batch in table.changes(floor, timeout_s=0))
        assert 30_000 < kept < 45_000


@pytest.mark.parametrize(("age_s", "kept"), [(1e-6, False), (3600, True)])
def test_what_is_older_than_an_age_goes_with_the_next_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, age_s: float, kept: bool
) -> None:
    monkeypatch.setattr("marble.lsm.outcomes.MARK_US", 0)
    with marble.open(tmp_path, changes_age_max_s=age_s) as db:
        table = db.create_table("t", PLAIN, key=["id"])
        index = table.write(text(0))
        db._router.host.catalog.machine.notify()  # As the next tick would.
        begun = db._router.host.catalog.machine.time_us
        while db._router.host.catalog.machine.time_us == begun:
            table.write(text(1))
        db._router.host.catalog.node.snapshot().result(DEADLINE_S)
        if kept:
            assert operations(table)[0] == ("write", index, 0)
        else:
            with pytest.raises(UsageError, match="are not kept any more"):
                table.changes(index - 1)


def test_a_write_that_is_sent_twice_is_one_change(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", PLAIN, key=["id"])
        backend = db._router.host.catalog
        session = backend.propose(EntryKind.OPEN_SESSION, 0, None).result(DEADLINE_S).value
        futures = []
        for sequence in (1, 2, 1, 3, 2, 3):
            futures.append(backend.write_entry(table.info, text(sequence), stamp=Stamp(session, sequence)))
            futures.append(table.write_async(text(10 + sequence)))
        for future in futures:
            future.result(DEADLINE_S)
        written = [key for _, _, key in operations(table)]
        assert [key for key in written if key < 10] == [1, 2, 3]
        assert [key for key in written if key > 10] == [11, 12, 11, 13, 12, 13]


def test_a_dropped_table_says_so_and_another_of_its_name_is_another(tmp_path: Path) -> None:
    with marble.open(tmp_path, snapshot_distance=3) as db:
        old = db.create_table("t", PLAIN, key=["id"])
        old.write(text(1))
        db.drop_table("t")
        new = db.create_table("t", PLAIN, key=["id"])
        new.write(text(2))
        old_info = old.info
        # It ends by itself.
        assert [each for batch in old.changes(0) for each in batch[OPERATION].to_pylist()] == ["write", "drop"]
        assert [change[2] for change in operations(new)] == [2]
        with pytest.raises(UsageError, match="has been dropped"):
            old.changes()
    with marble.open(tmp_path) as db:
        assert [change[0] for change in operations(Table(db._router, old_info))] == ["write", "drop"]


def test_tables_of_this_node_have_a_log_of_their_own(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        own = db.create_table("own", PLAIN, key=["id"], replicated=False)
        db.create_table("t", PLAIN, key=["id"])
        own.write(text(1))
        assert [change[2] for change in operations(own)] == [1]
        with pytest.raises(UsageError, match="follow them apart"):
            db.changes(["own", "t"])
        for wrong in ({"since": -1}, {"until": "x"}, {"timeout_s": -1}):
            with pytest.raises(UsageError, match=next(iter(wrong))):
                own.changes(**wrong)  # type: ignore[arg-type]


def test_keys_are_comparable_with_the_ends_of_ranges(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", PLAIN, key=["id"])
        table.write(text(-5, 10))
        table.delete_range(between=(-2, 2))
        cache: dict[bytes, int] = {}
        for batch in table.changes(0, timeout_s=0):
            for change in batch.to_pylist():
                if change[OPERATION] == "write":
                    cache[change[KEY]] = change["id"]
                else:
                    low, end = change[KEY], change["_marble_end"]
                    cache = {key: value for key, value in cache.items() if not low <= key < end}
        assert sorted(cache.values()) == table.scan().to_table()["id"].to_pylist() == [-5, -4, -3, 3, 4]


def test_a_table_that_goes_before_its_state_comes_is_dropped_all_the_same(tmp_path: Path) -> None:
    with marble.open(tmp_path, snapshot_distance=10, changes_bytes_max=0) as db:
        one, two = (db.create_table(name, PLAIN, key=["id"]) for name in ("one", "two"))
        two.write(text(1))
        changes = db.changes(["one", "two"], one.write(text(1)), snapshot=True, timeout_s=0)
        db.drop_table("two")
        for key in range(35):
            one.write(text(key))
        db._router.host.catalog.node.snapshot().result(DEADLINE_S)
        found: dict[str, list[str]] = {"one": [], "two": []}
        for batches in changes:
            for name, batch in batches.items():
                found[name] += batch[OPERATION].to_pylist()
        assert found == {"one": ["delete_range", *35 * ["write"]], "two": ["drop"]}


@pytest.mark.parametrize("division", [{}, {"partitions": 3}, {"partition_by": marble.ranges, "partitions": 3}])
def test_who_comes_back_to_another_table_of_that_name_loses_the_rows_of_the_first(
    tmp_path: Path, division: dict[str, Any]
) -> None:
    schema, known = pa.schema([("k", pa.int64())]), set()

    def follow(db: marble.Database, since: object) -> object:
        with db.table("t").changes(since=since, timeout_s=0, snapshot=True) as changes:
            for batch in changes:
                for row in batch.to_pylist():
                    partition = row.get("_marble_partition")
                    if row["_marble_operation"] == "write":
                        known.add((partition, row["k"]))
                    else:
                        known.difference_update({each for each in known if each[0] == partition})
            return json.loads(json.dumps(changes.index))

    with marble.open(tmp_path / "db") as db:
        db.create_table("t", schema, ["k"], **division).write(pa.table({"k": range(50)}))
        position = follow(db, None)
        db.drop_table("t")
        db.create_table("t", schema, ["k"], **division).write(pa.table({"k": range(100, 160)}))
        if division:
            with pytest.raises(UsageError, match="was dropped and recreated since that position"):
                db.table("t").changes(since=position, timeout_s=0)
        position = follow(db, position)
        assert {key for _, key in known} == set(range(100, 160))
        db.table("t").write(pa.table({"k": [7]}))
        follow(db, position)
        assert {key for _, key in known} == {7, *range(100, 160)}


@pytest.mark.parametrize("together", [1, 50])
def test_who_is_behind_many_small_changes_hears_of_them_before_all_are_decoded(together: int) -> None:
    with marble.open(":memory:") as db:
        table = db.create_table("t", PLAIN, ["id"])
        for first in range(0, 6000, together):
            with db.transaction() as t:
                for key in range(first, first + together):
                    t.delete(table, key)
        steps = [batch["id"].to_pylist() for batch in table.changes(0, timeout_s=0)]
    assert [key for step in steps for key in step] == [*range(6000)]
    assert len(steps) > 1
