"""Tables that are altered again and again, held to a dict: with writers who know former columns, flushes, compactions and restarts between.

Rule 1: the model keeps what was written by a number for each column, and never looks at a table's lineage.

``MARBLE_TEST_LIVES`` plays more lives than the few that every run plays, ``MARBLE_TEST_SEED`` the same ones again.
"""

from __future__ import annotations

import os
import random
from dataclasses import dataclass, replace
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from lsm.harness import TINY, Harness

from marble._core.raft import Proposal, build_entries
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.machine import Result
from marble.model.schema import TableInfo
from marble.types import EntryKind

FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")
LIVES = int(os.environ.get("MARBLE_TEST_LIVES", "4"))
STEPS: Final = 70
RETENTION: Final = 6
KEYS: Final = 40
POLICY: Final = replace(TINY, compaction=replace(TINY.compaction, level1_bytes=6000, file_bytes_max=3000))
SCHEMA: Final = pa.schema(
    [pa.field("id", pa.int64(), nullable=False), pa.field("v", pa.int8()), pa.field("w", pa.string())]
)
WIDER: Final = {
    pa.int8(): pa.int16(),
    pa.int16(): pa.int64(),
    pa.int64(): pa.float64(),
    pa.float32(): pa.float64(),
    pa.decimal128(5, 2): pa.decimal128(20, 4),
    pa.string(): pa.large_string(),
}
BEYOND: Final = 2**53 + 1
"""No float64 is this number."""
ADDED: Final = (pa.int8(), pa.int64(), pa.float32(), pa.decimal128(5, 2), pa.string())


@dataclass
class Columns:
    """What the table is from an entry on: names in order, each with the number of its column; and defaults by number."""

    numbers: dict[str, int]
    defaults: dict[int, Any]

    def shown(self, row: dict[int, Any]) -> dict[str, Any]:
        return {name: row.get(number, self.defaults.get(number)) for name, number in self.numbers.items()}


class Life:
    def __init__(self, seed: int, *, stored: bool) -> None:
        self.chance = random.Random(seed)
        self.stored = stored
        self.harness = Harness(policy=POLICY, block_rows_max=3, retention=RETENTION)
        self.bare = TableMachine(retention=RETENTION)
        self.log: list[Proposal] = []
        self.results: list[Result] = []
        self.rows: dict[int, dict[int, Any]] = {}
        self.states: dict[int, list[dict[str, Any]]] = {}
        self.columns = Columns({name: i for i, name in enumerate(SCHEMA.names)}, {})
        self.next_number = len(SCHEMA)
        self.definitions: list[tuple[TableInfo, Columns]] = []
        self.apply(Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", SCHEMA, ["id"])))
        self.know()

    @property
    def machine(self) -> TableMachine:
        return self.harness.machine if self.stored else self.bare

    def know(self) -> None:
        self.definitions.append((self.machine.table("t"), self.columns))

    def apply(self, proposal: Proposal) -> Result:
        self.log.append(proposal)
        self.replay()
        self.states[len(self.log)] = [self.columns.shown(self.rows[key]) for key in sorted(self.rows)]
        return self.results[-1]

    def replay(self) -> None:
        machine = self.machine
        first = machine.applied_index + 1
        for index in range(first, len(self.log) + 1):
            (result,) = machine.apply(build_entries(1, index, 1, [self.log[index - 1]], index))
            if index <= len(self.results):
                assert result == self.results[index - 1], "an entry gives the same in every life"
            else:
                self.results.append(result)

    # -- steps

    def write(self) -> None:
        info, columns = self.chance.choice(self.definitions[-3:])
        count = self.chance.randrange(1, 12)
        given = [pa.array([self.value(field.type) for _ in range(count)], field.type) for field in info.schema]
        keys = [self.chance.randrange(KEYS) for _ in range(count)]
        given[0] = pa.array(keys, pa.int64())
        batch = pa.RecordBatch.from_arrays(given, schema=info.schema)
        proposal = Proposal(EntryKind.WRITE, info.id, payload.encode_rows(batch))
        now, numbers = self.definitions[-1][0].schema, self.definitions[-1][1].numbers
        floats = {number for name, number in numbers.items() if now.field(name).type == pa.float64()}
        if any(row[name] == BEYOND and columns.numbers[name] in floats for row in batch.to_pylist() for name in row):
            assert self.apply(proposal).error_code == "usage"
            return
        for key, row in zip(keys, batch.to_pylist(), strict=True):
            self.rows[key] = {columns.numbers[name]: value for name, value in row.items()}
        assert self.apply(proposal) == Result(count)

    def value(self, type_: pa.DataType) -> Any:
        if self.chance.random() < 0.2:
            return None
        if type_ == pa.int64() and self.chance.random() < 0.03:
            return BEYOND
        number = self.chance.randrange(-99, 99)
        if pa.types.is_decimal(type_):
            return pa.scalar(number, pa.int64()).cast(pa.decimal128(20, 0)).as_py()
        return f"{number}" * self.chance.randrange(1, 9) if type_ in (pa.string(), pa.large_string()) else number

    def delete(self) -> None:
        info, _ = self.chance.choice(self.definitions)
        keys = {self.chance.randrange(KEYS) for _ in range(5)}
        batch = pa.record_batch([pa.array(sorted(keys), pa.int64())], schema=info.key_schema)
        there = sum(self.rows.pop(key, None) is not None for key in keys)
        assert self.apply(Proposal(EntryKind.DELETE, info.id, payload.encode_rows(batch))) == Result(there)

    def alter(self) -> None:
        info, columns = self.definitions[-1]
        chance, numbers, defaults = self.chance, dict(columns.numbers), dict(columns.defaults)
        others = info.schema.names[1:]
        drop = tuple(chance.sample(others, min(len(others), chance.choice((0, 0, 1)))))
        left = [name for name in others if name not in drop]
        rename: tuple[tuple[str, str], ...] = ()
        if len(left) > 1 and chance.random() < 0.4:
            one, other = chance.sample(left, 2)
            rename = chance.choice((((one, f"r{len(self.log)}"),), ((one, other), (other, one))))
        fields = [info.schema.field(name) for name in left]
        wider = [
            pa.field(field.name, WIDER[field.type]) for field in fields if field.type in WIDER and chance.random() < 0.3
        ]
        for field in [each for each in wider if each.type == pa.float64()]:
            if any(row[field.name] == BEYOND for row in self.states[len(self.log)]):
                alone = payload.encode_alteration_of(info, Alteration(widen=pa.schema([field])))
                refusal = str(self.apply(Proposal(alone[0], info.id, alone[1])).message)
                # Of a default that does not fit the second is said.
                assert "cannot become double" in refusal or "is double now, which does not hold" in refusal
                wider.remove(field)
        add = []
        if chance.random() < 0.7 or not (drop or rename or wider):
            # The name of one that went, if any: nothing of it may be seen again.
            name = drop[0] if drop else f"a{len(self.log)}"
            type_ = chance.choice(ADDED)
            add = [(name, pa.array([self.value(type_)], type_))]
        names = dict(rename)
        self.columns = Columns(
            {names.get(name, name): number for name, number in numbers.items() if name not in drop}, defaults
        )
        for name, default in add:
            self.columns.numbers[name] = self.next_number
            defaults[self.next_number] = default[0].as_py()
            self.next_number += 1
        row = pa.record_batch([default for _, default in add], names=[name for name, _ in add])
        change = Alteration(row if add else Alteration().add, drop, rename, pa.schema(wider))
        kind, body = payload.encode_alteration_of(info, change)
        result = self.apply(Proposal(kind, info.id, body))
        assert result.error_code is None, result
        self.know()

    def stale_alter(self) -> None:
        if len(self.definitions) > 1:
            change = payload.encode_alter_table(Alteration(drop=("v",)))
            assert self.apply(Proposal(EntryKind.ALTER_TABLE, self.definitions[-2][0].id, change)).error_code == "usage"

    def snapshot(self) -> None:
        if self.stored:
            self.harness.snapshot()

    def compact(self) -> None:
        self.harness.compact(self.chance.randrange(1, 5))

    def restart(self) -> None:
        if self.stored:
            self.harness = Harness(self.harness.files, POLICY, block_rows_max=3, retention=RETENTION)
            self.replay()
            assert [each.id for each in self.machine.table("t").definitions] == [
                i.id for i, _ in self.definitions[::-1]
            ]

    # -- what must hold

    def check(self) -> None:
        end = len(self.log)
        oldest = max(1, self.machine._history.oldest_index)
        for index, table in ((end, "t"), (self.chance.randint(oldest, end), self.definitions[-1][0].id)):
            view, rows = self.machine.read(table, index), self.states[index]
            names = list(rows[0]) if rows else view.info.schema.names
            assert view.scan().read_all().to_pylist() == rows
            assert view.scan(dictionaries=names).read_all().to_pylist() == rows
            assert view.scan().schema.names == names
            asked = [self.chance.randrange(KEYS) for _ in range(6)]
            there = {row["id"]: row for row in rows}
            keys = pa.record_batch([pa.array(asked, pa.int64())], schema=view.info.key_schema)
            assert view.get_many(keys).to_pylist() == [there.get(key, dict.fromkeys(names)) for key in asked]
            for key in asked:
                assert view.get_row(tuple(names), (key,)) in (False, there.get(key))
            self.check_filter(view, rows)

    def check_filter(self, view: Any, rows: list[dict[str, Any]]) -> None:
        """What a filter says of columns that files do not have, or have under other names and types, must leave out no block."""
        for field in view.info.schema:
            text = field.type in (pa.string(), pa.large_string())
            bound = pa.scalar("5", field.type) if text else pa.scalar(5, pa.int8()).cast(field.type)
            least = bound.as_py()
            found = view.scan(["id"], pc.field(field.name) > bound).read_all().column(0).to_pylist()
            assert found == [row["id"] for row in rows if row[field.name] is not None and row[field.name] > least]


ACTIONS: Final = ("write",) * 6 + (
    "delete",
    "alter",
    "alter",
    "stale_alter",
    "snapshot",
    "snapshot",
    "compact",
    "compact",
    "restart",
)


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize("number", range(LIVES))
def test_any_alteration_leaves_what_the_model_says(number: int, stored: bool) -> None:
    seed = FRESH_SEED + number
    print(f"repeat with MARBLE_TEST_SEED={FRESH_SEED} MARBLE_TEST_LIVES={LIVES}")
    life = Life(seed, stored=stored)
    for count in range(STEPS):
        getattr(life, life.chance.choice(ACTIONS))()
        if count % 3 == 0:
            life.check()
    life.check()
