"""Which rows somebody wants of a table of which transactions hold some: see `marble.model.joint_changes`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import pyarrow as pa

from marble._core.lsm import keys_of_parts
from marble._core.rows import KeyCodec, PlainTable
from marble.errors import UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.model.joint_changes import ALL_KEYS, Keys, StepKind, holders
from marble.model.leases import LEASES
from marble.model.schema import TableInfo
from marble.types import EntryKind


def check_free(part: payload.Condition | payload.Operation, info: TableInfo) -> None:
    """Raise UnavailableError if a transaction holds some of the rows of `info` that `part` is about."""
    if info.held and holders(info.held, info.origin, keys_of(part, info)):
        raise held(info.name)


def wanted_by(
    kind: int, table: int, data: pa.Buffer | None, catalog: Catalog, checked: Callable[[int], PlainTable | None]
) -> dict[int, Keys]:
    """The keys that nobody else may hold when an entry is applied, by the first ids of their tables.

    None at all if it is wrong, which is for apply to say. `checked` gives what kernels know of a table.
    """
    try:
        if kind == EntryKind.JOINT and payload.decode_step(data).kind not in (StepKind.HOLD, StepKind.DECIDE):
            return {}
        if data is not None and (found := keys_of_parts(kind, table, data, checked)) is not None:
            return by_origin(found, catalog.get)
        if kind in payload.TOGETHER:
            conditions, operations = payload.decode_together(kind, data)
            return keys_by_table([*conditions, *operations], catalog.get)
        if kind in payload.OPERATION_KINDS:
            return keys_by_table([payload.Operation(EntryKind(kind), table, data)], catalog.get)
        return {catalog.get(table).origin: ALL_KEYS} if table and catalog.has(table) else {}
    except UsageError:
        return {}


def by_origin(found: Iterable[tuple[int, Iterable[bytes]]], table: Callable[[int], TableInfo]) -> dict[int, Keys]:
    """Keys that kernels have `found`, each with its table, by the first ids of these."""
    keys: dict[int, Keys] = {}
    for id_, each in found:
        origin = table(id_).origin
        keys[origin] = keys.get(origin, Keys()) | Keys(frozenset(each))
    return keys


def keys_by_table(
    parts: Sequence[payload.Condition | payload.Operation], table: Callable[[int], TableInfo]
) -> dict[int, Keys]:
    """The keys that these `parts` look at or change, by the first ids of their tables."""
    together = payload.gathered(parts)
    if together is not parts:
        with contextlib.suppress(UsageError):
            return _keys_by_table(together, table)
    return _keys_by_table(parts, table)


def _keys_by_table(
    parts: Iterable[payload.Condition | payload.Operation], table: Callable[[int], TableInfo]
) -> dict[int, Keys]:
    found: dict[int, Keys] = {}
    for part in parts:
        info = LEASES if part.table == LEASES.id else table(part.table)
        found[info.origin] = found.get(info.origin, Keys()) | keys_of(part, info)
    return found


def check_whole_free(info: TableInfo) -> None:
    """Raise UnavailableError if a transaction holds anything of `info`."""
    if info.held:
        raise held(info.name)


HELD: Final = "a transaction over several partitions that concerns these rows has not ended: retry"


def held(table: str) -> UnavailableError:
    """What somebody is told who has to wait for a transaction."""
    return UnavailableError(f"table {table!r}: {HELD}")


def keys_of(part: payload.Condition | payload.Operation, info: TableInfo) -> Keys:
    """The keys that `part`, which is about the table `info`, looks at or changes."""
    if part.table == LEASES.id:
        names = payload.decode_condition(part, LEASES)[0].column(0).to_pylist()  # type: ignore[arg-type]
        return Keys(frozenset(name.encode() for name in names))
    written = info.as_of(part.table)
    if isinstance(part, payload.Condition):
        rows = payload.decode_condition(part, written)[0]
    elif part.kind is EntryKind.WRITE:
        rows = payload.decode_rows(part.payload, written).select(list(written.key))
    elif part.kind is EntryKind.ADD:
        rows = payload.decode_addition(part, written)[0]
    elif part.kind is EntryKind.DELETE:
        rows = payload.decode_keys(part.payload, written)
    else:
        return Keys(ranges=(payload.decode_range(part.payload),))
    return encoded_keys(rows, info)


def encoded_keys(keys: pa.RecordBatch, info: TableInfo) -> Keys:
    """These `keys` of the table `info`, whatever its key columns were called when they were written."""
    rows = pa.RecordBatch.from_arrays(keys.columns, schema=info.key_schema)
    return Keys(frozenset(KeyCodec(info.key_schema).encode(rows).to_pylist()))
