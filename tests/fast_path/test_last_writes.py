"""Which entry a read waits for (``marble/_core/raft/last_writes.hpp``): never one before the last that changed what it reads."""

from __future__ import annotations

import datetime
import decimal
import random

import pyarrow as pa
import pytest

from marble._core.raft import FastPathLeader, Proposal, slots_of_change, slots_of_read
from marble._core.rows import KeyCodec, PlainTable
from marble.types import EntryKind

LENT_AT = 10
ENTRY = Proposal(EntryKind.NOOP)
IDS = pa.schema([("id", pa.int64())])


def leader() -> FastPathLeader:
    return FastPathLeader(0, 1, LENT_AT, LENT_AT, 1, 4096)


def write(table: int, ids: list[int] | None) -> list[int]:
    return slots_of_change(PlainTable(table, IDS, [0]), ids and pa.record_batch([ids], IDS))


def read(table: int, ids: list[int] | None) -> list[int]:
    return slots_of_read(table, ids and KeyCodec(IDS).encode(pa.record_batch([ids], IDS)).to_pylist())


def test_a_read_waits_for_its_own_row_and_a_scan_for_its_table() -> None:
    log = leader()
    first, second, last = (log.append(ENTRY, 0, True, write(*what)) for what in [(1, [5]), (1, [6]), (2, None)])
    reads = [(1, [5]), (1, [5, 6]), (1, [7]), (1, None), (2, [5]), (3, None)]
    assert [log.last_write(last, read(*what)) for what in reads] == [first, second, LENT_AT, second, last, LENT_AT]


@pytest.mark.parametrize("seed", range(5))
def test_no_read_passes_an_entry_that_may_have_changed_its_rows(seed: int) -> None:
    chance, log, passed = random.Random(seed), leader(), 0
    changed: dict[int, tuple[int | None, list[int] | None]] = {LENT_AT: (None, None)}

    def some_ids() -> list[int] | None:
        return chance.choice([None, *(chance.sample(range(400), count) for count in (1, 1, 1, 1, 3, 300))])

    for _ in range(1000):
        table, ids = (None, None) if chance.random() < 0.03 else (chance.randint(1, 4), some_ids())
        changed[log.append(ENTRY, 0, True, [] if table is None else write(table, ids))] = table, ids
        index, table, ids = max(LENT_AT, log.last_index - chance.randrange(5)), chance.randint(1, 4), some_ids()
        needed = log.last_write(index, read(table, ids))
        assert LENT_AT <= needed <= index
        for other, written in (changed[each] for each in range(needed + 1, index + 1)):
            assert other is not None
            assert other != table or (ids and written and not {*ids} & {*written})
            passed += 1
    assert passed > 1000


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        (pa.int8(), -3),
        (pa.uint64(), 2**63),
        (pa.bool_(), True),
        (pa.string(), "a\0ä"),
        (pa.large_binary(), b"\xff\0"),
        (pa.binary(2), b"ab"),
        (pa.date32(), datetime.date(1969, 1, 2)),
        (pa.timestamp("ms", "UTC"), datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)),
        (pa.decimal128(9, 2), decimal.Decimal("-1.5")),
    ],
)
def test_a_write_and_a_look_up_mean_the_same_by_a_key(type_: pa.DataType, value: object) -> None:
    """The key's columns lie elsewhere in a row, and in another order."""
    schema = pa.schema([("more", pa.int64()), ("second", pa.int32()), ("first", type_)])
    rows, log = pa.record_batch([[0, 1], [0, 7], [value] * 2], schema).slice(1), leader()
    index = log.append(ENTRY, 0, True, slots_of_change(PlainTable(1, schema, [2, 1]), rows))
    keys = rows.select(["first", "second"])
    codec = KeyCodec(keys.schema)
    for key in {*codec.encode(keys).to_pylist(), codec.encode_values((value, 7))} - {None}:
        assert log.last_write(index, slots_of_read(1, [key])) == index
