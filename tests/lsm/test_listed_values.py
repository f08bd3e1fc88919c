"""A list of values for a column of the key is read as a range of keys for each: all rows that pass, and few others."""

from __future__ import annotations

import datetime
import itertools
import os
import random
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from reference.key_filters import KEY, VALUES, A, B, C, all_keys, any_filter
from reference.lsm import Tree

from marble._core.rows import KeyCodec
from marble.lsm import range_scans
from marble.lsm.keyrange import KeyRange
from marble.lsm.pushdown import LISTED_MAX, push_down, ranges_of
from marble.lsm.view import TableView
from marble.model.schema import TableInfo, check_table

SEED = int(os.environ.get("MARBLE_TEST_SEED", "1"))


def view_of(rows: pa.Table, chance: random.Random) -> TableView:
    """With rows in files and in memory."""
    info = TableInfo(1, "t", *check_table("t", rows.schema, KEY))
    tree = Tree(info.schema, list(KEY), chance, block_rows_max=chance.choice([2, 30]))
    for part in range(3):
        tree.write(rows.take([*range(part, len(rows), 3)]).cast(info.schema).to_batches()[0], delete=False)
        if part < 2:
            tree.freeze()
            tree.flush()
    return TableView(tree.index, info, tree.reader())


def in_ranges(view: TableView, filter_: pc.Expression) -> pa.Table:
    """All rows that are read for it."""
    return view.scan(keys=push_down(view.info, filter_).keys, ranges=ranges_for(view, filter_)).read_all()


def ranges_for(view: TableView, filter_: pc.Expression) -> list[KeyRange]:
    listed = push_down(view.info, filter_).listed
    return [] if listed is None else listed.ranges()


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize("first", VALUES, ids=str)
def test_any_filter_with_a_list_gives_what_arrow_gives(first: pa.DataType, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(f"{SEED} {first}")
    keys = all_keys(chance, first)
    view = view_of(keys.append_column("x", pa.array(range(len(keys)))), chance)
    whole, codec = view.scan().read_all(), KeyCodec(view.info.key_schema)
    ends = codec.encode(whole.select(KEY).combine_chunks().to_batches()[0]).to_pylist()
    monkeypatch.setattr(range_scans, "ROWS_PER_RANGE", 0)
    monkeypatch.setattr(range_scans, "SPARED", 0)
    for _ in range(60):
        monkeypatch.setattr(range_scans, "RANGES_FEW", chance.choice([1, 8]))
        *start, listed = [*keys.schema][: chance.choice([1, 1, 2, 3])]
        filter_ = pc.field(listed.name).isin(pa.array(chance.choices(VALUES[listed.type], k=3), listed.type))
        for field in start:
            filter_ &= pc.field(field.name) == pa.scalar(chance.choice(VALUES[field.type]), field.type)
        filter_ &= chance.choice([any_filter(chance, keys.schema), pc.field("x") > chance.randrange(-9, len(keys))])
        low, high = chance.choice([(0, len(ends)), sorted(chance.sample(range(len(ends)), 2))])
        expected = whole[low:high].filter(filter_)["x"].to_pylist()
        reverse, limit = chance.random() < 0.3, chance.choice([None, None, 0, 3])
        within = KeyRange(ends[low], ends[high] if high < len(ends) else None)
        found = view.scan(["x"], filter_, chance.choice([2, 999]), keys=within, reverse=reverse, limit=limit)
        assert found.read_all()["x"].to_pylist() == (expected[::-1] if reverse else expected)[:limit], filter_
        assert in_ranges(view, filter_).filter(filter_).equals(whole.filter(filter_)), filter_


DAYS = [datetime.date(2027, 1, day) for day in range(1, 11)]


@pytest.fixture(scope="module")
def thousand() -> TableView:
    keys = itertools.product(range(10), DAYS, range(10))
    return view_of(pa.Table.from_pylist([dict(zip(KEY, key, strict=True)) for key in keys]), random.Random(SEED))


@pytest.mark.parametrize(
    ("filter_", "rows", "ranges"),
    [
        (A.isin([8, 1, 8]), 200, 2),
        (A.isin([1, 2, 3, 8]), 400, 2),
        (A.isin([1, 5, 8]) & (A > 1), 200, 2),
        (A.isin([1, 8]) & (DAYS[7] < B), 40, 2),
        (A.isin([1, 8]) & (DAYS[7] == B) & (C < 3), 6, 2),
        ((A == 4) & B.isin(DAYS[::3]), 40, 4),
        (A.isin([1, 8]) & (DAYS[7] < B) & (DAYS[2] > B), 0, 1),
        (A.isin(range(0, 2 * LISTED_MAX + 1, 2)), 1000, 0),
    ],
    ids=lambda each: None if isinstance(each, int) else "filter",
)
def test_no_rows_between_the_values_are_read(thousand: TableView, filter_: Any, rows: int, ranges: int) -> None:
    assert (len(in_ranges(thousand, filter_)), len(ranges_for(thousand, filter_))) == (rows, ranges)


@pytest.mark.parametrize(
    ("values", "rows_per_range", "read"),
    [
        ([1, 8], 10**6, 200),
        ([0, 5, 9], 200, 300),
        ([0, 5, 9], 2000, 1000),
        ([0, 1, 2, 4, 5, 7, 8, 9], 0, 1000),
    ],
    ids=["few", "scattered", "small table", "much of it"],
)
def test_many_ranges_are_read_only_where_one_scan_would_take_longer(
    thousand: TableView, monkeypatch: pytest.MonkeyPatch, values: list[int], rows_per_range: int, read: int
) -> None:
    monkeypatch.setattr(range_scans, "RANGES_FEW", 2)
    monkeypatch.setattr(range_scans, "SPARED", 2)
    monkeypatch.setattr(range_scans, "ROWS_PER_RANGE", rows_per_range)
    monkeypatch.setattr(range_scans, "passing", lambda rows, *_: rows)
    assert len(thousand.scan(None, A.isin(values), reverse=True).read_all()) == read


def test_no_ranges_are_made_of_keys_that_lie_close_or_begin_with_much() -> None:
    schema = pa.schema({"a": pa.string(), "b": pa.int64()})
    info, apart = TableInfo(1, "t", *check_table("t", schema, ["a", "b"])), B.isin(range(0, 10_000, 10))
    assert push_down(info, (A == "x") & apart).listed
    assert not push_down(info, (A == "x") & B.isin(range(0, 2000, 2))).listed
    assert not push_down(info, (A == "x" * 20_000) & apart).listed
    assert len(ranges_of(info, (A == "x") & apart)[0]) == 1  # Those of an index go into a ticket.


def test_a_limit_counts_over_all_ranges(thousand: TableView) -> None:
    ranges = ranges_for(thousand, A.isin([1, 8]))
    assert thousand.scan(["a"], ranges=ranges, limit=101).read_all()["a"].to_pylist() == [1] * 100 + [8]


def test_short_ranges_are_joined_within_bounds_and_not_long_before_they_are_wanted(thousand: TableView) -> None:
    ranges = ranges_for(thousand, A.isin([0, 2, 4, 6, 8]))
    whole = thousand.scan(ranges=ranges).read_all()
    assert len(next(iter(thousand.scan(ranges=ranges, limit_each=100)))) < len(whole) == 500
    for limit, bounds in (("batch_rows_max", 40), ("batch_bytes_max", 1000)):
        batches = [*thousand.scan(ranges=ranges, limit_each=100, **{limit: bounds})]
        assert pa.Table.from_batches(batches) == whole
        assert max(map(len, batches)) < 100
    last = thousand.scan(["a", "c"], ranges=ranges, limit_each=1, reverse=True).read_all()
    assert last.to_pydict() == {"a": [8, 6, 4, 2, 0], "c": [9] * 5}
