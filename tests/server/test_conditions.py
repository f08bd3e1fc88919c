"""Transactions with conditions, through each of the three ways to a database."""

from __future__ import annotations

import math
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import Cluster, refused

import marble
from marble.database import Database, Table
from marble.errors import ConditionError, UsageError
from marble.lsm import payload
from marble.model.conditions import ConditionKind
from marble.model.requests import TableCondition
from marble.transport.wire.acks import Stamp

OFFSETS = pa.schema([("source", pa.string()), ("offset", pa.int64()), ("note", pa.string())])


@pytest.fixture
def offsets(db: Database) -> Iterator[Table]:
    table = db.create_table("offsets", OFFSETS, ["source"])
    table.write(row("a", 41))
    yield table
    db.drop_table("offsets")


def row(source: str, offset: int, note: str | None = None) -> pa.RecordBatch:
    return pa.RecordBatch.from_pylist([{"source": source, "offset": offset, "note": note}], OFFSETS)


def test_a_refusal_says_how_the_row_differs(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        offsets = db.create_table("offsets", OFFSETS, ["source"])
        first, second = offsets.write(row("a", 41)), offsets.write(row("a", 42))
        for key, demand, reason in (
            ("a", {"equals": {"offset": 41}}, "offset is 42, not 41"),
            ("a", {"at_least": {"offset": 43}}, "offset is 42, not at least 43"),
            ("a", {"absent": True}, "there is a row"),
            ("a", {"unchanged_since": first}, f".*written at index {second}, after {first}"),
            ("b", {"unchanged_since": second}, "there is no row"),
        ):
            with (
                pytest.raises(ConditionError, match=f"^table 'offsets', key \"{key}\": {reason}"),
                db.transaction() as t,
            ):
                t.require(offsets, key, **demand)


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
VALUES: list[tuple[pa.DataType, Any, Any, Any]] = [
    (pa.float64(), math.nan, math.nan, 0.0),
    (pa.float64(), 0.0, -0.0, math.nan),
    (pa.float32(), 0.1, 0.1, 0.2),
    (pa.decimal128(10, 2), Decimal("1.50"), Decimal("1.5"), Decimal("1.51")),
    (pa.timestamp("us", "UTC"), NOON, NOON.astimezone(timezone(timedelta(hours=2))), NOON.replace(hour=14)),
    (pa.binary(), b"\xff\0", b"\xff\0", b""),
    (pa.string(), "x\n\u20ac", pa.array(["x\n\u20ac"]).dictionary_encode(), "x"),
    (pa.list_(pa.float32()), [1.0, None, math.nan], [1.0, None, math.nan], [1.0]),
    (pa.struct([("a", pa.int8()), ("b", pa.list_(pa.string()))]), {"a": 1, "b": ["x"]}, {"a": 1, "b": ["x"]}, {"a": 1, "b": ["y"]}),
    (pa.map_(pa.string(), pa.float64()), [("k", math.nan)], [("k", math.nan)], [("k", 1.0)]),
    (pa.bool_(), False, False, None),
]  # fmt: skip


@pytest.mark.parametrize(("type_", "stored", "same", "other"), VALUES, ids=[str(each[0]) for each in VALUES])
def test_values_are_compared_as_those_of_their_column(
    tmp_path: Path, type_: pa.DataType, stored: Any, same: Any, other: Any
) -> None:
    with marble.open(tmp_path / "db") as db:
        schema = pa.schema([("k", pa.int64()), ("v", type_)])
        table = db.create_table("t", schema, ["k"])
        table.write(pa.table({"k": pa.array([1]), "v": pa.array([stored], type_)}))

        def require(value: Any) -> None:
            equals = pa.table({"v": value}) if isinstance(value, pa.Array) else {"v": value}
            with db.transaction() as t:
                t.require(table, 1, equals=equals)

        require(same)
        require(table.get_many([1]).select(["v"])["v"])
        for wrong in (other, None):
            with pytest.raises(ConditionError) as caught:
                require(wrong)
            assert repr(caught.value.row) == repr(table.get(1)), "the row as a read gives it"


def test_mistakes_are_refused_before_anything_is_sent(db: Database, offsets: Table) -> None:
    with db.transaction() as t:
        for words, mistake in {
            "no column 'ofset'; did you mean 'offset'": {"equals": {"ofset": 1}},
            "column 'offset' must be int64": {"equals": {"offset": 1.5}},
            "another 'source' than the key": {"equals": {"source": "b"}},
            "a row that is absent has no values": {"absent": True, "equals": {"offset": 1}},
            "equals must be a dict": {"equals": 41},
            "equals must be one row, not 2": {"equals": pa.table({"offset": [1, 2]})},
            "must be an index of the log": {"unchanged_since": -1},
        }.items():
            with pytest.raises(UsageError, match=words):
                t.require(offsets, "a", **mistake)  # type: ignore[arg-type]
    assert t.index is None
    with pytest.raises(UsageError, match="inside of its block"):
        t.require(offsets, "a")


def test_a_failed_condition_is_an_answer_that_a_retry_gets_too(shared: Cluster, node: int, table: str) -> None:
    """The first attempt failed and its answer was lost; by now the condition would hold."""
    server = shared.servers[shared.leader()]
    info = server.database.table(table).info
    session = int(shared.act(node, "open_session")["session"])
    key = pa.record_batch({"id": pa.array([1], pa.int64())})
    body = payload.encode_together([], [TableCondition(ConditionKind.EXISTS, info, key)])[1].to_pybytes()
    told = []
    for _ in range(2):
        with refused(ConditionError) as errors:
            shared.act(node, "transact_if", body, stamp=Stamp(session, 1))
        told.append(str(errors[0]))
        shared.put(node, [table], [pa.record_batch({"id": pa.array([1], pa.int64()), "name": ["x"]})])
    assert told[0] == told[1]
    shared.act(node, "transact_if", body, stamp=Stamp(session, 2))
