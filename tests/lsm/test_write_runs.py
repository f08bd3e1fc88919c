"""Small writes that are applied together leave behind what each of them would have left alone."""

from __future__ import annotations

import random

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries, encode_payload
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.lsm.write_runs import apply_run
from marble.model.machine import Result
from marble.model.table_options import TableOptions
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False), pa.field("v", pa.string())])
LARGE = "x" * 140_000


def proposals(rng: random.Random, sessions: list[int]) -> list[Proposal]:
    """Mostly small writes into two tables, and everything that ends a run of them."""
    found = []
    for _ in range(rng.randrange(2, 40)):
        rows = [
            (rng.randrange(20), rng.choice([None, "a", str(rng.random())])) for _ in range(rng.choice([1, 1, 1, 3]))
        ]
        table = rng.choice([1, 1, 1, 1, 2])
        stamp = (rng.choice(sessions), rng.randrange(1, 12)) if sessions and rng.random() < 0.5 else (0, 0)
        kind, schema = EntryKind.WRITE, SCHEMA
        match rng.randrange(20):
            case 0:
                rows = [(1, LARGE)]
            case 1:
                rows = [(None, "a key has no nulls")]
                schema = pa.schema([("id", pa.int64()), ("v", pa.string())])
            case 2:
                kind, schema, rows = EntryKind.DELETE, pa.schema([SCHEMA.field("id")]), [row[:1] for row in rows]
            case 3:
                table = 9  # There is none.
        names = schema.names
        batch = pa.RecordBatch.from_pylist([dict(zip(names, row, strict=True)) for row in rows], schema)
        found.append(Proposal(kind, table, encode_payload(batch), *stamp))
    return found


def state(machine: TableMachine) -> list[pa.RecordBatch]:
    return list(machine.capture().batches())


@pytest.mark.parametrize("seed", range(30))
def test_entries_give_the_same_whether_they_come_alone_or_together(seed: int) -> None:
    rng = random.Random(seed)
    alone, together = TableMachine(), TableMachine()
    begin = [
        Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table(name, SCHEMA, ["id"])) for name in ("a", "b")
    ]
    begin += [Proposal(EntryKind.OPEN_SESSION)] * 2
    index = 1
    for entries in (begin, *(proposals(rng, [3, 4]) for _ in range(6))):
        batch = build_entries(0, index, 1, entries, time_us=1_000_000 * index)
        one_by_one: list[Result] = []
        for row in range(batch.num_rows):
            one_by_one += alone.apply(batch.slice(row, 1))
        assert together.apply(batch) == one_by_one
        index += len(entries)
        for table in (1, 2):
            assert together.read(table).scan().read_all() == alone.read(table).scan().read_all()
    # Sessions too, and whatever else is kept.
    assert [batch.to_pydict() for batch in state(together)] == [batch.to_pydict() for batch in state(alone)]


def test_a_run_is_taken_at_once_and_ends_before_what_it_cannot_take(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = TableMachine()
    machine.apply(
        build_entries(0, 1, 1, [Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("a", SCHEMA, ["id"]))])
    )
    taken = []

    def noting(*arguments: object) -> list[Result]:
        results = apply_run(*arguments)  # type: ignore[arg-type]
        taken.append(len(results))
        return results

    monkeypatch.setattr("marble.lsm.machine.apply_run", noting)
    rows = [pa.RecordBatch.from_pylist([{"id": i, "v": "v"}], SCHEMA) for i in range(10)]
    rows[6] = pa.RecordBatch.from_pylist([{"id": 6, "v": LARGE}], SCHEMA)
    machine.apply(build_entries(0, 2, 1, [Proposal(EntryKind.WRITE, 1, encode_payload(batch)) for batch in rows]))
    assert taken == [6, 0, 3]  # The large one goes another way.
    assert machine.read(1).scan().read_all().num_rows == 10


def test_writes_whose_former_rows_are_too_much_only_together_are_all_made(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = TableView.get_many

    def few(view: TableView, keys: pa.RecordBatch) -> pa.RecordBatch:
        if keys.num_rows > 3:
            raise OverflowError
        return look_up(view, keys)

    machine, body = TableMachine(), payload.encode_create_table("a", SCHEMA, ["id"], TableOptions(keep_before=True))
    machine.apply(build_entries(0, 1, 1, [Proposal(*payload.creation_of(body), body)]))
    monkeypatch.setattr(TableView, "get_many", few)
    rows = [pa.RecordBatch.from_pylist([{"id": each, "v": "v"}], SCHEMA) for each in range(12)]
    writes = [Proposal(EntryKind.WRITE, 1, encode_payload(each)) for each in rows]
    assert machine.apply(build_entries(0, 2, 1, writes)) == [Result(1)] * 12
    assert machine.read(1).scan().read_all()["id"].to_pylist() == [*range(12)]
