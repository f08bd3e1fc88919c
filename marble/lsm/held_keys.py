"""Which keys an entry needs, and the errors for keys that a distributed transaction has locked. See `marble.model.joint_changes`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import pyarrow as pa

from marble._core.apply import keys_of_parts
from marble._core.plain import checked_table
from marble._core.rows import KeyCodec, PlainTable
from marble.errors import UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.model.joint_changes import ALL_KEYS, LOCKING, Keys, StepKind
from marble.model.leases import LEASES
from marble.model.schema import TableInfo
from marble.types import EntryKind

Described = Callable[[int], PlainTable | None]
"""Returns the native description of a table, if one is cached."""


def wanted_by(kind: int, table: int, data: pa.Buffer | None, catalog: Catalog, checked: Described) -> dict[int, Keys]:
    """The keys that must not be locked when an entry is applied, by the original id of their table.

    A malformed entry needs none: the applier will refuse it.
    """
    try:
        if kind == EntryKind.JOINT and payload.decode_step(data).kind not in (*LOCKING, StepKind.DECIDE):
            return {}
        if kind in payload.TOGETHER or kind in (*payload.OPERATION_KINDS, EntryKind.EXPIRE):
            return keys_of_entry(kind, table, data, catalog, checked)
        return {catalog.get(table).origin: ALL_KEYS} if table and catalog.has(table) else {}
    except UsageError:
        return {}


def keys_of_entry(kind: int, table: int, data: pa.Buffer, catalog: Catalog, checked: Described) -> dict[int, Keys]:
    """The keys that a data entry reads or changes, by the original id of their table. Raises UsageError if it is malformed."""

    def described(id_: int) -> PlainTable:
        return checked(id_) or checked_table(LEASES if id_ == LEASES.id else catalog.get(id_).as_of(id_))

    parts = keys_of_parts(kind, table, data, described)
    return keys_by_table((id_ if id_ == LEASES.id else catalog.get(id_).origin, *rest) for id_, *rest in parts)


def keys_by_table(parts: Iterable[tuple[Any, ...]]) -> dict[int, Keys]:
    """Unite the keys and ranges of `parts`, each of which has a table id, keys and ranges."""
    found: dict[int, tuple[list[bytes], list[tuple[bytes, bytes | None]]]] = {}
    for table, keys, ranges in parts:
        all_keys, all_ranges = found.setdefault(table, ([], []))
        all_keys += keys
        all_ranges += ranges
    return {origin: Keys(frozenset(keys), tuple(ranges)) for origin, (keys, ranges) in found.items()}


HELD: Final = "a distributed or large transaction has locked these rows: retry"


def held(table: str) -> UnavailableError:
    """What somebody is told who has to wait for a transaction."""
    return UnavailableError(f"table {table!r}: {HELD}")


def encoded_keys(keys: pa.RecordBatch, info: TableInfo) -> Keys:
    """These `keys` of the table `info`, whatever its key columns were called when they were written."""
    rows = pa.RecordBatch.from_arrays(keys.columns, schema=info.key_schema)
    return Keys(frozenset(KeyCodec(info.key_schema).encode(rows).to_pylist()))
