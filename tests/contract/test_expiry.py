"""Rows expire by the wall clock or by a watermark, and subscribers get their deletes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pyarrow as pa
import pytest

import marble
from contract.support import WAIT_S, Create, Row, ids, position, rows, transact

SCHEMA = pa.schema([("id", pa.int64()), ("at", pa.timestamp("s", "UTC")), ("n", pa.int64())])
BEGIN = datetime(2001, 1, 1, tzinfo=UTC)
BY_WATERMARK = {"ttl": 10, "ttl_column": "at", "ttl_clock": "watermark"}


def at(seconds: int) -> datetime:
    return BEGIN + timedelta(seconds=seconds)


def events(*times: int) -> list[Row]:
    return [{"id": time, "at": at(time), "n": 1} for time in times]


def advance(db: marble.Database, table: marble.Table, seconds: int) -> None:
    transact(db, lambda t: t.advance_watermark(table, at(seconds)))


def next_changes(table: marble.Table, since: Any, count: int, **options: bool) -> list[Row]:
    found: list[Row] = []
    with table.changes(since, timeout_s=WAIT_S, **options) as changes:
        while len(found) < count:
            found += next(changes).to_pylist()
    return found


def test_old_events_live_until_the_watermark_passes_them(db: marble.Database, create: Create) -> None:
    table = create(SCHEMA, ["id"], **BY_WATERMARK)
    table.write([*events(0, 5, 6, 20), {"id": 99}])
    assert ids(table) == [0, 5, 6, 20, 99]
    with db.transaction() as t:
        t.advance_watermark(table, pa.scalar(at(15)))
        assert t.get(table, 0) is not None
    advance(db, table, 3)
    table.write(events(1))
    assert (ids(table), table.get(5), table.count_rows()) == ([6, 20, 99], None, 3)


@pytest.mark.parametrize("reverse", [False, True])
def test_expired_rows_do_not_count_towards_the_limit_of_a_prefix(db, create, reverse):
    table = create(SCHEMA, ["n", "id"], **BY_WATERMARK)
    advance(db, table, 10)
    written = [{"id": id_, "at": at(int(id_ % n == n // 2)), "n": n} for n in (1, 2, 7, 50, 400) for id_ in range(300)]
    table.write(written)
    for limit in (1, 3, 1000):
        found = table.scan_many([1, 2, 7, 50, 400], ["n", "id"], reverse=reverse, limit=limit)
        living = [[row["id"] for row in written if row["n"] == n and row["at"] > at(0)] for n in (1, 2, 7, 50, 400)]
        assert found["id"].to_pylist() == [id_ for each in living for id_ in (each[::-1] if reverse else each)[:limit]]


def test_a_failed_transaction_does_not_advance_it(db: marble.Database, create: Create) -> None:
    table = create(SCHEMA, ["id"], **BY_WATERMARK)
    table.write(events(0))
    with pytest.raises(marble.ConditionError):
        transact(db, lambda t: t.advance_watermark(table, at(50)), lambda t: t.require(table, 7))
    table.alter(add={"more": pa.int64()})
    assert ids(table) == [0]
    advance(db, table, 50)
    table.alter(drop=["more"])
    assert ids(table) == []


def test_each_partition_has_its_own(db: marble.Database, name: str) -> None:
    table = db.create_table(name, SCHEMA, ["id"], partitions=2, partition_by=marble.explicit("id"), **BY_WATERMARK)
    table.write(events(0, 1))
    advance(db, table.partition(1), 50)
    assert ids(table) == [0]


@pytest.mark.parametrize("clock", ["wall", "watermark"])
def test_subscribers_get_deletes_with_before_images(db: marble.Database, create: Create, clock: str) -> None:
    table = create(SCHEMA, ["id"], **BY_WATERMARK | {"ttl_clock": clock}, keep_before=True)
    since = position(table)
    table.write([*events(0, 1), {"id": 2, "at": datetime(2200, 1, 1, tzinfo=UTC)}])
    if clock == "watermark":
        advance(db, table, 50)
    for before in (False, True):
        found = next_changes(table, since, 5, before=before)
        deletes = sorted((row for row in found if row["_marble_operation"] == "delete"), key=lambda row: row["id"])
        assert [row["_marble_before"] if before else row["id"] for row in deletes] == (
            events(0, 1) if before else [0, 1]
        )


@pytest.mark.parametrize("before", [False, True])
def test_a_merge_begins_again_after_a_delete(db: marble.Database, create: Create, before: bool) -> None:
    table = create(SCHEMA, ["id"], **BY_WATERMARK, merge={"n": "sum", "at": "max"}, keep_before=True)
    since = position(table)
    transact(db, lambda t: t.write(table, events(0)), lambda t: t.advance_watermark(table, at(50)))
    table.write({"id": 0, "at": at(60), "n": 5})
    found = next_changes(table, since, 3, before=before)
    assert [(row["_marble_operation"], row["n"]) for row in found] == [("write", 1), ("delete", None), ("write", 5)]
    assert rows(table, ["n"]) == [{"n": 5}]


def test_mistakes_are_named(db: marble.Database, create: Create, name: str) -> None:
    table = create(SCHEMA, ["id"], **BY_WATERMARK)
    for time, message in [(None, "is null"), ("noon", "must be timestamp")]:
        with pytest.raises(marble.UsageError, match=message), db.transaction() as t:
            t.advance_watermark(table, time)
    with pytest.raises(marble.UsageError, match="has no watermark"):
        advance(db, create(SCHEMA, ["id"], "wall", ttl=10, ttl_column="at"), 0)
    for options, message in [
        ({"ttl_clock": "event"}, "'wall' or 'watermark'"),
        ({"ttl": None, "ttl_column": None}, "needs a ttl"),
        ({"ttl_stamped": True}, "give only one"),
        ({"partition_by": marble.ranges}, "cannot move"),
    ]:
        with pytest.raises(marble.UsageError, match=message):
            db.create_table(name + "wrong", SCHEMA, ["id"], **BY_WATERMARK | options)
