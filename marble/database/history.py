"""The definitions that a table has had, for programs that begin with those of their first release whenever they start."""

from __future__ import annotations

import itertools
from dataclasses import replace

from marble.database.alteration import Wanted, fields_of, left_to_do
from marble.database.backend import HistoryBackend
from marble.errors import UsageError
from marble.model.alteration import column_numbers
from marble.model.schema import TableInfo


def with_history(database: object, table: TableInfo) -> TableInfo:
    """`table` with all its former definitions, as far as `database` tells."""
    *_, oldest = table.definitions
    if oldest.lineage is None or not isinstance(database, HistoryBackend):
        return table
    whole = database.history(table.name)
    told = whole.definitions if whole is not None and whole.is_same_table(table) else ()
    return next((each for each in told if each.id == table.id), table)


def at_entry(table: TableInfo, index: int) -> TableInfo:
    """The definition that `table` had after this entry of the log; its own, if that is not known."""
    then = (each for each in table.definitions if each.lineage is None or each.lineage.since <= index)
    return replace(next(then, table), local=table.local)


def present_name(table: TableInfo, name: str) -> str | None:
    """What the column is called that had this `name` last; None: it was dropped. A name that none had stays."""
    for each in table.definitions:
        if name in each.schema.names:
            names = dict(zip(column_numbers(table), table.schema.names, strict=True))
            return names.get(column_numbers(each)[each.schema.get_field_index(name)])
    return name


class Replay:
    """How far the calls of ``alter(exist_ok=True)`` of one `Table` have come through the definitions of its table.

    Names alone cannot tell that a call was made before: a column that it dropped may have given its name to another one since.

    Attributes
    ----------
    reached
        The id of the definition that the last call has made; 0 before the first.
    """

    def __init__(self, reached: int) -> None:
        self.reached = reached
        self._added: set[str] = set()
        """Columns that a call has added once more, and that a later one may drop once more."""

    def left_to_do(self, table: TableInfo, wanted: Wanted) -> tuple[Wanted | None, int]:
        """As `marble.database.alteration.left_to_do`, and the id of the definition that `wanted` has made before; 0: none.

        Of what was made before, only columns that were dropped since are added again.
        """
        later = [each for each in table.definitions if each.id >= self.reached]
        for before, made in itertools.pairwise(reversed(later)):
            if _has(made, wanted) and not _has(before, wanted):
                return self._again(table, made, wanted), made.id
        return left_to_do(table, wanted), 0

    def _again(self, table: TableInfo, made: TableInfo, wanted: Wanted) -> Wanted | None:
        numbers = dict(zip(made.schema.names, column_numbers(made), strict=True))
        add = {
            name: type_
            for name, type_ in fields_of(wanted.add, table.name).items()
            if numbers[name] not in column_numbers(table) and name not in table.schema.names
        }
        drop = [name for name in wanted.drop if name in self._added and name in table.schema.names]
        self._added |= add.keys()
        default = {name: value for name, value in (wanted.default or {}).items() if name in add}
        return Wanted(add, drop, default=default) if add or drop else None


def _has(table: TableInfo, wanted: Wanted) -> bool:
    try:
        return left_to_do(table, wanted) is None
    except UsageError:
        return False
