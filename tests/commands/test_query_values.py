"""A value at the terminal does what it would do if it stood in the statement."""

from __future__ import annotations

import uuid
from pathlib import Path

import pyarrow as pa
import pytest
from commands.test_load import run

import marble

ID = uuid.UUID(int=5)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    with marble.open(tmp_path / "db") as db:
        schema = pa.schema(
            [("id", pa.int64()), ("qty", pa.int64()), ("code", pa.string()), ("u", pa.binary(16)), ("x", pa.float64())]
        )
        db.create_table("stock", schema, ["id"]).write(
            [
                {"id": n, "qty": n, "code": code, "x": 0.5, "u": ID if n == 1 else None}
                for n, code in enumerate(["07", "7", "x"], 1)
            ]
        )
        db.create_table("numbered", pa.schema([("code", pa.int64())]), ["code"])
    return tmp_path / "db"


@pytest.mark.slow(sample=6)
@pytest.mark.parametrize(
    ("statement", "values", "expected"),
    [
        ("select id from stock where qty >= ?", ["2.4"], ["3"]),
        ("select id from stock where qty between $2 and $1", ["25e-1", "+1.4"], ["2"]),
        ("select id from stock where qty = ?", ["002"], ["2"]),
        ("select id from stock group by id having sum(qty) = ?", ["2.4"], []),
        ("select id from stock group by id having sum(qty) = ?", ["2.0"], ["2"]),
        ("select id from stock group by id having max(qty) in (?, ?)", ["2.4", "3"], ["3"]),
        ("select id from stock group by id having max(code) = ?", ["7.0"], []),
        ("select count(*) as n from stock having n = ?", ["3.4"], []),
        ("select id from stock where make_timestamp(qty * 1000000) - make_timestamp(0) > ?", ["2.5"], ["3"]),
        ("select id from stock where make_timestamp(qty * 1250000) - make_timestamp(0) = ?", ["2.5"], ["2"]),
        ("delete from stock where qty + 1 = ? returning id", ["3.4"], []),
        ("delete from stock where qty >= ? returning id", ["2.4"], ["3"]),
        ("delete from stock where id in (?) and qty > 0 returning id", ["2.6"], []),
        ("update stock set qty = qty * ? where id = ? returning qty", ["2", "3"], ["6"]),
        ("insert into stock (id) values (?) on conflict do update set qty = qty * ? returning qty", ["2", "4"], ["8"]),
        ("update stock set code = ? where id = 1 returning code", ["1.50"], ['"1.50"']),
        ("select id from stock where code = ? and not exists (from numbered)", ["7"], ["2"]),
        ("select id from stock group by id having sum(qty) >= ?", ["2." + "0" * 25 + "1"], ["3"]),
        ("select id from stock where abs(qty) >= ? and code < ?", ["2.4", "x"], []),
        ("select id from stock where abs(qty) >= ? and code > ?", ["1.4", "0.9"], ["2", "3"]),
        ("select id from stock where upper(code) > ?", ["1.5"], ["2", "3"]),
        ("select id from stock where upper(code) between ? and ?", ["1.5", "8.5"], ["2"]),
        ("from (select id, code as qty from stock) where qty = ?", ["7.0"], []),
        ("select ? || id from stock where id = 1", ["1."], ['"1.1"']),
        ("select id from stock where id = $1 or contains(code, $1)", ["7"], ["1", "2"]),
        (
            "insert into stock (id, x) values (91, ?), (92, ?) returning x",
            ["6.626e-34", "1e16"],
            ["6.626e-34", "1e+16"],
        ),
        ("select id from stock where u = ?", [str(ID)], ["1"]),
        ("select id from stock group by id having max(u) = ?", [str(ID)], ["1"]),
        ("select count(*) from (values ($1::blob)) v(u) where u = $2", [ID.hex, ID.hex], ["1"]),
        ("select count(*) as n from (values ('2.50'), ('2.5')) v(n) where n = ?", ["2.5"], ["1"]),
        ("with v(qty) as (values ('2.50')) select id from v, stock where v.qty in (?)", ["2.5"], []),
        ("from (values (2), (3)) v(n) where n = ?", ["2.4"], []),
        ("select id from stock s where exists (from range(9) r(n) where coalesce(s.qty, n) = ?)", ["2.4"], []),
        ("select qty >= $1 as many, count(*) from stock group by qty >= $1 having many", ["2.4"], ["true,1"]),
        ("select greatest(qty, ?) from stock where id = 1", ["2.4"], ["2.4"]),
        ("select id from stock where (x / 5)::float = ? and id = 1", ["1e-1"], ["1"]),
        (
            "insert into stock (id, qty) values (1, 2) on conflict do update set qty = 9 where excluded.qty < ? returning qty",
            ["2.4"],
            ["9"],
        ),
    ],
)
def test_it_is_not_rounded(
    capfd: pytest.CaptureFixture[str], data: Path, statement: str, values: list[str], expected: list[str]
) -> None:
    status, out, err = run(capfd, "query", data, statement, *values)
    assert (status, out.splitlines()[1:], err) == (0, expected, "")


@pytest.mark.parametrize(
    "statement",
    ["update stock set qty = qty + ?", "insert into stock (id) values (1) on conflict do update set qty = qty + ?"],
)
def test_a_fraction_is_not_added_to_an_integer(capfd: pytest.CaptureFixture[str], data: Path, statement: str) -> None:
    status, _, err = run(capfd, "query", data, statement, "0.6")
    assert (status, "column 'qty' is int64" in err) == (2, True)


def test_two_statements_are_refused(capfd: pytest.CaptureFixture[str], data: Path) -> None:
    assert "one statement at a time" in run(capfd, "query", data, "select 1; select ?", "1")[2]


def test_a_statement_with_values_can_be_explained(capfd: pytest.CaptureFixture[str], data: Path) -> None:
    assert run(capfd, "query", data, "explain select id from stock where qty = ?", "1")[0] == 0
