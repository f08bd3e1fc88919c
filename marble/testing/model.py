"""What the tables of a group hold after each entry, kept in dicts: what replicas that keep theirs in files are held to.

Rule 1: it shares nothing with the tables but how entries are decoded: no memtable, no file, no merge of runs.
Rule 2: columns that tables were altered to are told apart by its own count.
Rule 3: every state since the first entry can be asked for, since replicas restart from old snapshots and lag behind.

It knows what the simulation's clients do: tables whose key is one int64 column, the merge operator ``sum``, a time to live by
the time of the entry, or by a column of microseconds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from operator import eq, ge, le
from typing import Any, Final

import pyarrow as pa

from marble._core.rows import KeyCodec
from marble.errors import ConditionError, SessionExpiredError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.conditions import ConditionKind
from marble.model.features import LEVEL_OF
from marble.model.leases import LEASES
from marble.model.machine import Result
from marble.model.schema import TableInfo
from marble.testing.ledger import Violation
from marble.testing.operator_model import PREFIX, OperatorTables
from marble.types import EntryKind

Row = tuple[Any, ...]
Values = dict[int, Any]
"""Of a row as it was written, by number of their column."""

_COMPARED: Final = {ConditionKind.AT_LEAST: ge, ConditionKind.AT_MOST: le}

FOUND_MAX: Final = 64
"""States of tables that are kept because another replica will soon be compared with them."""


@dataclass(frozen=True, slots=True)
class _Definition:
    """What a table is from entry ``since`` on. ``numbers`` has one for each column, by the model's own count."""

    info: TableInfo
    since: int
    names: tuple[str, ...]
    numbers: tuple[int, ...]
    defaults: Values

    def number(self, name: str | None) -> int:
        return self.numbers[self.names.index(str(name))]

    def shown(self, row: Values) -> Row:
        """`row` in these columns, whichever it was written in."""
        return tuple(row.get(number, self.defaults.get(number)) for number in self.numbers)

    def altered(self, change: Alteration, info: TableInfo, since: int) -> _Definition:
        """What `change` makes of it."""
        names = dict(change.rename)
        kept = [
            (names.get(name, name), n)
            for name, n in zip(self.names, self.numbers, strict=True)
            if name not in change.drop
        ]
        first = 1000 * since
        new = {name: first + i for i, name in enumerate(change.add.schema.names)}
        defaults = {new[name]: value for name, value in (change.add.to_pylist() or [{}])[0].items()}
        return _Definition(
            info,
            since,
            (*(name for name, _ in kept), *new),
            (*(number for _, number in kept), *new.values()),
            {**self.defaults, **defaults},
        )


@dataclass(slots=True)
class _Table:
    """One table: for each key its versions, as (index, row, or None where it was deleted), by ascending index."""

    definitions: list[_Definition]
    versions: dict[int, list[tuple[int, Values | None]]] = field(default_factory=dict)
    encoded: dict[int, bytes] = field(default_factory=dict)

    @property
    def present(self) -> _Definition:
        return self.definitions[-1]

    def definition(self, index: int) -> _Definition | None:
        """What it was after entry `index`; None before its creation."""
        place = bisect_right(self.definitions, index, key=lambda each: each.since)
        return self.definitions[place - 1] if place else None

    def at(self, key: int, index: int) -> Values | None:
        """The row that was last written, whether it has expired or not."""
        found = self.versions.get(key, [])
        place = bisect_right(found, index, key=lambda version: version[0])
        return found[place - 1][1] if place else None

    def put(self, key: int, index: int, row: Values | None) -> None:
        """Entry `index` writes `row`; None: deletes it."""
        found = self.versions.setdefault(key, [])
        if found and found[-1][0] == index:
            found.pop()
        found.append((index, row))

    def lives(self, row: Values | None, time_us: int) -> bool:
        """Whether there is such a row for whoever reads at `time_us`."""
        options = self.present.info.options
        if row is None or options.ttl_column is None:
            return row is not None
        written = row[self.present.number(options.ttl_column)]
        return written is None or bool(written > time_us - options.ttl_us)


class Model:
    """Of one group."""

    def __init__(self) -> None:
        self.index = 0
        self.expired: dict[int, list[tuple[int, int]]] = {}
        """By log index, the expired rows that merges replaced: the first id of their table, and their key."""
        self._times = [0]
        self._dated_from = 0
        """The entry from which on replicas know when rows were written."""
        self._tables: list[_Table] = []
        self._operator_tables = OperatorTables()
        self._by_id: dict[int, tuple[_Table, _Definition]] = {}
        """By each id that a table has had, and what it was then."""
        self._found: dict[tuple[int, int], list[Row]] = {}
        """The rows of some tables after some entries, which replicas ask for several times."""

    # -- entries -----------------------------------------------------------------------------------------------------

    def apply(
        self, kind: int, table: int, data: pa.Buffer, time_us: int, result: Result, machine: TableMachine
    ) -> None:
        """The entry after `index` was applied for the first time, by `machine`, and gave `result`, which must be right."""
        self.index += 1
        self._times.append(max(self._times[-1], time_us))
        if result.index or result.error_code == SessionExpiredError.code:
            return
        if not self._dated_from and (kind in LEVEL_OF or (kind == EntryKind.CREATE_TABLE and table)):
            self._dated_from = self.index
        if kind == EntryKind.WRITE and table in self._by_id and self._fits(table, data) != (result.error_code is None):
            raise Violation(f"entry {self.index} writes in columns that table {table} had, and gave {result}")
        if self._operator_tables.claim(kind, table, data, result) or result.error_code not in (
            None,
            ConditionError.code,
        ):
            return
        if kind in (EntryKind.CONDITIONAL, EntryKind.ADJUSTMENT):
            self._transact_if(EntryKind(kind), data, result)
            return
        if EntryKind.CREATE_TABLE in (kind, kind == EntryKind.CREATE_KEEPING and table):
            if result.value not in self._by_id:
                info = machine.table(result.value).as_of(result.value)
                names = tuple(info.schema.names)
                self._tables.append(_Table([]))
                self._define(self._tables[-1], _Definition(info, self.index, names, tuple(range(len(names))), {}))
            return
        if kind == EntryKind.ALTER_TABLE:
            altered, before = self._by_id[table]
            info = machine.table(result.value).as_of(result.value)
            self._define(altered, before.altered(payload.decode_alter_table(data), info, self.index))
            return
        operations = [payload.Operation(EntryKind(kind), table, data)]
        if kind == EntryKind.TRANSACTION:
            operations = payload.decode_transaction(data)
        elif kind not in (EntryKind.WRITE, EntryKind.DELETE, EntryKind.DELETE_RANGE):
            return
        self._operate_all(operations, result)

    def _fits(self, id_: int, data: pa.Buffer) -> bool:
        """Whether the sums that this write makes fit their columns. Only those of one byte get near their end."""
        table, definition = self._by_id[id_]
        info = definition.info
        for name in (name for name, _ in info.options.merge if info.schema.field(name).type == pa.int8()):
            sums: dict[int, int] = {}
            for row in payload.decode_rows(data, info).to_pylist():
                key = row[info.key[0]]
                before = table.at(key, self.index)
                there = before[definition.number(name)] if before and table.lives(before, self._times[-1]) else 0
                sums[key] = sums.get(key, there) + row[name]
            if not all(-128 <= total < 128 for total in sums.values()):
                return False
        return True

    def _define(self, table: _Table, definition: _Definition) -> None:
        table.definitions.append(definition)
        self._by_id[definition.info.id] = table, definition

    def _transact_if(self, kind: EntryKind, data: pa.Buffer, result: Result) -> None:
        conditions, operations = payload.decode_conditional(data, kind)
        if any(condition.table == LEASES.id for condition in conditions) and result.error_code is not None:
            return
        holds = all(self._holds(condition) for condition in conditions)
        if holds != (result.error_code is None):
            raise Violation(f"the conditions of entry {self.index} hold: {holds} by the model; it gave {result}")
        if holds:
            self._operate_all(operations, result)

    def _holds(self, condition: payload.Condition) -> bool:
        if condition.table == LEASES.id:
            # `marble.testing.leases` judges these.
            return True
        table, definition = self._by_id[condition.table]
        keys, values = payload.decode_condition(condition, definition.info)
        wanted: list[dict[str, Any]] = [{}] * keys.num_rows if values is None else values.to_pylist()
        for key, equals in zip(keys.column(0).to_pylist(), wanted, strict=True):
            row = table.at(key, self.index)
            if table.lives(row, self._times[-1]) == (condition.kind is ConditionKind.ABSENT):
                return False
            compare = _COMPARED.get(condition.kind, eq)
            if row is not None and not all(
                compare(definition.shown(row)[definition.names.index(name)], equals[name]) for name in equals
            ):
                return False
            if condition.kind is ConditionKind.UNCHANGED and (
                condition.since < self._dated_from or table.versions[key][-1][0] > condition.since
            ):
                return False
        return True

    def _operate_all(self, operations: Iterable[payload.Operation], result: Result) -> None:
        count = sum(self._operate(operation) for operation in operations)
        if count != result.value:
            raise Violation(f"entry {self.index} gave {result.value}, and {count} by the model")

    def _operate(self, operation: payload.Operation) -> int:
        """Do it. How many rows were written, or were there and are deleted."""
        table, definition = self._by_id[operation.table]
        index, time_us = self.index, self._times[-1]
        if operation.kind is EntryKind.WRITE:
            rows = payload.decode_rows(operation.payload, definition.info)
            columns = [_plain(column).to_pylist() for column in rows.columns]
            for values in zip(*columns, strict=True):
                self._write(table, dict(zip(definition.numbers, values, strict=True)))
            return int(rows.num_rows)
        keys: list[int]
        if operation.kind is EntryKind.ADD:
            found, addends = payload.decode_addition(operation, definition.info)
            row = table.at(found.column(0)[0].as_py(), index)
            assert row is not None
            new = {number: row.get(number, definition.defaults.get(number)) for number in definition.numbers}
            for name, addend in addends.to_pylist()[0].items():
                new[definition.number(name)] += addend
            self._write(table, new)
            return 1
        if operation.kind is EntryKind.DELETE:
            keys = payload.decode_keys(operation.payload, definition.info).column(0).to_pylist()
        else:
            keys = _keys_in(table, *payload.decode_range(operation.payload))
        gone = 0
        for key in keys:
            gone += table.lives(table.at(key, index), time_us)
            table.put(key, index, None)
        return gone

    def _write(self, table: _Table, row: Values) -> None:
        present, time_us = table.present, self._times[-1]
        options = present.info.options
        key = row[present.number(present.info.key[0])]
        if options.ttl_stamped and options.ttl_column is not None:
            row[present.number(options.ttl_column)] = time_us
        before = table.at(key, self.index)
        if before is not None and table.lives(before, time_us):
            for column, operator in options.merge:
                if operator != "sum":
                    raise Violation(f"the model knows no operator {operator}")
                row[present.number(column)] += before[present.number(column)]
        elif before is not None and options.merge:
            self.expired.setdefault(self.index, []).append((present.info.origin, key))
        table.put(key, self.index, row)

    # -- states ------------------------------------------------------------------------------------------------------

    def rows(self, table: int, index: int) -> list[Row]:
        """The rows of `table` after entry `index`, by ascending key, in the columns of then."""
        rows = self._found.get((table, index))
        if rows is None:
            if len(self._found) >= FOUND_MAX:
                del self._found[next(iter(self._found))]
            rows = self._found[table, index] = list(self._rows(table, index))
        return rows

    def row(self, table: int, key: int, index: int) -> Row:
        """The one with `key` after entry `index`, in the columns that the table had by then."""
        found = self._by_id[table][0]
        definition, row = found.definition(index), found.at(key, index)
        assert definition is not None
        assert row is not None
        return definition.shown(row)

    def keys_in(self, table: int, lower: bytes, upper: bytes | None) -> list[int]:
        """All keys in this range that the table ever had, in order."""
        return _keys_in(self._by_id[table][0], lower, upper)

    def has(self, table: int, key: int, index: int) -> bool:
        """Whether there was a row with `key` after entry `index`, in a table whose rows stay."""
        return self._by_id[table][0].at(key, index) is not None

    def _rows(self, table: int, index: int) -> Iterator[Row]:
        found, time_us = self._by_id[table][0], self._times[index]
        definition = found.definition(index)
        assert definition is not None
        for key in sorted(found.versions):
            row = found.at(key, index)
            if row is not None and found.lives(row, time_us):
                yield definition.shown(row)

    def origin(self, table: int) -> int:
        """The first id of the table with this one."""
        return self._by_id[table][0].definitions[0].info.id

    def brought(self, table: int, row: Row, index: int) -> Row:
        """`row`, in the columns of the table when it had the id `table`, in those after entry `index`."""
        altered, written = self._by_id[table]
        definition = altered.definition(index)
        assert definition is not None
        return definition.shown(dict(zip(written.numbers, row, strict=True)))

    def new_columns(self, table: int) -> Row:
        """What rows that were there have in columns that came with the id `table`; None in the others."""
        altered, definition = self._by_id[table]
        before = altered.definitions[altered.definitions.index(definition) - 1]
        return tuple(None if n in before.numbers else definition.defaults.get(n) for n in definition.numbers)

    def tables(self, index: int) -> list[int]:
        """The tables that there are after entry `index`, by the ids that they have then."""
        found = [table.definition(index) for table in self._tables]
        return sorted(definition.info.id for definition in found if definition is not None)

    def check(self, machine: TableMachine, who: str, at_index: int | None = None, ahead: int = 0) -> None:
        """Raise Violation if `machine` holds anything else than it must after entry `at_index`, or the last one that it has applied.

        `ahead`: by how much its indexes are since it was restored.

        Raises CorruptionError if it cannot be read.
        """
        index = machine.applied_index - ahead if at_index is None else at_index
        found = sorted(info.id for info in modelled(machine))
        if at_index is None and found != self.tables(index):
            raise Violation(f"{who} has the tables {found} after entry {index}, and {self.tables(index)} by the model")
        for id_ in self.tables(index):
            batch = machine.read(id_, at_index).scan(None, None).read_all()
            if tuple(batch.schema.names) != self._by_id[id_][1].names:
                raise Violation(f"{who}, table {id_} after entry {index} has the columns {batch.schema.names}")
            rows = list(zip(*(_plain(column).to_pylist() for column in batch.columns), strict=True))
            expected = self.rows(id_, index)
            if rows != expected:
                wrong = sorted(set(rows) ^ set(expected), key=repr)[:5]
                raise Violation(
                    f"{who}, table {id_} after entry {index}: {wrong} are on one side only; model: {expected[:5]}…"
                )


def modelled(machine: TableMachine) -> tuple[TableInfo, ...]:
    """The tables of `machine` that a `Model` knows."""
    return tuple(info for info in machine.tables() if info.partitioning is None and not info.name.startswith(PREFIX))


def _plain(column: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    return column.cast(pa.int64()) if pa.types.is_timestamp(column.type) else column


def _keys_in(table: _Table, lower: bytes, upper: bytes | None) -> list[int]:
    return sorted(k for k in table.versions if (e := _encoded(table, k)) >= lower and (upper is None or e < upper))


def _encoded(table: _Table, key: int) -> bytes:
    found = table.encoded.get(key)
    if found is None:
        batch = pa.record_batch([pa.array([key], pa.int64())], schema=table.present.info.key_schema)
        found = table.encoded[key] = KeyCodec(table.present.info.key_schema).encode(batch).to_pylist()[0]
    return found
