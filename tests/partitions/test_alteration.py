"""Tables with partitions that are altered, through each of the ways to a database."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble.database import Table
from marble.errors import OutcomeUnknownError, UsageError
from marble.model.alteration import Alteration
from marble.model.changes import OPERATION
from marble.node import float_promises
from marble.router.joint_alteration import alter_all

SCHEMA = pa.schema([("id", pa.int64()), ("price", pa.int32()), ("city", pa.string())])
PARTITIONS = 3


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    yield cluster
    cluster.stop()


@pytest.fixture(params=["embedded", "remote", "serving"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[marble.Database]:
    if request.param == "embedded":
        with marble.open(tmp_path / "db") as database:
            yield database
        return
    cluster: Cluster = request.getfixturevalue("shared")
    if request.param == "remote":
        with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values())) as database:
            yield database
        return
    yield cluster.servers[cluster.leader()].database


@pytest.fixture
def orders(db: marble.Database) -> Iterator[Table]:
    yield db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS)
    db.drop_table("orders")


def rows(*ids: int) -> pa.RecordBatch:
    return pa.record_batch([ids, ids, [f"c{id_}" for id_ in ids]], schema=SCHEMA)


def test_what_changes_nothing_makes_no_definition(db: marble.Database, orders: Table) -> None:
    orders.alter(widen={"price": pa.int64()})
    id_ = orders.info.id
    orders.alter(widen={"price": pa.int64()})
    orders.alter(rename={"city": "city"})
    assert db.table("orders").info.id == id_


def test_a_list_keeps_the_name_of_its_items(tmp_path: Path) -> None:
    items = pa.list_(pa.field("element", pa.int64()))
    with marble.open(tmp_path) as db:
        table = db.create_table("t", pa.schema({"id": pa.int64(), "items": items}), ["id"], partitions=2)
        table.alter(widen={"items": pa.list_(pa.int64())}, add={"more": pa.int8()})
        table.write({"id": 1, "items": [1]})
        found = table.schema, table.scan().to_table().schema
        assert [schema.field("items").type.value_field.name for schema in found] == ["element"] * 2


def test_partitions_follow_such_a_definition_of_an_older_program(db: marble.Database, orders: Table) -> None:
    made = db._router.alter_table(orders.info, Alteration(widen=pa.schema([SCHEMA.field("price")])))
    found = db.table("orders")
    assert found.info.id == made.id > orders.info.id
    found.write(rows(*range(10)))
    assert found.count_rows() == 10


@pytest.mark.long(sample=1)
def test_whoever_knows_other_columns_goes_on(db: marble.Database, orders: Table) -> None:
    late = db.table("orders")
    late.write(rows(*range(10)))
    orders.alter(add={"note": pa.string()}, default={"note": "-"}, rename={"city": "town"}, widen={"price": pa.int64()})
    late.write(rows(*range(10, 20)))
    orders.write(pa.table({"id": [20, 21], "price": [2**40, 2**41], "town": ["c20", "c21"]}))
    expected = [{"id": id_, "price": id_, "town": f"c{id_}", "note": "-"} for id_ in range(20)]
    expected += [{"id": id_, "price": 2 ** (id_ + 20), "town": f"c{id_}", "note": "-"} for id_ in (20, 21)]
    assert orders.scan().to_table().to_pylist() == late.scan().to_table().to_pylist() == expected
    assert orders.get_many([3, 20]).to_pylist() == late.get_many([3, 20]).to_pylist() == [expected[3], expected[20]]
    assert late.get(11) == orders.get(11) == expected[11]
    found = orders.scan(["town"], (pc.field("price") > 17) & (pc.field("note") == "-"), limit=2).to_table()
    assert found.to_pydict() == {"town": ["c18", "c19"]}
    late.delete(range(15))
    assert db.table("orders").count_rows() == 7
    assert db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, exist_ok=True).schema == SCHEMA
    with pytest.raises(UsageError, match="is in the key, which stays as it is"):
        orders.alter(drop=["id"])


@pytest.mark.long(sample=1)
def test_whole_numbers_become_floats(db: marble.Database, orders: Table) -> None:
    late = db.table("orders")
    late.write(rows(*range(9)))
    orders.alter(widen={"price": pa.float64(), "city": pa.large_string()})
    late.write(rows(9))
    orders.write(pa.table({"id": [10], "price": [0.5], "city": ["c10"]}))
    assert orders.scan(["price"]).to_table()["price"].to_pylist() == [*map(float, range(10)), 0.5]


@pytest.mark.long(sample=1)
def test_large_numbers_become_floats_where_those_of_all_partitions_fit(db: marble.Database, orders: Table) -> None:
    most = 2**53
    late = db.table("orders")
    orders.alter(add={"more": pa.int64()}, default={"more": 5}, drop=["price", "city"])
    known = db.table("orders")
    known.write(pa.table({"id": range(20), "more": [most] * 19 + [-most - 1]}))
    before = known.scan().to_table()
    for _ in range(2):
        with pytest.raises(
            UsageError,
            match=r"'more' cannot become double.*above 9,007,199,254,740,992, and there is -9,007,199,254,740,993",
        ):
            orders.alter(widen={"more": pa.float64()})
    assert db.table("orders").scan().to_table().equals(before)
    known.write(pa.table({"id": range(20, 40), "more": [most + 1] * 20}))  # Nobody is held up by what was refused.
    known.delete(range(19, 40))
    orders.alter(widen={"more": pa.float64()}, rename={"more": "most"})
    with pytest.raises(UsageError, match="does not hold every value"):
        known.write(pa.table({"id": [50], "more": [most + 1]}))
    late.write(rows(50))
    orders.write(pa.table({"id": [51], "most": [0.5]}))
    assert orders.schema.field("most").type == pa.float64()
    assert orders.scan(["most"]).to_table()["most"].to_pylist() == [float(most)] * 19 + [5.0, 0.5]


@pytest.mark.slow
def test_no_number_slips_in_while_partitions_agree(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", pa.schema([("k", pa.int64()), ("n", pa.int64())]), ["k"], partitions=PARTITIONS)
        stop, refused = threading.Event(), list[str]()

        def write(first: int) -> None:
            writer = db.table("t")
            for key in itertools.count(first, 4):
                if stop.is_set():
                    return
                try:
                    writer.write(pa.table({"k": [key], "n": [2**53 + 1]}))
                except UsageError as error:
                    refused.append(str(error))
                writer.delete(key)

        with ThreadPoolExecutor(4) as threads:
            writing = [threads.submit(write, first) for first in range(4)]

            def altered() -> bool:
                try:
                    return table.alter(widen={"n": pa.float64()}) > 0
                except UsageError as error:
                    return "there is 9,007,199,254,740,993" not in str(error)

            eventually(altered, "a moment in which all numbers fit")
            eventually(lambda: refused, "a number that does not fit any more")
            stop.set()
            for each in writing:
                each.result()
        # None of them has what the others could not have.
        assert db.table("t").schema.field("n").type == pa.float64()
        table.write(pa.table({"k": range(20), "n": [0.5] * 20}))
        assert table.scan(["n"]).to_table()["n"].to_pylist() == [0.5] * 20


def test_partitions_wait_for_no_alteration_whose_caller_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(float_promises, "PROMISE_S", 0.5)
    with marble.open(tmp_path) as db:
        table = db.create_table("t", pa.schema([("k", pa.int64()), ("n", pa.int64())]), ["k"], partitions=PARTITIONS)
        catalog, large = db._router.host.catalog, pa.table({"k": range(20), "n": [2**53 + 1] * 20})
        number = catalog.alter_jointly(table.info, 0, None)
        db._router._promise(table.info, number, Alteration(widen=pa.schema([("n", pa.float64())])))
        with pytest.raises(UsageError, match=r"which does not hold every integer.*That change is in progress"):
            table.write(large)

        def written() -> bool:
            try:
                return table.write(large) > 0
            except UsageError:
                return False

        eventually(written, "partitions that take all integers again")
        # It comes too late now.
        assert catalog.alter_jointly(table.info, number, Alteration(widen=pa.schema([("n", pa.float64())]))) == 0
        assert table.count_rows() == 20


@pytest.mark.parametrize("comes", ["with the same number", "with the next number"])
def test_who_comes_second_takes_no_promise_away_that_a_partition_has_yet_to_keep(
    db: marble.Database, comes: str
) -> None:
    table = db.create_table(
        f"raced{len(db.tables())}",
        pa.schema([("k", pa.int64()), ("n", pa.int64()), ("m", pa.int64())]),
        ["k"],
        partitions=2,
    )
    router, before = db._router, table.info
    first, second = (Alteration(widen=pa.schema([(name, pa.float64())])) for name in "nm")
    asked: list[Alteration] = []

    def be_first() -> None:
        alter_all(router.catalog, before, first, partial(router._promise, before))

    def ask_all(number: int, floats: Alteration) -> None:
        asked.append(floats)
        if floats.widen:
            be_first()
            raise UsageError("it is altered by others at this moment")

    if comes == "with the next number":
        be_first()
    with pytest.raises(UsageError, match="altered"):
        alter_all(router.catalog, before, second, ask_all)
    assert [each.widen.names if each.widen else [] for each in asked] == (
        [["m"]] if comes == "with the same number" else []
    )


@pytest.mark.slow(sample=1)
def test_programs_that_make_floats_of_several_columns_at_once_all_get_them(db: marble.Database) -> None:
    name = f"widened{len(db.tables())}"
    db.create_table(name, pa.schema([(each, pa.int64()) for each in "kabc"]), ["k"], partitions=4)
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(lambda each: db.table(name).alter(widen={each: pa.float64()}, exist_ok=True), "abc"))
    assert db.table(name).schema.types[1:] == [pa.float64()] * 3


@pytest.mark.long(sample=1)
def test_one_change_after_the_other(db: marble.Database, orders: Table) -> None:
    late = db.table("orders")
    late.write(rows(1, 2, 3))
    orders.alter(drop=["price"])
    middle = db.table("orders")
    orders.alter(add={"price": SCHEMA.field("price").type}, default={"price": -1})
    for number in range(6):
        orders.alter(add={f"more{number}": pa.int64()})
    # In the first definition the price is another column.
    late.write(rows(4, 5, 6))
    middle.write(pa.table({"id": [7], "city": ["c7"]}))
    orders.write(
        pa.table(
            {"id": [8], "city": ["c8"], "price": [8]},
            schema=pa.schema([SCHEMA.field(0), SCHEMA.field(2), SCHEMA.field(1)]),
        )
    )
    found = orders.scan(["id", "price"]).to_table()
    assert dict(zip(*found.to_pydict().values(), strict=True)) == {**dict.fromkeys(range(1, 8), -1), 8: 8}
    kinds = [row[OPERATION] for batch in orders.partition(0).changes(since=0, timeout_s=0) for row in batch.to_pylist()]
    assert kinds.count("alter") == 8


@pytest.mark.long(sample=1)
def test_a_partition_that_is_new_follows_all_changes(db: marble.Database) -> None:
    # As `Database.create_table` does, without waiting for the partitions.
    division = marble.model.partitioning.Division(PARTITIONS, ("id",))
    options = marble.model.table_options.DEFAULT_OPTIONS
    info = db._router.create_table("fresh", SCHEMA, ["id"], options, division)
    late, table = Table(db._router, info), db.table("fresh")
    table.alter(add={"note": pa.int64()}, default={"note": 5})
    late.write(rows(*range(5)))
    assert table.scan(["note"]).to_table().column("note").to_pylist() == [5] * 5
    db.drop_table("fresh")


@pytest.mark.slow
def test_who_was_away_follows_when_it_is_back(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster(3)
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S) as db:
        orders = db.create_table("orders", SCHEMA, ["id"], partitions=PARTITIONS, replicas=1)
        orders.write(rows(*range(20)))
        away = cluster.follower()
        cluster.stop_node(away)
        with monkeypatch.context() as hasty:
            hasty.setattr("marble.router.router.READY_TIMEOUT_S", 0.5)
            other = marble.connect(f"grpc://{cluster.config.endpoints[cluster.leader()]}", timeout_s=2)
            with other, pytest.raises(OutcomeUnknownError, match="some partitions may still have the former columns"):
                other.table("orders").alter(add={"note": pa.int64()}, default={"note": 5})
        altered: list[int] = []
        changing = threading.Thread(target=lambda: altered.append(db.table("orders").alter(drop=["city"])))
        changing.start()
        eventually(lambda: "city" not in db.table("orders").schema.names, "the second change")
        assert not altered
        cluster.start_node(away)
        changing.join(2 * WAIT_S)
        assert altered
        orders.write(rows(20))
        found = db.table("orders").scan().to_table()
        assert found.to_pylist() == [{"id": id_, "price": id_, "note": 5} for id_ in range(21)]
