"""What the tables of `marble.testing.operator_state` store after each entry, kept in dicts. It shares only the decoding of entries."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import pyarrow as pa

from marble._core.rows import KeyCodec
from marble.lsm import payload
from marble.model.machine import Result
from marble.model.queues import PURGED, consumers_name, position_in
from marble.model.schema import TableInfo
from marble.testing.invariants import hold
from marble.types import EntryKind

PREFIX: Final = "operators."
"""Of the names of these tables. The other checkers skip them."""

QUEUE: Final = PREFIX + "queue"

type Row = dict[str, Any]
type Rows = dict[tuple[Any, ...], Row]


class State(NamedTuple):
    """``rows`` include the expired ones that no entry has deleted yet."""

    rows: Rows
    watermark_us: int = -(2**63)


def key_of(info: TableInfo, row: Row) -> tuple[Any, ...]:
    return tuple(row[name] for name in info.key)


def operations_of(kind: int, table: int, data: pa.Buffer) -> list[payload.Operation]:
    if kind in (*payload.OPERATION_KINDS, EntryKind.EXPIRE):
        return [payload.Operation(EntryKind(kind), table, data)]
    return payload.operations_done(kind, data) if kind in payload.TOGETHER else []


class OperatorTables:
    """Tells the entries that create or change these tables from all others."""

    def __init__(self) -> None:
        self.by_id: dict[int, TableInfo] = {}

    def claim(self, kind: int, table: int, data: pa.Buffer, result: Result) -> bool:
        """Whether the entry is one of theirs. Each entry must come here, in order."""
        if EntryKind.CREATE_TABLE in (kind, kind == EntryKind.CREATE_KEEPING and table) and result.error_code is None:
            info = TableInfo(result.value, *payload.decode_create_table(data))
            if info.name.startswith(PREFIX):
                self.by_id[info.id] = info
            return info.id in self.by_id
        return bool(self.by_id) and any(each.table in self.by_id for each in operations_of(kind, table, data))


class OperatorModel:
    """An `EntryWitness` of group 0."""

    def __init__(self) -> None:
        self.index = 0
        self._tables = OperatorTables()
        self._states: list[dict[str, State]] = [{}]
        self._times = [0]

    def stored(self, table: TableInfo, index: int) -> Rows:
        return self._states[index].get(table.name, State({})).rows

    def visible(self, table: TableInfo, index: int, time_us: int | None = None) -> Rows:
        """`time_us`: the wall clock, if not that of the log."""
        state = self._states[index].get(table.name, State({}))
        time_us = self._times[index] if time_us is None else time_us
        return {key: row for key, row in state.rows.items() if _lives(table, state, row, time_us)}

    def apply(self, kind: int, table: int, data: pa.Buffer, time_us: int, result: Result) -> None:
        self.index += 1
        self._times.append(max(self._times[-1], time_us))
        self._states.append(states := {**self._states[-1]})
        if not self._tables.claim(kind, table, data, result) or result.error_code or result.index:
            return
        written: set[object] = set()
        for operation in operations_of(kind, table, data):
            info = self._tables.by_id[operation.table]
            state = states.get(info.name, State({}))
            states[info.name] = self._execute(operation, info, state._replace(rows={**state.rows}), written)

    def _execute(self, operation: payload.Operation, info: TableInfo, state: State, written: set[object]) -> State:
        rows, time_us = state.rows, self._times[-1]
        match operation.kind:
            case EntryKind.WATERMARK:
                return State(rows, max(state.watermark_us, payload.decode_watermark(operation.payload, info)))
            case EntryKind.DELETE_RANGE:
                self._purge(info, rows, payload.decode_range(operation.payload)[1] or b"")
            case EntryKind.DELETE | EntryKind.EXPIRE:
                for key in (key_of(info, row) for row in payload.decode_keys(operation.payload, info).to_pylist()):
                    if key in rows and (
                        operation.kind is EntryKind.DELETE or not _lives(info, state, rows[key], time_us)
                    ):
                        del rows[key]
            case EntryKind.UPDATE:
                keys, values = (each.to_pylist() for each in payload.decode_update(operation, info))
                for key, row in zip(keys, values, strict=True):
                    self._put(info, state, key | row, written)
            case _:
                for row in payload.decode_rows(operation.payload, info).to_pylist():
                    self._put(info, state, row, written)
        return state

    def _put(self, info: TableInfo, state: State, row: Row, written: set[object]) -> None:
        if info.options.append_only:
            row |= {"_index": self.index, "_row": sum(index == self.index for index, _ in state.rows)}
        key, before = key_of(info, row), dict[str, Any].fromkeys(info.schema.names)
        if key in state.rows and ((info.id, key) in written or _lives(info, state, state.rows[key], self._times[-1])):
            before = state.rows[key]
        written.add((info.id, key))
        state.rows[key] = before | row | {name: (before[name] or 0) + row[name] for name, _ in info.options.merge}

    def _purge(self, info: TableInfo, rows: Rows, upper: bytes) -> None:
        [end] = KeyCodec(info.key_schema).decode([upper]).to_pylist()
        gone = [key for key in rows if key < key_of(info, end)]
        for row in self._states[-1].get(consumers_name(info.name), State({})).rows.values():
            is_passed = row["consumer"] != PURGED and any(key >= position_in(row) for key in gone)
            hold(not is_passed, f"entry {self.index} purges rows that consumer {row['consumer']} has not read")
        for key in gone:
            del rows[key]


def _lives(info: TableInfo, state: State, row: Row, time_us: int) -> bool:
    options = info.options
    if options.ttl_column is None or row[options.ttl_column] is None:
        return True
    return bool(row[options.ttl_column] > (state.watermark_us if options.ttl_watermark else time_us) - options.ttl_us)
