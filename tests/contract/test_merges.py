"""Merge operators and expiring rows."""

from __future__ import annotations

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pyarrow as pa
import pytest

import marble
from contract.support import WAIT_S, Create, follow, ids, position, rows, transact

SUMS = pa.schema({"id": pa.int64(), "n": pa.int8(), "rows": pa.int64()})
VISITS = pa.schema({"id": pa.int64(), "at": pa.timestamp("us", "UTC")})


def test_each_operator_merges_in_order_and_ignores_null(db: marble.Database, create: Create) -> None:
    numbers = dict.fromkeys(("id", "sum", "min", "max", "count", "last", "plain"), pa.int64())
    operators = {each: each for each in ("sum", "min", "max", "count", "last", "append")}
    table = create(pa.schema(numbers | {"append": pa.list_(pa.int64())}), ["id"], merge=operators)

    def row(id_: int, value: int) -> dict[str, object]:
        return {"id": id_, "append": [value]} | dict.fromkeys(("sum", "min", "max", "last", "plain"), value)

    table.write([row(1, 5), row(2, 7), row(1, 9)])
    table.write_async(row(1, 2)).result(WAIT_S)
    transact(db, lambda t: t.write(table, row(1, 3)))
    table.write(pa.record_batch({"id": [1], "plain": pa.nulls(1)}))
    merged = {"id": 1, "sum": 19, "min": 2, "max": 9, "count": 5, "last": 3, "plain": None, "append": [5, 9, 2, 3]}
    assert rows(table) == [merged, row(2, 7) | {"count": 1}]
    table.delete(1)
    table.write(row(1, 4))
    assert table.get(1) == row(1, 4) | {"count": 1}


def test_concurrent_merges_count_once_each(create: Create) -> None:
    schema = pa.schema({"id": pa.int64(), "whole": pa.int64(), "float": pa.float64()})
    table = create(schema, ["id"], merge={"whole": "sum", "float": "sum"})
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(table.write, [{"id": turn % 4, "whole": 1, "float": 0.5} for turn in range(100)]))
    assert rows(table) == [{"id": id_, "whole": 25, "float": 12.5} for id_ in range(4)]


def test_a_sum_that_overflows_fails_alone(create: Create) -> None:
    table = create(SUMS, ["id"], merge={"n": "sum", "rows": "count"})
    written = [table.write_async({"id": 1, "n": n}) for n in (100, 20, 100, 7)]
    assert [type(future.exception(WAIT_S)) for future in written] == [type(None)] * 2 + [marble.UsageError, type(None)]
    for bad in ([{"id": 1, "n": -1}, {"id": 1, "n": 2}], {"id": 1, "n": 0, "rows": 2}):
        with pytest.raises(marble.UsageError):
            table.write(bad)
    assert rows(table) == [{"id": 1, "n": 127, "rows": 3}]


def test_the_feed_has_what_was_given_or_with_before_the_merged_row(create: Create) -> None:
    table = create(SUMS, ["id"], merge={"n": "sum", "rows": "count"}, keep_before=True)
    since = position(table)
    for n in (3, 4):
        table.write({"id": 1, "n": n})
    assert [(row["n"], row["rows"]) for row in follow(table, since)[0]] == [(3, 1), (4, 1)]
    assert [(row["n"], row["rows"]) for row in follow(table, since, before=True)[0]] == [(3, 1), (7, 2)]


def test_expired_rows_are_hidden_from_reads_and_conditions(db: marble.Database, create: Create) -> None:
    table, now = create(VISITS, ["id"], ttl=timedelta(hours=1), ttl_column="at"), datetime.now(UTC)
    table.write([{"id": 1, "at": now - timedelta(hours=2)}, {"id": 2, "at": now}, {"id": 3, "at": None}])
    assert (ids(table), table.count_rows(), table.get(1)) == ([2, 3], 2, None)
    assert table.get_many([1, 2])["id"].to_pylist() == [None, 2]
    assert db.sql(f"select id from {table.name} order by id")["id"].to_pylist() == [2, 3]
    with pytest.raises(marble.ConditionError), db.transaction() as t:
        t.require(table, 1)
    table.write({"id": 1, "at": now}, if_absent=True)
    assert ids(table) == [1, 2, 3]


def test_a_stamped_row_has_the_time_of_its_last_write(create: Create) -> None:
    schema = VISITS.append(pa.field("n", pa.int64()))
    table = create(schema, ["id"], merge={"n": "sum"}, ttl=timedelta(days=1), ttl_column="at", ttl_stamped=True)
    stamps = []
    for _ in range(2):
        table.write(pa.record_batch({"id": [1], "n": [2]}))
        stamps.append(table.get(1)["at"])
    assert table.get(1)["n"] == 4
    assert datetime.now(UTC) - timedelta(hours=1) < stamps[0] <= stamps[1] < datetime.now(UTC) + timedelta(hours=1)


def test_a_row_expires_without_a_write_and_without_a_change(create: Create) -> None:
    table = create(VISITS, ["id"], ttl=0.1, ttl_column="at", ttl_stamped=True)
    since = position(table)
    table.write({"id": 1})
    deadline, pause = time.monotonic() + WAIT_S, threading.Event()
    while table.get(1) is not None:
        assert time.monotonic() < deadline
        pause.wait(0.02)
    assert [row["_marble_operation"] for row in follow(table, since)[0]] == ["write"]


VERSIONS = pa.schema([("id", pa.int64()), ("version", pa.int64()), ("text", pa.string())])


@pytest.mark.parametrize(
    ("keep", "kept"), [("first", "a"), (marble.largest("version"), "e"), (marble.smallest("version"), "d")]
)
def test_keep_chooses_whole_rows(create: Create, keep: object, kept: str) -> None:
    table = create(VERSIONS, ["id"], keep=keep)
    given = dict(zip("abcdef", [None, 5, 7, 3, 7, None], strict=True))
    for id_, size in enumerate((1, 2, 6)):
        for texts in itertools.batched(given, size, strict=True):
            table.write([{"id": id_, "version": given[text], "text": text} for text in texts])
        assert table.get(id_) == {"id": id_, "version": given[kept], "text": kept}
    table.alter(add={"more": pa.int8()})
    table.write({"id": 0, "version": 6, "more": 1})
    assert table.get(0)["more"] is None
    table.delete(0)
    table.write({"id": 0, "version": 6})
    assert table.get(0)["version"] == 6


def test_what_cannot_be_kept_is_refused(create: Create) -> None:
    for options, says in (
        ({"keep": "last"}, "keep is 'first'"),
        ({"keep": marble.largest("verison")}, "did you mean 'version'"),
        ({"keep": marble.largest("id")}, "key"),
        ({"keep": "first", "merge": {"version": "sum"}}, "only one of them"),
        ({"merge": {"text": "bit_or"}}, "use an integer"),
    ):
        with pytest.raises(marble.UsageError, match=says):
            create(VERSIONS, ["id"], **options)
    with pytest.raises(marble.UsageError, match="decides which row is kept"):
        create(VERSIONS, ["id"], keep=marble.largest("version")).alter(drop=["version"])


def test_bit_or_ignores_nulls(create: Create) -> None:
    table = create(VERSIONS, ["id"], merge={"version": "bit_or"})
    table.write([{"id": 1, "version": 1}, {"id": 2}, {"id": 1, "version": -(2**63)}])
    table.write([{"id": 1}, {"id": 1, "version": 5}])
    assert table.get_many([1, 2])["version"].to_pylist() == [-(2**63) + 5, None]
