"""Payloads that kernels write, read and join by themselves, against what Arrow makes of the same."""

from __future__ import annotations

import os
import struct
from collections import Counter
from random import Random

import pyarrow as pa
import pytest
from nested_columns import some_column, some_field
from reference.entry_batch import aligned_payload

from marble._core.raft import Proposal, build_entries, decode_payload, encode_payload
from marble._core.rows import fault_of
from marble.errors import ProtocolError, UsageError
from marble.lsm.machine import TableMachine
from marble.lsm.payload import encode_create_table
from marble.types import EntryKind

SEED = int(os.environ.get("MARBLE_TEST_SEED", "1"))
TEXTS = ["", "a", "größer als acht"]
VALUES: dict[pa.DataType, list[object]] = {
    **{
        type_: [0, 1, 100]
        for type_ in (pa.int8(), pa.uint16(), pa.int64(), pa.float32(), pa.date32(), pa.timestamp("ns", "UTC"))
    },
    **{type_: [0, -7] for type_ in (pa.decimal128(30, 2), pa.decimal256(50, 2), pa.duration("s"))},
    **{type_: [*TEXTS] for type_ in (pa.string(), pa.binary(), pa.large_string())},
    pa.bool_(): [False, True],
    pa.binary(3): [b"abc", b"\0\0\1"],
    pa.binary(0): [b""],
    pa.month_day_nano_interval(): [(1, 2, 3)],
    pa.null(): [None],
}
UNUSED_AT = 12
"""A byte of the metadata that Arrow does not look at. Kernels leave a message to Arrow that has no zero there."""
POINTERS = slice(16, 40), slice(48, 72)
"""Damaged, these may lead to that byte."""


@pytest.fixture
def rng() -> Random:
    print(f"MARBLE_TEST_SEED={SEED}")
    return Random(SEED)


def some_types(rng: Random) -> list[pa.DataType]:
    return rng.choices([*VALUES], k=rng.randint(1, 5))


def flat_batch(rng: Random, types: list[pa.DataType], rows: int) -> pa.RecordBatch:
    columns = [pa.array(rng.choices(VALUES[type_] + [None] * rng.randrange(2), k=rows), type_) for type_ in types]
    return pa.record_batch(columns, names=[f"c{at}" for at in range(len(types))])


def some_slice(rng: Random, types: list[pa.DataType]) -> pa.RecordBatch:
    return flat_batch(rng, types, 40).slice(rng.choice([0, 0, 1, 8, 16]), rng.randint(1, 20))


def test_a_payload_has_the_bytes_of_arrows_writer(rng: Random) -> None:
    for _ in range(3000):
        batch = flat_batch(rng, some_types(rng), rng.choice([0, 1, 1, 2, 8, 9, 70]))
        assert bytes(encode_payload(batch)) == aligned_payload(batch), batch


def test_arrow_reads_the_payload_of_a_slice(rng: Random) -> None:
    for _ in range(3000):
        batch = some_slice(rng, some_types(rng))
        payload = encode_payload(batch)
        assert payload.size <= len(aligned_payload(batch))
        for found in (pa.ipc.read_record_batch(payload, batch.schema), decode_payload(payload, batch.schema)):
            found.validate(full=True)
            assert found.equals(batch)


def outcome(payload: bytearray, schema: pa.Schema) -> tuple[str, object]:
    try:
        batch = decode_payload(pa.py_buffer(bytes(payload)), schema)
    except ProtocolError as error:
        return "refused", str(error)
    fault = fault_of(batch)
    try:
        return ("faulty", fault) if fault else ("read", bytes(batch.serialize()))
    except pa.ArrowCapacityError:  # Values without any width, which no table has, can be any number.
        return "read", batch.num_rows


def damage(rng: Random, payload: bytearray) -> None:
    if rng.random() < 0.3:
        payload[rng.randrange(UNUSED_AT + 4, len(payload))] ^= 1 << rng.randrange(8)
        return
    at = rng.randrange(UNUSED_AT + 4, len(payload), 8)
    (was,) = struct.unpack_from("<Q", payload, at)
    struct.pack_into("<Q", payload, at, rng.choice([0, -1, 2**63 - 1, 2**63, 2**32, was - 1, was + 1, was + 8]) % 2**64)


def test_a_damaged_payload_fares_as_with_arrows_reader(rng: Random) -> None:
    """Replicas of an older marble have that reader alone, and must come to the same rows."""
    seen: Counter[str] = Counter()
    for _ in range(600):
        rows = rng.randint(1, 9)
        batch = flat_batch(rng, some_types(rng)[:2], rows)
        if rng.random() < 0.5:
            batch = batch.append_column("nested", some_column(rng, some_field(rng, "", 2).type, rows, 0.3))
        good = bytes(encode_payload(batch))
        for _ in range(50):
            payload = bytearray(good)
            for _ in range(rng.choice([0, 1, 1, 1, 2, 3])):
                damage(rng, payload)
            direct = outcome(payload, batch.schema)
            if any(payload[part] != good[part] for part in POINTERS):
                continue
            payload[UNUSED_AT] = 1
            assert direct == outcome(payload, batch.schema), (batch.schema, payload.hex())
            seen[direct[0]] += 1
    assert min(seen[each] for each in ("refused", "faulty", "read")) > 50


def test_writes_are_joined_as_by_arrow(rng: Random) -> None:
    for _ in range(1000):
        types = some_types(rng)
        parts = [some_slice(rng, types) for _ in range(rng.randint(1, 4))]
        parts = [
            part.add_column(0, "id", pa.array(range(at << 20, (at << 20) + part.num_rows)))
            for at, part in enumerate(parts)
        ]
        try:
            create = Proposal(EntryKind.CREATE_TABLE, 0, encode_create_table("t", parts[0].schema, ["id"]))
        except UsageError:
            continue  # No table has such a column.
        machine, writes = TableMachine(), [Proposal(EntryKind.WRITE, 1, encode_payload(part)) for part in parts]
        machine.apply(build_entries(0, 1, 1, [create, *writes]))
        joined = machine.read(1).scan().read_all()
        joined.validate(full=True)
        assert joined.equals(pa.Table.from_batches(parts))
