"""Entries that clients can bring about, as sound Arrow data with odd values, which no change of single bytes makes.

One that a replica cannot apply stops all of them, at each start again.
"""

from __future__ import annotations

import contextlib
import os
from random import Random
from typing import Any

import pyarrow as pa

from marble._core.raft import Proposal, build_entries
from marble.errors import MovedError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.conditions import BOUNDS, ConditionKind
from marble.model.key_ranges import KeySpan
from marble.model.leases import LEASES
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.types import EntryKind

SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")
HISTORIES = 2 * int(os.environ.get("MARBLE_TEST_STEPS", "25"))

SCHEMA = pa.schema([("k", pa.int64()), ("n", pa.int64()), ("s", pa.string())])
NAMES = ["k", "n", "s", "x", "token", "name", ""]
TYPES = [pa.int8(), pa.int64(), pa.float64(), pa.string(), pa.large_string(), pa.list_(pa.int64())]
OPTIONS = [
    TableOptions(),
    TableOptions(merge=(("n", "sum"),)),
    TableOptions(merge=(("n", "count"), ("s", "max")), keep_before=True),
    TableOptions(keep_before=True),
    TableOptions(ttl_column="n", ttl_us=1_000_000, ttl_stamped=True, merge=(("s", "min"),)),
    TableOptions(ttl_column="n", ttl_us=1_000_000),
    TableOptions(ttl_column="n", ttl_us=1, ttl_watermark=True, keep_before=True),
    TableOptions(nullable_key=("k",)),
]
OPERATIONS = [*payload.OPERATION_KINDS, EntryKind.WRITE, *payload.COLUMN_KINDS, EntryKind.WATERMARK]


class OddClient:
    """Most of its entries are valid, so that the odd ones meet rows, leases and prepared transactions."""

    def __init__(self, machine: TableMachine, random: Random) -> None:
        self.machine, self.random = machine, random
        self._admin_share = random.choice([0.05, 0.4])

    def errs(self) -> bool:
        return self.random.random() < 0.06

    def value(self, type_: pa.DataType) -> Any:
        choice = self.random.choice
        if self.errs() and self.random.random() < 0.3:
            return None
        if pa.types.is_list(type_):
            return [self.value(type_.value_type) for _ in range(choice([0, 1, 1, 2, 2, 3]))]
        if pa.types.is_integer(type_):
            signed = pa.types.is_signed_integer(type_)
            end = 1 << type_.bit_width - signed
            return choice([0, end - 1, end // 2, -end * signed] if self.errs() else [1, 2, 3])
        if pa.types.is_binary(type_):
            return choice([b"", b"\x80", b"\x80" + bytes(6) + b"\x02", b"\xff" * 9])
        return choice({pa.bool_(): [False, True], pa.float64(): [1.0, float("nan")]}.get(type_, NAMES))

    def batch(self, fields: Any, count: int = 1, **given: Any) -> pa.RecordBatch:
        columns = [
            [given[f.name] if f.name in given and not self.errs() else self.value(f.type) for _ in range(count)]
            for f in fields
        ]
        return pa.record_batch(columns, schema=pa.schema(fields))

    def rows(self, fields: Any, **given: Any) -> pa.Buffer:
        return payload.encode_rows(self.batch(fields, self.random.choice([0, 2, 3]) if self.errs() else 1, **given))

    def table(self) -> TableInfo:
        table = LEASES if self.errs() else self.random.choice(self.machine.tables() or [LEASES])
        return self.random.choice([*table.definitions])

    def part(self, kind: int) -> dict[str, Any]:
        table, names = self.table(), []
        if self.errs():
            names = self.random.choices(NAMES, k=self.random.randrange(3))
        elif kind in (ConditionKind.EQUALS, *BOUNDS, *payload.COLUMN_KINDS):
            names = [self.random.choice(table.schema.names[1:] or NAMES)]
        keyed = [*table.key_schema, *(table.schema.field(name) for name in names if name in table.schema.names)]
        fixed = {EntryKind.DELETE_RANGE: payload.RANGE_SCHEMA, EntryKind.WATERMARK: payload.WATERMARK_SCHEMA}
        fields = table.schema if kind is EntryKind.WRITE else fixed.get(kind, keyed)
        since = self.value(pa.uint64())
        return {"kind": kind, "table": table.id, "payload": bytes(self.rows(fields)), "columns": names, "since": since}

    def transaction(self, kind: EntryKind) -> pa.Buffer:
        random, plain = self.random, kind is EntryKind.TRANSACTION
        kinds = random.choices([*ConditionKind], k=0 if plain else random.choice([0, 0, 1, 1, 2]))
        parts = [self.part(each) for each in kinds + random.choices(OPERATIONS, k=random.randrange(3))]
        if kind is EntryKind.JOINT:
            step = bytes(self.rows(payload.STEP_SCHEMA, kind=random.randint(1, 4)))
            parts.insert(0, {"kind": EntryKind.STEP, "table": 0, "payload": step, "columns": [], "since": 0})
        if self.errs():
            random.shuffle(parts)
        schema = payload.TRANSACTION_SCHEMA if plain else payload.CONDITIONAL_SCHEMA
        return payload.encode_rows(pa.RecordBatch.from_pylist(parts, schema))

    def alteration(self) -> Alteration:
        def names() -> list[str]:
            return self.random.choices(NAMES, k=self.random.choice([0, 0, 0, 0, 1, 1, 2]))

        def fields() -> list[pa.Field]:
            return [pa.field(name, self.random.choice(TYPES), not self.errs()) for name in names()]

        renamed = tuple((name, self.random.choice(NAMES)) for name in names())
        return Alteration(self.batch(fields()), tuple(names()), renamed, pa.schema(fields()))

    def of_an_admin(self) -> tuple[EntryKind, int, pa.Buffer]:
        table, number = self.table(), self.machine.catalog.next_id + self.random.randint(-1, 1)
        if self.errs():
            return EntryKind.DROP_TABLE, 0, self.rows(payload.DROP_TABLE_SCHEMA, name=table.name)
        wider = self.random.choice([("n", pa.float64()), ("s", pa.large_string())])
        change = Alteration(widen=pa.schema([wider])) if self.random.random() < 0.3 else self.alteration()
        kind, body = self.random.choice(
            [
                *[payload.encode_alteration_of(table, change)] * 4,
                (EntryKind.ALTER_JOINTLY, payload.encode_alter_partitioned(change, number)),
                (EntryKind.INDEX_TABLE, self.rows(payload.INDEX_SCHEMA)),
                (EntryKind.SET_SPAN, payload.encode_span(self.random.choice([KeySpan(0, closed=True), KeySpan(1)]))),
                (EntryKind.FILL_SPAN, self.rows(table.schema)),
                (EntryKind.EXPIRE, self.rows(table.key_schema)),
            ]
        )
        return kind, table.id, body

    def proposal(self) -> Proposal:
        chance, held = self.random.random(), [*self.machine.joint.held.values()]
        if self.random.random() < self._admin_share:
            return Proposal(*self.of_an_admin())
        if chance < 0.1:
            return Proposal(EntryKind.LEASE, 0, self.rows(payload.LEASE_SCHEMA, ttl_us=10_000_000))
        if chance < 0.2 and held:
            return Proposal(EntryKind.JOINT, 0, payload.encode_end(self.random.choice(held).part, 1))
        kind = self.random.choice([*payload.TOGETHER, EntryKind.JOINT])
        return Proposal(kind, 0, self.transaction(kind))


def play(seed: int) -> int:
    """How many entries of a history took effect."""
    machine, random, done = TableMachine(), Random(seed), 0
    client = OddClient(machine, random)
    creations = [payload.encode_create_table(f"t{n}", SCHEMA, ["k"], random.choice(OPTIONS)) for n in range(2)]
    proposals = [Proposal(*payload.creation_of(body), body) for body in creations]
    for step in range(1, 61):
        results = machine.apply(build_entries(0, machine.applied_index + 1, 1, proposals, time_us=step * 50_000))
        done += sum(result.error_code is None for result in results)
        if step % 15 == 0:
            state, client.machine = machine.capture(), TableMachine()
            machine = client.machine
            machine.restore(state.applied_index, state.batches())
            for info in machine.tables():
                with contextlib.suppress(MovedError):  # It is being restored.
                    machine.read(info.id).scan().read_all().validate(full=True)
        proposals = [client.proposal() for _ in range(random.randint(1, 3))]
    return done


def test_each_is_applied_or_refused_and_leaves_a_state_that_can_be_stored() -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    assert sum(map(play, range(SEED, SEED + HISTORIES))) > 10 * HISTORIES
