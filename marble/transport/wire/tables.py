"""Definitions of tables as JSON, so that a Flight client in any language can speak of them.

Everything decoded here is untrusted input: see `marble.transport.wire.json_values`.

A table is ``{"id": i, "name": name, "key": [name, ...], "schema": base64 of the schema as an IPC message, "options": o}``, where each
option that is as usual may be left out: ``{"compression": "lz4" or "zstd", "ttl_column": name, "ttl_us": n, "ttl_stamped": true,
"merge": {column: operator, ...}}``, and the fields of `TableOptions` from ``ttl_watermark`` on.
One that keeps what its changes replace has ``"keep_before": true``, which stands among the options
where a table is to be made. One that was altered has ``"altered"``, too: base64 of what `marble.lsm.payload` makes of its latest
definitions. One with indexes has ``"indexes": [[column, ...], ...]``. One whose rows are spread over partitions has
``"partitions": {"by": [column, ...], "voters": [[node, ...], ...], "replicas": n}``, and if they have ranges of keys ``"ranges"``: base64
of what `marble.lsm.payload` makes of them. One that lies together with others has ``"home"``: the id by which the groups are numbered.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import msgspec
import pyarrow as pa

from marble.errors import ProtocolError, UsageError
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.joint_changes import state_index
from marble.model.metadata import decode_metadata, encode_metadata, metadata_of
from marble.model.partitioning import Division, Partitioning, check_division, check_partitioning
from marble.model.schema import TableInfo, check_index, check_table, check_table_name
from marble.model.table_options import TableOptions, check_options
from marble.transport.wire.json_values import Message, Positive, Unsigned, decode_json, encode_json
from marble.types import EntryKind

TICKET_BYTES_MAX: Final = 2 * 1024 * 1024
"""Names of `COLUMNS_MAX` columns, escaped, and two ends of a range of keys fit."""
TABLE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The definition of one table as JSON: a schema of as many fields as a table may have fits."""
FORMER_MAX: Final = 4
"""Definitions of a table that was altered that are told, the latest ones: in their columns clients may write."""
TABLES_BYTES_MAX: Final = 256 * 1024 * 1024
"""The whole catalog as JSON, or a table with its former definitions, as a client accepts it from a server."""

UPSERT: Final = "upsert"
DELETE: Final = "delete"
UPSERT_PARTS: Final = "upsert_parts"
"""As `UPSERT`, by DoExchange into many partitions of a table in one stream; see ``marble/_core/net/replication/partition_writes.hpp``."""
ACTIONS_OF: Final = {
    EntryKind.TRANSACTION: "transaction",
    EntryKind.CONDITIONAL: "transact_if",
    EntryKind.ADJUSTMENT: "adjust",
    EntryKind.JOINT: "take_step",
    EntryKind.LEASE: "lease",
}
"""The actions that do the same as calls of these kinds."""

CALLS: Final = (b"", b"calls")
"""The whole path of a stream of calls about any tables; see ``marble/_core/net/calls.hpp``."""
CALLS_SCHEMA: Final = pa.schema([pa.field("bytes", pa.uint8(), nullable=False)])
"""Of that stream: large payloads are in such a column."""
GET: Final = "get"
"""What a descriptor's path ``[table, verb]`` asks for. DoPut: UPSERT (or no verb) and DELETE; DoExchange: all three."""


INDEX_KEY: Final = b"marble.index"
"""In the metadata of a scan's schema: of which state its rows are, as `encode_index` writes it."""

DEFINITION_KEY: Final = b"marble.definition"
"""The same for the id that their table had then."""

JOINT_KEY: Final = b"marble.joint"
"""The same for `marble.lsm.view.TableView.joint_index`."""


class _Options(Message):
    compression: str | None = None
    ttl_column: str | None = None
    ttl_us: int = 0
    ttl_stamped: bool = False
    keep_before: bool = False
    metadata: str | None = None
    merge: dict[str, str] | None = None
    ttl_watermark: bool = False
    nullable_key: tuple[str, ...] = ()
    explicit_partitions: bool = False
    append_only: bool = False
    queue_bytes_max: int = 0


class _Partitions(Message):
    by: tuple[str, ...]
    voters: tuple[tuple[int, ...], ...]
    replicas: int
    ranges: bytes | None = None


class _Table(Message):
    id: Unsigned
    name: str
    key: tuple[str, ...]
    schema: bytes
    options: _Options
    keep_before: bool = False
    altered: bytes | None = None
    indexes: tuple[tuple[str, ...], ...] = ()
    partitions: _Partitions | None = None
    home: Positive | None = None


class _Division(Message):
    count: int
    by: tuple[str, ...]
    replicas: int | None = None
    ranges: bool = False
    home: Positive | None = None


class _CreateTable(Message):
    name: str
    key: tuple[str, ...]
    schema: bytes
    options: _Options = msgspec.field(default_factory=_Options)
    partitions: _Division | None = None


def encode_index(index: int) -> bytes:
    """An index of the log as digits: what comes with the rows that were read."""
    return str(index).encode()


def encode_state(index: int, joint_index: int) -> bytes:
    """A `marble.model.joint_changes.StateIndex`."""
    return f"{index} {joint_index}".encode()


def decode_state(data: bytes | pa.Buffer | None) -> int:
    """The inverse of `encode_state` or `encode_index`. Raises ProtocolError."""
    index, _, joint = bytes(data or b"").partition(b" ")
    return state_index(decode_index(index) or 0, decode_index(joint or None) or 0)


def decode_index(data: bytes | pa.Buffer | None) -> int | None:
    """The inverse of `encode_index`; None for None. Raises ProtocolError."""
    if data is None:
        return None
    text = bytes(data)
    if len(text) > 20 or not text.isdigit():
        raise ProtocolError("the index of what was read must be digits")
    return int(text)


def decode_schema(data: bytes) -> pa.Schema:
    """The schema in an untrusted IPC message. Raises UsageError if there is none."""
    try:
        schema = pa.ipc.read_schema(pa.py_buffer(data))
    except (pa.ArrowException, OSError, ValueError) as error:
        raise UsageError(f"a schema must be base64 of an IPC message: {str(error)[:200]}") from None
    return check_texts(schema)


def check_texts(schema: pa.Schema) -> pa.Schema:
    """Return `schema`, which a stranger sent, if all names in it are texts. Arrow takes any bytes, and raises at the first look at them.

    Raises
    ------
    UsageError
        If a name of a column or of a nested field, or a time zone, is not UTF-8, or not fit to be shown.
    """
    try:
        _look_at(schema)
    except UnicodeDecodeError as error:
        raise UsageError(f"names in a schema must be UTF-8: {error}") from None
    return schema


def _look_at(fields: Iterable[pa.Field]) -> None:
    for field in fields:
        type_ = field.type
        for text in (field.name, getattr(type_, "tz", None) or ""):
            if not text.isprintable():
                raise UsageError(f"a name in a schema has characters that cannot be shown: {text[:80]!a}")
        if isinstance(type_, pa.DictionaryType):
            type_ = type_.value_type
        _look_at(type_.field(i) for i in range(type_.num_fields))


def _encode_options(options: TableOptions) -> _Options:
    plain = {name: getattr(options, name) for name in _Options.__struct_fields__}
    metadata = encode_metadata(options.metadata).decode() if options.metadata else None
    plain |= {"metadata": metadata, "merge": dict(options.merge) or None}
    return _Options(**plain)


def _decode_options(given: _Options, schema: pa.Schema) -> TableOptions:
    """The options of a table of `schema`, which `marble.model.table_options.check_options` has yet to check."""
    merge = given.merge or {}
    if unknown := merge.keys() - schema.names:
        raise UsageError(f"merge operators: the table has no column {min(unknown)[:80]!r}")
    metadata = metadata_of(schema) if given.metadata is None else decode_metadata(given.metadata)
    ordered = tuple((column, merge[column]) for column in schema.names if column in merge)
    return replace(TableOptions(**msgspec.structs.asdict(given)), metadata=metadata, merge=ordered)


class Creation(NamedTuple):
    """What the action "create_table" is to make: a table's name, the payload of its CREATE_TABLE, and its partitions, if any."""

    name: str
    definition: pa.Buffer
    division: Division | None


def encode_creation(
    name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, division: Division | None = None
) -> bytes:
    """The body of the action "create_table"."""
    partitions = None
    if division is not None:
        partitions = _Division(
            division.partitions, division.by, division.replicas, division.ranges, division.home or None
        )
    return encode_json(_CreateTable(name, tuple(key), bytes(schema.serialize()), _encode_options(options), partitions))


def decode_creation(body: bytes | pa.Buffer) -> Creation:
    """Read and check the body of the action "create_table". Raises UsageError for a table that cannot exist."""
    asked = decode_json(body, _CreateTable, "create_table", TABLE_BYTES_MAX)
    schema = decode_schema(asked.schema)
    definition = payload.encode_create_table(asked.name, schema, asked.key, _decode_options(asked.options, schema))
    if (wanted := asked.partitions) is None:
        return Creation(asked.name, definition, None)
    division = Division(wanted.count, wanted.by, wanted.replicas, wanted.ranges, wanted.home or 0)
    return Creation(asked.name, definition, check_division(asked.name, asked.key, division))


def encode_alteration(change: Alteration) -> str:
    """`change` as it stands in JSON: base64 of the payload of an ALTER_TABLE."""
    return base64.b64encode(payload.encode_alter_table(change)).decode("ascii")


def encode_table_info(table: TableInfo, former_max: int | None = FORMER_MAX) -> bytes:
    """`table` as JSON, with at most `former_max` of its schema versions; None: all."""
    partitions = None
    if (partitioning := table.partitioning) is not None:
        ranges = None if partitioning.ranges is None else bytes(payload.encode_ranges(partitioning.ranges))
        partitions = _Partitions(partitioning.by, partitioning.voters, partitioning.replicas, ranges)
    return encode_json(
        _Table(
            table.id,
            table.name,
            table.key,
            bytes(table.schema.serialize()),
            _encode_options(replace(table.options, keep_before=False)),
            keep_before=table.options.keep_before,
            altered=None if table.lineage is None else bytes(payload.encode_definitions(table, former_max)),
            indexes=table.indexes,
            partitions=partitions,
            home=None if table.home == table.origin else table.home,
        )
    )


def decode_table_info(data: bytes | pa.Buffer) -> TableInfo:
    """The inverse of `encode_table_info`. Raises ProtocolError unless it describes a table that can exist."""
    given = decode_json(data, _Table, "a table", TABLES_BYTES_MAX, ProtocolError)
    try:
        table = _defined(given)
        if given.indexes:
            table = replace(table, indexes=tuple(check_index(table, columns) for columns in given.indexes))
        return table if given.partitions is None else _partitioned(table, given.partitions, given.home)
    except UsageError as error:
        raise ProtocolError(f"a table that cannot exist: {error}") from None


def _defined(given: _Table) -> TableInfo:
    if given.altered is not None:
        table = payload.decode_definitions(pa.py_buffer(given.altered))
        if (table.id, table.name) != (given.id, check_table_name(given.name)):
            raise UsageError("the definitions are those of another one")
        return table
    schema, key = check_table(given.name, decode_schema(given.schema), given.key)
    options = replace(_decode_options(given.options, schema), keep_before=given.keep_before)
    check_options(given.name, schema, key, options)
    return TableInfo(given.id, given.name, schema, key, options)


def _partitioned(table: TableInfo, given: _Partitions, home: int | None) -> TableInfo:
    partitioning = Partitioning(given.by, given.voters, given.voters, given.replicas)
    if given.ranges is not None:
        ranges = payload.decode_ranges(pa.py_buffer(given.ranges), partitioning.count)
        partitioning = replace(partitioning, ranges=ranges)
    if home is not None:
        partitioning = replace(partitioning, home=home)
    return replace(table, partitioning=check_partitioning(table.name, table.key, partitioning))


def encode_tables(tables: Iterable[TableInfo], former_max: int | None = FORMER_MAX) -> bytes:
    """A catalog as JSON: a list of tables."""
    return b"[%b]" % b",".join(encode_table_info(table, former_max) for table in tables)


def decode_tables(data: bytes | pa.Buffer) -> list[TableInfo]:
    """The inverse of `encode_tables`; raises ProtocolError."""
    return CatalogDecoder().decode(bytes(data))


class CatalogEncoder:
    """`encode_tables` for lists of which each is mostly as the one before: only what has changed is encoded. Thread-safe."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[TableInfo, bytes]] = {}
        """By the identity of the objects, which live on in here: tables that are equal may have other indexes."""

    def encode(self, tables: Sequence[TableInfo]) -> bytes:
        """A catalog as JSON: a list of tables."""
        known = self._known
        self._known = now = {id(table): known.get(id(table)) or (table, encode_table_info(table)) for table in tables}
        return b"[%b]" % b",".join(now[id(table)][1] for table in tables)


class CatalogDecoder:
    """The inverse of `CatalogEncoder`: a table that has not changed is the same object as before. Thread-safe."""

    def __init__(self) -> None:
        self._last: tuple[bytes | None, list[bytes], list[TableInfo]] = None, [], []
        """The last list as it came, what it says of each table, and the tables."""

    def decode(self, data: bytes) -> list[TableInfo]:
        """Raises ProtocolError."""
        last, said, tables = self._last
        if data != last:
            known = dict(zip(said, tables, strict=True))
            said = [
                *map(bytes, decode_json(data, list[msgspec.Raw], "a list of tables", TABLES_BYTES_MAX, ProtocolError))
            ]
            tables = [known.get(text) or decode_table_info(text) for text in said]
            self._last = data, said, tables
        return [*tables]
