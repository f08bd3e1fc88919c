"""A table's dataset as the real tools read it: what they ask for, and what the table then reads."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import datafusion
import duckdb
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pytest
from node.databases import database_on

import marble
from marble.errors import UsageError
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.node.node import Node
from marble.node.options import NodeOptions
from marble.runtime.env import SystemFiles

ROWS = 50_000
SCHEMA = pa.schema([("id", pa.int64()), ("city", pa.string()), ("price", pa.float64())])

Query = Callable[[ds.Dataset, str], pa.Table]


def by_duckdb(orders: ds.Dataset, query: str) -> pa.Table:
    with duckdb.connect() as connection:
        return connection.register("orders", orders).sql(query).to_arrow_table()


def by_polars(orders: ds.Dataset, query: str) -> pa.Table:
    context = pl.SQLContext(orders=orders.to_polars())
    return context.execute(query).collect().to_arrow()


def by_datafusion(orders: ds.Dataset, query: str) -> pa.Table:
    context = datafusion.SessionContext()
    context.register_dataset("orders", orders)
    return context.sql(query).to_arrow_table()


TOOLS = pytest.mark.parametrize("ask", [by_duckdb, by_polars, by_datafusion])


class Counted:
    """A table in files, and how many blocks of them were read."""

    def __init__(self, directory: Path) -> None:
        files = TableFiles(SystemFiles(directory))
        self.cache = files.cache
        machine = TableMachine(files=files, policy=StorePolicy(inline_table_bytes_max=-1))
        self.node = Node(NodeOptions("data", 1, {1: "here"}), SystemFiles(directory), machine)
        self.node.start()
        self.table = database_on(self.node, machine).create_table("orders", SCHEMA, key=["id"])
        self.rows = pa.table(
            [range(ROWS), [f"city{number % 7}" for number in range(ROWS)], [number / 4 for number in range(ROWS)]],
            schema=SCHEMA,
        )
        self.table.write(self.rows)
        self.node.snapshot().result(60)

    @property
    def blocks_read(self) -> int:
        return self.cache.hits + self.cache.misses


@pytest.fixture(scope="module")
def counted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Counted]:
    made = Counted(tmp_path_factory.mktemp("data"))
    yield made
    made.node.stop()


@TOOLS
def test_a_look_up_by_key_reads_one_block(counted: Counted, ask: Query) -> None:
    orders = counted.table.dataset()
    before = counted.blocks_read
    assert ask(orders, "select city, price from orders where id = 31234").to_pylist() == [
        {"city": "city0", "price": 7808.5}
    ]
    assert counted.blocks_read - before == 1
    assert ask(orders, "select count(*) as n from orders").to_pylist() == [{"n": ROWS}]
    assert counted.blocks_read - before > 10, "the counter counts"


@pytest.mark.parametrize(("where", "given"), [("id = ?", [31234]), ("id in ($a, $b)", {"a": 31234, "b": 31234})])
def test_a_look_up_with_parameters_reads_one_block(counted: Counted, where: str, given: Any) -> None:
    database = marble.Database(counted.table._router)
    database.sql("select price from orders limit 0")  # The first query looks at what texts there are.
    before = counted.blocks_read
    assert database.sql(f"select price from orders where {where}", given).to_pylist() == [{"price": 7808.5}]
    assert counted.blocks_read - before == 1


@TOOLS
@pytest.mark.parametrize("where", ["id in (31234, 31236)", "id >= 100 and id < 103", "id between 7 and 9"])
def test_ranges_of_keys_are_read_alone(counted: Counted, ask: Query, where: str) -> None:
    before = counted.blocks_read
    found = ask(counted.table.dataset(), f"select * from orders where {where} order by id")
    assert counted.blocks_read - before <= 2
    wanted = {"in": [31234, 31236], ">=": [100, 101, 102], "between": [7, 8, 9]}[where.split()[1]]
    assert found.to_pylist() == counted.rows.take(wanted).to_pylist()


@TOOLS
@pytest.mark.parametrize("where", ["id in (31234, 3, -1, 31234)", "id = 3 or id = 31234"])
def test_keys_that_are_named_are_looked_up(counted: Counted, ask: Query, where: str) -> None:
    before = counted.blocks_read
    found = ask(counted.table.dataset(), f"select * from orders where {where} order by id")
    assert counted.blocks_read - before <= 2
    assert found.to_pylist() == counted.rows.take([3, 31234]).to_pylist()


@TOOLS
def test_questions_of_all_kinds(counted: Counted, ask: Query) -> None:
    orders = counted.table.dataset()
    cities = ask(orders, "select city, sum(price) as total from orders where price > 10 group by city order by city")
    expected = counted.rows.filter(pc.field("price") > 10).group_by("city").aggregate([("price", "sum")])
    assert cities["total"].to_pylist() == pytest.approx(expected.sort_by("city")["price_sum"].to_pylist())
    assert ask(orders, "select id from orders where city = 'city3' and id < 20 order by id")["id"].to_pylist() == [
        3, 10, 17,
    ]  # fmt: skip
    assert ask(orders, "select * from orders limit 3").num_rows == 3
    assert ask(orders, "select id from orders where city = 'no such'").num_rows == 0


@TOOLS
def test_texts_may_come_as_dictionaries(counted: Counted, ask: Query) -> None:
    orders = counted.table.dataset(dictionary_columns=["city"])
    assert orders.schema.field("city").type == pa.dictionary(pa.int32(), pa.string())
    table = orders.to_table(filter=pc.field("id") < 100)
    assert table.schema == orders.schema
    assert table["city"].cast(pa.string()).to_pylist() == counted.rows["city"][:100].to_pylist()
    dear = pc.field("price") > 10
    assert orders.to_table(filter=dear)["city"].to_pylist() == counted.rows.filter(dear)["city"].to_pylist()
    cities = ask(orders, "select city, count(*) as n from orders where id < 700 group by city order by n, city")
    assert sorted(cities["city"].to_pylist()) == [f"city{number}" for number in range(7)]
    assert cities["n"].to_pylist() == [100] * 7
    with pytest.raises(UsageError, match="only strings have dictionaries"):
        counted.table.dataset(dictionary_columns=["price"])
    with pytest.raises(UsageError, match="no column 'town'"):
        counted.table.dataset(dictionary_columns=["town"])


@pytest.mark.slow
def test_sums_by_dictionaries_are_those_by_texts(tmp_path: Path) -> None:
    """In files and in memory, with nulls, changed and deleted rows, past states and other columns; second answers are of what was kept."""
    chance = random.Random(8)
    query = "select city, count(*) as n, sum(price) as total from orders where price < 90 group by city order by city"

    def rows(ids: Sequence[int]) -> pa.Table:
        cities = [chance.choice([None, "", "Oslo", "Rome", f"city{number % 300}"]) for number in ids]
        return pa.table([ids, cities, [float(chance.randrange(100)) for _ in ids]], schema=SCHEMA)

    with marble.open(tmp_path, retention=100) as db:
        orders = db.create_table("orders", SCHEMA, key=["id"])

        def check(at_index: int | None = None) -> pa.Table:
            texts = by_duckdb(orders.dataset(at_index=at_index), query)
            for _ in range(2):
                numbered = orders.dataset(at_index=at_index, dictionary_columns=["city"])
                assert by_duckdb(numbered, query).equals(texts)
            assert (
                numbered.to_table()["city"].to_pylist() == orders.scan(at_index=at_index).to_table()["city"].to_pylist()
            )
            return texts

        first = orders.write(rows(range(20_000)))
        before = check()
        db._router.host.catalog.node.snapshot().result(60)
        assert check().equals(before)
        orders.write(rows(chance.sample(range(30_000), 500)))
        orders.delete_range(between=(7_000, 9_000))
        assert not check().equals(before)
        assert check(first).equals(before)
        orders.alter(widen={"city": pa.large_string()}, add={"note": pa.string()})
        orders = db.table("orders")
        check()
        db._router.host.catalog.node.snapshot().result(60)
        check()
        assert db.sql(query)["n"].to_pylist() == check()["n"].to_pylist()


def test_sql_gives_texts_however_it_read_them(counted: Counted) -> None:
    database = marble.Database(counted.table._router)
    database.sql("select price from orders limit 0")  # The first query looks at what texts there are.
    before = counted.blocks_read
    found = database.sql("select * from orders where city = 'city3' and id < 20 order by id")
    assert found == counted.rows.take([3, 10, 17])
    assert counted.blocks_read - before <= 2, "the key still reaches the scan beside a dictionary"


@TOOLS
def test_what_a_tool_returns_can_be_written_back(ask: Query, tmp_path: Path) -> None:
    schema = pa.schema(
        [
            ("id", pa.int32()),
            ("name", pa.string()),
            ("at", pa.timestamp("ms")),
            ("zoned", pa.timestamp("s", "Europe/Berlin")),
            ("price", pa.decimal128(9, 2)),
            ("day", pa.date32()),
            ("clock", pa.time32("s")),
            ("raw", pa.large_binary()),
            ("tags", pa.list_(pa.string())),
        ]
    )
    values: list[dict[str, Any]] = [
        {
            "id": 1,
            "name": "Zoë",
            "at": 1,
            "zoned": 7,
            "price": "1.25",
            "day": 3,
            "clock": 4,
            "raw": b"\0",
            "tags": ["a"],
        },
        {"id": 2, **dict.fromkeys(schema.names[1:])},
    ]
    columns = {name: [row[name] for row in values] for name in schema.names}
    data = pa.table(
        [
            pa.array(columns[field.name]).cast(field.type)
            if field.name == "price"
            else pa.array(columns[field.name], field.type)
            for field in schema
        ],
        schema=schema,
    )
    with marble.open(tmp_path) as db:
        source, copy = (db.create_table(name, schema, key=["id"]) for name in ("source", "copy"))
        source.write(data)
        copy.write(ask(source.dataset(), "select * from orders"))
        assert copy.scan().to_table().equals(source.scan().to_table())
        assert copy.count_rows() == 2


class TestAsPyarrowReadsIt:
    @pytest.fixture
    def orders(self, counted: Counted) -> ds.Dataset:
        return counted.table.dataset()

    def test_rows(self, orders: ds.Dataset, counted: Counted) -> None:
        rows = counted.rows
        few = pc.field("id") < 5
        assert orders.schema == SCHEMA
        assert orders.count_rows() == ROWS
        assert orders.count_rows(filter=few) == 5
        assert orders.head(3).equals(rows.slice(0, 3))
        assert orders.take([4, 2], columns=["id"])["id"].to_pylist() == [4, 2]
        assert orders.to_table(columns=["price", "id", "price"], filter=few).equals(
            rows.slice(0, 5).select(["price", "id", "price"])
        )
        assert orders.to_table(columns=[], filter=few).num_rows == 5
        double = orders.to_table(columns={"double": pc.field("price") * 2}, filter=few)
        assert double.to_pydict() == {"double": [0.0, 0.5, 1.0, 1.5, 2.0]}
        assert max(batch.num_rows for batch in orders.to_batches(batch_size=1000)) == 1000
        assert orders.filter(few).filter(pc.field("id") > 2).to_table(columns=["id"])["id"].to_pylist() == [3, 4]
        with pytest.raises(UsageError, match="no column 'pric'"):
            orders.to_table(columns=["pric"])

    def test_who_counts_reads_one_column_and_rather_a_number(self) -> None:
        from marble.database.dataset import TableDataset

        asked: list[Sequence[str] | None] = []

        def scan(columns: Sequence[str] | None, filter: pc.Expression | None) -> list[pa.RecordBatch]:  # noqa: A002
            asked.append(columns)
            return [pa.record_batch([[1, 2]], names=[(columns or schema.names)[0]])]

        schema = pa.schema(
            [("name", pa.string()), ("id", pa.int64()), ("small", pa.int16()), ("tags", pa.list_(pa.int8()))]
        )
        orders = TableDataset("t", schema, scan, ["name"])
        named, both = pc.field("name") == "x", (pc.field("name") == "x") & (pc.field("id") > 3)
        for filter_, column in ((None, "small"), (named, "name"), (both, "id"), (pc.scalar(True), "small")):
            asked.clear()
            assert orders.to_table(columns=[], filter=filter_).num_rows == 2
            assert asked == [[column]]
            assert orders.count_rows(filter=filter_) == 2
            assert asked[-1] == [column]
        assert orders.filter(named).filter(pc.field("id") > 3).count_rows() == 2
        assert asked[-1] == ["id"]

    def test_the_rest_reads_it_into_memory_or_says_so(
        self, orders: ds.Dataset, counted: Counted, tmp_path: Path
    ) -> None:
        few = orders.filter(pc.field("id") < 5)
        names = ds.dataset(pa.table({"city": ["city1", "city2"], "name": ["Oslo", "Rome"]}))
        assert few.join(names, "city", join_type="inner").to_table().num_rows == 2
        assert few.join(few, "id", right_suffix="_").to_table().num_rows == 5
        assert few.sort_by([("id", "descending")]).head(1)["id"].to_pylist() == [4]
        ds.write_dataset(few, tmp_path / "few", format="parquet")
        assert ds.dataset(tmp_path / "few").to_table().equals(few.to_table())
        with pytest.raises(UsageError, match=r"give it dataset\(\)\.to_table\(\)"):
            names.join(orders, "city").to_table()
        with pytest.raises(UsageError, match="cast what you have read"):
            orders.replace_schema(SCHEMA)

    def test_nothing_of_the_base_class_is_left(self) -> None:
        """A later pyarrow may add what would read the base class's own data: then it must be looked at here."""
        through_scanner = {"count_rows", "head", "take", "to_batches", "to_table"}
        harmless = {"children", "partition_expression"}
        ours = set(vars(type(self._dataset())))
        public = {name for name in dir(ds.UnionDataset) if not name.startswith("_")}
        assert public - ours - through_scanner - harmless == set()

    def _dataset(self) -> ds.Dataset:
        from marble.database.dataset import TableDataset

        return TableDataset("t", SCHEMA, lambda *asked: [])
