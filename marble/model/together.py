"""Tables that lie together: divided by the same values into the same groups, so that one entry can change rows of all of them.

Invariants:
- tables with one home (`marble.model.schema.TableInfo.home`) have the same partitions, on the same nodes, whichever of them is dropped;
- equal values are in the same partition of each, whatever their columns are called: these have the same types, and stand in one order.

Rule 1: as in `marble.model.schema`: these rules are part of the replicated state machine and look at nothing but their arguments.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pyarrow as pa

from marble.errors import UsageError
from marble.model.partitioning import Partitioning, check_partitioning
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions


def columns_beside(name: str, schema: pa.Schema, key: Sequence[str], other: TableInfo) -> tuple[str, ...]:
    """The key columns that partition a new table co-located with `other`. Raises UsageError if there is more than one choice."""
    by = () if other.partitioning is None else other.partitioning.by
    # Every table has its own `id`, so that name says nothing.
    if other.options.explicit_partitions and by[0] in key:
        return by
    if tuple(key[: len(by)]) == by and "id" not in map(str.lower, by):
        return by
    choices = [[each for each in key if schema.field(each).type == other.schema.field(column).type] for column in by]
    if any(len(each) > 1 for each in choices) and other.partitioning and other.partitioning.ranges is None:
        raise UsageError(
            f"table {name!r}: which of the key columns {list(key)} have the values of {list(by)} in {other.name!r}? "
            f"Name them, as in partition_by={list(key[: len(by)])}"
        )
    return tuple(each[0] for each in choices) if all(choices) else tuple(key[: len(by)])


def partitioning_beside(
    name: str, schema: pa.Schema, key: Sequence[str], by: Sequence[str], other: TableInfo
) -> Partitioning:
    """How the new table `name` is divided by the columns `by` of its `key`, together with `other`.

    Raises
    ------
    UsageError
        They cannot lie together: why, and what to do instead.
    """
    where, found = f"table {name!r} cannot be co-located with {other.name!r}", other.partitioning
    if found is None:
        raise UsageError(
            f"{where}, which has no partitions: leave together_with out, since transactions go over all tables without partitions"
        )
    if found.ranges is not None:
        raise UsageError(
            f"{where}, which has ranges of keys: they split where its own rows are many. Partition {other.name!r} by columns instead"
        )
    check_partitioning(name, key, replace(found, by=tuple(by)))
    wanted, given = (
        [each.field(column) for column in columns] for each, columns in ((other.schema, found.by), (schema, by))
    )
    if not other.options.explicit_partitions and [field.type for field in wanted] != [field.type for field in given]:
        raise UsageError(
            f"{where}: that is partitioned by {_listed(wanted)}, and this would be by {_listed(given)}: name as many columns of the key "
            f"{list(key)} in partition_by, of the same types"
        )
    return replace(found, by=tuple(by), home=other.home)


def check_alike(name: str, by: Sequence[str], options: TableOptions, other: TableInfo) -> None:
    """Raise UsageError if equal values of the columns `by` would mean another partition than in `other`."""
    assert other.partitioning is not None
    nullable = [each in other.options.nullable_key for each in other.partitioning.by]
    if options.explicit_partitions != other.options.explicit_partitions:
        raise UsageError(f"table {name!r} cannot be co-located with {other.name!r}: only one has explicit partitions")
    if [each in options.nullable_key for each in by] != nullable:
        raise UsageError(
            f"table {name!r} cannot be co-located with {other.name!r}: the columns that they are partitioned by must be in the "
            "nullable_key of both, or of neither"
        )


def _listed(fields: Sequence[pa.Field]) -> str:
    return ", ".join(f"{field.name} {field.type}" for field in fields)
