"""Writes and deletes: input forms, visibility, order, and refusals that write nothing."""

from __future__ import annotations

from collections import namedtuple
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import marble
from contract.support import PEOPLE, WAIT_S, Create, ids, people, rows, transact

PENDING = 100


@pytest.fixture
def table(create: Create) -> marble.Table:
    return create(PEOPLE, ["id"])


class StreamOnly:
    def __init__(self, data: pa.Table) -> None:
        self.__arrow_c_stream__ = data.__arrow_c_stream__


class ArrayOnly:
    def __init__(self, data: pa.RecordBatch) -> None:
        self.__arrow_c_array__ = data.__arrow_c_array__


def test_every_input_form_is_written(table: marble.Table) -> None:
    person = namedtuple("person", ["name", "id"])
    forms = {
        "batch": lambda batch: batch,
        "slice": lambda batch: pa.concat_batches([people([99]), batch, people([98])]).slice(1, len(batch)),
        "chunks": lambda batch: pa.Table.from_batches([batch[:1], batch[:0], batch[1:]]),
        "reader": lambda batch: pa.RecordBatchReader.from_batches(PEOPLE, [batch[:2], batch[2:]]),
        "stream": lambda batch: StreamOnly(pa.table(batch)),
        "array": ArrayOnly,
        "dicts": lambda batch: batch.to_pylist(),
        "tuples": lambda batch: [person(**row) for row in batch.to_pylist()],
        "pandas": lambda batch: pd.DataFrame(batch.to_pydict()),
        "polars": pl.from_arrow,
        "duckdb": duckdb.connect().from_arrow,
        "reordered": lambda batch: batch.select(["name", "id"]),
        "retyped": lambda batch: batch.cast(pa.schema({"id": pa.int8(), "name": pa.large_string()})),
        "dictionary": lambda batch: batch.set_column(1, "name", batch["name"].dictionary_encode()),
    }
    for form, convert in forms.items():
        batch = people(range(5), form)
        assert table.write(convert(batch)) > 0
        assert rows(table) == batch.to_pylist()


def test_a_dict_is_a_row_whose_missing_columns_are_null(table: marble.Table) -> None:
    table.write({"id": 1, "name": "a"})
    table.write([{"name": "b", "id": 2}, {"id": 3}])
    assert rows(table) == [{"id": 1, "name": "a"}, {"id": 2, "name": "b"}, {"id": 3, "name": None}]


def test_values_of_every_type_come_back(create: Create) -> None:
    values = {
        "id": (pa.int64(), -(2**63)),
        "unsigned": (pa.uint64(), 2**64 - 1),
        "flag": (pa.bool_(), False),
        "float": (pa.float32(), 0.5),
        "money": (pa.decimal128(20, 2), Decimal("-1.25")),
        "text": (pa.string(), "ä\0€"),
        "raw": (pa.binary(), b"\xff\0"),
        "day": (pa.date32(), date(2026, 1, 2)),
        "clock": (pa.time64("us"), time(1, 2, 3, 4)),
        "at": (pa.timestamp("us", "UTC"), datetime(2024, 5, 1, tzinfo=UTC)),
        "span": (pa.duration("ms"), timedelta(seconds=-1.5)),
        "list": (pa.list_(pa.int8()), [1, None]),
        "vector": (pa.list_(pa.float32(), 2), [1.0, 2.0]),
        "struct": (pa.struct({"a": pa.list_(pa.string())}), {"a": ["x"]}),
        "map": (pa.map_(pa.string(), pa.int8()), [("k", 1)]),
    }
    schema = pa.schema({column: type_ for column, (type_, _) in values.items()})
    table = create(schema, ["id"])
    expected = [{column: value for column, (_, value) in values.items()}, dict.fromkeys(values) | {"id": 0}]
    for row in expected:
        table.write(row)
    keys = [row["id"] for row in expected]
    assert rows(table) == table.get_many(keys).to_pylist() == [table.get(key) for key in keys] == expected
    assert table.scan().to_table().schema == schema


def test_a_uuid_is_its_text_or_its_bytes(create: Create) -> None:
    table, uuid = create(pa.schema({"id": pa.string(), "raw": pa.binary(16)}), ["id"]), UUID(int=7)
    table.write({"id": uuid, "raw": uuid})
    assert table.get(uuid) == table.get(str(uuid)) == {"id": str(uuid), "raw": uuid.bytes}


def test_the_last_row_of_a_key_wins(table: marble.Table) -> None:
    table.write(people([1, 2]))
    table.write([{"id": 2, "name": None}, {"id": 3, "name": "first"}, {"id": 3, "name": "last"}])
    assert rows(table) == [{"id": 1, "name": "x1"}, {"id": 2, "name": None}, {"id": 3, "name": "last"}]


def test_a_write_is_readable_when_it_returns(table: marble.Table) -> None:
    indexes = []
    for turn in range(20):
        indexes.append(table.write({"id": 1, "name": str(turn)}))
        assert [table.get(1)] == table.get_many([1]).to_pylist() == rows(table) == [{"id": 1, "name": str(turn)}]
    assert indexes == sorted(set(indexes))


def test_no_rows_and_no_keys_do_nothing(db: marble.Database, table: marble.Table) -> None:
    for nothing in ([], people([]), pa.Table.from_batches([], PEOPLE)):
        assert table.write(nothing) == table.write(nothing, if_absent=True) == 0
        assert table.write_async(nothing).result(WAIT_S) == 0
        assert transact(db, lambda t, data=nothing: t.write(table, data), lambda t: t.delete(table, [])) is None
    assert table.delete([]) == table.count_rows() == 0


def test_more_than_one_log_entry_is_written_by_one_call(table: marble.Table) -> None:
    large = pa.record_batch({"id": range(1800), "name": ["x" * 10_000] * 1800}, PEOPLE)
    table.write(large)
    assert table.scan().to_table() == pa.table(large)
    table.delete(large["id"])
    assert table.count_rows() == 0


def test_threads_share_a_table(table: marble.Table) -> None:
    def work(first: int) -> None:
        for key in range(first, 100, 4):
            table.write(people([key]))
            assert table.get(key) == {"id": key, "name": f"x{key}"}

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert ids(table) == list(range(100))


def test_pending_writes_of_any_size_and_form_keep_their_order(table: marble.Table) -> None:
    large = pa.record_batch({"id": [1], "name": ["y" * 100_000]}, schema=PEOPLE)
    retyped = pa.record_batch({"name": ["other order"], "id": pa.array([1], pa.int32())})
    forms = (large, retyped, people([1]))
    for last in forms:
        others = [each for each in forms if each is not last]
        written = [table.write_async(each) for each in (*others, *others, last)]
        indexes = [future.result(WAIT_S) for future in written]
        assert indexes == sorted(indexes)
        assert table.get(1) == {"id": 1, "name": last["name"][0].as_py()}


@pytest.mark.parametrize("change", ["write", "delete", "delete_range", "transaction", "sql", "if_absent"])
def test_a_change_comes_after_the_pending_writes_of_its_thread(
    db: marble.Database, table: marble.Table, kind: str, change: str
) -> None:
    last = PENDING - 1

    def insert() -> None:
        with pytest.raises(marble.ConditionError):
            table.write(people([last], "late"), if_absent=True)

    apply, left = {
        "write": (lambda: table.write(people([last], "late")), f"late{last}"),
        "delete": (lambda: table.delete(last), None),
        "delete_range": (lambda: table.delete_range(between=(last, last)), None),
        "transaction": (lambda: transact(db, lambda t: t.delete(table.name, [last])), None),
        "sql": (lambda: db.sql(f"delete from {table.name} where id > {last - 1}"), None),
        "if_absent": (insert, f"x{last}"),
    }[change]
    for _ in range(2):
        written = [table.write_async(people([key])) for key in range(PENDING)]
        if kind == "asyncio" and change != "write":  # Tasks keep an order only among plain writes.
            written[-1].result(WAIT_S)
        apply()
        for future in written:
            future.result(WAIT_S)
        assert table.get_many([last])["name"].to_pylist() == [left]
        table.delete_range(between=(None, None))


def test_a_transaction_copies_the_rows_that_it_is_given(db: marble.Database, create: Create) -> None:
    table, numbers = create(pa.schema({"id": pa.int64()}), ["id"]), np.arange(5)
    with db.transaction() as t:
        t.write(table, pa.record_batch({"id": numbers}))
        numbers += 100
    assert ids(table) == [0, 1, 2, 3, 4]


def test_bad_rows_are_refused_and_none_is_written(db: marble.Database, table: marble.Table, kind: str) -> None:
    good = people(range(10)).to_pylist()
    for bad, named in (
        ({"id": 1, "nam": "a"}, "nam"),
        ({"name": "a"}, "id"),
        ([*good, {"id": 1.5, "name": "a"}], "id"),
        ([*good, {"id": 1, "name": 5}], "name"),
        ([*good, 12345], "12345"),
        (pa.record_batch({"id": [1]}), "name"),
        (people([1]).append_column("extra", pa.array([1])), "extra"),
        (pa.record_batch({"id": ["1"], "name": ["a"]}), "id"),
        (pa.record_batch({"id": [1, 2, None], "name": ["a", "b", "c"]}, PEOPLE), "id"),
        (pa.record_batch({"id": pa.array([1, 2**63], pa.uint64()), "name": ["a", "b"]}), "id"),
        ({1, 2}, "set"),
    ):
        with pytest.raises(marble.UsageError, match=named):
            table.write(bad)
        with pytest.raises(marble.UsageError, match=named), db.transaction() as t:
            t.write(table, bad)
        if kind != "asyncio":
            with pytest.raises(marble.UsageError, match=named):
                table.write_async(bad)
    with pytest.raises(marble.UsageError, match="max_entry_size"):
        table.write({"id": 1, "name": "x" * 2**24})
    assert rows(table) == []


def test_keys_are_deleted_in_every_form(create: Create) -> None:
    table = create(pa.schema({"id": pa.int32(), "city": pa.string()}), ["city", "id"])
    table.write([{"city": "abc"[id_ % 3], "id": id_} for id_ in range(9)])
    left = set(range(9))
    for keys, gone in (
        ([("a", 0), ("a", 99)], {0}),
        ([{"id": 1, "city": "b"}], {1}),
        (("c", 2), {2}),
        ({"city": "a", "id": 3}, {3}),
        (pa.table({"id": [4, 5], "city": ["b", "c"]}), {4, 5}),
    ):
        assert table.delete(keys) > 0
        left -= gone
        assert set(ids(table)) == left
    for bad in ("a", ("a", 6, 1), [("a", 6), ("b", "7")], ("a", None), ("a", 6.5)):
        with pytest.raises(marble.UsageError):
            table.delete(bad)
    assert set(ids(table)) == left


def test_a_string_is_one_key(create: Create) -> None:
    table = create(pa.schema({"id": pa.string()}), ["id"])
    table.write(pa.table({"id": ["a", "b", "ab"]}))
    table.delete("ab")
    assert ids(table) == ["a", "b"]
