"""The native applier agrees with the oracle in `reference.applier` on random logs, refusals included."""

from __future__ import annotations

import os
import random
import threading
from collections import Counter
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from core.test_point import KEYS as ANY_KEYS
from lsm.harness import Harness
from lsm.random_entries import KEYS, OPTIONS, SCHEMA, any_entry, lease_entry
from reference.applier.machine import ReferenceMachine
from reference.entry_batch import aligned_payload

from marble._core.lsm import encode_parts
from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.errors import ConditionError, CorruptionError, SessionExpiredError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.view import reader_of
from marble.model import sessions
from marble.model.conditions import ConditionKind
from marble.model.joint_changes import JointStep, StepKind
from marble.model.leases import TTL_US_MIN
from marble.model.machine import Result
from marble.model.table_options import TableOptions
from marble.types import EntryKind

SEED = int(os.environ.get("MARBLE_TEST_SEED", "1"))


def apply_natively(machine: TableMachine, entries: pa.RecordBatch) -> list[Result]:
    """As a committing thread does: without the GIL, and then the rest with Python."""
    results = machine.applier.apply_without_gil(entries)
    return results + machine.apply(entries.slice(len(results)))


def creations(options: TableOptions, *names: str, schema: pa.Schema = SCHEMA) -> list[Proposal]:
    bodies = [payload.encode_create_table(name, schema, ["id"], options) for name in names]
    return [Proposal(*payload.creation_of(body), body) for body in bodies]


def bits(rows: pa.RecordBatch) -> list[list[object]]:
    """Floats and dates as the integers that lie there: NaN is not only NaN, and Python lacks most dates."""
    numbers = {pa.float32(): pa.int32(), pa.float64(): pa.int64(), pa.date32(): pa.int32()}
    return [column.view(numbers.get(column.type, column.type)).to_pylist() for column in rows.columns]


def rows_of(machine: TableMachine) -> list[object]:
    """What readers see, and which entry wrote each row."""
    found: list[object] = []
    for name in "ab":
        view = machine.read(name)
        rows = view.scan().read_all().combine_chunks().to_batches()
        written = [reader_of(view.snapshot).find_indexes(batch.select(["id"])).to_pylist() for batch in rows]
        indexed = view.scan(["id"], filter=pc.field("small") == 5).read_all().to_pydict()
        found.append((view.index, [*map(bits, rows)], written, indexed))
    return found


def locks_of(machine: TableMachine) -> object:
    return {
        number: (part.decides, part.time_us, part.keys) for number, part in machine.joint.held.items()
    }, machine.joint.decided


def notes_of(machine: TableMachine) -> dict[str, Any]:
    """The replicated state besides rows, and what change feeds are told."""
    machine.notify()
    end = machine.applied_index + 1
    known, before = machine.outcomes.known(1, end), machine.outcomes.replaced.between(1, end, (1, 2))
    assert known is not None
    assert before is not None

    def kept(tables: Any) -> dict[int, list[object]]:
        return {
            table: [(part.schema, row) for part in parts for row in zip(*bits(part), strict=True)]
            for table, parts in tables.items()
        }

    return {
        "refused": known.refused,
        "times": known.times,
        "sums": kept(known.sums),
        "before": kept(before),
        "sessions": [batch.to_pylist() for batch in machine._working.sessions.state()],
    }


def play(seed: int, kind: str, stored: bool, entries_max: int) -> Counter[str | None]:
    """Apply one random log to both, and return how often each error code came."""
    rng, harness, oracle = random.Random(f"{seed} {kind} {stored}"), Harness(block_rows_max=16), ReferenceMachine()
    machine = harness.machine if stored else TableMachine()
    proposals = creations(OPTIONS[kind], "a", "b") + [Proposal(EntryKind.OPEN_SESSION)] * 2
    if kind == "indexed":
        proposals += [Proposal(EntryKind.INDEX_TABLE, id_, payload.encode_index(["small"])) for id_ in (1, 2)]
    codes: Counter[str | None] = Counter()
    while (index := machine.applied_index + 1) < entries_max:
        # Clocks go back, too.
        parts = [
            build_entries(0, at, 1, [each], max(1, 10 * at - rng.randrange(30)))
            for at, each in enumerate(proposals, index)
        ]
        entries = pa.concat_batches(parts)
        results = rng.choice([apply_natively, TableMachine.apply])(machine, entries)
        for at, (result, expected) in enumerate(zip(results, oracle.apply(entries), strict=True), index):
            assert result == expected, f"entry {at}: {result} is not {expected}"
        assert locks_of(machine) == locks_of(oracle), f"from entry {index} on"
        codes.update(result.error_code for result in results)
        if rng.random() < 0.5:
            assert rows_of(machine) == rows_of(oracle), f"from entry {index} on"
        if stored and rng.random() < 0.1:
            harness.snapshot()
            harness.compact(rng.randrange(3))
        proposals = [any_entry(rng, oracle, index + at) for at in range(rng.choice([1, 1, 2, 5, 30]))]
    assert rows_of(machine) == rows_of(oracle)
    assert notes_of(machine) == notes_of(oracle)
    return codes


@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize("kind", OPTIONS)
def test_it_agrees_with_the_oracle(kind: str, stored: bool) -> None:
    codes = play(SEED, kind, stored, 400)
    assert min(codes[None], codes["usage"], codes["condition"]) > 10


@pytest.mark.long(sample=2)
@pytest.mark.parametrize("seed", range(2, 6))
@pytest.mark.parametrize("kind", OPTIONS)
def test_it_agrees_on_longer_logs(kind: str, seed: int) -> None:
    play(seed, kind, stored=seed % 2 == 0, entries_max=2000)


def test_leases_end_with_the_same_entry() -> None:
    rng, machine, oracle = random.Random(SEED), TableMachine(), ReferenceMachine()
    proposals, lost = creations(TableOptions(), "a"), 0
    while (index := machine.applied_index + 1) < 500:
        times = [(index + at + rng.randrange(4)) * TTL_US_MIN // 25 for at in range(len(proposals))]
        entries = pa.concat_batches(
            [build_entries(0, index + at, 1, [each], times[at]) for at, each in enumerate(proposals)]
        )
        results = apply_natively(machine, entries)
        assert results == oracle.apply(entries)
        lost += sum("it is over" in result.message for result in results)
        proposals = [lease_entry(rng, oracle) for _ in range(rng.choice([1, 5]))]
    assert lost > 5


def write(table: int, keys: range, session: int = 0, sequence: int = 0) -> Proposal:
    rows = payload.encode_rows(pa.record_batch([keys], schema=KEYS))
    return Proposal(EntryKind.WRITE, table, rows, session, sequence)


def with_table() -> TableMachine:
    """Table 1 has only a key, and session 2 is open."""
    machine = TableMachine()
    machine.apply(
        build_entries(0, 1, 1, [*creations(TableOptions(), "a", schema=KEYS), Proposal(EntryKind.OPEN_SESSION)], 1)
    )
    return machine


def test_without_the_gil_it_publishes_at_once_and_notifies_later() -> None:
    machine = with_table()
    entries = build_entries(0, 3, 1, [write(1, range(3), 2, 1), write(1, range(3), 2, 1), write(1, range(5))], 9)
    assert machine.applier.apply_without_gil(entries) == [Result(3), Result(3, index=3), Result(5)]
    view = machine.read(1)
    assert (machine.applied_index, machine.time_us, view.index, view.row_count) == (5, 9, 5, 5)
    assert machine.outcomes.last == 2
    machine.notify()
    assert (machine.outcomes.last, machine.outcomes.are_idle(4, 5)) == (5, True)


@pytest.mark.parametrize(
    "entry", [Proposal(EntryKind.NOOP), write(9, range(1), 2, 2), write(1, range(0), 2, 2), write(1, range(1), 7, 1)]
)
def test_an_entry_that_needs_python_has_no_effect_without_it(entry: Proposal) -> None:
    """A snapshot may be taken before Python gets to it."""
    machine, other = with_table(), with_table()
    first, second = build_entries(0, 3, 1, [write(1, range(2), 2, 1)], 5), build_entries(0, 4, 1, [entry], 2**40)
    assert machine.applier.apply_without_gil(pa.concat_batches([first, second])) == other.apply(first)
    assert [*machine.capture().batches()] == [*other.capture().batches()]
    assert machine.apply(second) == other.apply(second)


def test_without_the_gil_it_takes_only_the_next_intact_entries() -> None:
    machine = with_table()
    assert machine.applier.apply_without_gil(build_entries(0, 4, 1, [write(1, range(1))], 1)) == []
    entries = build_entries(0, 3, 1, [write(1, range(1))], 1)
    corrupt = entries.set_column(8, entries.schema.field(8), pa.array([7], pa.uint64()))
    assert machine.applier.apply_without_gil(corrupt) == []
    with pytest.raises(CorruptionError):
        machine.apply(corrupt)
    assert machine.applier.apply_without_gil(entries) == []


def test_without_the_gil_it_does_not_pass_an_awaited_timestamp() -> None:
    machine = with_table()
    moment = machine.moments.wait_for(10)
    assert machine.applier.apply_without_gil(build_entries(0, 3, 1, [write(1, range(1))], 10)) == [Result(1)]
    later = build_entries(0, 4, 1, [write(1, range(2))], 11)
    assert machine.applier.apply_without_gil(later) == []
    machine.apply(later)
    assert machine.read_moment(1, moment).row_count == 1
    assert machine.applier.apply_without_gil(build_entries(0, 5, 1, [write(1, range(1))], 12)) == [Result(1)]


def test_without_the_gil_it_prepares_and_commits() -> None:
    machine, operations = with_table(), [payload.Operation(EntryKind.WRITE, 1, write(1, range(3)).payload)]

    def step(index: int, asked: JointStep) -> pa.RecordBatch:
        return build_entries(0, index, 1, [Proposal(EntryKind.JOINT, 0, payload.encode_step(asked, operations))], 9)

    machine.apply(step(3, JointStep(StepKind.DROP, 5)))  # The first raises the feature level.
    assert machine.applier.apply_without_gil(step(4, JointStep(StepKind.HOLD, 5, 7))) == [Result(9)]
    prepared = machine.read(1)
    assert (prepared.row_count, [part.transaction for part in prepared.info.held]) == (0, [5])
    assert machine.applier.apply_without_gil(build_entries(0, 5, 1, [write(1, range(1))], 9)) == []
    assert machine.applier.apply_without_gil(step(5, JointStep(StepKind.MAKE, 5, times=(9,)))) == [Result(3)]
    assert (machine.read(1).row_count, machine.table(1).held, machine.joint.held) == (3, (), {})
    assert machine.joint.made_by(9, prepared.info.held) == [*prepared.info.held]


def test_readers_see_whole_entries_while_another_thread_applies_and_flushes() -> None:
    harness = Harness()
    machine = harness.machine
    machine.apply(build_entries(0, 1, 1, creations(TableOptions(), "a", "b", schema=KEYS), 1))

    def apply() -> None:
        for index in range(3, 600):
            both = [
                payload.Operation(EntryKind.WRITE, id_, write(id_, range(index, index + 1)).payload) for id_ in (1, 2)
            ]
            entry = Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(both))
            apply_natively(machine, build_entries(0, index, 1, [entry], 1))
            if index % 100 == 0:
                harness.snapshot()

    thread = threading.Thread(target=apply)
    thread.start()
    while thread.is_alive():
        applied, views = machine.applied_index, machine.read_all([1, 2])
        assert views[1].row_count == views[2].row_count == views[1].index - 2 >= applied - 2
        machine.notify()
        harness.compact(1)
    assert machine.read(1).row_count == 597


@pytest.mark.parametrize(("type_", "values"), ANY_KEYS, ids=[str(type_) for type_, _ in ANY_KEYS])
def test_ranges_of_any_key_type_are_deleted(type_: pa.DataType, values: list[Any]) -> None:
    schema = pa.schema([("v", pa.int8()), ("n", pa.int32()), ("k", type_)])
    rows = pa.RecordBatch.from_pylist([{"v": 1, "n": n, "k": values[1]} for n in range(5)], schema)
    tables = TableMachine()
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", schema, ["k", "n"]))
    tables.apply(build_entries(0, 1, 1, [create, Proposal(EntryKind.WRITE, 1, payload.encode_rows(rows))], 1))
    keys = pa.record_batch([rows["k"], rows["n"]], schema=tables.table(1).key_schema)
    ends = KeyCodec(keys.schema).encode(keys).to_pylist()
    operations = [
        payload.Operation(EntryKind.DELETE_RANGE, 1, payload.encode_range(ends[1], ends[3])),
        payload.Operation(EntryKind.DELETE, 1, payload.encode_rows(keys.slice(2, 2))),
    ]
    entry = Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations))
    assert tables.apply(build_entries(0, 3, 1, [entry], 1))[0].value == 3
    assert tables.read(1).scan().read_all()["n"].to_pylist() == [0, 4]


def test_conditions_that_fail_evict_sessions_as_other_results_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their errors take more room than other answers."""
    keys = payload.encode_rows(pa.record_batch([[1]], schema=KEYS))
    asked = payload.Condition(ConditionKind.EXISTS, 1, keys, ()), payload.Operation(EntryKind.DELETE, 1, keys)
    failing = payload.encode_conditional(*([each] for each in asked))
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("a", SCHEMA, ["id"]))
    first = [create, *[Proposal(EntryKind.OPEN_SESSION)] * 2, Proposal(EntryKind.CONDITIONAL, 0, failing)]
    later = [Proposal(EntryKind.CONDITIONAL, 0, failing, 2, sequence) for sequence in range(1, 9)]
    monkeypatch.setattr(sessions, "ANSWERS_MAX", 16)
    tables = TableMachine()
    tables.apply(build_entries(0, 1, 1, first, 1))
    results = tables.apply(build_entries(0, 5, 1, [*later, Proposal(EntryKind.CONDITIONAL, 0, failing, 3, 1)], 1))
    assert (results[0].error_code, results[-1].error_code) == (ConditionError.code, SessionExpiredError.code)


def test_parts_are_encoded_as_arrow_would() -> None:
    draw = random.Random(5)
    for _ in range(1500):
        conditional = draw.random() < 0.7
        parts = [
            (
                draw.choice([3, 67]),
                draw.choice([1, 1, 1, 2]),
                pa.py_buffer(draw.randbytes(draw.choice([64, 64, 64, 128]))),
                draw.choice([(), (), (), ("a",), ("b", "größe")]),
                draw.getrandbits(63),
            )
            for _ in range(draw.choice([1, 1, 2]))
        ]
        schema = payload.CONDITIONAL_SCHEMA if conditional else payload.TRANSACTION_SCHEMA
        columns = list(zip(*((kind, table, bytes(data), *rest) for kind, table, data, *rest in parts), strict=True))
        by_arrow = aligned_payload(pa.record_batch(columns[: len(schema)], schema=schema))
        assert bytes(encode_parts(parts, conditional)) == by_arrow
