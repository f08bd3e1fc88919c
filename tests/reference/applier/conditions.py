"""The conditions of a transaction, evaluated in Python."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from reference.applier.parts import check_free, renamed

from marble.errors import ConditionError, UsageError
from marble.lsm import payload
from marble.lsm.tree import Tree
from marble.lsm.view import reader_of
from marble.model.conditions import BOUNDS, ConditionKind, failed, same_values, text_of
from marble.model.decimals import unscaled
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


def check_conditions(
    conditions: Sequence[payload.Condition],
    table: Callable[[int], Tree],
    leases: Leases,
    time_us: int,
    dated_from: int = 0,
) -> None:
    """Raise the ConditionError of the first condition that does not hold, or UsageError for one that does not fit its table."""
    for number, condition in enumerate(conditions):
        if condition.table == LEASES.id:
            _check_lease(number, condition, leases, time_us)
            continue
        _check(number, condition, table(condition.table), time_us, dated_from)


def _check(number: int, condition: payload.Condition, tree: Tree, time_us: int, dated_from: int) -> None:
    info = tree.info
    check_free(condition, info)
    written = info.as_of(condition.table)
    keys, values = payload.decode_condition(condition, written)
    if values is not None:
        values = renamed(values, written, info)
    view = tree.view(0, time_us)
    found, absent = view.has(keys), condition.kind is ConditionKind.ABSENT

    def breach(at: int, column: int = -1, written: int = 0) -> ConditionError:
        asked = keys
        if values is not None:
            asked = pa.record_batch([*keys.columns, *values.columns], [*keys.schema.names, *values.schema.names])
        row = view.get_many(keys.slice(at, 1)) if found[at].as_py() else None
        return Breach(number, condition.kind, asked.slice(at, 1), column, row, condition.since, written).error(info)

    if found.true_count != (0 if absent else keys.num_rows):
        raise breach(int(pc.index(found, absent).as_py()))
    if values is not None and (
        misfit := _misfit(condition.kind, [view.get_many(keys).select(values.schema.names)], values)
    ):
        raise breach(*misfit)
    if condition.kind is ConditionKind.UNCHANGED and condition.since < dated_from:
        why = f"all nodes know since when it is unchanged from index {dated_from} on, not {condition.since}: read it again"
        raise failed(number, info, keys.slice(0, 1), view.get_many(keys.slice(0, 1)), why)
    if condition.kind is ConditionKind.UNCHANGED:
        written_at = reader_of(view.snapshot).find_indexes(keys).to_numpy()
        if len(later := (written_at > condition.since).nonzero()[0]):
            raise breach(int(later[0]), written=int(written_at[later[0]]))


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


def _check_lease(number: int, condition: payload.Condition, leases: Leases, time_us: int) -> None:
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
