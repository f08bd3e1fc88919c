"""Who reads with a definition from before an alteration gets right values or a clear error, embedded and as a client."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S, Cluster

import marble
from marble.database import sql
from marble.errors import ConditionError, UsageError
from marble.router.partition_reads import PartitionReads

ROWS = pa.table({"id": range(20), "a": pa.array([1] * 20, pa.int32()), "b": pa.array([2] * 20, pa.int32())})


@pytest.fixture(params=["embedded", "client"])
def db(request: pytest.FixtureRequest, make_cluster: Callable[..., Cluster]) -> Iterator[marble.Database]:
    url = request.param == "client" and f"grpc://{make_cluster(1).config.endpoints[1]}"
    with marble.connect(url, timeout_s=WAIT_S) if url else marble.open(":memory:") as found:
        yield found


def filled(db: marble.Database, rows: pa.Table = ROWS, **options: Any) -> marble.Table:
    table = db.create_table("t", rows.schema, ["id"], **options)
    table.write(rows)
    return table


def make_anew(db: marble.Database, column: str, value: object) -> None:
    db.table("t").alter(drop=[column])
    db.table("t").alter(add={column: pa.scalar(value).type}, default={column: value})


def test_a_filter_on_a_column_that_was_widened(db: marble.Database) -> None:
    table = filled(db)
    db.table("t").alter(widen={"a": pa.int64()})
    assert table.scan(["a"], pc.field("a") > 0).count_rows() == len(ROWS)


@pytest.mark.parametrize("wanted", [None, pc.field("a") > 0])
def test_a_name_means_one_column_in_all_partitions(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch, wanted: pc.Expression | None
) -> None:
    table, begin, calls = filled(db, partitions=2), PartitionReads._begin, itertools.count()

    def one_before(*given: Any) -> list[Any]:
        if next(calls):
            return begin(*given)
        first, _ = begin(*given)
        db.table("t").alter(rename={"a": "b", "b": "a"})
        return [first, begin(*given)[1]]

    monkeypatch.setattr(PartitionReads, "_begin", one_before)
    assert table.scan(["a"], wanted).to_table()["a"].to_pylist() == [2] * len(ROWS)


def test_a_dataset_makes_no_number_of_a_text(db: marble.Database) -> None:
    dataset = filled(db).dataset()
    make_anew(db, "a", "007")
    with pytest.raises(UsageError, match="column 'a' is string now"):
        dataset.to_table()


def test_a_query_begins_anew(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    take = sql._take

    def late(*given: Any) -> Any:
        monkeypatch.setattr(sql, "_take", take)
        make_anew(db, "a", "007")
        return take(*given)

    filled(db)
    monkeypatch.setattr(sql, "_take", late)
    assert db.sql("select distinct a from t").to_pylist() == [{"a": "007"}]


def test_a_condition_tells_what_can_be_told_of_its_row(db: marble.Database) -> None:
    rows = pa.table({"id": [1], "f": pa.array([1], pa.float32()), "raw": [b""]})
    table = filled(db, rows)
    db.table("t").alter(widen={"f": pa.float64()})
    make_anew(db, "raw", 5)
    db.table("t").write({"id": 1, "f": 0.1, "raw": 5})
    with pytest.raises(ConditionError) as failed:
        table.write(rows, if_absent=True)
    assert failed.value.row == {"id": 1, "f": 0.1}
