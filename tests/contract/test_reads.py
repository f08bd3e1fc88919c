"""Look-ups, scans, range deletes and past states, compared with a list of rows."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from contract.support import PEOPLE, RETENTION, Create, Row, people, rows

SCHEMA = pa.schema([("city", pa.string()), ("at", pa.int32()), ("n", pa.int64()), ("v", pa.float64())])
CITY, AT, N = pc.field("city"), pc.field("at"), pc.field("n")


def _trips() -> list[Row]:
    draw = random.Random(1)
    keys = {(draw.choice(["", "a", "ab", "a\0", "b", "éa", "z"]), draw.randrange(-30, 30)) for _ in range(120)}
    return [
        {"city": city, "at": at, "n": draw.randrange(9), "v": draw.choice([None, 0.5, -1.0])}
        for city, at in sorted(keys, key=lambda key: (key[0].encode(), key[1]))
    ]


TRIPS = _trips()


def where(passes: Callable[[Row], object]) -> list[Row]:
    return [row for row in TRIPS if passes(row)]


def key_of(row: Row) -> tuple[str, int]:
    return row["city"], row["at"]


@pytest.fixture
def table(create: Create) -> marble.Table:
    table = create(SCHEMA, ["city", "at"])
    table.write(random.Random(2).sample(TRIPS, len(TRIPS)))
    return table


def test_get_takes_a_tuple_or_a_dict(table: marble.Table) -> None:
    for row in TRIPS[::10]:
        assert table.get(key_of(row)) == table.get({"at": row["at"], "city": row["city"]}) == row
    assert table.get(("a", 99)) is None
    assert table.get(("a", 99), with_index=True)[0] is None


def test_get_many_keeps_the_order_and_gives_nulls_for_missing_rows(table: marble.Table) -> None:
    wanted = random.Random(3).choices(TRIPS, k=300)
    found = table.get_many([("q", 1), *map(key_of, wanted), ("a", 99)])
    found.validate(full=True)
    assert found.to_pylist() == [dict.fromkeys(SCHEMA.names), *wanted, dict.fromkeys(SCHEMA.names)]
    assert table.get_many(pa.Table.from_pylist(wanted).select(["at", "city"])).to_pylist() == wanted
    nothing = table.get_many([])
    assert (nothing.num_rows, nothing.schema.names) == (0, SCHEMA.names)


def test_a_scan_is_in_key_order_however_it_is_read(table: marble.Table) -> None:
    scan = table.scan()
    assert scan.schema == SCHEMA
    assert scan.to_table().to_pylist() == pa.Table.from_batches(list(scan)).to_pylist() == TRIPS
    assert scan.to_pandas()["at"].tolist() == [row["at"] for row in TRIPS]
    assert scan.count_rows() == table.count_rows() == len(TRIPS)
    assert rows(table, at="now") == table.dataset().to_table().to_pylist() == TRIPS
    assert rows(table, ["n", "city"]) == [{"n": row["n"], "city": row["city"]} for row in TRIPS]
    assert table.scan(["n", "city"], N > 99).to_table().schema.names == ["n", "city"]
    table.delete(key_of(TRIPS[0]))
    assert scan.to_table().to_pylist() == TRIPS[1:], "each use of a scan reads the current state"


def test_prefix_and_between(table: marble.Table) -> None:
    for city in ("", "a", "ab", "a\0", "éa", "nowhere"):
        assert rows(table, prefix=city) == [row for row in TRIPS if row["city"] == city]
    assert rows(table, prefix=key_of(TRIPS[30])) == [TRIPS[30]]
    assert rows(table, between=("a", "b")) == where(lambda row: "a" <= row["city"] <= "b")
    assert rows(table, between=(("a", 3), ("b", -3))) == where(lambda row: ("a", 3) <= key_of(row) <= ("b", -3))
    assert rows(table, between=(None, "a")) == where(lambda row: row["city"] <= "a")
    assert rows(table, between=(("z", 5), None)) == where(lambda row: key_of(row) >= ("z", 5))
    assert rows(table, between=("b", "a")) == []
    assert rows(table, between=(None, None)) == TRIPS
    for low, high in ((-5, 5), (None, 0), (0, None), (5, -5)):
        inside = range(-99 if low is None else low, 99 if high is None else high + 1)
        expected = [row for row in TRIPS if row["city"] == "ab" and row["at"] in inside]
        assert rows(table, prefix="ab", between=(low, high)) == expected


def test_reverse_and_limit(table: marble.Table) -> None:
    assert rows(table, reverse=True) == TRIPS[::-1]
    for limit in (0, 1, 7, 1000):
        assert rows(table, limit=limit) == TRIPS[:limit]
        assert rows(table, ["n"], reverse=True, limit=limit) == [{"n": row["n"]} for row in TRIPS[::-1][:limit]]


FILTERS = [
    (CITY == "a", lambda row: row["city"] == "a"),
    (CITY > "a", lambda row: row["city"] > "a"),
    (pc.scalar("ab") >= CITY, lambda row: row["city"] <= "ab"),
    ((CITY == "b") & (AT < 3) & (AT >= -7), lambda row: row["city"] == "b" and -7 <= row["at"] < 3),
    (CITY.isin(["a", "z", "q"]), lambda row: row["city"] in ("a", "z", "q")),
    (pc.starts_with(CITY, "a"), lambda row: row["city"].startswith("a")),
    ((CITY == "a") | (N == 3), lambda row: row["city"] == "a" or row["n"] == 3),
    (~(CITY == "a"), lambda row: row["city"] != "a"),
    ((CITY == "a") & (CITY == "b"), lambda row: False),
    ((CITY == "ab") & (AT > 2.5), lambda row: row["city"] == "ab" and row["at"] > 2.5),
    ((CITY == "ab") & (AT > 10**12), lambda row: False),
    ((CITY == "ab") & (AT < 10**12), lambda row: row["city"] == "ab"),
    (AT == 3, lambda row: row["at"] == 3),
    (N.isin([1, 3, 5, 7]), lambda row: row["n"] % 2),
    (pc.bit_wise_and(N, 1) == 0, lambda row: row["n"] % 2 == 0),
    ((CITY <= "b") & (pc.field("v") > 0), lambda row: row["city"] <= "b" and (row["v"] or 0) > 0),
]  # fmt: skip


def test_filters_select_what_they_say(table: marble.Table) -> None:
    for expression, passes in FILTERS:
        expected = where(passes)
        assert rows(table, None, expression) == expected, expression
        assert rows(table, ["n"], expression, limit=3) == [{"n": row["n"]} for row in expected[:3]], expression
        assert rows(table, None, expression, reverse=True, limit=4) == expected[::-1][:4], expression
        inside = [row for row in expected if "a" <= row["city"] <= "b"]
        assert rows(table, None, expression, between=("a", "b")) == inside, expression


def test_a_filter_on_keys_combines_with_bounds(table: marble.Table) -> None:
    starts = pc.starts_with(CITY, "a")
    for expression, bounds, passes in (
        (starts, {"between": ("ab", None)}, lambda row: row["city"] == "ab"),
        (starts, {"between": (None, "a")}, lambda row: row["city"] == "a"),
        (starts, {"prefix": "b"}, lambda row: False),
        (starts & (N > 4), {"prefix": "ab"}, lambda row: row["city"] == "ab" and row["n"] > 4),
        (
            (CITY == "a") & (AT > 0),
            {"prefix": "a", "between": (None, 9)},
            lambda row: ("a", 0) < key_of(row) <= ("a", 9),
        ),
    ):
        for reverse, limit in ((False, None), (True, None), (False, 2), (True, 3)):
            expected = where(passes)[:: -1 if reverse else 1][:limit]
            assert rows(table, None, expression, **bounds, reverse=reverse, limit=limit) == expected


def test_keys_of_any_type_are_sorted_and_found(create: Create) -> None:
    numbers = random.Random(1).sample(range(-20_000, 20_000), 50)
    for number, keys in enumerate((
        pa.array([2**63 + each for each in numbers], pa.uint64()),
        pa.array([*(each / 3 for each in numbers), math.inf, -math.inf]),
        pa.array(numbers).cast(pa.decimal128(21, 2)),
        pa.array(numbers, pa.timestamp("us", "UTC")),
        pa.array(["", *(f"ä\0{each}" for each in numbers)]),
        pa.array([b"%d\xff" % each for each in numbers]),
        pa.array([each.to_bytes(4, signed=True) for each in numbers], pa.binary(4)),
        pa.array([True, False]),
    )):  # fmt: skip
        written = pa.table({"place": range(len(keys)), "key": keys})
        table = create(written.schema, ["key"], str(number))
        table.write(written)
        expected = written.sort_by("key").to_pylist()
        assert rows(table) == rows(table, reverse=True)[::-1] == expected
        assert rows(table, ["place"], limit=7) == [{"place": row["place"]} for row in expected[:7]]
        assert table.get(keys[1].as_py()) == written.to_pylist()[1]


def test_bad_reads_are_refused(table: marble.Table) -> None:
    for key in ("x", ("x",), ("x", 1, 2), {"city": "x"}, ("x", "1"), ("x", 2**40), ("x", 1.5), ("x", None)):
        with pytest.raises(marble.UsageError):
            table.get(key)
        with pytest.raises(marble.UsageError):
            table.get_many([key])
    bad_scans: list[dict[str, Any]] = [
        {"columns": ["nope"]},
        {"columns": []},
        {"filter": "n > 1"},
        {"filter": pc.field("nope") > 1},
        {"filter": N == "x"},
        {"prefix": 1},
        {"prefix": ("a", 1, 2)},
        {"between": "ab"},
        {"limit": -1},
        {"at_index": -1},
        {"consistency": "eventual"},
    ]
    for arguments in bad_scans:
        with pytest.raises(marble.UsageError):
            table.scan(**arguments)


def test_delete_range_includes_both_ends(table: marble.Table) -> None:
    table.delete_range(prefix="a", between=(0, None))
    left = where(lambda row: not (row["city"] == "a" and row["at"] >= 0))
    assert rows(table) == left
    table.delete_range(between=("b", "z"))
    assert rows(table) == [row for row in left if not "b" <= row["city"] <= "z"]
    with pytest.raises(marble.UsageError):
        table.delete_range()
    table.delete_range(between=(None, None))
    assert table.count_rows() == 0
    table.write(TRIPS[0])
    assert rows(table) == TRIPS[:1]


def test_past_states_are_read_within_the_retention(create: Create, kind: str) -> None:
    table = create(PEOPLE, ["id"])
    if kind == "partitioned":  # Each partition counts its own log entries.
        table = table.partition(table.partition_of(1))
    first, second = table.write(people([1], "old")), table.write(people([1], "new"))
    table.delete(1)
    if kind.endswith("worker"):  # `serve` has the default retention of 0.
        assert table.get(1) is None  # waits until a follower has applied the delete
        with pytest.raises(marble.UsageError, match=str(first)):
            table.get(1, at_index=first)
        return
    for index, name in ((first, "old1"), (second, "new1")):
        assert [table.get(1, at_index=index)] == rows(table, at_index=index) == [{"id": 1, "name": name}]
        assert table.get_many([1], at_index=index)["name"].to_pylist() == [name]
        assert table.dataset(at_index=index).to_table()["name"].to_pylist() == [name]
    with pytest.raises(marble.UsageError):
        table.get(1, at_index=second + 10**6)
    for _ in range(RETENTION):
        table.write(people([1]))
    with pytest.raises(marble.UsageError, match=str(first)):
        table.get(1, at_index=first)
