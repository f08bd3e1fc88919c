"""The Arrow metadata of a table's schema and fields.

It is kept beside the schema, which kernels, files and the log always see bare: metadata can name extension types, whose code
must not run for what a peer or a client sends.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Collection, Iterator, Mapping
from typing import Final

import pyarrow as pa
import pyarrow.types as pt

from marble.errors import UsageError

METADATA_BYTES_MAX: Final = 1 << 20
"""Of all keys and values of one table. pandas describes 1,024 columns in an eighth of that."""

NULLABLE_KEY: Final = b"marble.nullable_key"
"""Marks the field of a key column that may be null, for the key codec. It follows from the table's options, and is no user's metadata."""

type Path = tuple[str, ...]
"""Empty for the schema, else a column and the names of the nested fields below it."""

type Metadata = tuple[tuple[Path, bytes, bytes], ...]
"""Path, key and value of each item."""


def is_nullable_key(field: pa.Field) -> bool:
    return NULLABLE_KEY in (field.metadata or ())


def metadata_of(schema: pa.Schema) -> Metadata:
    """All that `schema` has, at any depth."""
    return (*_items((), schema.metadata), *(item for field in schema for item in _of_field(field, ())))


def _of_field(field: pa.Field, above: Path) -> Iterator[tuple[Path, bytes, bytes]]:
    path = (*above, field.name)
    yield from _items(path, field.metadata)
    for child in _children(field.type):
        yield from _of_field(child, path)


def _items(path: Path, metadata: Mapping[bytes, bytes] | None) -> Iterator[tuple[Path, bytes, bytes]]:
    return ((path, key, value) for key, value in (metadata or {}).items() if key != NULLABLE_KEY)


def _children(type_: pa.DataType) -> list[pa.Field]:
    return [type_.key_field, type_.item_field] if pt.is_map(type_) else [*map(type_.field, range(type_.num_fields))]


def with_metadata(schema: pa.Schema, metadata: Metadata) -> pa.Schema:
    """`schema`, which has some or all columns of a table, with the table's `metadata`."""
    if not metadata:
        return schema
    by_path: dict[Path, dict[bytes, bytes]] = {}
    for path, key, value in metadata:
        by_path.setdefault(path, {})[key] = value

    def annotated(field: pa.Field, above: Path) -> pa.Field:
        path, type_ = (*above, field.name), field.type
        children = [annotated(child, path) for child in _children(type_)]
        if pt.is_struct(type_):
            type_ = pa.struct(children)
        elif pt.is_map(type_):
            type_ = pa.map_(*children, type_.keys_sorted)
        elif pt.is_large_list(type_):
            type_ = pa.large_list(*children)
        elif children:
            type_ = pa.list_(*children, type_.list_size if pt.is_fixed_size_list(type_) else -1)
        return pa.field(field.name, type_, field.nullable, by_path.get(path))

    return pa.schema([annotated(field, ()) for field in schema], by_path.get(()))


def annotate(rows: pa.RecordBatch, metadata: Metadata) -> pa.RecordBatch:
    """`rows` of a table with its `metadata`."""
    return pa.RecordBatch.from_arrays(rows.columns, schema=with_metadata(rows.schema, metadata)) if metadata else rows


def after_alteration(metadata: Metadata, dropped: Collection[str], names: Mapping[str, str]) -> Metadata:
    """`metadata` without the `dropped` columns, and under their new `names`."""
    kept = ((path, key, value) for path, key, value in metadata if not path or path[0] not in dropped)
    return tuple(((names.get(path[0], path[0]), *path[1:]) if path else (), key, value) for path, key, value in kept)


def check_metadata(table: str, metadata: Metadata) -> None:
    """Raise UsageError if `metadata` is too large."""
    size = sum(sum(map(len, path)) + len(key) + len(value) for path, key, value in metadata)
    if size > METADATA_BYTES_MAX:
        raise UsageError(
            f"table {table!r}: the metadata of its schema and fields has {size:,} bytes, more than {METADATA_BYTES_MAX:,}: shorten it, "
            "or use schema.remove_metadata()"
        )


def encode_metadata(metadata: Metadata) -> bytes:
    """`metadata` as base64 of JSON, so that no key of Arrow's own can be found in it."""
    items = [[path, key.decode("latin-1"), value.decode("latin-1")] for path, key, value in metadata]
    return base64.b64encode(json.dumps(items).encode())


def decode_metadata(data: bytes | str) -> Metadata:
    """The inverse of `encode_metadata`. Raises UsageError for anything else."""
    try:
        items = json.loads(base64.b64decode(data, validate=True))
        return tuple(
            (tuple(map(str.__str__, path)), key.encode("latin-1"), value.encode("latin-1"))
            for path, key, value in items
        )
    except binascii.Error, ValueError, TypeError, AttributeError, RecursionError:
        raise UsageError("the metadata of a table is not encoded as marble encodes it") from None
