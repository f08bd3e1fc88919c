"""Increments: updates that need no read, such as `set count = count - 1 where item = 'pen' and count >= 1`.

A statement is one only if that is certainly the same as reading the row, checking it and writing it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.types as pt

from marble.database.arguments import addition, conditions_of
from marble.database.sql_changes import name_among, updated_columns
from marble.database.sql_columns import key_value
from marble.database.values import is_text
from marble.errors import ConditionError, UsageError
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.sql.calls import begin_change
from marble.sql.statements import Update


class NoIncrementError(Exception):
    """The statement has to read its rows. Nothing was done."""


def increment(router: Router, info: TableInfo, statement: Update) -> int | None:
    """Run `statement` as one log entry, and return its index; None if no row matches."""

    def field_of(name: str) -> pa.Field:
        return info.schema.field(name_among(name, info.schema.names, f"table {info.name!r} has no column"))

    found = _adjustment(info, statement, updated_columns(info, statement), field_of)
    if found is None:
        raise NoIncrementError
    begin_change()
    try:
        return router.run(router.change([found[0]], found[1]))
    except ConditionError:
        return None
    except UsageError:
        raise NoIncrementError from None  # The sum does not fit its column, which SQL has its own words for.


def _adjustment(
    info: TableInfo, statement: Update, columns: Sequence[str], field_of: Callable[[str], pa.Field]
) -> tuple[TableChange, list[TableCondition]] | None:
    """What `statement` does to the one row that it names, and if what holds; None if it takes more.

    `field_of`: the column of the table that a name means.
    """
    compared, addends = statement.rows.compared, {}
    if compared is None or any(name in info.key for name in columns):
        return None
    for name, sum_ in zip(columns, statement.rows.sums, strict=True):
        if sum_ is None or field_of(sum_[0]).name != name or not pt.is_integer(info.schema.field(name).type):
            return None
        addends[name] = sum_[1]
    key: dict[str, object] = {}
    equals: dict[str, object] = {}
    least: dict[str, int] = {}
    most: dict[str, int] = {}
    for written, how, value in compared:
        field = field_of(written)
        name = field.name
        if name in info.key:
            if how != "=" or name in key:
                return None
            key[name] = key_value(value, field.type)
        elif pt.is_integer(field.type) and type(value) is int:
            if how in ("=", ">", ">="):
                least[name] = max(least.get(name, value), value + (how == ">"))
            if how in ("=", "<", "<="):
                most[name] = min(most.get(name, value), value - (how == "<"))
        elif is_text(field.type) and isinstance(value, str) and how == "=" and name not in equals:
            equals[name] = value
        else:
            return None
    if len(key) < len(info.key) or None in key.values():
        return None
    # A number that its column cannot hold is judged as SQL does.
    with contextlib.suppress(UsageError):
        demands: dict[str, Any] = {"equals": equals or None, "at_least": least or None, "at_most": most or None}
        conditions = conditions_of(info, key, **demands)
        return addition(info, key, addends), conditions
    return None
