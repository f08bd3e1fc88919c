"""What one thread does takes effect in its order, also when it does not wait for its writes."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, Cluster, rows

import marble

WRITES = 200
WAIT_S = 30.0

Change = Callable[[marble.Database, marble.Table, int], object]


def transact(db: marble.Database, table: marble.Table, key: int) -> None:
    with db.transaction() as transaction:
        transaction.delete(table.name, [key])


CHANGES: dict[str, Change] = {
    "delete": lambda db, table, key: table.delete(key),
    "delete_range": lambda db, table, key: table.delete_range(between=(key, key)),
    "transaction": transact,
    "sql": lambda db, table, key: db.sql(f"delete from {table.name} where id > {key - 1}"),
}


@pytest.fixture
def db(shared: Cluster) -> marble.Database:
    """An embedded node, for tables with partitions. The contract suite has the other kinds of access."""
    return shared.servers[shared.leader()].database


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("change", CHANGES)
def test_a_deletion_comes_after_writes_that_have_no_answer_yet(db: marble.Database, change: str) -> None:
    table = db.create_table("order_3", SCHEMA, ["id"], partitions=3, exist_ok=True)
    for _ in range(5):
        written = [table.write_async(rows(key, key + 1)) for key in range(WRITES)]
        CHANGES[change](db, table, WRITES - 1)
        for each in written:
            each.result(WAIT_S)
        assert table.get(WRITES - 1) is None


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("through", ["table", "partitions", "partition"])
def test_sql_reads_what_it_changes_when_those_writes_have_ended(through: str, tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=None if through == "table" else 1)
        writer = table.partition(0) if through == "partition" else db.table("t")
        large = rows(1000, 200_000)
        for key in range(5):
            written = [writer.write_async(each) for each in (large, rows(key, key + 1), rows(0, 0))]
            db.sql(f"delete from t where id between {key} and {key}")
            assert all(each.done() for each in written)
            assert table.get(key) is None


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 3])
@pytest.mark.parametrize("way", ["client", "follower"])
def test_tables_from_before_and_after_an_alteration_keep_one_order(
    shared: Cluster, way: str, partitions: int | None
) -> None:
    url = "grpc://" + shared.config.endpoints[shared.leader()]
    with marble.connect(url) if way == "client" else shared.servers[shared.follower()].database as db:
        old = db.create_table(f"altered_order_{way}_{partitions}", SCHEMA, ["id"], partitions=partitions)
        new = db.table(old.name)
        new.alter(add={"note": pa.string()})
        for first, then in ((old, new), (new, old)):
            for change, left in (
                (lambda then=then: then.write(rows(0, 1, "last")), "last0"),
                (lambda then=then: then.write_async(rows(0, 1, "last")).result(WAIT_S), "last0"),
                (lambda then=then: then.delete(0), None),
                (lambda then=then: then.delete_range(prefix=0), None),
            ):
                written = [first.write_async(rows(0, 1, str(number))) for number in range(WRITES)]
                change()
                for each in written:
                    each.result(WAIT_S)
                assert [(table.get(0) or {}).get("name") for table in (old, new)] == [left, left]


def test_so_does_a_write_that_wants_no_row_to_be_there(db: marble.Database) -> None:
    table = db.create_table("order_3", SCHEMA, ["id"], partitions=3, exist_ok=True)
    table.delete_range(between=(None, None))
    written = [table.write_async(rows(key, key + 1)) for key in range(WRITES)]
    with pytest.raises(marble.ConditionError):
        table.write(rows(WRITES - 1, WRITES), if_absent=True)
    for each in written:
        each.result(WAIT_S)


def test_who_hears_of_a_write_may_make_any_call_although_others_are_under_way(shared: Cluster) -> None:
    with marble.connect("grpc://" + shared.config.endpoints[shared.leader()]) as db:
        table = db.create_table("heard", SCHEMA, ["id"], exist_ok=True)
        done: Future[object] = Future()

        def heard(_: Future[int]) -> None:
            try:
                table.write(rows(WRITES, WRITES + 1))
                assert table.get(WRITES) is not None
                transact(db, table, WRITES)
                done.set_result(table.delete(0))
            except BaseException as error:
                done.set_exception(error)

        table.write_async(rows(0, 1)).add_done_callback(heard)
        written = [table.write_async(rows(key, key + 1)) for key in range(1, WRITES)]
        done.result(WAIT_S / 2)
        for each in written:
            each.result(WAIT_S)
        assert table.scan(columns=["id"]).to_table().num_rows == WRITES - 1


@pytest.mark.parametrize("options", [{}, {"replicated": False}, {"partitions": 3}], ids=str)
def test_closing_comes_after_them_too(options: dict[str, object], tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, ["id"], **options)
        table.write(rows(0, 100))
        written = [table.write_async(rows(key * 1000, key * 1000 + 1000)) for key in range(50)]
    assert [each.exception(0) for each in written] == [None] * 50
    with marble.open(tmp_path) as db:
        assert db.table("t").count_rows() == 50_000
