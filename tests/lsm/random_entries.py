"""Random entries for two tables with few keys. Many are refused: for every reason that the applier has."""

from __future__ import annotations

import random
from collections.abc import Sequence
from decimal import Decimal
from math import inf, nan
from typing import Any

import pyarrow as pa

from marble._core.raft import Proposal
from marble._core.rows import KeyCodec
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.conditions import COMPARING, ONLY_LOCKS, ConditionKind, ranges_batch
from marble.model.joint_changes import JointStep, StepKind
from marble.model.key_ranges import KeySpan
from marble.model.leases import LEASES, LeaseAction, LeaseRequest
from marble.model.table_options import TableOptions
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
    "by watermark": TableOptions(ttl_column="at", ttl_us=500, ttl_watermark=True),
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
ENDS = [b"", *KeyCodec(KEYS).encode(pa.record_batch([range(7)], schema=KEYS)).to_pylist(), b"\x80", b"\xff" * 9]


def rows(rng: random.Random, schema: pa.Schema = SCHEMA) -> pa.Buffer:
    """Few keys, so that most are met again. Rarely a null key, or more rows than the applier buffers."""
    count = 300 if rng.random() < 0.02 else rng.choice([1, 1, 3])
    keys = range(400 if count > 3 and rng.random() < 0.5 else 6)
    found = [{name: rng.choice(VALUES.get(name, keys)) for name in schema.names} for _ in range(count)]
    if count > 3 and "small" in schema.names:
        found = [row | {"small": rng.choice([None, 0])} for row in found]  # Or every such merge would overflow.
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


def update(rng: random.Random) -> payload.Operation:
    columns = rng.sample([*VALUES, *["id"] * (rng.random() < 0.03)], rng.choice([1, 1, 3]))
    given = pa.schema([KEYS.field(0), *map(SCHEMA.field, columns)])
    return payload.Operation(EntryKind.UPDATE, rng.choice([1, 2]), rows(rng, given), tuple(columns))


def watermark(rng: random.Random, index: int) -> payload.Operation:
    time_us = pa.record_batch([[rng.choice([None, *range(0, 10 * index + 9, 9)])]], pa.schema({"time_us": pa.int64()}))
    return payload.Operation(EntryKind.WATERMARK, rng.choice([1, 2]), payload.encode_rows(time_us))


def some_range(rng: random.Random) -> payload.Operation:
    """Also with bounds that are no keys or in the wrong order, and what is no range at all."""
    ends = [rng.choice(ENDS)], [rng.choice([*ENDS, None])]
    ends = rng.choice([*[ends] * 30, ([None], [None]), ([], []), ([b"", b""], [None, None])])
    row = pa.record_batch([pa.array(each, pa.binary()) for each in ends], ["lower", "upper"])
    return payload.Operation(EntryKind.DELETE_RANGE, rng.choice([1, 2]), payload.encode_rows(row))


def operation(rng: random.Random) -> payload.Operation:
    if rng.random() < 0.08:
        return some_range(rng)
    kind = rng.choice([EntryKind.WRITE, EntryKind.WRITE, EntryKind.DELETE])
    return payload.Operation(
        kind, rng.choice([*[1, 2] * 8, 99]), rows(rng, SCHEMA if kind is EntryKind.WRITE else KEYS)
    )


def condition(rng: random.Random, index: int) -> payload.Condition:
    kind, table = rng.choice(list(ConditionKind)), rng.choice([1, 2])
    if kind in COMPARING:
        columns = rng.choice(
            [("n",), ("text",), ("text", "n"), ("small", "large"), ("half",), ("day",), ("day", "text"), ("price",)]
        )
        compared = pa.schema([KEYS.field(0), *(SCHEMA.field(name) for name in columns)])
        return payload.Condition(kind, table, rows(rng, compared), columns)
    if kind is ConditionKind.RANGES_UNCHANGED:
        ranges = [(rng.choice(ENDS), rng.choice([*ENDS, None])) for _ in range(rng.choice([1, 1, 3]))]
        since = max(0, index - rng.randrange(30))
        scanned = payload.encode_rows(ranges_batch(ranges, since + rng.randrange(5)))
        return payload.Condition(kind, table, scanned, (), rng.choice([since] * 9 + [ONLY_LOCKS]))
    since = rng.randrange(index + 1) if kind is ConditionKind.UNCHANGED else 0
    return payload.Condition(kind, table, rows(rng, KEYS), (), since)


def encoded(parts: Sequence[Any], step: JointStep | None = None) -> pa.Buffer:
    """The payload of an entry with these conditions and operations, in any order."""
    rows = [(each.kind, each.table, each.payload, each.columns, getattr(each, "since", 0)) for each in parts]
    return payload._encode_parts(rows if step is None else [payload._step_part(step), *rows], conditional=True)


def step(rng: random.Random, index: int) -> pa.Buffer:
    """One of a transaction over several groups: it holds some rows, makes what it held, lets go of them, or does all here at once."""
    kind, number = (
        rng.choice([StepKind.HOLD, StepKind.MAKE, StepKind.DROP, StepKind.DECIDE]),
        index // 100 + rng.randrange(2),
    )
    if kind is StepKind.DROP:
        other = rng.choice([kind, kind, kind, StepKind.ASK, StepKind.FORGET, StepKind.TELL])
        return payload.encode_step(JointStep(other, number, numbers=(number,)))
    same = random.Random(number)  # Who makes it says again what was held.
    parts: list[Any] = [same.choice([addition, update, operation, operation])(same) for _ in range(same.choice([1, 3]))]
    if same.random() < 0.03:
        parts.append(payload.Operation(EntryKind.DELETE_RANGE, 1, payload.encode_range(b"", None)))
    if kind is not StepKind.MAKE and same.random() < 0.3:
        parts.insert(same.randrange(len(parts) + 1), condition(same, 0))
    if rng.random() < 0.05:
        parts.append(operation(rng))
    time_us = rng.choice([*[1] * 9, 2**64 - 1])
    times = {StepKind.MAKE: (time_us,), StepKind.DECIDE: (1, time_us)}.get(kind, ())
    return encoded(parts, JointStep(kind, number, 7, times, rng.choice([(7,), (7,), (), (2**32,)])))


def proposal(rng: random.Random, index: int) -> Proposal:
    # A session's numbers may pass each other, and come again.
    stamp = (rng.choice([3, 4]), max(1, index + rng.randrange(-3, 4))) if rng.random() < 0.7 else (0, 0)
    if rng.random() < 0.12:
        return Proposal(EntryKind.JOINT, 0, step(rng, index), *stamp)
    if rng.random() < 0.05:
        return Proposal(EntryKind.EXPIRE, rng.choice([1, 2]), rows(rng, KEYS))
    operations = [operation(rng) for _ in range(rng.choice([1, 1, 2, 4]))]
    if rng.random() < 0.3:
        return Proposal(operations[0].kind, operations[0].table, operations[0].payload, *stamp)
    if rng.random() < 0.3:
        return Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations), *stamp)
    conditions = [condition(rng, index) for _ in range(rng.choice([1, 1, 2]))]
    kind = EntryKind.CONDITIONAL
    if rng.random() < 0.5:
        kind = EntryKind.ADJUSTMENT
        conditions = conditions[: rng.choice([0, 2])]
        operations = [rng.choice([addition, update])(rng) if rng.random() < 0.7 else each for each in operations]
    parts = [*conditions, *operations]
    if rng.random() < (0.5 if kind is EntryKind.ADJUSTMENT else 0.05):
        rng.shuffle(parts)
    if rng.random() < 0.08:
        parts.append(watermark(rng, index))
    return Proposal(kind, 0, encoded(parts), *stamp)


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


def lease_entry(rng: random.Random, tables: TableMachine) -> Proposal:
    if rng.random() < 0.3:
        action = rng.choice([*LeaseAction, LeaseAction.TAKE, LeaseAction.TAKE])
        request = LeaseRequest(action, rng.choice("ab"), rng.choice([1, 1, 2]))
        return Proposal(EntryKind.LEASE, 0, payload.encode_lease(request))
    conditions = [on_lease(rng, tables) for _ in range(rng.choice([1, 1, 1, 2]))]
    written = payload.Operation(EntryKind.WRITE, rng.choice([1] * 30 + [LEASES.id]), rows(rng))
    return Proposal(EntryKind.ADJUSTMENT, 0, payload.encode_conditional(conditions, [written]))


def garbled(rng: random.Random, entry: Proposal) -> Proposal:
    """Mostly in the metadata at its start."""
    data = bytearray(entry.payload)
    for _ in range(rng.choice([1, 1, 2])):
        at = rng.choice([rng.randrange(min(len(data), 560)), len(data) - 1 - rng.randrange(128)])
        data[at] = rng.choice([0, 1, 0x7F, 0x80, 0xFF, data[at] ^ 1 << rng.randrange(8)])
    return Proposal(entry.kind, entry.table, pa.py_buffer(bytes(data)))


def catalog_entry(rng: random.Random, tables: TableMachine, index: int) -> Proposal:
    """Alters table 1, so that its entries are in a previous schema; or limits the keys or the integers of table 2."""
    floats = Alteration(widen=pa.schema([("large", pa.float64())]))
    match rng.randrange(5):
        case 0:
            span = KeySpan(index, rng.choice(ENDS[:3]), rng.choice([None, None, ENDS[6]]), rng.choice([None, ENDS[5]]))
            return Proposal(EntryKind.SET_SPAN, 2, payload.encode_span(span))
        case 1:
            step = payload.encode_alter_partitioned(rng.choice([floats, floats, Alteration()]), 1000)
            return Proposal(EntryKind.ALTER_JOINTLY, 2, step)
        case _:
            changes = [
                Alteration(add=pa.record_batch({f"new{index}": pa.array([rng.choice(["x", None])], pa.string())})),
                Alteration(drop=("day",)),
                Alteration(rename=(("n", "m"),)),
                Alteration(widen=pa.schema([("small", pa.int16()), ("half", pa.float64())])),
                Alteration(widen=pa.schema([("price", pa.decimal128(5, 2)), ("text", pa.large_string())])),
                floats,
            ]
            info = tables.table("a")
            kind, data = payload.encode_alteration_of(info, rng.choice(changes))
            return Proposal(kind, info.id, data)


def any_entry(rng: random.Random, tables: TableMachine, index: int) -> Proposal:
    """`tables` is at most a few entries behind `index`."""
    draw = rng.random()
    if draw < 0.03 and index > 150:
        return catalog_entry(rng, tables, index)
    if draw < 0.1:
        return lease_entry(rng, tables)
    entry = proposal(rng, index)
    return garbled(rng, entry) if draw < 0.15 else entry
