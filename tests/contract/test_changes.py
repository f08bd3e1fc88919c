"""Change feeds: content, order, resuming, snapshots and before-images."""

from __future__ import annotations

import json
from random import Random

import pyarrow as pa
import pytest

import marble
from contract.support import PEOPLE, Create, Row, follow, people, position, rows, transact

OPERATION, INDEX, BEFORE = "_marble_operation", "_marble_index", "_marble_before"


def disturb(table: marble.Table, random: Random, times: int) -> None:
    for turn in range(times):
        match random.randrange(5):
            case 0:
                table.delete([random.randrange(20)])
            case 1:
                table.delete_range(between=(random.randrange(20), random.randrange(10, 30)))
            case _:
                table.write(people(random.choices(range(20), k=random.randrange(1, 5)), str(turn)))


def apply(cache: dict[tuple[int | None, bytes], Row], changes: list[Row]) -> list[Row]:
    """Keep a copy of a table as the guide does, and return its rows."""
    for change in changes:
        partition, key, end = change.get("_marble_partition"), change["_marble_key"], change["_marble_end"]
        if change[OPERATION] == "write":
            cache[partition, key] = {column: change[column] for column in PEOPLE.names}
        elif change[OPERATION] == "delete":
            cache.pop((partition, key), None)
        else:
            for place, each in list(cache):
                if place == partition and key <= each and (end is None or each < end):
                    del cache[place, each]
    return sorted(cache.values(), key=lambda row: row["id"])


def test_a_resumed_feed_keeps_a_copy(create: Create) -> None:
    table, random, cache = create(PEOPLE, ["id"]), Random(1), {}
    since = position(table)
    for _ in range(3):
        disturb(table, random, 10)
        changes, since = follow(table, json.loads(json.dumps(since)))
        assert apply(cache, changes) == rows(table)
    assert follow(table, since)[0] == []


def test_a_snapshot_fills_a_copy(create: Create) -> None:
    table, cache = create(PEOPLE, ["id"]), {}
    table.write(people(range(30)))
    table.delete(3)
    changes, since = follow(table, None, snapshot=True)
    assert changes[0][OPERATION] == "delete_range"
    assert apply(cache, changes) == rows(table)
    disturb(table, Random(2), 5)
    assert apply(cache, follow(table, since)[0]) == rows(table)


def test_a_live_feed_has_each_committed_change_once(db: marble.Database, create: Create) -> None:
    table = create(PEOPLE, ["id"])
    table.write(people([1], "earlier"))

    def step() -> list[tuple[str, str | None]]:
        return [(row[OPERATION], row["name"]) for row in next(live).to_pylist()]

    with table.changes() as live:
        table.write(people([1]))
        assert step() == [("write", "x1")]
        with pytest.raises(marble.ConditionError):
            table.write(people([1], "refused"), if_absent=True)
        transact(db, lambda t: t.write(table, people([1], "y")), lambda t: t.delete(table, 1))
        assert step() == [("write", "y1"), ("delete", None)], "a log entry is never split"
    assert list(live) == []


def test_since_and_until_are_log_indexes(create: Create, kind: str) -> None:
    table = create(PEOPLE, ["id"])
    if kind == "partitioned":  # Each partition counts its own log entries.
        table = table.partition(table.partition_of(1))
    indexes = [table.write(people([1], tag)) for tag in "abcd"]
    found = pa.Table.from_batches(list(table.changes(indexes[0], until=indexes[2])))
    assert (found["name"].to_pylist(), found[INDEX].to_pylist()) == (["b1", "c1"], indexes[1:3])
    with pytest.raises(marble.UsageError):
        follow(table, indexes[-1] + 10**6)


def test_several_tables_are_followed_together(db: marble.Database, create: Create, kind: str) -> None:
    first = create(PEOPLE, ["id"], keep_before=True)
    together = {"together_with": first, "partitions": None} if kind == "partitioned" else {}
    second = create(PEOPLE, ["id"], "second", keep_before=True, **together)
    first.write(people([1], "old"))
    with db.changes([first, second.name], before=True) as live:
        transact(db, lambda t: t.delete(first, 1), lambda t: t.write(second, people([1])))
        step = {name: batch.to_pylist() for name, batch in next(live).items()}
    [deleted], [written] = step[first.name], step[second.name]
    assert (deleted[OPERATION], deleted[BEFORE]) == ("delete", {"id": 1, "name": "old1"})
    assert (written[OPERATION], written[BEFORE], written[INDEX]) == ("write", None, deleted[INDEX])


def test_a_feed_ends_with_the_drop_of_its_table(db: marble.Database, create: Create) -> None:
    table = create(PEOPLE, ["id"])
    with table.changes() as live:
        table.write(people([1]))
        db.drop_table(table.name)
        operations = [operation for batch in live for operation in batch[OPERATION].to_pylist()]
    assert sorted(operations) == ["drop"] * (table.partitions or 1) + ["write"]
    assert operations[-1] == "drop"


def test_before_images_are_the_rows_that_were_replaced(create: Create) -> None:
    table, random, known = create(PEOPLE, ["id"], keep_before=True), Random(3), {}
    since = position(table)
    for turn in range(4):
        disturb(table, random, 12)
        if turn == 2:
            table.alter(add={"more": pa.int64()})
            disturb(table, random, 5)
        changes, since = follow(table, since, before=True)
        for change in changes:
            if change[OPERATION] != "alter":
                assert change[OPERATION] in ("write", "delete")
                assert (change[BEFORE] or {}).get("name") == known.pop(change["id"], None)
            if change[OPERATION] == "write":
                known[change["id"]] = change["name"]
        assert known == {row["id"]: row["name"] for row in rows(table)}


def test_before_images_need_keep_before(create: Create) -> None:
    with pytest.raises(marble.UsageError, match="keep_before"):
        follow(create(PEOPLE, ["id"]), None, before=True)
