"""Tables with partitions as their groups know them: each group has tables of the same names, which follow what group 0 says of them.

Invariants:
- the groups have the same definitions of the tables, made one after the other in the order of their ids, under the same ids: only that
  with which the first table was created has the id 1 there. So an entry in former columns says in every group which they are;
- what a group lacks follows from what it has and what the catalog says, and from nothing else.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final, NamedTuple

import pyarrow as pa

from marble.model.alteration import Alteration, column_numbers, default_of
from marble.model.schema import TableInfo

FIRST_ID: Final = 1
"""Of the table by which the groups are numbered."""


def id_there(id_: int, home: int) -> int:
    """The id that the definition `id_` has in the groups of tables with this `home`."""
    return FIRST_ID if id_ == home else id_


def as_there(table: TableInfo, found: TableInfo) -> TableInfo | None:
    """The definition `table` as the group of a partition has it, in which the table is `found` now; None if it is not so far yet."""
    id_, origin = id_there(table.id, table.home), id_there(table.origin, table.home)
    if found.id < id_ or found.origin != origin:
        return None  # Or it is a former table of that name.
    return found.definition(id_) or named_there(table)  # A client is not told of those of long ago.


def named_there(table: TableInfo) -> TableInfo:
    """As `as_there`, without asking the group, and so without the definitions before it."""
    origin = id_there(table.origin, table.home)
    lineage = None if table.lineage is None else replace(table.lineage, origin=origin, before=None)
    return replace(table, id=id_there(table.id, table.home), lineage=lineage, partitioning=None)


class Lacking(NamedTuple):
    """A definition that a group has to make, and that before it; None: the table is new there."""

    definition: TableInfo
    before: TableInfo | None


def next_definition(tables: Collection[TableInfo], home: int, next_id: int) -> Lacking | None:
    """What a group lacks next of `tables`, which are all with this `home`, if it gives out the id `next_id` next; None if it has all."""
    lacking = [
        (id_there(each.id, home), Lacking(each, before))
        for info in tables
        for each, before in _with_former(info)
        if id_there(each.id, home) >= next_id
    ]
    return min(lacking, key=lambda found: found[0])[1] if lacking else None


def _with_former(table: TableInfo) -> list[tuple[TableInfo, TableInfo | None]]:
    known = [*table.definitions]
    return list(zip(known, [*known[1:], None], strict=True))


def next_dropped(
    tables: Collection[TableInfo], home: int, next_id: int, found: Collection[TableInfo]
) -> TableInfo | None:
    """Which table a group has to drop: one of those that are `found` there and not in `tables`, which are all with this `home`.

    `next_id` is that of the catalog: what it has not heard of yet is not gone.
    """
    known = {id_there(info.origin, home) for info in tables}
    return next((each for each in found if each.origin not in known and each.origin < next_id), None)


def next_index(table: TableInfo, found: TableInfo) -> tuple[tuple[str, ...], bool] | None:
    """Which index a group has to drop of `table`, which has the same columns there as `found`, or lacks; None if neither."""
    # Those go first: there may be no room for more.
    gone = ((index, True) for index in found.indexes if index not in table.indexes)
    return next(gone, None) or next(((index, False) for index in table.indexes if index not in found.indexes), None)


def alteration_to(table: TableInfo, before: TableInfo) -> Alteration:
    """A change that makes `table` of `before`, the definition right before it."""
    old = dict(zip(column_numbers(before), before.schema, strict=True))
    new = dict(zip(column_numbers(table), table.schema, strict=True))
    kept = [(old[number], field) for number, field in new.items() if number in old]
    added = [field for number, field in new.items() if number not in old]
    if old == new:
        # Somebody has asked for what was so already. A change must name a column.
        name = next(name for name in table.schema.names if name not in table.key)
        return Alteration(rename=((name, name),))
    return Alteration(
        pa.RecordBatch.from_arrays([default_of(table, field) for field in added], schema=pa.schema(added)),
        tuple(field.name for number, field in old.items() if number not in new),
        tuple((was.name, field.name) for was, field in kept if was.name != field.name),
        pa.schema(
            [
                field.with_name(was.name)
                for was, field in kept
                if (was.type, was.nullable) != (field.type, field.nullable)
            ]
        ),
        tuple(item for item in table.options.metadata if item[0] and item[0][0] in {each.name for each in added}),
    )
