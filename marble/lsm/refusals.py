"""Turns the applier's refusals into errors.

The applier has decided that the entry has no effect; this module only finds the words. They are part of the replicated state, since
sessions keep them. So they depend on nothing but the refusal and the table's definition.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.types as pt

from marble._core.apply import Refusal
from marble.errors import LimitError, MarbleError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.held_keys import held
from marble.model.conditions import ConditionKind, failed, failed_for_range, text_of
from marble.model.decimals import decimal_of
from marble.model.joint_changes import StepKind
from marble.model.key_ranges import moved
from marble.model.leases import LEASES, HeldLease
from marble.model.schema import TableInfo, empty_row
from marble.types import EntryKind


class Part(NamedTuple):
    """The condition or operation that was refused. If the entry is refused as a whole, ``kind`` and ``payload`` are the entry's."""

    kind: int
    table: int
    payload: pa.Buffer
    columns: tuple[str, ...]
    since: int

    @property
    def is_condition(self) -> bool:
        """Whether it is no operation."""
        return self.kind in ConditionKind


_USAGE: Final = {
    "no_row": "{table}: there is no row to which something could be added",
    "no_lease_token": "a condition on a lease demands its token",
    "column_dropped": "{table}: column {text!r} has been dropped: look the table up again",
    "cast_failed": "a column of {lines[0]} is {lines[1]} now, which does not hold every value: {lines[2]}",
    "default_too_large": "the default of a column takes more than 2 GiB in {number:,} rows: write fewer at a time",
    "rows_too_large": "{table}: the rows of these keys have more than 2 GiB in one column: take fewer keys at a time",
    "merge_too_large": "{table}: too much for one column in the rows to merge: write fewer at a time",
    "required": "{table}: column {column!r} must not be null: an update that makes a new row must give it a value",
    "sum_overflow": "{table}, column {column!r}: a sum is too large for {stored_as}",
    "list_too_long": "{table}, column {column!r}: a list that is appended to has at most {number:,} items: delete the row first",
    "lists_too_large": "{table}, column {column!r}: {number:,} bytes in lists after one write: write fewer rows at a time",
    "may_expire": (
        "{table}: a transaction over several partitions cannot add to rows that expire, nor change any if they are merged: "
        "change one partition at a time, or choose partition_by so that what belongs together has the same values there"
    ),
}
"""Messages by refusal code. ``column`` is a column of the table."""

_DEMANDS: Final[dict[int, str]] = {
    ConditionKind.EQUALS: "not",
    ConditionKind.AT_LEAST: "not at least",
    ConditionKind.AT_MOST: "not at most",
}


def usage_error(refusal: Refusal, info: TableInfo) -> UsageError:
    """The error for a refusal that needs no more than its own values."""
    field = info.schema.field(max(refusal.column, 0))
    values = {
        "table": f"table {info.name!r}",
        "column": field.name,
        "stored_as": pa.int64() if pt.is_duration(field.type) else field.type,
        "number": refusal.number,
        "text": refusal.text,
        "lines": refusal.text.split("\n", 2),
    }
    return UsageError(_USAGE[refusal.code].format_map(values))


def explain(
    refusal: Refusal,
    part: Part,
    position: int | None,
    table: Callable[[int], TableInfo],
    lease: Callable[[str], HeldLease | None],
) -> MarbleError:
    """The error that an entry is refused with.

    Parameters
    ----------
    position
        Of `part` among the entry's conditions, or among its operations. None: it is not to be named.
    table
        Finds a table by its id, or raises UsageError.
    lease
        Finds a lease that is held.
    """
    try:
        if part.kind in payload.TOGETHER:
            return _entry_error(refusal, part)
        if refusal.code == "lease_lost":
            return _lease_lost(position or 0, refusal.text, lease(refusal.text))
        info = LEASES if part.is_condition and part.table == LEASES.id else table(part.table)
        return _error(refusal, part, position or 0, info)
    except UsageError as error:
        # A copy, since the traceback would keep the payload.
        numbered = position is not None and not part.is_condition
        return UsageError(f"operation {position} of the transaction: {error}" if numbered else str(error))


def _entry_error(refusal: Refusal, entry: Part) -> MarbleError:
    """For a transaction that is refused as a whole. May raise the error if it is a UsageError."""
    match refusal.code:
        case "too_many_prepared":
            message = f"{refusal.number} distributed transactions are pending in this partition: retry later"
            return LimitError.of("joint_transactions", message)
        case "clock_behind":
            return UnavailableError(f"the clocks of two partitions differ by {refusal.number} us: retry")
        case "not_prepared":
            return UsageError("this part of a transaction has been made, or was given up")
        case "not_locked":
            return UsageError("a staged transaction must lock whole tables, and change no others")
        case "no_entry_step":
            return UsageError(f"a group takes no step {StepKind(refusal.number).name}")
        case "malformed_step":
            payload.decode_step(entry.payload)
        case _:
            payload.decode_together(entry.kind, entry.payload)
    if refusal.code == "other_operations":
        return UsageError("a transaction has held something else than it is to make")
    return UsageError("a transaction is malformed")


def _error(refusal: Refusal, part: Part, position: int, info: TableInfo) -> MarbleError:
    """Raises the error if it is a UsageError."""
    match refusal.code:
        case "locked":
            return held(info.name)
        case "moved":
            return moved(info.name)
        case "range_changed":
            return failed_for_range(position, info, f"a row in a scanned range was written at index {refusal.number}")
        case "undated" if refusal.given is None:
            return failed_for_range(position, info, _why_failed(refusal, part, info))
        case "condition_failed" | "undated":
            assert refusal.given is not None
            keys = refusal.given.select(range(len(info.key)))
            return failed(position, info, keys, refusal.stored, _why_failed(refusal, part, info))
        case "addition_overflow":
            raise _addition_overflow(refusal, info)
        case "empty_row":
            raise empty_row(info, "an updated row")
        case "malformed" | "unfit_for_floats":
            _validate(refusal, part, info)
            raise UsageError(f"table {info.name!r}: the rows or keys are not valid")
        case _:
            raise usage_error(refusal, info)


def _validate(refusal: Refusal, part: Part, info: TableInfo) -> None:
    """Run the checks that callers run before they propose an entry, since these name the column and the row."""
    if refusal.given is not None and info.promised is not None:
        info.promised.check(info.name, refusal.given)
    elif part.is_condition:
        condition = payload.Condition(ConditionKind(part.kind), part.table, part.payload, part.columns)
        payload.check_condition(condition, info.as_of(part.table))
    else:
        operation = payload.Operation(EntryKind(part.kind), part.table, part.payload, part.columns)
        payload.check_operation(operation, info.as_of(part.table))


def _why_failed(refusal: Refusal, part: Part, info: TableInfo) -> str:
    if refusal.code == "undated":
        return (
            f"all nodes know since when it is unchanged from index {refusal.number} on, not {part.since}: read it again"
        )
    if refusal.stored is None:
        return "there is no row"
    if part.kind == ConditionKind.ABSENT:
        return "there is a row"
    if part.kind == ConditionKind.UNCHANGED:
        return f"it was written at index {refusal.number}, after {part.since}"
    name, found, wanted = _compared(refusal, info)
    return f"{name} is {text_of(found)}, {_DEMANDS[part.kind]} {text_of(wanted)}"


def _compared(refusal: Refusal, info: TableInfo) -> tuple[str, pa.Scalar, pa.Scalar]:
    """The name, the stored value and the given value of the column that the part names in position ``refusal.column``."""
    assert refusal.given is not None
    assert refusal.stored is not None
    place = len(info.key) + refusal.column
    name = refusal.given.schema.names[place]
    return name, refusal.stored.column(name)[0], refusal.given.column(place)[0]


def _addition_overflow(refusal: Refusal, info: TableInfo) -> UsageError:
    name, *numbers = _compared(refusal, info)
    value, addend = (decimal_of(each) if pt.is_decimal(each.type) else each.as_py() for each in numbers)
    type_ = info.schema.field(name).type
    return UsageError(
        f"table {info.name!r}: column {name!r} is {value}, and {type_} does not hold what comes of adding {addend}"
    )


def _lease_lost(position: int, name: str, holder: HeldLease | None) -> MarbleError:
    key = pa.record_batch([pa.array([name])], LEASES.key_schema)
    if holder is None:
        return failed(position, LEASES, key, None, "it is over")
    row = pa.record_batch([pa.array([name]), pa.array([holder.token], pa.uint64())], LEASES.schema)
    return failed(position, LEASES, key, row, f"{holder.owner or 'another'} has it")
