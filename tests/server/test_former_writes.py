"""Changes by a `Table` of a previous schema version."""

from __future__ import annotations

import datetime
import decimal
import os
import random
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, rows
from server.test_calls import connect

import marble
from marble.database import Database, Table
from marble.errors import ConditionError, UsageError

SEED = int(os.environ.get("MARBLE_TEST_SEED", "1"))
WIDER = {
    pa.int8(): pa.int32(),
    pa.int32(): pa.int64(),
    pa.float32(): pa.float64(),
    pa.decimal128(5, 2): pa.decimal128(20, 4),
    pa.string(): pa.large_string(),
    pa.date32(): pa.date64(),
}
NESTED = pa.list_(pa.int8())
FIRST = pa.schema([("a", pa.int8()), ("id", pa.int64()), ("b", pa.int8()), ("c", pa.string())])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("cluster"), **PATIENT)
    yield made
    made.stop()


def swap(db: Database, table: Table) -> None:
    with db.transaction() as t:
        t.require(table, 1, equals={"name": "x1"})
        t.write(table, rows(1, 2))
        t.delete(table, 9)


@pytest.mark.parametrize("partitions", [None, 2])
def test_they_take_effect_in_the_present_columns(cluster: Cluster, partitions: int | None) -> None:
    with connect(cluster) as db:
        former = db.create_table(f"log{partitions}", SCHEMA, ["id"], partitions=partitions)
        former.write(rows(0, 3))
        present = db.table(former.name)
        present.alter(add={"more": pa.string()}, default={"more": "usual"}, rename={"name": "title"})
        changes = [lambda: former.write(rows(5, 6)), lambda: former.write_async(rows(6, 9)).result(WAIT_S)]
        changes += [lambda: former.delete(0), *([] if partitions else [lambda: swap(db, former)])]
        with present.changes() as followed:
            for change in changes:
                change()
            first = next(row for batch in followed for row in batch.to_pylist() if row["_marble_operation"] == "write")
        wanted = [{"id": key, "title": f"x{key}", "more": "usual"} for key in (1, 2, 5, 6, 7, 8)]
        assert {name: first[name] for name in present.schema.names} in wanted
        assert present.scan().to_table().to_pylist() == wanted


def test_an_integer_that_is_no_float_is_refused(cluster: Cluster) -> None:
    with connect(cluster) as db:
        former = db.create_table("floats", pa.schema([("id", pa.int64()), ("n", pa.int64())]), ["id"])
        db.table(former.name).alter(widen={"n": pa.float64()})
        for _ in range(5):
            former.write({"id": 1, "n": 5})
        with pytest.raises(UsageError, match="does not hold every value"):
            former.write({"id": 1, "n": 2**53 + 1})
        assert former.get(1) == {"id": 1, "n": 5.0}


class Twins:
    """The same steps at a cluster, and in this process, whose transactions go into the log as they come."""

    def __init__(self, dbs: tuple[Database, Database], name: str, seed: int, **options: Any) -> None:
        self.dbs, self.name, self.chance = dbs, name, random.Random(seed)
        self.known = [[db.create_table(name, FIRST, ["id"], **options) for db in dbs]]

    def value(self, type_: pa.DataType) -> object:
        number = self.chance.randrange(3)
        if self.chance.random() < 0.1:
            return None
        if type_ == NESTED:
            return [number]
        if pa.types.is_date(type_):
            return datetime.date(2026, 1, 1 + number)
        if pa.types.is_decimal(type_):
            return decimal.Decimal(number) / 4
        return str(number) if type_ in (pa.string(), pa.large_string()) else number

    def alter(self) -> None:
        chance, schema = self.chance, self.known[-1][0].schema
        one, other, third = chance.sample([field for field in schema if field.name != "id"], 3)
        type_, name = chance.choice([*WIDER, NESTED]), f"c{len(self.known)}"
        change: dict[str, Any] = chance.choice(
            [
                {"rename": {one.name: other.name, other.name: one.name}},
                {"drop": [one.name]},
                {"widen": {each.name: WIDER[each.type] for each in (one, other, third) if each.type in WIDER}},
            ]
        )
        name = one.name if "drop" in change else name
        change |= {"add": {name: type_}, "default": {name: None if type_ == NESTED else self.value(type_)}}
        self.known.append([db.table(self.name) for db in self.dbs])
        for table in self.known[-1]:
            table.alter(**change)

    def part(self) -> tuple[str, list[Table], tuple[object, ...], dict[str, object]]:
        chance = self.chance
        tables, key = chance.choice(self.known[-4:]), chance.randrange(4)
        schema = tables[0].schema
        field = chance.choice([each for each in schema if each.name != "id"])
        how = chance.choice(["write", "write", "write", "delete", "require", "add"])
        if how == "write":
            row = {each.name: self.value(each.type) for each in schema} | {"id": key}
            return how, tables, (pa.RecordBatch.from_pylist([row], schema),), {}
        if how == "require":
            return how, tables, (key,), {"equals": {field.name: self.value(field.type)}}
        return how, tables, (key,) if how == "delete" else (key, {field.name: 1}), {}

    def change(self) -> None:
        parts = [self.part() for _ in range(self.chance.randint(1, 3))]
        errors: list[object] = []
        for side, db in enumerate(self.dbs):
            try:
                how, tables, given, _ = parts[0]
                if len(parts) == 1 and how in ("write", "delete") and side == 0:
                    getattr(tables[0], how)(*given)
                else:
                    with db.transaction() as t:
                        for how, tables, given, named in parts:
                            getattr(t, how)(tables[side], *given, **named)
                errors.append(None)
            except (ConditionError, UsageError) as error:
                errors.append((type(error), str(error)))
        assert errors[0] == errors[1], parts
        found, wanted = (table.scan().to_table() for table in self.known[-1])
        assert found.equals(wanted), parts


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"merge": {"a": "max"}}, {"keep_before": True}], ids=str)
def test_they_do_what_they_would_have_done(cluster: Cluster, options: dict[str, Any]) -> None:
    with connect(cluster) as db, marble.open(":memory:") as own:
        twins = Twins((db, own), "twin" + "".join(options), SEED, **options)
        for _ in range(8):
            twins.alter()
            for _ in range(30):
                twins.change()
