"""A partition follows what became of its table's columns, from whichever definition it has to the present one."""

from __future__ import annotations

import random
from dataclasses import replace

import pyarrow as pa
import pytest

from marble.model.alteration import Alteration, altered, column_numbers
from marble.model.partition_tables import FIRST_ID, alteration_to, as_there, id_there, next_definition, next_index
from marble.model.partitioning import Partitioning
from marble.model.schema import TableInfo

WIDER = {pa.int32(): pa.int64(), pa.float32(): pa.float64(), pa.string(): pa.large_string()}


def some_change(table: TableInfo, chance: random.Random) -> Alteration:
    """Any change that `table` can have."""
    names = [name for name in table.schema.names if name not in table.key]
    chance.shuffle(names)
    kind = chance.randrange(6) if len(names) > 2 else 0
    if kind == 0:
        field = pa.field(f"c{chance.randrange(50)}", chance.choice([*WIDER]), nullable=chance.random() < 0.5)
        if field.name in table.schema.names:
            return Alteration(rename=((field.name, f"{field.name}_"),))
        value = None if field.nullable and chance.random() < 0.5 else pa.scalar(7).cast(field.type).as_py()
        return Alteration(pa.RecordBatch.from_arrays([pa.array([value], field.type)], schema=pa.schema([field])))
    if kind == 1:
        return Alteration(drop=tuple(names[:2]))
    if kind == 2:
        return Alteration(rename=((names[0], names[1]), (names[1], names[0])))  # They change places.
    if kind == 5:  # It changes nothing.
        same = pa.schema([table.schema.field(names[0])])
        return chance.choice([Alteration(widen=same), Alteration(rename=((names[0], names[0]),))])
    wider = [table.schema.field(name) for name in names]
    fields = [field.with_type(WIDER[field.type]) for field in wider if field.type in WIDER]
    fields += [field.with_nullable(True) for field in wider if field.type not in WIDER and not field.nullable]
    return Alteration(widen=pa.schema(fields[:2])) if fields else Alteration(drop=(names[0],))


@pytest.mark.parametrize("seed", range(20))
def test_a_group_gets_the_same_definitions_one_after_the_other(seed: int) -> None:
    chance = random.Random(seed)
    schema = pa.schema([pa.field("k", pa.int64(), nullable=False), ("a", pa.int32()), ("b", pa.string())])
    number = chance.randrange(2, 100)
    table = TableInfo(number, "t", schema, ("k",), partitioning=Partitioning(("k",), ((1,),), ((1,),), 1))
    there = TableInfo(1, "t", schema, ("k",))
    for index in range(chance.randrange(1, 30)):
        number += chance.randrange(1, 4)
        table = altered(table, some_change(table, chance), number, index)
    while (lacks := next_definition([table], table.home, there.id + 1)) is not None:
        assert lacks.before is not None
        change = alteration_to(lacks.definition, lacks.before)
        there = altered(there, change, id_there(lacks.definition.id, table.home), 0)
    assert there.id == id_there(table.id, table.home) == table.id
    for here, copy in zip(table.definitions, there.definitions, strict=True):
        assert as_there(here, there) is copy
        assert copy.schema.equals(here.schema)
        assert column_numbers(copy) == column_numbers(here)
        if here.lineage is not None and copy.lineage is not None:
            assert copy.lineage.defaults.equals(here.lineage.defaults)
    *_, first = table.definitions
    *_, early = there.definitions
    assert as_there(table, early) is None
    assert as_there(first, there) is early


def test_a_group_that_has_all_indexes_it_may_drops_before_it_adds() -> None:
    schema = pa.schema([pa.field("k", pa.int64(), nullable=False), ("a", pa.int32()), ("b", pa.int32())])
    found = TableInfo(1, "t", schema, ("k",), indexes=(("a",),))
    wanted = replace(found, indexes=(("b",),))
    assert next_index(wanted, found) == (("a",), True)
    assert next_index(wanted, replace(found, indexes=())) == (("b",), False)


def test_a_client_knows_its_columns_though_it_was_not_told_of_them() -> None:
    schema = pa.schema([pa.field("k", pa.int64(), nullable=False), ("a", pa.int32())])
    old = TableInfo(5, "t", schema, ("k",), partitioning=Partitioning(("k",), ((1,),), ((1,),), 1))
    # What a node tells of a table that was altered often begins somewhere in the middle.
    latest = altered(TableInfo(30, "t", schema, ("k",)), Alteration(drop=("a",)), 31, 0)
    assert latest.lineage is not None
    there = as_there(old, replace(latest, lineage=replace(latest.lineage, origin=FIRST_ID)))
    assert there is not None
    assert (there.id, there.partitioning, there.schema) == (1, None, schema)
