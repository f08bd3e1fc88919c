"""Tables whose small writes need no look of Python's: what applying a valid write does is known before, and it cannot fail."""

from __future__ import annotations

import pyarrow.types as pt

from marble._core.plain_table import PlainTable
from marble.model.schema import TableInfo, has_required_child


def plain_table(table: TableInfo) -> PlainTable | None:
    """What kernels must know of `table`; None if more than nulls can be wrong with its rows, or applying them has more to do.

    What fits is acknowledged before it is applied, so this knows every reason for which applying refuses rows.
    """
    return None if table.held or table.partitioning is not None else free_table(table)


def free_table(table: TableInfo) -> PlainTable | None:
    """The same for rows that are in their partition, and that no transaction over several groups holds."""
    options = table.options
    if options.merge or options.ttl_stamped or table.promised is not None:
        return None
    for field in table.schema:
        if has_required_child(field.type) or (field.name in table.key and pt.is_floating(field.type)):
            return None
    required = [i for i, field in enumerate(table.schema) if not field.nullable or field.name in table.key]
    key = [table.schema.get_field_index(name) for name in table.key]
    return PlainTable(table.id, table.schema, required, key, *_taken(table))


def plain_keys(table: TableInfo) -> PlainTable | None:
    """The same for deletes from `table`."""
    if plain_table(table) is None:
        return None
    key = range(len(table.key))
    return PlainTable(table.id, table.key_schema, key, key, *_taken(table), deletes=True)


def _taken(table: TableInfo) -> tuple[bytes, bytes | None] | tuple[()]:
    """The range of keys that are changed here, if these are not all."""
    return () if table.span is None else table.span.writable
