"""Definitions of tables as JSON, so that a Flight client in any language can speak of them.

Rule 1: everything decoded here came from a stranger: see `marble.transport.wire.json_values`.

A table is ``{"id": i, "name": name, "key": [name, ...], "schema": base64 of the schema as an IPC message, "options": o}``, where each
option that is as usual may be left out: ``{"compression": "lz4" or "zstd", "ttl_column": name, "ttl_us": n, "ttl_stamped": true,
"merge": {column: operator, ...}}``. One that keeps what its changes replace has ``"keep_before": true``, which stands among the options
where a table is to be made. One that was altered has ``"altered"``, too: base64 of what `marble.lsm.payload` makes of its latest
definitions. One with indexes has ``"indexes": [[column, ...], ...]``. One whose rows are spread over partitions has
``"partitions": {"by": [column, ...], "voters": [[node, ...], ...], "replicas": n}``, and if they have ranges of keys ``"ranges"``: base64
of what `marble.lsm.payload` makes of them. One that lies together with others has ``"home"``: the id by which the groups are numbered.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import pyarrow as pa

from marble.errors import ProtocolError, UsageError
from marble.lsm import payload
from marble.model.alteration import Alteration
from marble.model.metadata import decode_metadata, encode_metadata, metadata_of
from marble.model.partitioning import Division, Partitioning, check_division, check_partitioning
from marble.model.schema import TableInfo, check_index, check_table, check_table_name
from marble.model.table_options import DEFAULT_OPTIONS, TableOptions, check_options
from marble.transport.wire.json_values import (
    check_number,
    check_object,
    check_whole,
    decode_from_server,
    decode_object,
    encode_json,
)

TICKET_BYTES_MAX: Final = 2 * 1024 * 1024
"""Names of `COLUMNS_MAX` columns, escaped, and two ends of a range of keys fit."""
TABLE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The definition of one table as JSON: a schema of as many fields as a table may have fits."""
FORMER_MAX: Final = 4
"""Definitions of a table that was altered that are told, the latest ones: in their columns clients may write."""
TABLES_BYTES_MAX: Final = 256 * 1024 * 1024
"""The whole catalog as JSON, or a table with its former definitions, as a client accepts it from a server."""

_OPTIONS: Final = {"compression": str, "ttl_column": str, "ttl_us": int, "ttl_stamped": bool, "keep_before": bool}


UPSERT: Final = "upsert"
DELETE: Final = "delete"
UPSERT_PARTS: Final = "upsert_parts"
"""As `UPSERT`, by DoExchange into many partitions of a table in one stream; see ``marble/_core/net/replication/partition_writes.hpp``."""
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


def encode_index(index: int) -> bytes:
    """An index of the log as digits: what comes with the rows that were read."""
    return str(index).encode()


def decode_index(data: bytes | pa.Buffer | None) -> int | None:
    """The inverse of `encode_index`; None for None. Raises ProtocolError."""
    if data is None:
        return None
    text = bytes(data)
    if len(text) > 20 or not text.isdigit():
        raise ProtocolError("the index of what was read must be digits")
    return int(text)


def encode_schema(schema: pa.Schema) -> str:
    """`schema` as base64 of an IPC message, as it stands in JSON."""
    return base64.b64encode(schema.serialize().to_pybytes()).decode("ascii")


def decode_schema(text: object) -> pa.Schema:
    """The inverse of `encode_schema`.

    Raises
    ------
    UsageError
        If it is not that.
    """
    if not isinstance(text, str) or len(text) > TABLE_BYTES_MAX:
        raise UsageError("a schema must be base64 of an IPC message: base64.b64encode(schema.serialize())")
    try:
        schema = pa.ipc.read_schema(pa.py_buffer(base64.b64decode(text, validate=True)))
    except (binascii.Error, pa.ArrowException, OSError, ValueError) as error:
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


def options_to_json(options: TableOptions) -> dict[str, Any]:
    """`options` as an object of JSON, without what is as usual."""
    values = {
        name: getattr(options, name) for name in _OPTIONS if getattr(options, name) != getattr(DEFAULT_OPTIONS, name)
    }
    if options.metadata:
        values["metadata"] = encode_metadata(options.metadata).decode()
    return {**values, "merge": dict(options.merge)} if options.merge else values


def options_from_json(value: object, schema: pa.Schema) -> TableOptions:
    """The inverse of `options_to_json`, for a table of `schema`; `marble.model.table_options.check_options` is still to come.

    Raises
    ------
    UsageError
        If it is not that.
    """
    given = dict(check_object(value, "options of a table", (), (*_OPTIONS, "merge", "metadata")))
    given["metadata"] = decode_metadata(given["metadata"]) if "metadata" in given else metadata_of(schema)
    merge = check_object(given.pop("merge", {}), "merge operators", (), schema.names)
    for name, type_ in _OPTIONS.items():
        if type(given.get(name, getattr(DEFAULT_OPTIONS, name))) not in (type_, type(getattr(DEFAULT_OPTIONS, name))):
            raise UsageError(f"option {name} of a table must be a {type_.__name__}")
    if not all(isinstance(operator, str) for operator in merge.values()):
        raise UsageError("a merge operator must be a str")
    return TableOptions(**given, merge=tuple((column, merge[column]) for column in schema.names if column in merge))


class Creation(NamedTuple):
    """What the action "create_table" is to make: a table's name, the payload of its CREATE_TABLE, and its partitions, if any."""

    name: str
    definition: pa.Buffer
    division: Division | None


def decode_creation(body: bytes | pa.Buffer) -> Creation:
    """Read and check the body of the action "create_table". Raises UsageError for a table that cannot exist."""
    asked = decode_object(body, "create_table", TABLE_BYTES_MAX, ("name", "key", "schema"), ("options", "partitions"))
    name, schema = asked["name"], decode_schema(asked["schema"])
    options = options_from_json(asked.get("options", {}), schema)
    definition = payload.encode_create_table(name, schema, asked["key"], options)
    divided = "partitions" in asked
    return Creation(name, definition, division_from_json(name, asked["key"], asked["partitions"]) if divided else None)


def encode_alteration(change: Alteration) -> str:
    """`change` as it stands in JSON: base64 of the payload of an ALTER_TABLE."""
    return _encode_bytes(payload.encode_alter_table(change))


def decode_alteration(text: object) -> Alteration:
    """The inverse of `encode_alteration`. Raises UsageError if it is not that."""
    return payload.decode_alter_table(_decode_bytes(text, "the change of a table"))


def _encode_bytes(data: pa.Buffer) -> str:
    return base64.b64encode(data).decode("ascii")


def _decode_bytes(text: object, what: str) -> pa.Buffer:
    """Its length was limited with that of the JSON in which it stood."""
    try:
        if not isinstance(text, str):
            raise ValueError
        return pa.py_buffer(base64.b64decode(text, validate=True))
    except ValueError:
        raise UsageError(f"{what} must be base64 of a payload") from None


def table_to_json(table: TableInfo, former_max: int | None = FORMER_MAX) -> dict[str, Any]:
    """`table` as an object of JSON, with so many of its definitions; None: all."""
    altered = {} if table.lineage is None else {"altered": _encode_bytes(payload.encode_definitions(table, former_max))}
    partitioning = table.partitioning
    ranges: dict[str, Any] = {}
    if partitioning is not None and partitioning.ranges is not None:
        ranges["ranges"] = _encode_bytes(payload.encode_ranges(partitioning.ranges))
    divided = (
        {}
        if partitioning is None
        else {
            "partitions": {
                "by": list(partitioning.by),
                "voters": [list(voters) for voters in partitioning.voters],
                "replicas": partitioning.replicas,
            }
            | ranges
        }
    )
    kept = {"keep_before": True} if table.options.keep_before else {}
    together = {} if table.home == table.origin else {"home": table.home}
    return (
        altered
        | divided
        | kept
        | together
        | ({"indexes": [list(index) for index in table.indexes]} if table.indexes else {})
        | {
            "id": table.id,
            "name": table.name,
            "key": list(table.key),
            "schema": encode_schema(table.schema),
            "options": options_to_json(replace(table.options, keep_before=False)),
        }
    )


def table_from_json(value: object) -> TableInfo:
    """The inverse of `table_to_json`.

    Raises
    ------
    ProtocolError
        If it is not the description of a table that can exist.
    """
    if not isinstance(value, Mapping) or not value.keys() >= {"id", "name", "key", "schema", "options"}:
        raise ProtocolError("a table must have id, name, key, schema and options")
    try:
        if "altered" in value:
            table = payload.decode_definitions(_decode_bytes(value["altered"], "definitions of a table"))
            check_table_name(value["name"])
            if (table.id, table.name) != (value["id"], value["name"]):
                raise UsageError("the definitions are those of another one")
            return _with_partitions(table, value)
        schema, key = check_table(value["name"], decode_schema(value["schema"]), value["key"])
        options = options_from_json(value["options"], schema)
        options = replace(options, keep_before=value.get("keep_before") is True)
        check_options(value["name"], schema, key, options)
        table = TableInfo(check_whole(value["id"], "id of a table"), value["name"], schema, key, options)
        return _with_partitions(table, value)
    except UsageError as error:
        raise ProtocolError(f"a table that cannot exist: {error}") from None


def _with_partitions(table: TableInfo, value: Mapping[str, Any]) -> TableInfo:
    """`table` with what else `value` says of it."""
    indexes = value.get("indexes", [])
    if not isinstance(indexes, list):
        raise UsageError("indexes of a table are lists of columns")
    if indexes:
        table = replace(table, indexes=tuple(check_index(table, columns) for columns in indexes))
    if "partitions" not in value:
        return table
    found = check_object(value["partitions"], "partitions of a table", ("by", "voters", "replicas"), ("ranges",))
    lists = isinstance(found["by"], list) and isinstance(found["voters"], list)
    if not lists or not all(isinstance(voters, list) for voters in found["voters"]):
        raise UsageError("partitions of a table are lists of columns and nodes")
    voters = tuple(tuple(nodes) for nodes in found["voters"])
    partitioning = Partitioning(tuple(found["by"]), voters, voters, found["replicas"])
    if "ranges" in found:
        ranges = payload.decode_ranges(_decode_bytes(found["ranges"], "the ranges of a table"), partitioning.count)
        partitioning = replace(partitioning, ranges=ranges)
    if "home" in value:
        partitioning = replace(partitioning, home=check_number(value["home"], "home of a table"))
    return replace(table, partitioning=check_partitioning(table.name, table.key, partitioning))


def division_to_json(division: Division) -> dict[str, Any]:
    """What is wanted of a table's partitions, as an object of JSON."""
    replicas = {} if division.replicas is None else {"replicas": division.replicas}
    ranges = {"ranges": True} if division.ranges else {}
    together = {"home": division.home} if division.home else {}
    return {"count": division.partitions, "by": list(division.by), **replicas, **ranges, **together}


def division_from_json(name: str, key: Sequence[str], value: object) -> Division:
    """The inverse of `division_to_json`, for a table `name` with this `key`. Raises UsageError if it is not that."""
    found = check_object(value, "partitions of a table", ("count", "by"), ("replicas", "ranges", "home"))
    if not isinstance(found["by"], list):
        raise UsageError("by must be a list of key columns")
    ranged = found.get("ranges", False)
    if type(ranged) is not bool:
        raise UsageError("ranges must be true or false")
    home = check_number(found["home"], "home") if "home" in found else 0
    division = Division(found["count"], tuple(found["by"]), found.get("replicas"), ranged, home)
    return check_division(name, key, division)


def encode_table_info(table: TableInfo) -> bytes:
    """`table` as JSON."""
    return encode_json(table_to_json(table))


def decode_table_info(data: bytes | pa.Buffer) -> TableInfo:
    """The inverse of `encode_table_info`; raises ProtocolError."""
    return table_from_json(decode_from_server(data, "a table", TABLES_BYTES_MAX))


def encode_tables(tables: Iterable[TableInfo]) -> bytes:
    """A catalog as JSON: a list of tables."""
    return CatalogEncoder().encode([*tables])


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
        self._last: tuple[bytes | None, list[str], list[TableInfo]] = None, [], []
        """The last list as it came, what it says of each table, and the tables."""

    def decode(self, data: bytes) -> list[TableInfo]:
        """Raises ProtocolError."""
        last, said, tables = self._last
        if data != last:
            value = decode_from_server(data, "a list of tables", TABLES_BYTES_MAX)
            if not isinstance(value, list):
                raise ProtocolError("a list of tables must be a list")
            known, said = dict(zip(said, tables, strict=True)), [*map(repr, value)]
            tables = [known.get(text) or table_from_json(each) for text, each in zip(said, value, strict=True)]
            self._last = data, said, tables
        return [*tables]
