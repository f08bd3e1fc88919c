"""What the caller of `create_table` wants of partitions, from its arguments."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import pyarrow as pa

from marble.errors import UsageError
from marble.model.partitioning import RANGED_PARTITIONS, Division, Ranges, check_division
from marble.model.schema import TableInfo
from marble.model.table_options import POSITION, TableOptions, check_layout, needs_explicit
from marble.model.together import check_alike, columns_beside, partitioning_beside


def checked_division(
    name: str,
    schema: pa.Schema,
    key: Sequence[str],
    options: TableOptions,
    by: Sequence[str] | Ranges | None,
    beside: TableInfo | None,
    partitions: int | None,
    replicas: int | None,
) -> Division | None:
    """How a new table is partitioned, co-located with `beside` if that is given; None: not at all."""
    if options.append_only and (partitions is not None or beside is not None) and len(key) == len(POSITION):
        raise needs_explicit(name)
    if beside is None:
        division = division_of(name, key, partitions, by, replicas)
    else:
        division = division_beside(name, schema, key, by, beside, partitions, replicas)
        check_alike(name, division.by, options, beside)
    if division is not None:
        check_layout(name, schema, options, division.by, division.partitions, division.ranges)
    return division


def division_of(
    name: str, key: Sequence[str], partitions: int | None, by: Sequence[str] | Ranges | None, replicas: int | None
) -> Division | None:
    """How table `name` with this `key` is to be divided; None: not at all."""
    if isinstance(by, Ranges):
        return check_division(name, key, Division(partitions or RANGED_PARTITIONS, tuple(key), replicas, ranges=True))
    if partitions is None:
        if by is not None or replicas is not None:
            raise UsageError(f"table {name!r}: partition_by and replicas are for tables with partitions: say how many")
        return None
    return check_division(name, key, Division(partitions, _columns(name, key, by) or tuple(key[:1]), replicas))


def division_beside(
    name: str,
    schema: pa.Schema,
    key: Sequence[str],
    by: Sequence[str] | Ranges | None,
    other: TableInfo,
    partitions: int | None = None,
    replicas: int | None = None,
) -> Division:
    """How table `name` is to be divided so that it lies together with `other`."""
    if partitions is not None or replicas is not None or isinstance(by, Ranges):
        raise UsageError(
            f"table {name!r} is co-located with {other.name!r}, and so has its partitions and replicas: leave those arguments out"
        )
    columns = _columns(name, key, by) or columns_beside(name, schema, key, other)
    found = partitioning_beside(name, schema, key, columns, other)
    return check_division(name, key, Division(found.count, columns, found.replicas, home=found.home))


def _columns(name: str, key: Sequence[str], by: Sequence[str] | None) -> tuple[str, ...]:
    if isinstance(by, str) or not isinstance(by or (), Iterable):
        raise UsageError(f"table {name!r}: partition_by is a list of key columns such as [{key[0]!r}], not {by!r}")
    return tuple(by or ())
