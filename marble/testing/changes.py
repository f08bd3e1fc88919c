"""Readers of changes in a simulated cluster, and a witness that knows what each entry did.

Rule 1: the witness shares nothing with what is read but how entries are decoded.
Rule 2: readers only look. They draw their own chance and ask nodes for nothing, so that the rest happens as it would without them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Final

import pyarrow as pa

from marble.errors import CorruptionError, Reason, UnavailableError, UsageError
from marble.lsm import payload
from marble.model.alteration import altered
from marble.model.changes import (
    ALTER,
    DELETE,
    DELETE_RANGE,
    END,
    INDEX,
    KEY,
    OPERATION,
    WRITE,
    ChangesRequest,
    ChangeStep,
)
from marble.model.machine import Result
from marble.model.schema import TableInfo
from marble.node.changes import ChangeCursor
from marble.node.entry_cache import ReadableLog
from marble.testing.context import SimulationContext
from marble.testing.ledger import Violation
from marble.testing.model import Model, modelled
from marble.testing.node import SimulatedNode
from marble.testing.operator_model import OperatorTables
from marble.types import EntryKind

READERS: Final = 2
"""Of each group."""

PAUSE_US: Final = 1_000_000
LONG_PAUSE_US: Final = 15_000_000
"""Up to so long a reader does something else; now and then longer, so that the log is purged meanwhile."""

READ_BYTES_MAX: Final = 2000
"""Of the log at a time: little, so that a reader is often in the middle of it."""

Change = tuple[Any, ...]
"""First id of the table, operation, and then the values of the row that was written, the key that was deleted, both ends of the range, or
what new columns have."""


class ChangesWitness:
    """Of one group: knows what each entry changed, and holds readers to it. Where there is a `model`, it says which rows there are."""

    def __init__(self, model: Model | None) -> None:
        self.index = 0
        self._model = model
        self._time_us = 0
        self._operator_tables = OperatorTables()
        self._tables: dict[int, TableInfo] = {}
        self._changes: list[list[Change]] = [[]]
        """By index of the entry."""

    def apply(self, kind: int, table: int, data: pa.Buffer, time_us: int, result: Result) -> None:
        """The entry after `index` was applied for the first time, and gave `result`."""
        self.index += 1
        self._time_us = max(self._time_us, time_us)
        operations: Iterable[payload.Operation] = []
        if result.index or result.error_code is not None or self._operator_tables.claim(kind, table, data, result):
            pass  # A repeat, refused, or checked elsewhere.
        elif EntryKind.CREATE_TABLE in (kind, kind == EntryKind.CREATE_KEEPING and table):
            # One that is made again stays as it has become.
            self._tables.setdefault(result.value, TableInfo(result.value, *payload.decode_create_table(data)))
        elif kind == EntryKind.ALTER_TABLE and self._model is not None:
            known = self._tables[table]
            self._tables[result.value] = altered(known, payload.decode_alter_table(data), result.value, self.index)
            self._changes.append([(known.origin, ALTER, *self._model.new_columns(result.value))])
            return
        elif kind in payload.TOGETHER:
            operations = payload.operations_done(kind, data)
        elif kind in (EntryKind.WRITE, EntryKind.DELETE, EntryKind.DELETE_RANGE):
            operations = [payload.Operation(EntryKind(kind), table, data)]
        replaced = self._model.expired.get(self.index, []) if self._model else []
        expired = [(origin, DELETE, key) for origin, key in replaced]
        self._changes.append([*expired, *(change for each in operations for change in self._changes_of(each))])

    def _changes_of(self, operation: payload.Operation) -> list[Change]:
        info = self._tables[operation.table]
        if operation.kind is EntryKind.DELETE_RANGE:
            return [(info.origin, DELETE_RANGE, *payload.decode_range(operation.payload))]
        if operation.kind is EntryKind.DELETE:
            return [(info.origin, DELETE, *row) for row in _rows(payload.decode_keys(operation.payload, info))]
        if operation.kind is EntryKind.ADD:
            assert self._model is not None
            key = payload.decode_addition(operation, info)[0].column(0)[0].as_py()
            return [(info.origin, WRITE, *self._model.row(info.id, key, self.index))]
        rows = payload.decode_rows(operation.payload, info)
        if info.options.ttl_stamped:
            at = rows.schema.get_field_index(info.options.ttl_column)
            times = pa.repeat(pa.scalar(self._time_us, pa.timestamp("us")), rows.num_rows)
            rows = rows.set_column(at, rows.schema.field(at), times)
        found = _rows(rows)
        if self._model is not None:
            found = [self._model.brought(info.id, row, self.index) for row in found]
        return [(info.origin, WRITE, *row) for row in found]

    def check(
        self, who: str, tables: Iterable[int], since: int, steps: Sequence[ChangeStep], *, before: bool = False
    ) -> int:
        """`who` has dealt with entry `since`, and is given `steps`: all that happened to `tables` since then, once and in order, or all
        rows that there are in the end. Returns the entry that is dealt with then.

        `before`: with what was there before each change.
        """
        last = steps[-1].index
        assert last is not None
        for id_ in tables:
            table = self._tables[id_].origin
            found = [change for step in steps for change in _changes_in(table, step.batches.get(id_), before)]
            everything = (last, table, DELETE_RANGE, b"", None)
            if found[:1] == [everything]:
                nothing = (None,) if before else ()
                expected = [everything, *((last, table, WRITE, *row, *nothing) for row in self._state(table, last))]
            elif before:
                expected = [each for index in range(since + 1, last + 1) for each in self._with_before(table, index)]
            else:
                did = ((index, *change) for index in range(since + 1, last + 1) for change in self._changes[index])
                expected = [change for change in did if change[1] == table]
            if found != expected:
                raise Violation(
                    f"{who} goes on after entry {since}, is given {found} up to {last}, and should be given {expected}"
                )
        return last

    def _with_before(self, table: int, index: int) -> Iterator[Change]:
        """What entry `index` changed in `table`, which is not merged, each with the row that was there before, or None."""
        model, now = self._model, dict[Any, tuple[Any, ...] | None]()
        assert model is not None

        def replaced(key: Any, row: tuple[Any, ...] | None) -> tuple[Any, ...] | None:
            there = now.get(key)
            if key not in now and model.has(table, key, index - 1):
                there = model.row(table, key, index - 1)
            now[key] = row
            return there

        for origin, operation, *values in self._changes[index]:
            if origin != table:
                continue
            if operation == WRITE:
                yield index, table, WRITE, *values, replaced(values[0], tuple(values))
            elif operation == DELETE:
                yield index, table, DELETE, values[0], replaced(values[0], None)
            elif operation == DELETE_RANGE:
                for key in model.keys_in(table, *values):
                    there = replaced(key, None)
                    if there is not None:
                        yield index, table, DELETE, key, there
            else:
                yield index, table, operation, *values, None

    def _state(self, table: int, index: int) -> Iterable[tuple[Any, ...]]:
        """The rows after entry `index`, by key."""
        if self._model is not None:
            return self._model.rows(table, index)
        rows: dict[Any, tuple[Any, ...]] = {}
        for _, operation, *values in (each for did in self._changes[: index + 1] for each in did if each[0] == table):
            if operation == WRITE:
                rows[values[0]] = tuple(values)
            else:
                rows.pop(values[0], None)
        return [rows[key] for key in sorted(rows)]


def _rows(batch: pa.RecordBatch) -> list[tuple[Any, ...]]:
    columns = (column.cast(pa.int64()) if pa.types.is_timestamp(column.type) else column for column in batch.columns)
    return list(zip(*(column.to_pylist() for column in columns), strict=True))


def _changes_in(table: int, batch: pa.RecordBatch | None, before: bool) -> list[Change]:
    """The rows of `batch` as index and `Change`, with what was there `before` behind it."""
    found: list[Change] = []
    if batch is None:
        return found
    heads = zip(*(batch[name].to_pylist() for name in (INDEX, OPERATION, KEY, END)), strict=True)
    for (index, operation, key, end), row in zip(heads, _rows(batch), strict=True):
        columns = row[: -5 if before else -4]
        values = {WRITE: columns, ALTER: columns, DELETE: row[:1], DELETE_RANGE: (key, end)}[operation]
        if before and operation != DELETE_RANGE:
            values = *values, row[-5] and tuple(row[-5].values())
        found.append((index, table, operation, *values))
    return found


class SmallReads:
    """A `ReadableLog` that returns at most `READ_BYTES_MAX` at a time."""

    def __init__(self, log: ReadableLog) -> None:
        self._log = log

    def first_index(self, group: int) -> int:
        return self._log.first_index(group)

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch:
        return self._log.read(group, first, end, min(bytes_max, READ_BYTES_MAX))


class ChangeReader:
    """Follows the tables of a group as a worker does: keeps now and then how far it is, goes on from there when it has crashed, and takes
    whatever node it finds.
    """

    def __init__(
        self,
        context: SimulationContext,
        nodes: Mapping[int, SimulatedNode],
        group: int,
        witness: ChangesWitness,
        name: str,
    ) -> None:
        self._context = context
        self._nodes = nodes
        self._group = group
        self._witness = witness
        self._name = name
        self._random = Random(name)
        self._index = 0
        self._kept = 0
        self._stream: ChangeCursor | None = None
        self._tables: tuple[TableInfo, ...] = ()
        self._before = False
        self._from = (0, 0)
        """Which node gives the stream, and which life of it."""
        self._later()

    def _later(self) -> None:
        longest = LONG_PAUSE_US if self._random.random() < 0.05 else PAUSE_US
        self._context.loop.after(1 + int(self._random.random() * longest), self._look)

    def _look(self) -> None:
        self._later()
        if self._random.random() < 0.1:
            self._context.injected["readers that began again"] += 1
            self._index, self._stream = self._kept, None
        node = self._nodes[self._from[0] or self._random.choice(list(self._nodes))]
        if self._stream is None or self._from != (node.id, node.life) or not node.alive:
            node = self._nodes[self._random.choice(list(self._nodes))]
            self._from, self._stream = (node.id, node.life), None
        if not node.alive:
            return
        try:
            with node.files.undisturbed():
                self._read(node)
        except CorruptionError as error:
            if not node.excuses(error):
                raise
            self._stream = None
        except UnavailableError:
            if not node.replicas[self._group].pending.halted:
                raise
            self._stream = None  # The node is no member, and sends its subscribers elsewhere.

    def _read(self, node: SimulatedNode) -> None:
        """Take what there is now, or a part of it."""
        machine = node.replicas[self._group].machine
        if self._stream is None:
            self._tables = modelled(machine)
            keeping = tuple(info for info in self._tables if info.options.keep_before)
            self._before = bool(keeping) and self._random.random() < 0.7
            if self._before:
                self._tables = keeping
            if not self._tables or machine.applied_index < self._index:
                return  # A real one waits here until it has applied as much as any other had.
            self._stream = self._follow(node)
        who = f"{self._name} at node {node.id}"
        for _ in range(self._random.randrange(1, 6)):
            try:
                steps = [next(self._stream)]
            except UsageError as error:
                self._count_late(error)
                self._stream = None
                return
            while steps[-1].index is None:
                steps.append(next(self._stream))
            tables = [info.id for info in self._tables]
            self._index = self._witness.check(who, tables, self._index, steps, before=self._before)
            self._context.injected["changes with what was there before"] += self._before and bool(steps[-1].batches)
            if self._random.random() < 0.1:
                self._kept = self._index

    def _follow(self, node: SimulatedNode) -> ChangeCursor:
        """Go on after `_index`; where that is not kept any more, with the state of the tables."""
        machine, source = node.replicas[self._group].machine, SmallReads(node.log)
        request = ChangesRequest(self._tables, self._index, snapshot=self._random.random() < 0.5, before=self._before)
        try:
            return ChangeCursor(source, self._group, machine, request)
        except UsageError as error:
            self._count_late(error)
            return ChangeCursor(source, self._group, machine, replace(request, snapshot=True))

    def _count_late(self, error: UsageError) -> None:
        """Raise `error` again if it says anything but that the changes are not kept any more."""
        if error.reason is not Reason.CHANGES_PURGED:
            raise error
        self._context.injected["changes asked for too late"] += 1
