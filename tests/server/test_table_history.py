"""What depends on the definitions that a table has had, of which clients are told only the latest by themselves."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import Cluster

import marble
from marble.database import Database, Table, sql_changes

TEXT = pa.string()
FILLING = [{"add": {f"more{number}": TEXT}} for number in range(6)]
"""More than clients are told of."""


@pytest.fixture(params=["embedded", "client"])
def db(request: pytest.FixtureRequest, make_cluster: Callable[..., Cluster]) -> Iterator[Database]:
    embedded = request.param == "embedded"
    url = "" if embedded else f"grpc://{make_cluster(1).config.endpoints[1]}"
    with marble.open(":memory:", retention=100) if embedded else marble.connect(url) as found:
        yield found


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize(
    "lines",
    [
        [{"drop": ["a"]}, {"add": {"a": pa.large_string()}}],
        [{"drop": ["a"]}, {"add": {"a": TEXT}}],
        [{"drop": ["a"]}, {"add": {"a": TEXT}}, {"drop": ["a"]}, {"add": {"a": TEXT}}, *FILLING],
        [{"add": {"b": TEXT}}, {"drop": ["a"]}, {"rename": {"b": "a"}}, *FILLING],
        [{"add": {"b": TEXT}}, {"rename": {"b": "c"}}, {"add": {"b": TEXT}}],
        [{"rename": {"a": "b"}}, {"rename": {"b": "c"}}, *FILLING],
        [{"widen": {"a": pa.large_string()}}, {"rename": {"a": "c"}}],
        [{"add": {"b": TEXT}}, {"drop": ["b"]}, {"drop": ["a"]}, {"add": {"a": TEXT}}],
        [{"add": {"b": TEXT}}, {"rename": {"b": "c"}}, {"drop": ["c"]}],
        [{"add": {"b": TEXT}}, {"drop": ["b"]}, {"add": {"b": pa.large_string()}}],
    ],
)
def test_lines_that_stay_in_a_program_leave_the_table_as_it_is(db: Database, lines: list[dict[str, Any]]) -> None:
    first = pa.schema([("id", pa.int64()), ("a", TEXT)])

    def start(name: str, known: int, **more: Any) -> Table:
        table = db.create_table(name, first, ["id"], exist_ok=True, **more)
        for line in lines[:known]:
            table.alter(**line, exist_ok=True)
        return table

    once = db.create_table("once", first, ["id"])
    for known, line in enumerate(lines, 1):
        once.alter(**line)
        row = dict.fromkeys(once.schema.names, "kept") | {"id": 1}
        start("released", known, index=["a"]).write(row)
        start("released", known - 1)  # A worker of the release before starts again.
        again = start("released", known, index=["a"])
        assert (again.schema, again.get(1)) == (once.schema, row)
    assert start("at_once", len(lines)).schema == once.schema


def test_a_past_state_is_asked_for_by_the_names_of_then(db: Database) -> None:
    table = db.create_table("past", pa.schema([("id", pa.int64()), ("a", TEXT)]), ["id"])
    index = table.write([{"id": 1, "a": "x"}, {"id": 2, "a": "y"}])
    for line in ({"rename": {"a": "c"}}, *FILLING[:2]):
        table.alter(**line)
    scan = table.scan(["a"], pc.field("a") == "y", at_index=index)
    assert (scan.schema.names, scan.to_table().to_pylist()) == (["a"], [{"a": "y"}])
    assert table.dataset(at_index=index).to_table(["a"], pc.field("a") == "x").to_pylist() == [{"a": "x"}]


def test_an_update_does_not_empty_a_column_that_took_the_name_of_another_meanwhile(
    db: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = db.create_table("t", pa.schema({"id": pa.int64(), "n": pa.int64(), "a": TEXT}), ["id"])
    table.write({"id": 1, "n": 1, "a": "old"})

    def alter_and_read(*given: Any) -> object:
        monkeypatch.undo()
        table.alter(drop=["a"], add={"a": TEXT})
        table.write({"id": 1, "n": 1, "a": "new"})
        return sql_changes.Asking.read(*given)

    monkeypatch.setattr(sql_changes.Asking, "read", alter_and_read)
    db.sql("update t set n = n * 2 where id = 1")
    assert table.get(1) == {"id": 1, "n": 2, "a": "new"}


def test_the_first_release_writes_its_columns_however_often_the_table_was_altered(db: Database) -> None:
    first = pa.schema({"id": pa.int64(), "a": TEXT})
    old = db.create_table("t", first, ["id"])
    table = db.table("t")
    for line in ({"rename": {"a": "c"}}, *FILLING):
        table.alter(**line)
    db.create_table("t", first, ["id"], exist_ok=True).write({"id": 1, "a": "x"})
    assert table.scan(["c"]).to_table().to_pylist() == [{"c": "x"}]
    with pytest.raises(marble.UsageError, match="the filter does not fit"):
        old.scan(filter=pc.field("a") == "x").to_table()


@pytest.mark.parametrize("gone", [{"drop": ["tag"]}, {"rename": {"tag": "label"}}], ids=["dropped", "renamed"])
def test_an_index_is_of_the_column_that_had_its_name_at_first(db: Database, gone: dict[str, object]) -> None:
    name = f"tagged_{next(iter(gone))}"

    def start() -> object:
        schema = pa.schema({"k": pa.int64(), "tag": pa.string()})
        table = db.create_table(name, schema, ["k"], index=["tag"], exist_ok=True)
        table.alter(**gone, exist_ok=True)
        table.alter(add={"tag": pa.list_(pa.int8())}, exist_ok=True)
        return db.table(name).info.indexes

    assert start() == start() == (() if "drop" in gone else (("label",),))
    db.drop_table(name)
