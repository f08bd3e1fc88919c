"""The definitions that a table has had, for programs that begin with those of their first release whenever they start."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pyarrow as pa

from marble.database.alteration import Wanted, left_to_do
from marble.errors import UsageError
from marble.model.alteration import column_numbers
from marble.model.schema import TableInfo
from marble.router.router import Router


def with_history(database: Router, table: TableInfo) -> TableInfo:
    """`table` with all its former definitions, as far as `database` tells."""
    *_, oldest = table.definitions
    if oldest.lineage is None:
        return table
    whole = database.history(table.name)
    told = whole.definitions if whole is not None and whole.is_same_table(table) else ()
    return next((each for each in told if each.id == table.id), table)


def at_entry(table: TableInfo, index: int) -> TableInfo:
    """The definition that `table` had after this entry of the log; its own, if that is not known."""
    then = (each for each in table.definitions if each.lineage is None or each.lineage.since <= index)
    return replace(next(then, table), local=table.local)


def present_name(table: TableInfo, name: str, columns: pa.Schema | None = None) -> str | None:
    """What the column is called that had this `name` last; None: it was dropped. A name that none had stays.

    `columns`: those that who names it knows. If the table had them once, and has others now, the name means what it did then.
    """
    is_former = columns is not None and not table.schema.equals(columns)
    first = [each for each in table.definitions if is_former and each.schema.equals(columns)][-1:]
    for each in (*first, *table.definitions):
        if name in each.schema.names:
            names = dict(zip(column_numbers(table), table.schema.names, strict=True))
            return names.get(column_numbers(each)[each.schema.get_field_index(name)])
    return name


def version_for(present: TableInfo, known: TableInfo) -> TableInfo:
    """The schema version to use for a program that knows the version `known` of a table.

    That is `present` if all names of `known` still mean the same columns, and `known` after a rename or a drop.
    """
    numbers = dict(zip(present.schema.names, column_numbers(present), strict=True))
    pairs = zip(known.schema.names, column_numbers(known), strict=True)
    same = {name for name, number in pairs if numbers.get(name) == number}
    if len(same) == len(known.schema):
        return present
    indexes = tuple(index for index in present.indexes if same.issuperset(index))
    return replace(known, local=present.local, partitioning=present.partitioning, indexes=indexes)


class Replay:
    """How far the calls of ``alter(exist_ok=True)`` of a `Table` of ``create_table`` have come through its definitions.

    Names alone cannot tell that a call was made before: a column that it dropped may have given its name to another one since.

    Parameters
    ----------
    database
        Tells former definitions.
    columns
        What ``create_table`` was asked for: the calls begin with the first definition that had these.
    """

    def __init__(self, database: Router, columns: pa.Schema) -> None:
        self._database = database
        self._columns = columns
        self._known: TableInfo | None = None
        self._reached = 0
        """The id of the definition up to which the calls have come."""
        self._made: set[int] = set()
        """Those that calls have made behind it, where somebody else's stands in between."""
        self._passed: list[tuple[TableInfo, TableInfo]] = []
        """Somebody else's alterations before it, each as what was before and what it made. A later call may have rested on one."""

    def complete(self, table: TableInfo) -> TableInfo:
        """`table` with the definitions that the calls have yet to go through."""
        if self._reached == table.id:
            return table
        if self._known is None or self._known.id != table.id:
            self._known = with_history(self._database, table)
        if not self._reached:
            alike = [each.id for each in self._known.definitions if each.schema.equals(self._columns)]
            self._reached = min(alike, default=table.origin)
        return self._known

    def take(self, table: TableInfo, wanted: Wanted) -> Wanted | None:
        """What is left of the next call for `table`, which is `complete`; None: nothing."""
        # There are none if a restore has taken calls back, or another thread's has overtaken this one.
        ahead = [each for each in table.definitions if each.id >= self._reached][::-1] or [table]
        steps = [(before, made) for before, made in itertools.pairwise(ahead) if made.id not in self._made]
        if (at := _first_to_do(steps, wanted)) is not None:
            self._passed += steps[:at]
            self._reached = steps[at][1].id
            return None
        if wanted.drop and (at := _first_to_do(self._passed, wanted)) is not None:
            del self._passed[at]
            return None
        left = left_to_do(table, wanted)
        if left is None:
            return None
        # A column that got its name after the last call is not the one that this call knows.
        known = next((each for each in reversed(ahead) if each.id in self._made), ahead[0]).schema.names
        renamed = {present_name(table, name) for name in known} - {*known}
        left = replace(left, drop=[name for name in left.drop if name not in renamed])
        return None if wanted.drop and not (left.add or left.drop or left.rename or left.widen) else left

    def meant(self, table: TableInfo) -> TableInfo:
        """The schema version of `table`, which is `complete`, that the calls so far have led to."""
        return version_for(table, table.definition(max(self._reached, *self._made, 0)) or table)

    def note(self, before: TableInfo, made: TableInfo) -> None:
        """A call has altered the table."""
        if self._reached == before.id:
            self._reached = made.id
        else:
            self._made.add(made.id)


def _first_to_do(steps: list[tuple[TableInfo, TableInfo]], wanted: Wanted) -> int | None:
    return next(
        (at for at, (before, made) in enumerate(steps) if _has(made, wanted) and not _has(before, wanted)), None
    )


def _has(table: TableInfo, wanted: Wanted) -> bool:
    try:
        return left_to_do(table, wanted) is None
    except UsageError:
        return False
