"""Changes and pivots give DuckDB's result, or are refused with the name of what is not supported."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator

import duckdb
import pyarrow as pa
import pytest

import marble
from marble.errors import UsageError
from marble.sql import syntax_nodes
from marble.sql.clock import statement_time
from marble.sql.engine import query
from marble.sql.naming import named_tables
from marble.sql.statements import syntax_tree

ROWS = pa.table({"id": range(5), "n": [0, 10, None, 30, 40], "city": ["Oslo", "Rome", "Oslo", None, "Bern"]})


@pytest.fixture(params=[None, 3])
def db(request: pytest.FixtureRequest) -> Iterator[marble.Database]:
    with marble.open(":memory:") as database:
        database.create_table("t", ROWS.schema, ["id"], partitions=request.param).write(ROWS)
        database.table("t").alter(add={"size": pa.int64()}, default={"size": 7})
        yield database


@pytest.fixture
def real() -> Iterator[duckdb.DuckDBPyConnection]:
    with duckdb.connect() as connection:
        connection.execute("create table t (id bigint primary key, n bigint, city text, size bigint default 7)")
        connection.register("given", ROWS).execute("insert into t by name from given")
        yield connection


CHANGES = [
    ("insert into t (id, n, size) pivot (select id + 20, city from t where id < 2) on city using count(*)", None),
    ("update t set size = n where id = any(?)", [[0, 1, 99]]),
    ("update t set n = 1 where id in ? and city = any(?)", [[0, 1], ["Rome"]]),
    ("update t set n = 2 where id <> all($ids)", {"ids": [0, 1]}),
    ("update t set n = 3 where id not in (select unnest(?))", [[0, None]]),
    ("update t set n = 4 where id in (select unnest(?) limit 1)", [[1, 2]]),
    ("update t set n = 5 where id > any(?)", [[2, 3]]),
    ("update t set n = (select sum(range) from range(id + 2)) where id in (values (1), (2))", None),
    ("update t set id = 1, n = 6 where id = 1", None),
    ("update t set id = id, size = 0", None),
    ("update t set size = default, city = default where id < 2", None),
    ("update t set n = (city is distinct from 'Oslo')::int where city is not distinct from 'Oslo'", None),
    ("insert into t values (2, 2, 'Ulm', 2) on conflict (id) do update set id = excluded.id, n = excluded.n", None),
    ("insert into t values (3, 3, 'Ulm', 3) on conflict do update set size = default where t.id in ?", [[3]]),
    ("insert into t values (?, default, ?, default), (8, 1, default, ?)", [7, "Ulm", 9]),
    ("delete from t where id = any(?)", [[]]),
    ("delete from t where id = any(?)", [[0, None]]),
    ("delete from t where id = any(?)", [[1, 2]]),
    ("delete from t where id in ?", [[3.0, 4.5]]),
]


def test_changes_do_what_they_do_in_duckdb(db: marble.Database, real: duckdb.DuckDBPyConnection) -> None:
    for text, parameters in CHANGES:
        db.sql(text, parameters)
        real.execute(text, parameters).fetchall()
        assert db.sql("from t").to_pylist() == real.sql("from t order by id").to_arrow_table().to_pylist(), text


def test_what_needs_other_rows_is_refused_by_name(db: marble.Database) -> None:
    before = db.sql("from t")
    for text, says in [
        ("update t set n = 1 where id = 1 returning (select count(*) from t)", "returning: a subquery over a table"),
        ("insert into t (id) values (9) returning exists (from t where id = 0)", "returning: a subquery over a table"),
        ("delete from t returning (from query_table('t') select max(id))", "returning: a subquery over a table"),
        ("delete from t returning count(*) over ()", "returning: a window function"),
        ("delete from t returning unnest([1, 2])", "returning: unnest"),
        ("delete from t returning generate_subscripts([1, 2], 1)", "one result for each row"),
        ("delete from t where id = any(select id from t)", "a subquery over a table"),
        ("delete from t where id in (from range(5) using sample 1)", "a subquery"),
        ("delete from t where id = any([random()])", "chance"),
        (
            "insert into t (id) values (1) on conflict do update set n = (select max(n) from t)",
            "a subquery over a table",
        ),
        ("update t set n = o.n from t o where o.id = t.id + 1", r"`update \.\.\. from` is not supported"),
        ("update t set n = 1 from t o", r"`update \.\.\. from` is not supported"),
        ("update t set id = id + 1 where id = 4", "'id' is in the key"),
        ("update t set n = 0, id = least(id, 3)", "'id' is in the key"),
    ]:
        with pytest.raises(UsageError, match=says):
            db.sql(text)
    assert db.sql("from t") == before


def test_random_values_are_returned_as_they_are_stored(db: marble.Database) -> None:
    for text in (
        "update t set city = uuid()::text",
        "insert into t (id, city) select range, uuid()::text from range(9) on conflict do update set city = excluded.city",
    ):
        assert db.sql(f"{text} returning id, city").sort_by("id") == db.sql("select id, city from t")


def test_a_statement_has_one_current_time(db: marble.Database) -> None:
    db.create_table("log", pa.schema({"id": pa.int64(), "seen": pa.timestamp("us", "UTC")}), ["id"]).write(
        {"id": 1, "seen": None}
    )
    text = """
        insert into log values (1, null), (2, now()), (3, localtimestamp)
        on conflict do update set seen = current_timestamp returning seen, ago(interval 0 second) as asked
    """
    times = []
    for _ in range(2):
        began = dt.datetime.now(dt.UTC)
        (time,) = {value for row in db.sql(text).to_pylist() for value in row.values()}
        assert began <= time <= db.sql("select now() as n")["n"][0].as_py()
        times.append(time)
    assert times[0] < times[1]


def test_every_clock_function_follows_the_statement() -> None:
    expected = dict.fromkeys(
        ("now()", "current_timestamp", "get_current_timestamp()", "transaction_timestamp()"), "2001-02-03 04:05:06+00"
    )
    expected |= dict.fromkeys(("localtimestamp", "current_localtimestamp()"), "2001-02-03 04:05:06")
    expected |= dict.fromkeys(("current_date", "CURRENT_DATE()", "today()"), "2001-02-03")
    expected |= dict.fromkeys(("current_time", "get_current_time()"), "04:05:06+00")
    expected |= dict.fromkeys(("localtime", "current_localtime()"), "04:05:06")
    expected |= {"ago(interval 1 day)": "2001-02-02 04:05:06+00", "age(timestamp '2000-02-03')": "1 year"}
    expected |= {
        "age(date '2020-01-03', date '2020-01-01')": "2 days",
        "(select localtime from (select 5 as localtime))": "5",
    }
    with statement_time.set(dt.datetime(2001, 2, 3, 4, 5, 6, tzinfo=dt.UTC)):
        assert {each: query(f"select ({each})::text", None, {})[0][0].as_py() for each in expected} == expected


PIVOTS = [
    "pivot t on city using count(*) order by id",
    "PIVOT_WIDER (select city, n from t) ON upper(city) -- on\n USING sum(n);",
    "pivot t on city in ('Oslo' as north), size, using max(n) group by id order by id limit 3",
    "pivot t on city in (select city from t where n > 5 order by 1) using first(n) order by id",
    "with wide as (pivot t join (select 1 as id) one on one.id = t.id on city using sum(n) group by size) from wide",
    "from t pivot (sum(n) for city in ('Oslo', 'Rome')) a join (pivot t on size) b on a.id = b.id select a.* order by id",
    "unpivot t on n, size into name what value amount order by all",
    "from t unpivot include nulls (amount for what in (n, size)) order by all",
]


def test_pivots(db: marble.Database, real: duckdb.DuckDBPyConnection) -> None:
    for text in PIVOTS:
        assert db.sql(text).to_pylist() == real.sql(text).to_arrow_table().to_pylist(), text
        named = named_tables(text, ["t", "other"])
        assert (set(named.tables or ()), named.repeats) == ({"t"}, True), "its reads must share one state"
    with pytest.raises(UsageError, match="create is not a statement for marble"):
        db.sql("create table wide as pivot t on city")


def test_the_syntax_of_queries_is_known() -> None:
    for text in (
        "select distinct on (a) #1, b[1:2], c.d, -a, a collate nocase, case a when 1 then 2 end, try(a), a is null from t",
        "select a::decimal(5, 2), a::struct(x int[], y map(text, int[2])), a::enum('x'), a::union(i int), interval 1 day",
        "select * exclude (a) replace (1 as b) rename (c as d), columns('x'), *columns(*), {'a': 1}, map {1: 2} from t",
        "select [x + 1 for x in a if x], list_filter(a, lambda x: x > $1), a between 1 and 2, a like 'x' escape 'y'",
        "select sum(a order by b desc nulls last) filter (c) over (partition by d rows 1 preceding) from t qualify true",
        "with recursive r(n) using key (n) as (select 1 union select n from r) from r order by 1 asc limit 10% offset 1",
        "with m as materialized (values (1)) from m, lateral (select 1), range(3) with ordinality tablesample 5 percent",
        "from a asof join b using (t) positional join c semi join d on true natural join e select a at time zone 'UTC'",
        "select grouping(a) from t group by cube (a, b), rollup (c) having true union all by name from u except from v",
        "summarize t",
        "describe select x'ab', 1e3, b'1', date '2020-01-01', true, null, a -> 'x'",
        "show all tables",
    ):
        assert syntax_tree(text)["statements"]


def test_unknown_syntax_is_refused(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(syntax_nodes, "_EXPRESSIONS", syntax_nodes._EXPRESSIONS - {"COLLATE"})
    with pytest.raises(UsageError, match="DuckDB calls it COLLATE"):
        db.sql("delete from t where city collate nocase = 'OSLO'")
    assert db.sql("select count(*) as n from t a, t b where a.city collate nocase = 'OSLO'")["n"].to_pylist() == [10]
