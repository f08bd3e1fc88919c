"""The applier merges, compares, adds, stamps and expires values of each type as the oracle does, to the bit."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from decimal import Decimal
from math import inf, nan
from typing import Any

import pyarrow as pa
import pytest
from reference.applier.machine import ReferenceMachine
from reference.applier.merge import LIST_ITEMS_MAX

from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.model.additions import addend_type
from marble.model.conditions import COMPARING, ConditionKind
from marble.model.schema import COLUMNS_MAX
from marble.model.table_options import TTL_US_MAX, TableOptions
from marble.runtime.memory_files import MemoryFiles
from marble.types import EntryKind

DAY_US = 86_400_000_000
MOST = Decimal(10**38 - 1)
FLOATS = [0.0, -0.0, 0.1, -0.1, 3e38, 1e-45, inf, -inf, nan]
NUMBERS: dict[pa.DataType, list[Any]] = {
    pa.int8(): [0, 1, -1, 100, -128],
    pa.uint16(): [0, 1, 40_000],
    pa.int64(): [0, 1, -1, 2**62, -(2**63)],
    pa.uint64(): [0, 1, 2**63],
    pa.float32(): FLOATS,
    pa.float64(): [*FLOATS, 1.7e308],
    pa.duration("ms"): [0, 5, -5, 2**62],
    pa.decimal128(4, 2): [Decimal("0.01"), Decimal("-0.01"), Decimal("99.98"), Decimal("-99.98")],
    # The last two together are the one number of 128 bits that has no opposite.
    pa.decimal128(38, 0): [Decimal(1), MOST.copy_negate(), MOST, Decimal(2**127 - 10**38 + 1)],
}
WIDTHS: dict[pa.DataType, list[Any]] = {
    type_: [Decimal("0.1"), Decimal("-0.1"), Decimal(f"{'9' * (type_.precision - 1)}.9")]
    for type_ in (pa.decimal32(9, 1), pa.decimal64(18, 1), pa.decimal256(76, 1))
}
ORDERED: dict[pa.DataType, list[Any]] = {
    **NUMBERS,
    **WIDTHS,
    pa.bool_(): [False, True],
    pa.binary(2): [b"ab", b"a\xff", b"\x80a"],
    pa.string(): ["", "a", "ab", "ü", "a\0"],
    pa.large_binary(): [b"", b"\x00", b"\x7f", b"\xff"],
    pa.date32(): [0, -1, 20_000],
    pa.time32("s"): [0, 86_399],
    pa.timestamp("ns", "UTC"): [0, -1, 2**62],
}
LISTS: dict[pa.DataType, list[Any]] = {
    pa.list_(pa.int32()): [[], [1], [None, 2]],
    pa.list_(pa.bool_()): [[], [True, False, None]],
    pa.large_list(pa.string()): [[], ["a", None], [""]],
    pa.list_(pa.field("item", pa.int8(), nullable=False)): [[], [1], [2, 3]],
}
OTHERS: dict[pa.DataType, list[Any]] = {
    pa.float16(): [0.0, -0.0, 1.5, nan],
    pa.month_day_nano_interval(): [(1, 2, 3), (0, 32, 3)],
    pa.map_(pa.string(), pa.float64()): [[], [("a", nan)], [("a", 0.0)], [("a", -0.0)], [("a", None)]],
    pa.list_(pa.float32(), 2): [[nan, 0.0], [nan, -0.0], [None, 1.0]],
    pa.struct([("a", pa.int8()), ("b", pa.string())]): [{"a": 1, "b": None}, {"a": None, "b": "x"}],
    pa.struct([pa.field("a", pa.int8(), nullable=False)]): [{"a": 1}, {"a": 2}],
}
VALUES = ORDERED | LISTS | OTHERS
MERGES = [
    *(("sum", type_) for type_ in NUMBERS),
    *((operator, type_) for operator in ("min", "max") for type_ in ORDERED),
    *(("count", type_) for type_ in (pa.int64(), pa.uint64())),
    *(("bit_or", type_) for type_ in NUMBERS if pa.types.is_integer(type_)),
    *(
        (keep, type_)
        for keep in ("keep_largest", "keep_smallest")
        for type_ in ORDERED
        if not pa.types.is_floating(type_)
    ),
    ("keep_first", pa.string()),
    *(("append", type_) for type_ in LISTS),
    *(("last", type_) for type_ in (pa.float32(), pa.string(), *LISTS, *OTHERS)),
]


def write(schema: pa.Schema, keys: Sequence[float], values: Sequence[Any]) -> Proposal:
    rows = pa.record_batch([values, keys], schema=schema)
    return Proposal(EntryKind.WRITE, 1, payload.encode_rows(rows))


def schema_of(type_: pa.DataType, key: pa.DataType | None = None) -> pa.Schema:
    return pa.schema([("value", type_), pa.field("id", key or pa.int64(), nullable=False)])


Turns = Sequence[Sequence[tuple[Proposal, int]]]


def played(tables: TableMachine, schema: pa.Schema, options: TableOptions, turns: Turns) -> list[Any]:
    """What entries at their times give, and the rows after each turn of them, of which some go to files."""
    seen = []
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", schema, ["id"], options))
    tables.apply(build_entries(0, 1, 1, [create], 1))
    for number, turn in enumerate(turns):
        first = tables.applied_index + 1
        parts = [build_entries(0, first + i, 1, [entry], time_us) for i, (entry, time_us) in enumerate(turn)]
        results = tables.apply(pa.concat_batches(parts))
        rows = tables.read(1).scan().read_all()
        rows.validate(full=True)
        values = rows["value"].combine_chunks()
        if pa.types.is_floating(values.type) or pa.types.is_temporal(values.type):
            values = values.view(pa.binary(values.type.byte_width))
        seen.append((results, repr(rows["id"].to_pylist()), repr(values.to_pylist())))
        if number % 5 == 4:
            tables.spill = True
            list(tables.capture().batches())
    return seen


def accepted(schema: pa.Schema, options: TableOptions, turns: Turns) -> int:
    """Demand the same of the applier and the oracle. Returns how many entries were not refused."""
    seen = played(TableMachine(files=TableFiles(MemoryFiles())), schema, options, turns)
    for turn, expected in zip(seen, played(ReferenceMachine(), schema, options, turns), strict=True):
        assert turn == expected
    return sum(result.error_code is None for results, *_ in seen for result in results)


@pytest.mark.slow(sample=3)
@pytest.mark.parametrize(("operator", "type_"), MERGES, ids=str)
def test_each_value_meets_each_other(operator: str, type_: pa.DataType) -> None:
    rng, schema, values = random.Random(1), schema_of(type_), [None, *VALUES[type_]]
    keys = range(len(values))
    turns = []
    for first, value in enumerate(values):
        own = [100 * first + key for key in keys]
        turns.append([(write(schema, [key], [value]), 1) for key in own])
        turns.append([(write(schema, [key], [other]), 1) for key, other in zip(own, values, strict=True)])
    for number in range(12):
        some = [rng.choices(range(-3 - number, -number), k=5) for _ in range(2)]
        turns.append([(write(schema, each, rng.choices(values, k=5)), 1) for each in some])
    assert accepted(schema, TableOptions(merge=(("value", operator),)), turns) > sum(map(len, turns)) / 3


def on_condition(schema: pa.Schema, *conditions: payload.Condition) -> tuple[Proposal, int]:
    written = payload.Operation(EntryKind.WRITE, 1, write(schema, [-1], [None]).payload)
    return Proposal(EntryKind.ADJUSTMENT, 0, payload.encode_conditional(conditions, [written])), 1


def keys_of(schema: pa.Schema, *keys: float) -> pa.Buffer:
    return payload.encode_rows(pa.record_batch([keys], schema=pa.schema([schema.field(1)])))


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize("type_", VALUES, ids=str)
def test_each_value_is_compared_with_each_other(type_: pa.DataType) -> None:
    """An error names the condition, the key and the values, and has the row, be that in memory or in a file."""
    schema, values = schema_of(type_), [None, *VALUES[type_]]
    turns = [[(write(schema, range(len(values)), values), 1)]]
    there = payload.Condition(ConditionKind.EXISTS, 1, keys_of(schema, 0), ())
    for kind in sorted(COMPARING) * 2:
        turns.append([])
        for key, wanted in itertools.product(range(len(values) + 1), values):
            asked = pa.record_batch(
                [[1, key], [values[1], wanted]], schema=pa.schema([schema.field(1), schema.field(0)])
            )
            turns[-1].append(
                on_condition(schema, there, payload.Condition(kind, 1, payload.encode_rows(asked), ("value",)))
            )
    assert accepted(schema, TableOptions(), turns) > len(values)


@pytest.mark.slow(sample=2)
@pytest.mark.parametrize("type_", [*(each for each in NUMBERS if addend_type(each)), *WIDTHS], ids=str)
def test_each_value_is_added_to_each_other(type_: pa.DataType) -> None:
    schema, values = schema_of(type_), [None, *VALUES[type_]]
    addends = [0, 1, -1, 2**63 - 1, -(2**63)] if pa.types.is_integer(type_) else values
    turns = []
    for addend in addends:
        turns.append([(write(schema, range(len(values)), values), 1)])
        for key in range(len(values) + 1):
            row = pa.record_batch([pa.array([key]), pa.array([addend], addend_type(type_))], ["id", "value"])
            addition = payload.Operation(EntryKind.ADD, 1, payload.encode_rows(row), ("value",))
            turns[-1].append((Proposal(EntryKind.ADJUSTMENT, 0, payload.encode_conditional([], [addition])), 1))
    assert accepted(schema, TableOptions(), turns) > 2 * len(addends)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("key", [pa.float32(), pa.float64()], ids=str)
@pytest.mark.parametrize(
    "options", [TableOptions(), TableOptions(keep_before=True), TableOptions(merge=(("value", "sum"),))], ids=str
)
def test_floats_are_the_same_keys(key: pa.DataType, options: TableOptions) -> None:
    """The two zeros are one key, and their signs are the same in rows and in errors. NaN is no key."""
    rng, schema = random.Random(3), schema_of(pa.int64(), key)

    def entry(number: int) -> tuple[Proposal, int]:
        keys = rng.choices([0.0, -0.0, 0.1, -inf, nan], [4, 4, 8, 8, 1], k=rng.choice([1, 1, 2]))
        kind = rng.choice([ConditionKind.ABSENT, ConditionKind.EXISTS])
        written = write(schema, keys, [number] * len(keys)), 1
        deleted = Proposal(EntryKind.DELETE, 1, keys_of(schema, *keys)), 1
        demanded = on_condition(schema, payload.Condition(kind, 1, keys_of(schema, *keys), ()))
        addend = pa.record_batch([keys[:1], [1]], schema=pa.schema([schema.field(1), schema.field(0)]))
        addition = payload.Operation(EntryKind.ADD, 1, payload.encode_rows(addend), ("value",))
        added = Proposal(EntryKind.ADJUSTMENT, 0, payload.encode_conditional([], [addition])), 1
        return rng.choice([written, written, deleted, demanded, added])

    turns = [[entry(4 * turn + number) for number in range(4)] for turn in range(150)]
    assert accepted(schema, options, turns) > 200


@pytest.mark.slow(sample=3)
@pytest.mark.parametrize("type_", VALUES, ids=str)
def test_single_rows_are_read_from_large_blocks(type_: pa.DataType) -> None:
    """Only a part of such a block is read."""
    rng, schema, values = random.Random(4), schema_of(type_), [None, *VALUES[type_]]
    turns = [[(write(schema, range(first, 9000, 5), rng.choices(values, k=1800)), 1)] for first in range(5)]
    turns.append([])
    for key in rng.sample(range(9500), 40):
        asked = pa.record_batch([[key], [rng.choice(values)]], schema=pa.schema([schema.field(1), schema.field(0)]))
        condition = payload.Condition(ConditionKind.EQUALS, 1, payload.encode_rows(asked), ("value",))
        turns[-1] += [on_condition(schema, condition), (write(schema, [key], [None]), 1)]
    assert accepted(schema, TableOptions(merge=(("value", "last"),)), turns) > 45


def test_a_null_that_is_forbidden_in_a_list_is_refused_alone() -> None:
    schema = schema_of(pa.list_(pa.field("item", pa.int8(), nullable=False)))
    turn = [(write(schema, [key], [value]), 1) for key, value in enumerate([[1], [2, None], None, [3]])]
    assert accepted(schema, TableOptions(), [turn]) == 3


def test_rows_in_files_are_unchanged_since_the_same_entries() -> None:
    schema = schema_of(pa.int8())
    first = on_condition(schema, payload.Condition(ConditionKind.ABSENT, 1, keys_of(schema, 0), ()))
    turns = [[first], *([(write(schema, [key], [key]), 1)] for key in range(7))]
    for key, since in itertools.product(range(8), range(12)):
        unchanged = payload.Condition(ConditionKind.UNCHANGED, 1, keys_of(schema, key), (), since)
        turns[-1].append(on_condition(schema, unchanged))
    assert accepted(schema, TableOptions(), turns) > 7 + 8


def test_what_is_no_transaction_fails_no_condition() -> None:
    schema = schema_of(pa.int8())
    failing = payload.Condition(ConditionKind.EXISTS, 1, keys_of(schema, 0), ())
    endless = payload.Condition(ConditionKind.EQUALS, 1, keys_of(schema, 0), ("value",) * (COLUMNS_MAX + 1))
    turn = [on_condition(schema, failing), on_condition(schema, failing, endless), on_condition(schema, failing)]
    assert accepted(schema, TableOptions(), [turn]) == 0


def test_an_addition_sees_an_expired_row_that_its_transaction_wrote() -> None:
    schema = schema_of(pa.int64())
    addend = payload.encode_rows(pa.record_batch({"id": [1], "value": [100]}))
    addition = payload.Operation(EntryKind.ADD, 1, addend, ("value",))
    written = payload.Operation(EntryKind.WRITE, 1, write(schema, [1], [0]).payload)
    entries = [[written], [addition], [written, addition]]
    turn = [(Proposal(EntryKind.ADJUSTMENT, 0, payload.encode_conditional([], each)), 50) for each in entries]
    assert accepted(schema, TableOptions(ttl_column="value", ttl_us=10), [turn]) == 2


def test_floats_of_one_write_are_rounded_once() -> None:
    schema = schema_of(pa.float32())
    turn = [(write(schema, [1, 1, 1, 2, 2, 2], [2.0**24, 1, 1, 3e38, 3e38, -3e38]), 1)]
    assert accepted(schema, TableOptions(merge=(("value", "sum"),)), [turn]) == 1


def test_a_list_ends_at_the_same_length() -> None:
    schema = schema_of(pa.list_(pa.bool_()))
    turn = [(write(schema, [1], [[True] * count]), 1) for count in (LIST_ITEMS_MAX - 1, 2, 1, 1, 0)]
    assert accepted(schema, TableOptions(merge=(("value", "append"),)), [turn]) == 3


def test_a_run_may_leave_more_than_the_write_buffer_holds() -> None:
    schema = schema_of(pa.binary())
    turns = [[(write(schema, [1], [bytes(5 << 20)]), 1)], [(write(schema, [1], [None]), 1)] * 12]
    assert accepted(schema, TableOptions(merge=(("value", "last"),)), turns) == 13


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("stamped", [False, True])
@pytest.mark.parametrize(
    ("type_", "unit_us"),
    [
        (pa.int64(), 1),
        (pa.timestamp("ns"), 1),
        (pa.timestamp("ms", "UTC"), 1000),
        (pa.timestamp("s"), 10**6),
        (pa.date32(), DAY_US),
        (pa.date64(), DAY_US),
    ],
    ids=str,
)
def test_rows_expire_with_the_same_entry(type_: pa.DataType, unit_us: int, stamped: bool) -> None:
    """Also where what is gone lies before 1970, and where times do not fit their column."""
    rng, schema = random.Random(2), schema_of(type_)
    unit = 1000 if type_ == pa.timestamp("ns") else DAY_US // 1000 if type_ == pa.date64() else 1
    keys = [keys_of(schema, key) for key in range(4)]

    def entry(now: int) -> Proposal:
        key = rng.randrange(4)
        written = write(schema, [key], [rng.choice([None, *(unit * (now - back) for back in range(1, 6))])])
        if rng.random() < 0.6:
            return written if rng.random() < 0.7 else Proposal(EntryKind.DELETE, 1, keys[key])
        condition = payload.Condition(rng.choice([ConditionKind.ABSENT, ConditionKind.EXISTS]), 1, keys[key], ())
        operation = payload.Operation(EntryKind.WRITE, 1, written.payload)
        return Proposal(EntryKind.CONDITIONAL, 0, payload.encode_conditional([condition], [operation]))

    times = [max(1, now * unit_us + rng.choice([-1, 0, 1])) for now in range(20) for _ in range(3)]
    turns = [[(entry(time_us // unit_us), time_us) for _ in range(4)] for time_us in times]
    turns = [[each for turn in turns[at : at + 4] for each in turn] for at in range(0, len(turns), 4)]
    turns.append([(entry(0), 2**63 - 1) for _ in range(20)])
    for ttl_us in (3 * unit_us, TTL_US_MAX):
        options = TableOptions(ttl_column="value", ttl_us=ttl_us, ttl_stamped=stamped)
        assert accepted(schema, options, turns) > 100
