"""Kernels make small changes together as Python would one by one, and leave to it what they cannot judge."""

from __future__ import annotations

import random
from collections.abc import Sequence
from decimal import Decimal
from math import inf, nan
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from reference.entry_batch import aligned_payload

from marble._core.lsm import Reader, TableOutcome, apply_step, encode_parts
from marble._core.raft import Proposal, build_entries
from marble.errors import ConditionError, SessionExpiredError, UnavailableError
from marble.lsm import machine, payload
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.lsm.write_runs import apply_changes
from marble.model import sessions
from marble.model.conditions import COMPARING, ConditionKind
from marble.model.joint_changes import JointStep, StepKind
from marble.model.leases import LEASES, TTL_US_MIN, LeaseAction, LeaseRequest
from marble.model.machine import Result
from marble.model.table_options import TableOptions
from marble.runtime.memory_files import MemoryFiles
from marble.types import EntryKind

SCHEMA = pa.schema(
    [
        pa.field("id", pa.int64(), nullable=False),
        pa.field("n", pa.float64()),
        pa.field("text", pa.string()),
        pa.field("small", pa.int8()),
        pa.field("large", pa.uint64()),
        pa.field("half", pa.float32()),
        pa.field("day", pa.date32()),
        pa.field("at", pa.int64()),
        pa.field("price", pa.decimal128(3, 1)),
    ]
)
KEYS = pa.schema([SCHEMA.field("id")])
VALUES = {
    "n": [None, 0.0, -0.0, nan, 1.5],
    "text": [None, "", "a"],
    "small": [None, 0, 5, 120, -128],
    "large": [None, 0, 7, 2**64 - 1],
    "half": [None, 0.5, inf, -inf, 3e38, nan],
    "day": [None, 0, 20000],
    "at": [None, 0, 2000, 4000, 6000, 9000],
    "price": [None, Decimal("0.0"), Decimal("99.8"), Decimal("-99.9")],
}
MERGE = (("n", "sum"), ("text", "max"), ("small", "sum"), ("half", "last"), ("day", "min"))
OPTIONS = {
    "plain": TableOptions(),
    "indexed": TableOptions(),
    "expiring": TableOptions(ttl_column="at", ttl_us=500),
    "stamped": TableOptions(ttl_column="at", ttl_us=100, ttl_stamped=True),
    "keeping": TableOptions(keep_before=True),
    "merged": TableOptions(merge=MERGE),
    "merged and stamped": TableOptions(merge=MERGE, ttl_column="at", ttl_us=100, ttl_stamped=True),
    "merged and expiring": TableOptions(merge=(*MERGE, ("at", "max")), ttl_column="at", ttl_us=500),
    "merged and keeping": TableOptions(merge=MERGE, keep_before=True),
}
ADDENDS = {
    "n": [0.25, inf, -inf, nan],
    "small": [0, 1, 1, -1, 300],
    "large": [-7, 1, 1, 2**63 - 1],
    "half": [0.1, 3e38, -inf],
    "at": [-3000, 3000],
    "price": [Decimal("0.1"), Decimal("-0.1")],
}
HISTORIES = [
    *((seed, "plain") for seed in (0, 1, 3, 4, 5, 7)),
    *zip((1, 3, 3, 0, 0, 0, 0, 11), [*OPTIONS][1:], strict=True),
]
"""Seeds that give kernels enough to do."""


def rows(rng: random.Random, schema: pa.Schema = SCHEMA) -> pa.Buffer:
    """Few keys, so that most are met again; now and then a key that is null, or none at all."""
    found = [
        {name: rng.choice(VALUES.get(name, [*range(6)])) for name in schema.names} for _ in range(rng.choice([1, 1, 3]))
    ]
    if rng.random() < 0.03:
        found[0]["id"] = None
    return payload.encode_rows(
        pa.RecordBatch.from_pylist(found, pa.schema([each.with_nullable(True) for each in schema]))
    )


def addition(rng: random.Random) -> payload.Operation:
    """Mostly one that works: else few that follow it in its transaction would be looked at."""
    columns = rng.sample(sorted(ADDENDS), rng.choice([1, 1, 2]))
    if rng.random() < 0.03:
        columns.append(rng.choice(["text", "id", "nobody", "n"]))
    types = [SCHEMA.field(name).type if name in SCHEMA.names else pa.int64() for name in columns]
    types = [pa.int64() if pa.types.is_integer(type_) else type_ for type_ in types]
    row = {"id": rng.randrange(6)} | {name: rng.choice(ADDENDS.get(name, [None])) for name in columns}
    schema = pa.schema([KEYS.field(0), *zip(columns, types, strict=True)])
    batch = pa.RecordBatch.from_arrays(
        [pa.array([row[name]], type_) for name, type_ in zip(schema.names, schema.types, strict=True)], schema=schema
    )
    return payload.Operation(EntryKind.ADD, rng.choice([1, 2]), payload.encode_rows(batch), tuple(columns))


def operation(rng: random.Random) -> payload.Operation:
    kind = rng.choice([EntryKind.WRITE, EntryKind.WRITE, EntryKind.DELETE])
    return payload.Operation(kind, rng.choice([1, 1, 2, 2, 9]), rows(rng, SCHEMA if kind is EntryKind.WRITE else KEYS))


def condition(rng: random.Random, index: int) -> payload.Condition:
    kind, table = rng.choice(list(ConditionKind)), rng.choice([1, 2])
    if kind in COMPARING:
        columns = rng.choice(
            [("n",), ("text",), ("text", "n"), ("small", "large"), ("half",), ("day",), ("day", "text"), ("price",)]
        )
        compared = pa.schema([KEYS.field(0), *(SCHEMA.field(name) for name in columns)])
        return payload.Condition(kind, table, rows(rng, compared), columns)
    since = rng.randrange(index + 1) if kind is ConditionKind.UNCHANGED else 0
    return payload.Condition(kind, table, rows(rng, KEYS), (), since)


def step(rng: random.Random, index: int) -> pa.Buffer:
    """One of a transaction over several groups: it holds some rows, makes what it held, lets go of them, or does all here at once."""
    kind, number = (
        rng.choice([StepKind.HOLD, StepKind.MAKE, StepKind.DROP, StepKind.DECIDE]),
        index // 30 + rng.randrange(2),
    )
    if kind is StepKind.DROP:
        return payload.encode_step(JointStep(kind, number))
    same = random.Random(number)  # Who makes it says again what was held.
    parts: list[Any] = [addition(same) if same.random() < 0.5 else operation(same) for _ in range(same.choice([1, 3]))]
    if same.random() < 0.1:
        parts.append(payload.Operation(EntryKind.DELETE_RANGE, 1, payload.encode_range(b"", None)))
    if kind is not StepKind.MAKE and same.random() < 0.3:
        parts.insert(0, condition(same, 0))
    times = {StepKind.MAKE: (1,), StepKind.DECIDE: (1, 1)}.get(kind, ())
    return payload.encode_step(JointStep(kind, number, 7, times, (7,) if kind is StepKind.DECIDE else ()), parts)


def proposal(rng: random.Random, index: int) -> Proposal:
    # A session's numbers may pass each other, and come again.
    stamp = (rng.choice([3, 4]), max(1, index + rng.randrange(-3, 4))) if rng.random() < 0.7 else (0, 0)
    if rng.random() < 0.1:
        return Proposal(EntryKind.JOINT, 0, step(rng, index), *stamp)
    operations = [operation(rng) for _ in range(rng.choice([1, 1, 2, 4]))]
    if rng.random() < 0.3:
        return Proposal(operations[0].kind, operations[0].table, operations[0].payload, *stamp)
    if rng.random() < 0.3:
        return Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations), *stamp)
    conditions = [condition(rng, index) for _ in range(rng.choice([1, 1, 2]))]
    kind = EntryKind.CONDITIONAL
    if rng.random() < 0.5:
        kind = EntryKind.ADJUSTMENT
        conditions = conditions[: rng.choice([0, 0, 2])]
        operations = [addition(rng) if rng.random() < 0.7 else each for each in operations]
    return Proposal(kind, 0, payload.encode_conditional(conditions, operations), *stamp)


class History:
    """What entries of one seed give, and leave behind."""

    def __init__(self, seed: int, kind: str, stored: bool, together: bool) -> None:
        rng = random.Random(seed)
        files = TableFiles(MemoryFiles()) if stored else None
        self.tables = TableMachine(files=files, policy=StorePolicy())
        self.stored = stored
        self.results: list[Result] = []
        create = [payload.encode_create_table(name, SCHEMA, ["id"], OPTIONS[kind]) for name in ("a", "b")]
        begin = [Proposal(EntryKind.CREATE_TABLE, 0, each) for each in create] + [Proposal(EntryKind.OPEN_SESSION)] * 2
        if kind == "indexed":
            begin += [Proposal(EntryKind.INDEX_TABLE, id_, payload.encode_index(["small"])) for id_ in (1, 2)]
        self.found: list[object] = []
        self.apply(build_entries(0, 1, 1, begin, 1), together)
        while self.tables.applied_index < 700:
            index = self.tables.applied_index + 1
            batch = [proposal(rng, index + i) for i in range(rng.choice([1, 5, 30]))]
            self.apply(build_entries(0, index, 1, batch, index * 10 - rng.randrange(30)), together)
            self.found.append(self.tables.read(1).scan(["id"], filter=pc.field("small") == 5).read_all().to_pydict())
            if rng.random() < 0.1:
                self.tables.spill = True
                list(self.tables.capture().batches())  # What memory had is in files now.

    def apply(self, entries: pa.RecordBatch, together: bool) -> None:
        size = entries.num_rows if together else 1
        for row in range(0, entries.num_rows, size):
            self.results += self.tables.apply(entries.slice(row, size))

    def state(self) -> list[str]:
        rows = [self.tables.read(id_).scan().read_all().to_pylist() for id_ in (1, 2)]
        versions = []
        for tree in self.tables._trees.values():
            rows_now = tree.view(0, None).snapshot
            reader = rows_now if isinstance(rows_now, Reader) else Reader([rows_now], [])
            versions += [
                [part.to_pylist() for part in parts] for parts in reader.scan_versions(drop_tombstones=not self.stored)
            ]
        found = self.tables.outcomes.known(1, self.tables.applied_index + 1)
        assert found is not None
        sums = {table: bits(pa.concat_batches(parts)) for table, parts in sorted(found.sums.items())}
        answers = [batch.to_pylist() for batch in self.tables._sessions.state()]
        joint = self.tables.joint
        held = {
            number: {table: (sorted(keys.single), keys.ranges) for table, keys in sorted(part.keys.items())}
            for number, part in joint.held.items()
        }
        kept = self.tables.outcomes.replaced.between(1, self.tables.applied_index + 1, (1, 2))
        assert kept is not None
        replaced = [
            (part.schema, bits(part)) for parts in kept.values() if parts for part in [pa.concat_batches(parts)]
        ]
        told = found.refused, found.times, sums, replaced
        return [str(each) for each in (rows, self.found, versions, *told, answers, held, joint.decided)]


def bits(rows: pa.RecordBatch) -> list[list[object]]:
    """Floats as the integers that lie there: NaN is not only NaN."""
    numbers = {pa.float32(): pa.int32(), pa.float64(): pa.int64()}
    return [column.view(numbers.get(column.type, column.type)).to_pylist() for column in rows.columns]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize(("seed", "kind"), HISTORIES)
def test_changes_do_the_same_whoever_makes_them(
    seed: int, kind: str, stored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken, added, steps, refused = [], [], [], []

    def counted(*arguments: object) -> tuple[list[Result], Sequence[TableOutcome]]:
        found = apply_changes(*arguments)  # type: ignore[arg-type]
        taken.append(len(found[0]))
        refused.extend(each for each in found[0] if each.error_code)
        added.extend(each.sums[1].num_rows for each in found[1] if each.sums)
        return found

    def stepped(*arguments: object) -> object:
        steps.append(apply_step(*arguments))  # type: ignore[call-overload]
        return steps[-1]

    with monkeypatch.context() as patch:
        patch.setattr(machine, "apply_changes", counted)
        patch.setattr(machine, "apply_step", stepped)
        together = History(seed, kind, stored, together=True)
    assert sum(taken) > 0.15 * len(together.results)
    assert max(taken) >= 3
    assert len(refused) > 5
    assert not added if OPTIONS[kind].merge else sum(added) > 10
    if kind == "plain":
        assert sum(each is not None for each in steps) > 1
        assert sum(result.error_code == UnavailableError.code for result in together.results) > 5
    # Python's way, one by one.
    monkeypatch.setattr(machine, "SMALL_KINDS", frozenset())
    monkeypatch.setattr(machine, "apply_step", lambda *_: None)
    monkeypatch.setattr(payload, "read_step", lambda _: None)
    monkeypatch.setattr(payload, "have_same_operations", lambda *_: False)
    alone = History(seed, kind, stored, together=False)
    assert together.results == alone.results
    assert together.state() == alone.state()


def test_conditions_that_fail_end_the_same_sessions_whoever_judges_them(monkeypatch: pytest.MonkeyPatch) -> None:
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


def on_lease(rng: random.Random, tables: TableMachine) -> payload.Condition:
    """Mostly on one as it was granted last; now and then one that makes no sense."""
    name = rng.choice("ab")
    known = tables.lease(name)
    token: int | None = 1 if known is None else known.token
    kind, columns, names = ConditionKind.EQUALS, ("token",), [name]
    match rng.randrange(40):
        case 0:
            token = None
        case 1:
            token = rng.randrange(tables.applied_index)
        case 2:
            kind = ConditionKind.AT_LEAST
        case 3:
            columns = ("name",)
        case 4:
            names = [name, "nobody's"]
    demanded = pa.record_batch([pa.array(names), pa.array([token] * len(names), pa.uint64())], ["name", "token"])
    return payload.Condition(kind, LEASES.id, payload.encode_rows(demanded), columns)


def with_leases(seed: int, together: bool) -> tuple[list[Result], object]:
    """Leases end in the midst of what is applied together, by their time and by entries, and clocks go back."""
    rng, tables = random.Random(seed), TableMachine()
    results = tables.apply(
        build_entries(
            0, 1, 1, [Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("a", SCHEMA, ["id"]))], 1
        )
    )
    while (index := tables.applied_index + 1) < 1500:
        parts = []
        for at in range(index, index + rng.choice([1, 5, 30])):
            if rng.random() < 0.12:
                action = rng.choice([*LeaseAction, LeaseAction.TAKE, LeaseAction.TAKE])
                request = LeaseRequest(action, rng.choice("ab"), rng.choice([1, 1, 2]))
                entry = Proposal(EntryKind.LEASE, 0, payload.encode_lease(request))
            else:
                conditions = [on_lease(rng, tables) for _ in range(rng.choice([1, 1, 1, 2]))]
                written = payload.Operation(EntryKind.WRITE, rng.choice([1] * 30 + [LEASES.id]), rows(rng))
                entry = Proposal(EntryKind.ADJUSTMENT, 0, payload.encode_conditional(conditions, [written]))
            parts.append(build_entries(0, at, 1, [entry], (at + rng.randrange(4)) * TTL_US_MIN // 25))
        for entries in [pa.concat_batches(parts)] if together else parts:
            results += tables.apply(entries)
    return results, str(tables.read(1).scan().read_all().to_pylist())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_leases_are_held_for_the_same_entries_whoever_judges_them(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    taken = []

    def counted(*arguments: object) -> object:
        found = apply_changes(*arguments)  # type: ignore[arg-type]
        taken.append(len(found[0]))
        return found

    monkeypatch.setattr(machine, "apply_changes", counted)
    together = with_leases(seed, together=True)
    assert sum(taken) > 100
    assert max(taken) >= 3
    monkeypatch.setattr(machine, "SMALL_KINDS", frozenset())
    assert together == with_leases(seed, together=False)


def with_damaged_parts(seed: int) -> tuple[list[Result], str]:
    """What transactions give that a client has garbled, mostly where their columns of parts are described."""
    rng, tables = random.Random(seed), TableMachine()
    create = [payload.encode_create_table(name, SCHEMA, ["id"], OPTIONS["plain"]) for name in ("a", "b")]
    proposals = [Proposal(EntryKind.CREATE_TABLE, 0, each) for each in create]
    while len(proposals) < 1500:
        kind, operations = EntryKind.TRANSACTION, [operation(rng) for _ in range(rng.choice([1, 2]))]
        if rng.random() < 0.7:
            kind, sound = EntryKind.CONDITIONAL, payload.encode_conditional([condition(rng, 1)], operations)
        else:
            sound = payload.encode_transaction(operations)
        data = bytearray(sound)
        for _ in range(rng.choice([0, 1, 1, 2])):
            at = rng.choice([rng.randrange(min(len(data), 560)), len(data) - 1 - rng.randrange(128)])
            data[at] = rng.choice([0, 1, 0x7F, 0x80, 0xFF, data[at] ^ 1 << rng.randrange(8)])
        proposals.append(Proposal(kind, 0, pa.py_buffer(bytes(data))))
    results = tables.apply(build_entries(0, 1, 1, proposals, 1))
    return results, str([tables.read(id_).scan().read_all().to_pylist() for id_ in (1, 2)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_garbled_parts_do_the_same_whoever_reads_them(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[int] = []

    def counted(*arguments: object) -> tuple[list[Result], Sequence[TableOutcome]]:
        found = apply_changes(*arguments)  # type: ignore[arg-type]
        taken.append(len(found[0]))
        return found

    monkeypatch.setattr(machine, "apply_changes", counted)
    by_kernels = with_damaged_parts(seed)
    assert 150 < sum(taken) < 1200
    monkeypatch.setattr(machine, "SMALL_KINDS", frozenset())
    assert by_kernels == with_damaged_parts(seed)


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
