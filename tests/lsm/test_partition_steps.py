"""The groups of tables that lie together get the tables that group 0 says, whoever leads them and whatever he has heard."""

from __future__ import annotations

import random

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.machine import TableMachine
from marble.lsm.partition_steps import next_step
from marble.model.alteration import Alteration, column_numbers
from marble.model.partition_tables import id_there
from marble.model.partitioning import Partitioning
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), ("v", pa.int64())])
NODES = ((1,),)


def propose(machine: TableMachine, *proposals: Proposal) -> list[str | None]:
    """Apply `proposals`; what was refused says why."""
    batch = build_entries(0, machine.applied_index + 1, 1, list(proposals))
    return [result.message if result.error_code else None for result in machine.apply(batch)]


def some_change(machine: TableMachine, chance: random.Random) -> Proposal:
    """What somebody does with the tables of group 0, of which the first ones lie together."""
    tables, name = machine.tables(), f"t{chance.randrange(4)}"
    definition = payload.encode_create_table(name, SCHEMA, ["k"])
    if not tables:
        return Proposal(
            EntryKind.CREATE_PARTITIONED,
            0,
            payload.encode_partitioned(definition, Partitioning(("k",), NODES, NODES, 1)),
        )
    kind, table = chance.randrange(4), chance.choice(tables)
    if kind == 0 and len(tables) > 1:
        return Proposal(EntryKind.DROP_TABLE, 0, payload.encode_drop_table(table.name))
    if kind == 1:
        added = pa.record_batch({f"c{machine.applied_index}": pa.array([chance.randrange(9)], pa.int64())})
        return Proposal(EntryKind.ALTER_PARTITIONED, table.id, payload.encode_alter_partitioned(Alteration(added)))
    if kind == 2:
        return Proposal(EntryKind.INDEX_TABLE, table.id, payload.encode_index(["v"], dropped=bool(table.indexes)))
    return Proposal(EntryKind.CREATE_TOGETHER, 0, payload.encode_create_together(definition, ["k"], table.home))


@pytest.mark.slow(sample=6)
@pytest.mark.parametrize("seed", range(40))
def test_a_group_has_the_tables_of_the_catalog_in_the_end(seed: int) -> None:
    chance = random.Random(seed)
    group0, there = TableMachine(), TableMachine()
    for _ in range(chance.randrange(5)):  # Other tables had ids before.
        propose(group0, Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("x", SCHEMA, ["k"])))
        propose(group0, Proposal(EntryKind.DROP_TABLE, 0, payload.encode_drop_table("x")))
    known: list[Catalog] = []
    for _ in range(60):
        propose(group0, some_change(group0, chance))
        known.append(group0.catalog)
        while chance.random() < 0.6:
            # A new leader may not have heard the latest, nor applied what the one before him has proposed.
            heard = chance.choice(known[-5:])
            step = next_step(heard.tables(), heard.next_id, there.catalog)
            if step is not None:
                propose(there, *[step] * chance.randrange(1, 3))
    latest = group0.catalog
    while (step := next_step(latest.tables(), latest.next_id, there.catalog)) is not None:
        assert propose(there, step) == [None]
    homes = {table.home for table in latest.tables()}
    assert len(homes) == 1
    assert [table.name for table in there.tables()] == [table.name for table in latest.tables()]
    for here, copy in zip(latest.tables(), there.tables(), strict=True):
        assert copy.id == id_there(here.id, here.home)
        assert copy.schema.equals(here.schema)
        assert copy.indexes == here.indexes
        assert column_numbers(copy) == column_numbers(here)


@pytest.mark.parametrize("seed", range(10))
def test_steps_come_to_an_end_in_a_group_where_a_stranger_has_made_tables(seed: int) -> None:
    """Earlier versions let him. To raise would stop each node that comes to lead there."""
    chance = random.Random(seed)
    group0, there = TableMachine(), TableMachine()
    for number in range(30):
        propose(group0, some_change(group0, chance))
        for _ in range(20):
            if (step := next_step(group0.tables(), group0.catalog.next_id, there.catalog)) is None:
                break
            assert propose(there, step) == [None]
        assert step is None
        if chance.random() < 0.2:
            propose(
                there, Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table(f"s{number}", SCHEMA, ["k"]))
            )
