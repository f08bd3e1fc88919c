"""What a table accepts never stops its node: an entry that did would do so at each replica, and at each start."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from array import array
from collections.abc import Generator
from dataclasses import replace
from decimal import Decimal
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

import marble
from marble._core.rows import KeyCodec
from marble.errors import ConditionError, UsageError
from marble.lsm.kept_rows import PACKED_ROWS, KeptRows
from marble.model.key_ranges import KeySpan
from marble.placement.range_splits import can_move, middle

WIDTHS = [(pa.decimal32, 9), (pa.decimal64, 18), (pa.decimal128, 38), (pa.decimal256, 76)]
DECIMALS = [make(digits, scale) for make, most in WIDTHS for digits, scale in ((most, 2), (most, -2), (5, most + 1))]


def decimals(type_: pa.DataType, *unscaled: int) -> pa.Array:
    data = b"".join(each.to_bytes(type_.bit_width // 8, "little", signed=True) for each in unscaled)
    return pa.Array.from_buffers(type_, len(unscaled), [None, pa.py_buffer(data)])


@pytest.mark.parametrize("type_", DECIMALS, ids=str)
def test_decimals_of_any_width_and_scale_are_merged_compared_and_keys(tmp_path: Path, type_: pa.DataType) -> None:
    schema = pa.schema([("k", type_), ("low", type_), ("high", type_)])
    keys, values = decimals(type_, 1, 1, 2), decimals(type_, -7, 5, 6)
    with marble.open(tmp_path) as db:
        table = db.create_table("t", schema, ["k"], merge={"low": "min", "high": "max"}, keep_before=True)
        table.write(pa.table([keys, values, values], schema=schema))
        plain = db.create_table("plain", pa.schema([("k", pa.int64()), ("v", type_)]), ["k"])
        plain.write(row := pa.table({"k": [1], "v": values[1:2]}))
        with pytest.raises(ConditionError, match="there is a row"):
            plain.write(row, if_absent=True)
        with db.transaction() as t:
            t.require(plain, 1, at_least={"v": values[:1]}, at_most={"v": values[2:]})
            t.delete(plain, 2)
        with pytest.raises(ConditionError, match="not at least"), db.transaction() as t:
            t.require(plain, 1, at_least={"v": values[2:]})
    with marble.open(tmp_path) as db:
        found = db.table("t").get_many(pa.table({"k": decimals(type_, 1, 3)}))
        assert found["k"].is_valid().to_pylist() == [True, False]
        assert (found["low"][:1], found["high"][:1]) == (values[:1], values[1:2])


def test_a_sum_of_decimals_that_python_gets_none_of() -> None:
    type_ = pa.decimal32(5, 10)
    with marble.open(":memory:") as db:
        table = db.create_table("t", pa.schema([("k", pa.int64()), ("v", type_)]), ["k"])
        table.write(pa.table({"k": [1], "v": decimals(type_, 5)}))
        with db.transaction() as t:
            t.add(table, 1, {"v": Decimal("2e-10")})
        assert table.get_many([1])["v"] == decimals(type_, 7)


def test_a_condition_fails_as_one_beside_a_value_that_python_does_not_have() -> None:
    row = pa.table({"k": [1], "until": pa.array([2**63 - 1], pa.timestamp("us")), "n": [2]})
    with marble.open(":memory:") as db:
        table = db.create_table("t", row.schema, ["k"])
        table.write(row)
        with pytest.raises(ConditionError) as failed:
            table.write(row, if_absent=True)
    assert failed.value.row == {"k": 1, "n": 2}


@pytest.mark.parametrize("type_", [pa.timestamp("us"), pa.duration("s"), pa.date64()], ids=str)
def test_a_look_up_says_how_to_get_such_a_value(type_: pa.DataType) -> None:
    row = pa.table({"k": [1], "v": pa.array([86_400_000 << 36], type_)})
    with marble.open(":memory:") as db:
        table = db.create_table("t", row.schema, ["k"])
        table.write(row)
        with pytest.raises(UsageError, match=r"a value that Python does not have .*get_many"):
            table.get(1)
        assert table.get_many([1])["v"].equals(row["v"].chunk(0))


def test_a_small_write_that_meets_more_than_a_column_holds_is_refused(tmp_path: Path) -> None:
    schema = pa.schema([("k", pa.int64()), ("v", pa.string())])
    with marble.open(tmp_path) as db:
        table = db.create_table("t", schema, ["k"], keep_before=True)
        table.write({"k": 0, "v": "x" * 50_000})
        updates = pa.table({"k": [0] * 45_000, "v": ["y"] * 45_000})
        with pytest.raises(ConditionError, match="there is a row"):
            table.write(updates, if_absent=True)
        with pytest.raises(UsageError, match="more than 2 GiB in one column"):
            table.get_many(updates["k"])
        assert len(table.get(0)["v"]) == 50_000
        table.write(updates)  # What was before is looked up once.
        assert table.get(0)["v"] == "y"


def test_rows_that_have_expired_do_not_count_for_that() -> None:
    schema = pa.schema([("k", pa.int64()), ("v", pa.string()), ("at", pa.int64())])
    with marble.open(":memory:") as db:
        table = db.create_table("t", schema, ["k"], ttl=1, ttl_column="at")
        table.write({"k": 0, "v": "x" * 50_000, "at": 0})
        assert table.get_many([0] * 45_000)["k"].null_count == 45_000


def test_kept_rows_that_one_batch_cannot_hold_stay_apart() -> None:
    kept, row = KeptRows(), pa.record_batch({"v": [b"x" * (9 << 20)]})
    for index in range(1, PACKED_ROWS + 3):
        kept.add_run(array("Q", [index]), row)
    assert kept.between(PACKED_ROWS, PACKED_ROWS + 2) == [row, row]


@pytest.mark.parametrize("default", ["d" * 250, b"d" * 250], ids=["text", "bytes"])
def test_more_defaults_than_a_column_holds_are_refused(tmp_path: Path, default: object) -> None:
    with marble.open(tmp_path) as db:
        former = db.create_table("t", pa.schema([("k", pa.int8())]), ["k"])
        db.table("t").alter(add={"v": pa.scalar(default).type}, default={"v": default})
        with pytest.raises(UsageError, match="more than 2 GiB in 9,000,000 rows"):
            former.write(pa.record_batch({"k": np.zeros(9_000_000, np.int8)}))
        former.write({"k": 1})
        assert db.table("t").get(1) == {"k": 1, "v": default}


EMBEDDING = pa.list_(pa.float32(), 1536)


@pytest.mark.parametrize(
    "type_",
    [EMBEDDING, pa.struct([("all", EMBEDDING), ("texts", pa.list_(pa.string())), ("is", pa.bool_())])],
    ids=["list", "struct"],
)
def test_a_wide_column_that_is_added_takes_no_memory_in_the_rows_that_are_there(type_: pa.DataType) -> None:
    with marble.open(":memory:") as db:
        table = db.create_table("t", pa.schema([("k", pa.int64())]), ["k"])
        table.write(pa.table({"k": range(50_000)}))
        before = pa.total_allocated_bytes()
        table.alter(add={"v": type_})
        assert pa.total_allocated_bytes() - before < 50_000 * 100
        found = table.scan(between=(49_000, None)).to_table()
        found.validate(full=True)
        assert (found.num_rows, found["v"].null_count, table.get(7)) == (1000, 1000, {"k": 7, "v": None})


def peak_mib(directory: Path, statements: str) -> int:
    """What Arrow takes at most for `statements` about `table`, which has wide rows, and was last written at `since`."""
    program = f"""if True:
        import functools, marble, numpy as np, pyarrow as pa
        from marble.node import local
        # So many nulls take seconds to make, and on a busy machine longer than calls wait.
        local.NodeOptions = functools.partial(local.NodeOptions, propose_timeout_s=60, read_timeout_s=60)
        schema = pa.schema([("k", pa.int64()), ("v", pa.list_(pa.float32(), 1536))])
        for _ in range(2):  # The second start does it all again.
            with marble.open({str(directory)!r}) as db:
                table = db.create_table("t", schema, ["k"], keep_before=True, exist_ok=True)
                since = table.write({{"k": 7, "v": [0.0] * 1536}})
                exec({textwrap.dedent(statements)!r})
                assert table.count_rows() == 0
        print(pa.default_memory_pool().max_memory() >> 20)"""
    done = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return int(done.stdout)


@pytest.mark.slow
def test_many_wide_rows_are_deleted_and_followed_in_little_memory(tmp_path: Path) -> None:
    statements = """
        table.delete(pa.table({"k": np.arange(500_000)}))
        assert sum(each.num_rows for each in table.changes(since, timeout_s=0)) == 500_000"""
    assert peak_mib(tmp_path, statements) < 600  # The nulls are 2,930.


@pytest.mark.slow
def test_a_transaction_deletes_many_wide_rows_in_little_memory(tmp_path: Path) -> None:
    statements = """
        with db.transaction() as t:
            t.write(table, {"k": 7, "v": [0.0] * 1536})
            t.delete(table, pa.table({"k": np.arange(200_000)}))"""
    assert peak_mib(tmp_path, statements) < 900  # The nulls are 1,170.


@pytest.mark.slow
def test_a_checkpoint_that_nobody_closes_ends_in_silence(tmp_path: Path) -> None:
    with marble.open(tmp_path / "db") as db:
        db.create_table("t", pa.schema([("k", pa.int64())]), ["k"]).write({"k": 1})
        db.checkpoint(tmp_path / "copy")
    program = "import sys, marble; kept = marble.open(sys.argv[1]); print(kept.table('t').count_rows())"
    done = subprocess.run(
        [sys.executable, "-P", "-c", program, tmp_path / "copy"], capture_output=True, text=True, timeout=60
    )
    assert (done.stdout, done.stderr) == ("1\n", "")


def outcome(search: Generator[None, None, object]) -> object:
    try:
        while True:
            next(search)
    except StopIteration as end:
        return end.value


def test_a_range_is_split_neither_at_a_long_key_nor_before_a_row_that_no_entry_holds() -> None:
    schema = pa.schema([("k", pa.string()), ("v", pa.list_(pa.binary()))])
    with marble.open(":memory:") as db:
        table = db.create_table("t", schema, ["k"], merge={"v": "append"})
        table.write([{"k": letter * (1 if letter in "ah" else 5000), "v": [b""]} for letter in "abcdefghi"])
        table.write([{"k": "h", "v": [bytes(4000)]}] * 2)
        view = db._router.host.catalog.view(table.info, "linearizable")
        key = outcome(middle(view, 1000))
        assert key == KeyCodec(table.info.key_schema).encode_values(("h",))
        assert [outcome(can_move(view, key, most)) for most in (7000, 9000)] == [False, True]
        not_last = replace(view, info=replace(view.info, span=KeySpan(upper=key + b"\0")))
        assert outcome(can_move(not_last, key, 9000))


def test_a_range_is_deleted_where_the_time_of_expiry_is_in_the_key() -> None:
    rows = pa.table({"sensor": [1, 1, 1, 2], "at": [0, 2**60, 2**61, 2**60]})
    with marble.open(":memory:") as db:
        table = db.create_table("t", rows.schema, ["sensor", "at"], ttl=60, ttl_column="at")
        table.write(rows)
        with db.transaction() as t:
            t.write(table, {"sensor": 3, "at": 2**60})
            t.delete_range(table, prefix=(1,))
        assert table.scan().to_table()["sensor"].to_pylist() == [2, 3]
