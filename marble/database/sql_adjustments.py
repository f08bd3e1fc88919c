"""Updates of SQL that one entry of the log can do by itself: `set count = count - 1 where item = 'pen' and count >= 1`.

Rule 1: what is not certainly the same as reading the row, judging it and writing it is left to `marble.database.sql_changes`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa
import pyarrow.types as pt

from marble.database.arguments import addition, conditions_of
from marble.database.sql_columns import key_value
from marble.database.values import is_text
from marble.errors import UsageError
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.sql.statements import Update


def adjustment(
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
