"""Tables that are altered, as a user of a database in this process sees them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

import marble
from marble._core.raft import Proposal, build_entries
from marble.database import Database, Table
from marble.database import table as table_module
from marble.errors import ConditionError, CorruptionError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.changes import INDEX, OPERATION
from marble.model.features import FIRST_TABLE_LEVEL
from marble.model.schema import TableInfo
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False), ("price", pa.decimal128(6, 2)), ("city", pa.string())])


def rows(*ids: int, schema: pa.Schema = SCHEMA, **more: Any) -> pa.RecordBatch:
    columns = {"id": ids, "price": [Decimal(id_) for id_ in ids], "city": [f"c{id_}" for id_ in ids], **more}
    return pa.record_batch([pa.array(columns[name], schema.field(name).type) for name in schema.names], schema=schema)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Database]:
    with marble.open(tmp_path, retention=100) as db:
        yield db


@pytest.fixture
def orders(db: Database) -> Table:
    return db.create_table("orders", SCHEMA, ["id"])


def test_a_dict_gets_the_default_among_others_that_have_the_column(orders: Table) -> None:
    orders.alter(add={"state": pa.string(), "note": pa.string()}, default={"state": "new"})
    row = {"price": None, "city": "x"}
    orders.write([row | {"id": 1}, row | {"id": 2, "state": None, "note": "n"}, row | {"id": 3, "state": "old"}])
    found = orders.scan(["state", "note"]).to_table().to_pydict()
    assert found == {"state": ["new", None, "old"], "note": [None, "n", None]}


@pytest.mark.parametrize(
    "default",
    [
        pa.scalar(1001, pa.time64("ns")),
        pa.scalar(10**8, pa.date32()),
    ],
    ids=lambda default: str(default.type),
)
def test_a_dict_gets_a_default_as_it_is(orders: Table, default: pa.Scalar) -> None:
    with pytest.raises(UsageError, match=r"the default of column 'more' must be int8: .*1\.5"):
        orders.alter(add={"more": pa.int8()}, default={"more": 1.5})
    orders.alter(add={"more": default.type}, default={"more": default})
    row = {"price": None, "city": "x"}
    orders.write([row | {"id": 1}, row | {"id": 2, "more": None}])
    assert [*orders.get_many([1, 2])["more"]] == [default, pa.scalar(None, default.type)]


def test_new_columns_have_their_defaults_wherever_rows_are_read(orders: Table, db: Database, tmp_path: Path) -> None:
    before = orders.write(rows(1, 2))
    index = orders.alter(
        add={"note": pa.string(), "state": pa.field("state", pa.string(), nullable=False)},
        default={"state": "new"},
        rename={"city": "town"},
        widen={"price": pa.decimal128(20, 4)},
    )
    assert index == before + 1
    one = {"id": 1, "price": Decimal(1), "town": "c1", "note": None, "state": "new"}
    assert orders.get(1) == db.table("orders").get(1) == one
    assert orders.get_many([1]).to_pylist() == [one]
    assert orders.scan(filter=pc.field("state") == "new").count_rows() == 2
    assert orders.scan(["town"], pc.field("price") > Decimal(1)).to_table().to_pylist() == [{"town": "c2"}]
    assert orders.get(1, at_index=before) == {"id": 1, "price": Decimal(1), "city": "c1"}
    assert orders.scan(at_index=before).to_table().schema.names == SCHEMA.names
    orders.write(pa.table({"id": [3], "price": [Decimal("1.2345")], "town": ["x"]}))
    assert orders.get(3) == {"id": 3, "price": Decimal("1.2345"), "town": "x", "note": None, "state": "new"}
    db.close()
    with marble.open(tmp_path) as again:
        assert again.table("orders").get(1) == one
        assert again.table("orders").schema.field("state") == pa.field("state", pa.string(), nullable=False)


def test_whole_numbers_become_floats_where_all_fit(db: Database, tmp_path: Path) -> None:
    most = 2**53
    table = db.create_table("t", pa.schema([("k", pa.int64()), ("n", pa.int64()), ("u", pa.uint32())]), ["k"])
    late = db.table("t")
    table.write(pa.table({"k": [1, 2, 3], "n": [most + 1, -most, None], "u": pa.array([1, 2, 2**32 - 1], pa.uint32())}))
    db.checkpoint(tmp_path / "copy")  # What is in a file, too.
    with pytest.raises(
        UsageError, match=r"'n' cannot become double.*above 9,007,199,254,740,992, and there is 9,007,199,254,740,993"
    ):
        table.alter(widen={"n": pa.float64()})
    with pytest.raises(UsageError, match=r"'u' cannot become float.*above 16,777,216, and there is 4,294,967,295"):
        table.alter(widen={"u": pa.float32()})
    before = table.write(pa.table({"k": [1], "n": [most], "u": pa.array([1], pa.uint32())}))
    table.alter(widen={"n": pa.float64(), "u": pa.float64()})
    table.write(pa.table({"k": [4], "n": [0.5], "u": [1.5]}))
    with pytest.raises(UsageError, match="does not hold every value"):
        late.write(pa.record_batch({"k": [5], "n": [most + 1], "u": pa.array([1], pa.uint32())}))
    late.write(pa.record_batch({"k": [5], "n": [7], "u": pa.array([1], pa.uint32())}))
    expected = [float(most), -float(most), None, 0.5, 7.0]
    assert table.get(1, at_index=before) == {"k": 1, "n": most, "u": 1}
    db.close()
    with marble.open(tmp_path) as again:
        table = again.table("t")
        assert table.schema.field("n").type == pa.float64()
        assert table.scan().to_table()["n"].to_pylist() == expected
        assert table.scan(filter=pc.field("n") > 6.5).count_rows() == 2
        assert table.scan(filter=pc.field("u") == 2.0**32 - 1).to_table()["k"].to_pylist() == [3]


def test_who_knows_former_columns_goes_on_with_them(orders: Table, db: Database) -> None:
    late = db.table("orders")
    late.write(rows(1))
    orders.alter(add={"note": pa.string()}, drop=["price"], rename={"city": "town"}, default={"note": "-"})
    late.write(rows(2))
    late.write_async(rows(3)).result()
    late.write(pa.concat_batches([rows(4), rows(5)]))
    with db.transaction() as t:
        t.require(late, 2, equals={"city": "c2"})
        t.write(late, rows(6))
    with pytest.raises(ConditionError, match='town is "c2", not "x"'), db.transaction() as t:
        t.require(late, 2, equals={"city": "x"})
    expected = [{"id": id_, "town": f"c{id_}", "note": "-"} for id_ in range(1, 7)]
    assert orders.scan().to_table().to_pylist() == late.scan().to_table().to_pylist() == expected
    assert [late.get(1), *late.get_many([6]).to_pylist()] == [expected[0], expected[-1]]
    assert late.count_rows() == 6
    late.delete([1, 2])
    assert orders.count_rows() == 4
    with pytest.raises(UsageError, match=r"'price' is not in the table.*renamed or dropped"):
        orders.write(rows(7))
    db.create_table("orders", SCHEMA, ["id"], exist_ok=True).write(rows(7))
    assert db.create_table("orders", SCHEMA, ["id"], exist_ok=True).get(7) == {"id": 7, "town": "c7", "note": "-"}
    with pytest.raises(UsageError, match="exists already"):
        db.create_table("orders", SCHEMA.remove(2), ["id"], exist_ok=True)


def test_a_name_that_is_given_again_shows_nothing_of_before(orders: Table, db: Database) -> None:
    late = db.table("orders")
    orders.write(rows(1))
    orders.alter(drop=["city"])
    orders.alter(add={"city": pa.string()})
    late.write(rows(2))
    assert orders.scan(["city"]).to_table().to_pylist() == [{"city": None}, {"city": None}]


def test_changes_come_in_the_columns_of_their_time(orders: Table, db: Database) -> None:
    late = db.table("orders")
    with orders.changes(0) as changes:
        first = late.write(rows(1))
        assert next(changes).to_pylist()[0]["city"] == "c1"
        index = orders.alter(add={"note": pa.string()}, drop=["price"], default={"note": "-"})
        late.write(rows(2))
        altered, written = next(changes), next(changes)
    assert altered.schema == written.schema == changes.schema
    (row,) = altered.to_pylist()
    assert (row[OPERATION], row[INDEX], row["note"], row["id"]) == ("alter", index, "-", None)
    assert written.to_pylist()[0] | {"_marble_key": b""} == {
        "id": 2, "city": "c2", "note": "-", OPERATION: "write", INDEX: index + 1, "_marble_key": b"", "_marble_end": None,
    }  # fmt: skip
    db.drop_table("orders")
    found = [(row[OPERATION], len(row)) for batch in late.changes(first - 1, timeout_s=0) for row in batch.to_pylist()]
    assert found == [("write", 7), ("alter", 7), ("write", 7), ("drop", 7)]


def test_what_is_so_already_is_passed_over(orders: Table, db: Database) -> None:
    orders.write(rows(1))
    asked: dict[str, Any] = {
        "add": {"note": pa.string(), "state": pa.field("state", pa.string(), nullable=False)},
        "default": {"state": "new"},
        "drop": ["price"],
        "rename": {"city": "town"},
        "widen": {"city": pa.large_string()},
    }
    index = orders.alter(**asked, exist_ok=True)
    other = db.table("orders")
    assert other.alter(**asked, exist_ok=True) == orders.alter(**asked, exist_ok=True) == index
    assert other.get(1) == {"id": 1, "town": "c1", "note": None, "state": "new"}
    # What is left is done.
    assert other.alter(add={"note": pa.string(), "more": pa.int32()}, default={"more": 5}, exist_ok=True) > index
    other.alter(widen={"more": pa.int64()})
    assert other.alter(add={"more": pa.int32()}, default={"more": 5}, exist_ok=True) == other.alter(
        widen={"more": pa.int64()}, exist_ok=True
    )
    for more, said in (
        ({"add": {"more": pa.string()}}, "column 'more' is int64 already, not string"),
        ({"drop": ["town"], "add": {"town": pa.int8()}}, r"the names \['town'\] cannot go and come at once"),
        ({"rename": {"town": "note", "note": "town"}}, r"\['note', 'town'\] cannot go and come"),
        ({"rename": {"twn": "place"}}, "has no column 'twn'; did you mean 'town'"),
        ({}, "there is nothing to alter"),
    ):
        with pytest.raises(UsageError, match=said):
            other.alter(**more, exist_ok=True)


def test_programs_that_ask_for_the_same_at_once_all_get_it(orders: Table, db: Database) -> None:
    with ThreadPoolExecutor(8) as threads:
        tables = [db.table("orders") for _ in range(8)]
        for number in range(20):
            name = f"column{number}"
            indexes = threads.map(lambda table, name=name: table.alter(add={name: pa.string()}, exist_ok=True), tables)
            assert len(set(indexes)) == 1
    assert len(orders.schema) == 3
    assert len(db.table("orders").schema) == 23


def test_a_column_that_another_worker_has_added_just_so_is_no_mistake(orders: Table, db: Database) -> None:
    asked: dict[str, Any] = {"add": {"state": pa.string()}, "default": {"state": "new"}}
    with ThreadPoolExecutor(4) as threads:
        tables = [db.table("orders") for _ in range(4)]
        (index,) = {*threads.map(lambda table: table.alter(**asked), tables)}
    # What else is asked for is done.
    assert orders.alter(add={"state": pa.string(), "note": pa.string()}, default=asked["default"]) > index
    assert db.table("orders").schema.names == [*SCHEMA.names, "state", "note"]
    for other in (
        {"add": {"state": pa.string()}},
        {"add": {"state": pa.string()}, "default": {"state": "old"}},
        {"add": {"state": pa.int64()}},
        {"add": {"city": pa.string()}},
    ):
        with pytest.raises(UsageError, match=r"has a column '.*' already: pass exist_ok=True"):
            orders.alter(**other)
    # One that takes the place of another is a new one.
    assert orders.alter(**asked, drop=["state"]) > index


@pytest.mark.parametrize("altered", [False, True])
def test_who_makes_another_table_hears_how_it_differs(orders: Table, db: Database, altered: bool) -> None:
    if altered:
        orders.alter(widen={"city": pa.large_string()})
    for schema, said in (
        (SCHEMA.append(pa.field("state", pa.string())), "has no column 'state', which Table.alter.* adds"),
        (SCHEMA.set(1, pa.field("price", pa.string())), r"column 'price' is decimal128\(6, 2\), not string"),
        (SCHEMA.remove(1), "has a column 'price'"),
    ):
        with pytest.raises(UsageError, match=f"exists already: it differs.*{said}"):
            db.create_table("orders", schema, ["id"], exist_ok=True)


@pytest.mark.parametrize(
    ("asked", "advice"),
    [
        ({}, "name columns to add, drop, rename or widen"),
        ({"drop": ["id"]}, "is in the key, which stays as it is: create the table again under another name"),
        ({"rename": {"id": "number"}}, "is in the key"),
        ({"widen": {"city": pa.int64()}}, "cannot become int64.*add a column of that type"),
        ({"widen": {"price": pa.float64()}}, "cannot become double"),
        ({"widen": {"price": pa.decimal128(6, 3)}}, "cannot become decimal128"),
        ({"drop": ["citi"]}, "has no column 'citi'; did you mean 'city'"),
        ({"drop": "city"}, "drop is a list of names"),
        ({"drop": ["city"], "rename": {"city": "town"}}, "is dropped: it has no other name"),
        ({"rename": {"city": "price"}}, "'price' stands twice"),
        ({"add": {"city": pa.string()}}, "has a column 'city' already: pass exist_ok=True"),
        ({"add": {"x": str}}, "needs a type such as"),
        ({"add": {"x": pa.field("x", pa.int64(), nullable=False)}}, "is required: say with default="),
        ({"add": {"x": pa.int64()}, "default": {"x": "a"}}, "the default of column 'x' must be int64"),
        ({"add": {"x": pa.int64()}, "default": {"y": 1}}, "the default of 'y' is for no new column"),
        ({"add": {"x": pa.string()}, "default": {"x": "a" * 300}}, "has 300 bytes, more than 256"),
        ({"add": {"x": pa.list_(pa.int64())}, "default": {"x": [1]}}, "can have no default but null"),
        ({"add": {"x": pa.dictionary(pa.int8(), pa.string())}}, "cannot be stored: cast to string"),
        ({"widen": {"city": pa.field("city", pa.string(), nullable=False)}}, "may have nulls: add another one"),
    ],
)
def test_what_cannot_be_says_what_to_do_instead(orders: Table, asked: dict[str, Any], advice: str) -> None:
    with pytest.raises(UsageError, match=advice):
        orders.alter(**asked)
    assert orders.schema == SCHEMA


def test_columns_that_mean_something_can_be_renamed_only(db: Database) -> None:
    schema = pa.schema([("k", pa.string()), ("n", pa.int32()), ("at", pa.timestamp("us"))])
    table = db.create_table("t", schema, ["k"], merge={"n": "sum"}, ttl=3600, ttl_column="at", ttl_stamped=True)
    table.write(pa.table({"k": ["a"], "n": pa.array([1], pa.int32())}))
    with pytest.raises(UsageError, match="rows live by column 'at', which can only be renamed"):
        table.alter(drop=["at"])
    table.alter(rename={"at": "seen", "n": "total"}, widen={"n": pa.int64()})
    table.write(pa.table({"k": ["a"], "total": [2**40]}))
    found = table.get("a")
    assert found is not None
    assert found["total"] == 2**40 + 1
    assert found["seen"] is not None
    assert table.info.options.merge == (("total", "sum"),)


def test_a_table_of_this_process_alone_is_altered_too(db: Database) -> None:
    table = db.create_table("own", SCHEMA, ["id"], replicated=False)
    table.write(rows(1))
    table.alter(drop=["price"])
    assert table.get(1) == {"id": 1, "city": "c1"}
    assert [info.local for info in db.tables()] == [True]


def test_the_last_definition_is_told_from_others(orders: Table, db: Database) -> None:
    db.drop_table("orders")
    with pytest.raises(UsageError, match=re.escape("has been dropped: look it up by name again")):
        orders.alter(drop=["city"])


def test_a_write_is_in_the_columns_that_it_was_checked_for(db: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another thread alters the table between the check and the write: both columns are of one type, so nobody else would notice."""
    table = db.create_table("t", pa.schema([("k", pa.int64()), ("a", pa.int64()), ("b", pa.int64())]), ["k"])
    check = table_module.row_batch

    def slow(info: TableInfo, batch: pa.RecordBatch) -> pa.RecordBatch:
        checked = check(info, batch)
        table.alter(rename={"a": "b", "b": "a"})
        return checked

    monkeypatch.setattr(table_module, "row_batch", slow)
    given = pa.table({"k": [1], "a": pa.array([1], pa.int8()), "b": [2]})
    for write in (
        table.write,
        lambda data: table.write(data, if_absent=True),
        lambda data: table.write_async(data).result(),
    ):
        names = table.schema.names
        write(given.select(["k", "a", "b"]))
        assert table.schema.names != names
        assert table.get(1) == {"k": 1, "a": 2, "b": 1}
        table.delete(1)


def test_an_older_marble_refuses_altered_tables_and_no_others(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = TableMachine()
    create = Proposal(EntryKind.CREATE_TABLE, FIRST_TABLE_LEVEL, payload.encode_create_table("t", SCHEMA, ["id"]))
    alter = Proposal(EntryKind.ALTER_TABLE, 1, payload.encode_alter_table(Alteration(drop=("city",))))
    machine.apply(build_entries(0, 1, 1, [create]))
    before = list(machine.capture().batches())
    machine.apply(build_entries(0, 2, 1, [alter]))
    after = list(machine.capture().batches())
    monkeypatch.setattr("marble.lsm.snapshot.LATEST_LEVEL", FIRST_TABLE_LEVEL)
    TableMachine().restore(1, before)
    with pytest.raises(CorruptionError, match=r"written by a later marble.*upgrade this node"):
        TableMachine().restore(2, after)


def test_a_dataset_does_not_round_what_has_been_widened(db: marble.Database) -> None:
    table = db.create_table("floats", pa.schema([("k", pa.int64()), ("x", pa.float32())]), ["k"])
    dataset = table.dataset()
    table.alter(widen={"x": pa.float64()})
    table.write([{"k": 1, "x": 0.5}, {"k": 2, "x": float("nan")}, {"k": 3, "x": None}])
    assert dataset.to_table()["x"][0].as_py() == 0.5
    table.write({"k": 1, "x": 123456789.123})
    with pytest.raises(UsageError, match="has other columns than its dataset"):
        dataset.to_table()


def test_a_program_that_starts_again_writes_dicts_of_former_columns(db: marble.Database) -> None:
    first = pa.schema([("k", pa.int64()), ("a", pa.int64()), ("b", pa.int64())])
    db.create_table("former", first, ["k"]).alter(rename={"a": "c"}, drop=["b"])
    table = db.create_table("former", first, ["k"], exist_ok=True)
    table.write({"k": 1, "a": 2, "b": 3})
    assert table.get(1) == {"k": 1, "c": 2}
    with pytest.raises(UsageError, match="no column 'c'"):
        table.write({"k": 1, "a": 2, "c": 3})


@pytest.mark.parametrize(
    ("lines", "left"),
    [
        ([{"rename": {"a": "old"}}, {"drop": ["old"]}], []),
        ([{"add": {"b": pa.int8()}}, {"rename": {"b": "c"}}, {"add": {"b": pa.int8()}}], ["a", "b", "c"]),
        ([{"rename": {"a": "b"}}, {"rename": {"b": "a"}}, {"rename": {"a": "b"}}], ["b"]),
    ],
)
def test_the_lines_of_a_program_are_made_behind_what_somebody_else_has_altered(
    db: Database, lines: list[Any], left: list[str]
) -> None:
    schema = pa.schema([("k", pa.int64()), ("a", pa.int64())])
    db.create_table("shared", schema, ["k"]).alter(add={"theirs": pa.int64()})
    indexes = set()
    for _ in range(2):
        table = db.create_table("shared", schema, ["k"], exist_ok=True)
        indexes.add([table.alter(**line, exist_ok=True) for line in lines][-1])
        assert {*db.table("shared").schema.names} == {"k", "theirs", *left}
    assert len(indexes) == 1


def test_an_index_of_a_first_release_may_be_asked_for_at_each_start(db: Database) -> None:
    for _ in range(2):
        table = db.create_table(
            "people", pa.schema([(name, pa.int64()) for name in ("k", "city", "age")]), ["k"], exist_ok=True
        )
        db.create_index("people", ["city"], exist_ok=True)
        db.create_index("people", ["age"], exist_ok=True)
        table.alter(rename={"city": "town"}, drop=["age"], exist_ok=True)
        assert db.table("people").info.indexes == (("town",),)


def test_a_drop_that_somebody_had_done_by_hand_is_not_done_at_the_next_start(db: Database) -> None:
    schema = pa.schema([("k", pa.int64()), ("a", pa.int64())])
    db.create_table("shared", schema, ["k"]).alter(drop=["a"])
    for start in range(2):
        table = db.create_table("shared", schema, ["k"], exist_ok=True)
        for line in ({"add": {"x": pa.int8()}}, {"drop": ["a"]}, {"add": {"a": pa.string()}}):
            table.alter(**line, exist_ok=True)
        table.write({"k": start, "x": 0, "a": "kept"})
    assert db.table("shared").scan().to_table()["a"].to_pylist() == ["kept", "kept"]


@pytest.mark.parametrize(
    "changes",
    [[{"drop": ["a"]}, {"add": {"a": pa.int8()}}], [{"rename": {"a": "b", "b": "a"}}]],
    ids=["anew", "swapped"],
)
def test_a_value_that_does_not_fit_sends_no_rows_into_former_columns(changes: list[dict[str, Any]]) -> None:
    with marble.open(":memory:") as db:
        db.create_table("t", pa.schema({"k": pa.int64(), "a": pa.int64(), "b": pa.int8()}), ["k"])
        for change in changes:
            db.table("t").alter(**change)
        with pytest.raises(UsageError, match="column 'a'"):
            db.table("t").write(pa.table({"k": [1, 2], "a": [5, 300], "b": [2, 7]}))
        assert db.table("t").count_rows() == 0
