"""The conditions of a transaction, evaluated in Python."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from reference.applier.operations import TransactionOverlay
from reference.applier.parts import check_free, ranges_of, renamed

from marble._core.rows import KeyCodec
from marble.errors import ConditionError, UsageError
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange
from marble.model.conditions import BOUNDS, ONLY_LOCKS, ConditionKind, failed, failed_for_range, same_values, text_of
from marble.model.decimals import unscaled
from marble.model.key_ranges import moved
from marble.model.leases import LEASES, Leases
from marble.model.schema import TableInfo

_SAID: Final = {
    ConditionKind.EQUALS: "not",
    ConditionKind.AT_LEAST: "not at least",
    ConditionKind.AT_MOST: "not at most",
}


class Breach(NamedTuple):
    """Why condition ``number`` of a transaction does not hold.

    - ``asked``: one key, and behind it the values that are demanded. ``column``: which of these ``row`` does not have; below 0: none.
    - ``since``, ``written``: from which entry on it was to be unchanged, and which has written it.
    """

    number: int
    kind: int
    asked: pa.RecordBatch
    column: int
    row: pa.RecordBatch | None
    since: int
    written: int

    def error(self, info: TableInfo) -> ConditionError:
        """What its caller is told; `info` is its table."""
        width = len(info.key)
        if self.row is None:
            why = "there is no row"
        elif self.kind == ConditionKind.ABSENT:
            why = "there is a row"
        elif self.kind == ConditionKind.UNCHANGED:
            why = f"it was written at index {self.written}, after {self.since}"
        else:
            name = self.asked.schema.names[width + self.column]
            found, wanted = self.row.column(name)[0], self.asked.column(width + self.column)[0]
            why = f"{name} is {text_of(found)}, {_SAID[ConditionKind(self.kind)]} {text_of(wanted)}"
        return failed(self.number, info, self.asked.select(range(width)), self.row, why)


def check_condition(
    number: int, condition: payload.Condition, seen: TransactionOverlay, index: int, dated_from: int
) -> None:
    """Raise ConditionError unless `condition` of entry `index` holds, or UsageError if it does not fit its table."""
    info = seen.info
    check_free(condition, info)
    if condition.kind is ConditionKind.RANGES_UNCHANGED:
        _check_ranges(number, condition, seen, index, dated_from)
        return
    written = info.as_of(condition.table)
    keys, values = payload.decode_condition(condition, written)
    if values is not None:
        values = renamed(values, written, info)
    if info.span is not None and not all(map(info.span.answers_for, KeyCodec(keys.schema).encode(keys).to_pylist())):
        raise moved(info.name)
    rows = seen.look_up(keys)
    found, absent = rows.column(info.key[0]).is_valid(), condition.kind is ConditionKind.ABSENT

    def breach(at: int, column: int = -1, written: int = 0) -> ConditionError:
        asked = keys
        if values is not None:
            asked = pa.record_batch([*keys.columns, *values.columns], [*keys.schema.names, *values.schema.names])
        row = rows.slice(at, 1) if found[at].as_py() else None
        return Breach(number, condition.kind, asked.slice(at, 1), column, row, condition.since, written).error(info)

    if found.true_count != (0 if absent else keys.num_rows):
        raise breach(int(pc.index(found, absent).as_py()))
    if values is not None and (misfit := _misfit(condition.kind, [rows.select(values.schema.names)], values)):
        raise breach(*misfit)
    if condition.kind is ConditionKind.UNCHANGED and condition.since < dated_from:
        raise failed(number, info, keys.slice(0, 1), rows.slice(0, 1), _undated(condition, dated_from))
    if condition.kind is ConditionKind.UNCHANGED:
        for at, written_at in enumerate(seen.written_at(keys, index)):
            if written_at > condition.since:
                raise breach(at, written=written_at)


def _undated(condition: payload.Condition, dated_from: int) -> str:
    return f"all nodes know since when it is unchanged from index {dated_from} on, not {condition.since}: read it again"


def _check_ranges(
    number: int, condition: payload.Condition, seen: TransactionOverlay, index: int, dated_from: int
) -> None:
    info, rows = seen.info, ranges_of(condition, seen.info)
    if condition.since == ONLY_LOCKS:
        return
    for row in () if info.span is None else rows:
        info.span.check_read(info.name, row["lower"], row["upper"])
    if condition.since < dated_from:
        raise failed_for_range(number, info, _undated(condition, dated_from))
    for row in rows:
        for batch in seen.rows_in(KeyRange(row["lower"], row["upper"])):
            for written_at in seen.written_at(batch.select(list(info.key)), index):
                if written_at > condition.since and written_at not in (rows[0]["known"], index):
                    raise failed_for_range(number, info, f"a row in a scanned range was written at index {written_at}")


def _misfit(kind: ConditionKind, found: Iterable[pa.RecordBatch], wanted: pa.RecordBatch) -> tuple[int, int] | None:
    """The first row, and its first column, in which the pieces that were `found` are not as `wanted`."""
    done = 0
    for piece in found:
        pairs = list(zip(piece.columns, wanted.slice(done, piece.num_rows).columns, strict=True))
        if not all(_fits(kind, *pair) for pair in pairs):
            for at in range(piece.num_rows):
                for column, pair in enumerate(pairs):
                    if not _fits(kind, *(each.slice(at, 1) for each in pair)):
                        return done + at, column
        done += piece.num_rows
    return None


def _fits(kind: ConditionKind, found: pa.Array, wanted: pa.Array) -> bool:
    if kind not in BOUNDS:
        return same_values(found, wanted)
    compare = pc.greater_equal if kind is ConditionKind.AT_LEAST else pc.less_equal
    return bool(compare(unscaled(found), unscaled(wanted)).fill_null(False).true_count == len(found))


def check_lease(number: int, condition: payload.Condition, leases: Leases, time_us: int) -> None:
    """That whoever got a lease still has it: what is demanded is its token."""
    keys, values = payload.decode_condition(condition, LEASES)
    if values is None or values.schema.names != ["token"]:
        raise UsageError("a condition on a lease demands its token")
    for name, token in zip(keys.column(0).to_pylist(), values.column(0).to_pylist(), strict=True):
        held = leases.current(name, time_us)
        if held is None or held.token != token:
            key = pa.record_batch([pa.array([name])], LEASES.key_schema)
            row = None
            if held is not None:
                row = pa.record_batch([pa.array([name]), pa.array([held.token], pa.uint64())], LEASES.schema)
            raise failed(
                number, LEASES, key, row, "it is over" if held is None else f"{held.owner or 'another'} has it"
            )
