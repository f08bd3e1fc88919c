"""Changes in SQL that name rows by their keys take shorter ways. These choose the rows that a query finds, and no others."""

from __future__ import annotations

import datetime as dt
import math
import uuid
from collections.abc import Iterator
from decimal import Decimal

import pyarrow as pa
import pytest

import marble
from marble.database.sql_columns import key_value
from marble.errors import UsageError
from marble.sql.parameters import parameter_schema

DAY = dt.datetime(2026, 1, 1)
HOUR = dt.timedelta(hours=1)
ID = uuid.UUID(int=1)

KEYS = [
    # Type, keys of rows, and what is compared with them.
    (pa.int8(), [0, 1, 127], [1, "1", 300, 1.0, 1.5, True, Decimal(1), "x"]),
    (pa.int64(), [2**53, 2**53 + 1], [2.0**53, 2**53, 2**63]),
    (pa.float32(), [0.0, 0.1, 1.5], [0.1, 1.5, -0.0, Decimal("0.1"), "0.1", math.nan]),
    (pa.decimal128(6, 2), [Decimal("1.50"), Decimal("1.51")], [Decimal("1.5"), Decimal("1.505"), 1.5, "1.5"]),
    (pa.bool_(), [False, True], [True, 0, "t"]),
    (pa.string(), ["1", "01", "\\x00"], ["1", 1, b"\0"]),
    (pa.binary(), [b"\0", b"\\x00", "é".encode()], [b"\0", "\\x00", "é"]),
    (pa.binary(16), [ID.bytes, bytes(16)], [ID, ID.bytes, b"short"]),
    (pa.date32(), [DAY.date()], [DAY.date(), DAY, DAY + HOUR, "2026-01-01"]),
    (pa.timestamp("s"), [DAY, dt.datetime(1970, 1, 1, 0, 0, 1)], [DAY, DAY.date(), DAY.replace(microsecond=5), 1]),
    (pa.timestamp("us", "Europe/Oslo"), [DAY, DAY - HOUR], [DAY.replace(tzinfo=dt.UTC), DAY, "2026-01-01"]),
    (pa.time32("s"), [dt.time(0), dt.time(1, 2, 3)], [dt.time(1, 2, 3), "01:02:03", dt.time(1, 2, 3, 4), 0]),
    (pa.duration("s"), [dt.timedelta(0), HOUR], [HOUR, "1 hour", 0]),
]
CHANGES = ["delete from t", "update t set n = n + 1", "update t set n = 7"]

INNER = pa.struct([("id", pa.int64()), ("n", pa.int64()), ("city", pa.string())])
NESTED = pa.schema([("id", pa.int64()), ("n", pa.int64()), ("owner", INNER)])


@pytest.fixture
def db() -> Iterator[marble.Database]:
    with marble.connect(":memory:") as database:
        yield database


@pytest.fixture
def nested(db: marble.Database) -> marble.Table:
    table = db.create_table("t", NESTED, ["id"])
    table.write([{"id": id_, "n": 0, "owner": {"id": 3 - id_, "n": 10 * id_, "city": f"c{id_}"}} for id_ in (1, 2)])
    return table


def counts(table: marble.Table) -> dict[object, int]:
    return {row[table.key[0]]: row["n"] for row in table.scan().to_table().to_pylist()}


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize(("type_", "keys", "values"), KEYS, ids=[str(each[0]) for each in KEYS])
def test_a_change_is_for_the_rows_that_a_query_finds(
    db: marble.Database, type_: pa.DataType, keys: list[object], values: list[object]
) -> None:
    rows = pa.table({"k": pa.array(keys, type_), "n": [0] * len(keys)})
    table = db.create_table("t", rows.schema, ["k"])
    for value in values:
        for change in CHANGES:
            table.write(rows)
            before = counts(table)
            try:
                found = db.sql("select coalesce(k = ?, false) as found from t order by k", [value])["found"].to_pylist()
            except UsageError:
                found = [False] * len(keys)
                with pytest.raises(UsageError):
                    db.sql(f"{change} where k = ?", [value])
            else:
                db.sql(f"{change} where k = ?", [value])
            after = counts(table)
            assert [after.get(key) != 0 for key in before] == found, (change, value)


@pytest.mark.parametrize(("type_", "keys"), [each[:2] for each in KEYS], ids=[str(each[0]) for each in KEYS])
def test_a_key_as_it_is_read_takes_the_short_way(type_: pa.DataType, keys: list[object]) -> None:
    read = pa.array(keys, type_).to_pylist()
    assert [key_value(key, type_) for key in read] == read


@pytest.mark.parametrize(
    ("statement", "left"),
    [
        ("delete from t where owner.id = 1", {1: 0}),
        ("delete from t where t.owner.id in (1)", {1: 0}),
        ("delete from t where T.id = 1", {2: 0}),
        ("update t set n = 7 where owner.id = 1", {1: 0, 2: 7}),
        ("update t set n = n + 1 where owner.id = 1", {1: 0, 2: 1}),
        ("update t set n = n + 1 where id = 1 and owner.n >= 10", {1: 1, 2: 0}),
        ("update t set n = owner.n + 1 where id = 2", {1: 0, 2: 21}),
        ("update t set n = 7 where owner.city = 'c1'", {1: 7, 2: 0}),
    ],
)
def test_a_field_of_a_struct_is_not_the_column_of_its_name(
    db: marble.Database, nested: marble.Table, statement: str, left: dict[int, int]
) -> None:
    db.sql(statement)
    assert counts(nested) == left


def test_a_parameter_beside_a_field_has_its_type() -> None:
    schema = pa.schema([("id", pa.string()), ("owner", INNER)])
    asked = "select * from t where owner.id = ? and t.id = ? and t.owner.n > ?"
    assert parameter_schema(asked, {"t": schema}).types == [pa.int64(), pa.string(), pa.int64()]


@pytest.mark.parametrize(
    ("statement", "parameters", "said"),
    [
        ("delete from t where other.id = 1", [], "other"),
        ("delete from t", [1], "arameter"),
        ("delete from t where id = ?", ["1.2"], "string came"),
    ],
)
def test_a_delete_that_means_something_else_is_refused(
    db: marble.Database, nested: marble.Table, statement: str, parameters: list[int], said: str
) -> None:
    with pytest.raises(UsageError, match=said):
        db.sql(statement, parameters)
    assert counts(nested) == {1: 0, 2: 0}


@pytest.mark.parametrize("change", CHANGES)
def test_a_row_that_is_named_twice_is_returned_once(db: marble.Database, nested: marble.Table, change: str) -> None:
    assert db.sql(f"{change} where id in (2, 2, '2') returning id").to_pylist() == [{"id": 2}]


def test_the_query_of_an_insert_may_stand_in_brackets(db: marble.Database, nested: marble.Table) -> None:
    db.sql("insert into t (select id + 2, owner.n, owner from t)")
    assert counts(nested) == {1: 0, 2: 0, 3: 10, 4: 20}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize(("condition", "parameters"), [("id = ?", [1, 2]), ("id = 1", [2]), ("id = $1", [1, 2])])
def test_parameters_without_a_use_are_refused(
    db: marble.Database, change: str, condition: str, parameters: list[int]
) -> None:
    rows = [{"id": 1, "n": 0}, {"id": 2, "n": 0}]
    table = db.create_table("t", pa.schema([("id", pa.int64()), ("n", pa.int64())]), key=["id"])
    table.write(rows)
    with pytest.raises(UsageError, match=r"(?i)parameter"):
        db.sql(f"{change} where {condition}", parameters)
    assert table.scan().to_table().to_pylist() == rows


def test_a_row_may_give_the_parameters_of_its_key(db: marble.Database) -> None:
    row = {"id": 1, "n": 0}
    table = db.create_table("t", pa.schema([("id", pa.int64()), ("n", pa.int64())]), key=["id"])
    table.write(row)
    db.sql("delete from t where id = $id", row)
    assert table.get(1) is None


@pytest.mark.parametrize("change", CHANGES)
def test_keys_that_sql_would_round_are_not_passed_over(db: marble.Database, change: str) -> None:
    rows = pa.table({"id": pa.array([1000, 2001], pa.duration("ns")), "n": [0, 0]})
    table = db.create_table("t", rows.schema, key=["id"])
    table.write(rows)
    with pytest.raises(UsageError, match="parts of a microsecond"):
        db.sql(f"{change} where n = 0")
    assert table.scan(["n"]).to_table() == rows.select(["n"])
    table.delete(rows.select(["id"]).slice(1))
    db.sql(f"{change} where n = 0")
    assert db.sql("select * from t where n = 0").num_rows == 0
