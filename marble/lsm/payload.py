"""What the payload of each kind of entry holds: to bytes, and back from bytes that nobody vouches for.

A payload is one encapsulated Arrow IPC record-batch message (see `marble._core.raft`); the schema is known from
the kind of the entry and its table:

- WRITE: rows of the table, in the schema of the definition that the entry's table names. At least one.
- DELETE, EXPIRE: keys, in its key schema. At least one.
- DELETE_RANGE: one row of `RANGE_SCHEMA`.
- TRANSACTION: rows of `TRANSACTION_SCHEMA`: payloads inside of a payload. CONDITIONAL, ADJUSTMENT: rows of `CONDITIONAL_SCHEMA`.
- JOINT: as an ADJUSTMENT, whose first part is one row of `STEP_SCHEMA`.
- CREATE_TABLE: one row of `CREATE_TABLE_SCHEMA`. DROP_TABLE: one row of `DROP_TABLE_SCHEMA`.
- ALTER_TABLE: one row of `ALTER_TABLE_SCHEMA`. CREATE_PARTITIONED: one row of `PARTITIONED_SCHEMA`.
- MOVE_PARTITIONS: rows of `MOVES_SCHEMA`. ALTER_PARTITIONED: one row of `ALTER_PARTITIONED_SCHEMA`.
- PREFER_PARTITIONS: one row of `PREFERENCE_SCHEMA`.
- CREATE_RANGED: as a CREATE_PARTITIONED. SPLIT_RANGE: one row of `SPLIT_SCHEMA`. SET_SPAN: one row of `SPAN_SCHEMA`. FILL_SPAN: as a WRITE.
- PARTITION_LOADS: rows of `LOADS_SCHEMA`.
- INDEX_TABLE: one row of `INDEX_SCHEMA`. CREATE_KEEPING: as a CREATE_TABLE, CREATE_PARTITIONED or CREATE_RANGED.
- CREATE_TOGETHER: one row of `CREATE_TOGETHER_SCHEMA`.
- COMMAND: one row of `COMMAND_SCHEMA`. LEASE: one row of `LEASE_SCHEMA`.

Rule 1: what comes out of a ``decode_*`` has passed ``validate(full=True)`` and every rule of `marble.model.schema`.
Rule 2: bytes that are not such a payload are the proposer's mistake, the same on every replica: `UsageError`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa

from marble._core.lsm import encode_parts, encode_step_row, read_step
from marble._core.raft import decode_payload, encode_payload
from marble._core.rows import KeyCodec, batch_of_columns, fault_of, first_row
from marble.errors import ProtocolError, Reason, UsageError
from marble.model.additions import addend_field, settable_field
from marble.model.alteration import Alteration, column_numbers, makes_floats
from marble.model.conditions import BOUNDS, COMPARING, READ_RANGES_SCHEMA, ConditionKind, has_bounds
from marble.model.joint_changes import JointStep, StepKind
from marble.model.key_ranges import KeyRanges, KeySpan, Split
from marble.model.leases import LeaseAction, LeaseRequest, check_request
from marble.model.metadata import Metadata, decode_metadata, encode_metadata
from marble.model.partitioning import LOAD_MAX, Partitioning, check_partitioning, check_voters
from marble.model.requests import TableChange, TableCondition, in_order
from marble.model.schema import (
    COLUMNS_MAX,
    Lineage,
    TableInfo,
    check_columns,
    check_keys,
    check_rows,
    check_table,
    check_table_name,
)
from marble.model.table_options import DEFAULT_OPTIONS, TableOptions, check_options
from marble.types import CREATIONS, PAYLOAD_ALIGNMENT_BYTES, EntryKind


def _column(name: str, type_: pa.DataType) -> pa.Field:
    return pa.field(name, type_, nullable=False)


CREATE_TABLE_SCHEMA: Final = pa.schema(
    [
        _column("name", pa.string()),
        _column("schema", pa.binary()),
        _column("key", pa.list_(_column("item", pa.string()))),
        _column("compression", pa.string()),
        _column("ttl_column", pa.string()),
        _column("ttl_us", pa.int64()),
        _column("ttl_stamped", pa.bool_()),
        _column("merge_columns", pa.list_(_column("item", pa.string()))),
        _column("merge_operators", pa.list_(_column("item", pa.string()))),
    ]
)
"""``schema`` is an encapsulated IPC schema message, as `pyarrow.Schema.serialize` makes it. From ``compression`` on these are
the fields of `marble.model.table_options.TableOptions`, with an empty text for None; each of ``merge_columns`` has its operator.
The other options are in the schema's metadata, under the keys below."""

_KEEP_BEFORE: Final = b"marble.keep_before"
_METADATA: Final = b"marble.metadata"
_MORE_OPTIONS: Final = b"marble.options"


class _MoreOptions(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """As JSON under `_MORE_OPTIONS`, unless all are as by default."""

    ttl_watermark: bool = False
    nullable_key: tuple[str, ...] = ()
    explicit_partitions: bool = False
    append_only: bool = False
    queue_bytes_max: int = 0


_VOTERS: Final = pa.list_(_column("item", pa.list_(_column("item", pa.uint32()))))

PARTITIONED_SCHEMA: Final = pa.schema(
    [
        _column("definition", pa.binary()),
        _column("by", pa.list_(_column("item", pa.string()))),
        _column("founders", _VOTERS),
        _column("voters", _VOTERS),
        _column("replicas", pa.uint16()),
    ]
)
"""``definition`` is as in a CREATE_TABLE; the others are the fields of a `marble.model.partitioning.Partitioning`."""

CREATE_TOGETHER_SCHEMA: Final = pa.schema(
    [
        _column("definition", pa.binary()),
        _column("by", pa.list_(_column("item", pa.string()))),
        _column("home", pa.uint32()),
        _column("id", pa.uint32()),
    ]
)
"""``definition`` is as in a CREATE_TABLE. In group 0 ``by`` and ``home`` are those of the `marble.model.partitioning.Partitioning`; in the
group of a partition ``id`` is what the table gets there. What the other group needs is empty, or 0."""

MOVES_SCHEMA: Final = pa.schema(
    [
        _column("table", pa.uint32()),
        _column("partition", pa.uint32()),
        _column("voters", pa.list_(_column("item", pa.uint32()))),
    ]
)
"""A row for each partition: the id with which its table was created, its number, and the nodes that are to hold it."""

PREFERENCE_SCHEMA: Final = pa.schema(
    [
        _column("table", pa.uint32()),
        _column("node", pa.uint32()),
        _column("partitions", pa.list_(_column("item", pa.uint32()))),
    ]
)
"""The id with which a table was created, a node, and the numbers of all partitions of the table that it wants to lead."""

SPLIT_SCHEMA: Final = pa.schema(
    [
        _column("table", pa.uint32()),
        _column("number", pa.uint32()),
        _column("source", pa.uint32()),
        pa.field("key", pa.binary()),
    ]
)
"""The id with which a table was created, and the fields of a `marble.model.key_ranges.Split`. ``key`` null: it has ended."""

LOADS_SCHEMA: Final = pa.schema(
    [_column("table", pa.uint32()), _column("partition", pa.uint32()), _column("load", pa.uint8())]
)
"""A row for each partition: the id with which its table was created, its number, and its `marble.model.partitioning.Partitioning.loads`."""

SPAN_SCHEMA: Final = pa.schema(
    [
        _column("step", pa.uint64()),
        _column("lower", pa.binary()),
        pa.field("upper", pa.binary()),
        pa.field("frozen", pa.binary()),
        _column("closed", pa.bool_()),
    ]
)
"""The fields of a `marble.model.key_ranges.KeySpan`."""

RANGES_SCHEMA: Final = pa.schema(
    [
        _column("starts", pa.list_(_column("item", pa.binary()))),
        _column("owners", pa.list_(_column("item", pa.uint32()))),
        _column("splits", pa.uint32()),
        _column("source", pa.uint32()),
        _column("target", pa.uint32()),
        pa.field("key", pa.binary()),
    ]
)
"""The fields of a `marble.model.key_ranges.KeyRanges`. ``key`` null: nothing splits."""

DROP_TABLE_SCHEMA: Final = pa.schema([_column("name", pa.string())])

ALTER_TABLE_SCHEMA: Final = pa.schema(
    [
        _column("add", pa.binary()),
        _column("defaults", pa.binary()),
        _column("drop", pa.list_(_column("item", pa.string()))),
        _column("rename", pa.list_(_column("item", pa.string()))),
        _column("names", pa.list_(_column("item", pa.string()))),
        _column("widen", pa.binary()),
    ]
)
"""The fields of a `marble.model.alteration.Alteration`. ``add`` and ``widen`` are encapsulated IPC schema messages; ``defaults`` is the
payload of the row of ``add``, empty if there are no columns; each of ``rename`` gets one of ``names``."""

DEFINITIONS_SCHEMA: Final = pa.schema(
    [
        _column("id", pa.uint32()),
        _column("definition", pa.binary()),
        _column("origin", pa.uint32()),
        _column("since", pa.uint64()),
        _column("columns", pa.list_(_column("item", pa.uint64()))),
        _column("added", pa.binary()),
        _column("defaults", pa.binary()),
    ]
)
"""What a table that was altered has been, a row for each definition, the present one last. ``definition`` is as in a CREATE_TABLE; the
others are the fields of a `marble.model.schema.Lineage`, of which ``added`` and ``defaults`` are the schema and the row of its defaults."""

ALTER_PARTITIONED_SCHEMA: Final = pa.schema([_column("id", pa.uint32()), _column("change", pa.binary())])
"""``id`` is the table's number from then on, 0 for the next free one; ``change`` is the payload of an ALTER_TABLE."""

INDEX_SCHEMA: Final = pa.schema(
    [_column("columns", pa.list_(_column("item", pa.string()))), _column("dropped", pa.bool_())]
)
"""The columns of an index, and whether it is to go."""

COMMAND_SCHEMA: Final = pa.schema([_column("operation", pa.binary())])

LEASE_SCHEMA: Final = pa.schema(
    [
        _column("action", pa.uint8()),
        _column("name", pa.string()),
        _column("holder", pa.uint64()),
        _column("ttl_us", pa.uint64()),
        _column("owner", pa.string()),
    ]
)
"""The fields of a `marble.model.leases.LeaseRequest`."""

RANGE_SCHEMA: Final = pa.schema([_column("lower", pa.binary()), pa.field("upper", pa.binary())])
"""The keys from ``lower`` on and before ``upper``, as `marble._core.rows.KeyCodec` encodes them. ``upper`` null: to the end."""

WATERMARK_SCHEMA: Final = pa.schema([_column("time_us", pa.int64())])

BOUND_BYTES_MAX: Final = 256 * 1024
"""Of one end of a range."""

TRANSACTION_SCHEMA: Final = pa.schema(
    [_column("kind", pa.uint8()), _column("table", pa.uint32()), _column("payload", pa.binary())]
)
"""One row is one operation: what an entry with this kind, table and payload would do. Payloads are whole numbers of 64 bytes
and stand one after the other in one buffer that is aligned like them, so that their rows are used in place, like an entry's."""

CONDITIONAL_SCHEMA: Final = pa.schema(
    [*TRANSACTION_SCHEMA, _column("columns", pa.list_(_column("item", pa.string()))), _column("since", pa.uint64())]
)
"""First at least one condition: ``kind`` is a `ConditionKind`, and the payload has keys, for EQUALS followed by the values of ``columns``;
``since`` is the index of an UNCHANGED. Then operations, as in a TRANSACTION, if there are any.

In an ADJUSTMENT conditions may be of any kind and stand between operations, or there may be none. Operations may be ADD: one key,
and behind it what is added to each of ``columns``, as `addend_field` says. Or UPDATE: keys, and behind them the values of
``columns``. Or WATERMARK: one row of `WATERMARK_SCHEMA`."""

STEP_SCHEMA: Final = pa.schema(
    [
        _column("kind", pa.uint8()),
        _column("transaction", pa.uint64()),
        _column("group", pa.uint32()),
        _column("times", pa.list_(_column("item", pa.uint64()))),
        _column("numbers", pa.list_(_column("item", pa.uint64()))),
        _column("sender", pa.uint32()),
    ]
)
"""The fields of a `marble.model.joint_changes.JointStep`."""

TRANSACTION_OPERATIONS_MAX: Final = 4096
"""Each costs a look at its table before anything is changed."""

OPERATION_KINDS: Final = (EntryKind.WRITE, EntryKind.DELETE, EntryKind.DELETE_RANGE)
"""What a transaction may consist of."""

COLUMN_KINDS: Final = (EntryKind.ADD, EntryKind.UPDATE)
"""Operations that name the columns which they change."""

_OPERATIONS_OF: Final = dict.fromkeys(
    (EntryKind.ADJUSTMENT, EntryKind.JOINT), (*OPERATION_KINDS, *COLUMN_KINDS, EntryKind.WATERMARK)
)
"""By kind of the entry, where others may be in it."""

_CONDITION_KINDS: Final = {
    EntryKind.CONDITIONAL: {int(kind): kind for kind in ConditionKind if kind <= ConditionKind.UNCHANGED},
    EntryKind.ADJUSTMENT: {int(kind): kind for kind in ConditionKind},
    EntryKind.JOINT: {int(kind): kind for kind in ConditionKind},
}

TOGETHER: Final = (EntryKind.TRANSACTION, *_CONDITION_KINDS)
"""Entries that consist of operations."""

_EXTENSION_MARK: Final = b"ARROW:extension:"

INT32_MAX: Final = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Condition:
    """One of those of a CONDITIONAL; see `CONDITIONAL_SCHEMA`."""

    kind: ConditionKind
    table: int
    payload: pa.Buffer
    columns: tuple[str, ...] = ()
    since: int = 0
    others: tuple[pa.Buffer, ...] = ()
    """Payloads of conditions that differ in nothing else, and are judged with this one: see `gathered`."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One of several in a transaction: ``payload`` is that of an entry of ``kind``, one of `OPERATION_KINDS`.

    Or it is one that only an ADJUSTMENT has; see `CONDITIONAL_SCHEMA`. ``others`` are as those of a `Condition`.
    """

    kind: EntryKind
    table: int
    payload: pa.Buffer
    columns: tuple[str, ...] = ()
    others: tuple[pa.Buffer, ...] = ()


def gathered[P: (Condition, Operation, Condition | Operation)](parts: Sequence[P]) -> Sequence[P]:
    """`parts` of a transaction, of which those are one that follow each other and ask the same of rows of one table.

    Whoever finds something wrong looks at the parts one by one, which tells what it is.
    """
    found: list[P] = []
    start = 0
    while start < len(parts):
        first, end = parts[start], start + 1
        if first.kind is EntryKind.ADD or isinstance(first, Condition):
            while end < len(parts) and _asked(parts[end]) == _asked(first):
                end += 1
        found.append(
            first if end == start + 1 else replace(first, others=tuple(p.payload for p in parts[start + 1 : end]))
        )
        start = end
    return found if len(found) < len(parts) else parts


def _asked(part: Condition | Operation) -> tuple[int, int, tuple[str, ...], int]:
    return part.kind, part.table, part.columns, part.since if isinstance(part, Condition) else 0


def encode_rows(batch: pa.RecordBatch) -> pa.Buffer:
    """The payload of a WRITE (rows that `marble.database.rows.conform` returned) or DELETE (keys from `conform_keys`)."""
    return encode_payload(batch)


def encode_create_table(
    name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions = DEFAULT_OPTIONS
) -> pa.Buffer:
    """The payload of a CREATE_TABLE. Raises UsageError if `check_table` or `check_options` does."""
    schema, key = check_table(name, schema, key)
    check_options(name, schema, key, options)
    row = {
        "name": name,
        "schema": _encode_schema(schema, options.metadata, options),
        "key": list(key),
        "compression": options.compression or "",
        "ttl_column": options.ttl_column or "",
        "ttl_us": options.ttl_us,
        "ttl_stamped": options.ttl_stamped,
        "merge_columns": [column for column, _ in options.merge],
        "merge_operators": [operator for _, operator in options.merge],
    }
    return encode_payload(pa.RecordBatch.from_pylist([row], CREATE_TABLE_SCHEMA))


def _encode_schema(schema: pa.Schema, metadata: Metadata, options: TableOptions = DEFAULT_OPTIONS) -> bytes:
    marks = {_KEEP_BEFORE: b"1"} if options.keep_before else {}
    if metadata:
        marks[_METADATA] = encode_metadata(metadata)
    if (more := msgspec.convert(options, _MoreOptions, from_attributes=True)) != _MoreOptions():
        marks[_MORE_OPTIONS] = msgspec.json.encode(more)
    return bytes((schema.with_metadata(marks) if marks else schema).serialize())


def _metadata_in(schema: pa.Schema) -> Metadata:
    encoded = (schema.metadata or {}).get(_METADATA)
    return () if encoded is None else decode_metadata(encoded)


def creation_of(definition: pa.Buffer, kind: EntryKind = EntryKind.CREATE_TABLE) -> tuple[EntryKind, int]:
    """Kind and ``table`` of the entry that makes a table of this `definition`, the payload of a CREATE_TABLE: mostly `kind`, and 0."""
    keeps = kind in CREATIONS and decode_create_table(definition)[3].keep_before
    return (EntryKind.CREATE_KEEPING, int(kind)) if keeps else (kind, 0)


def encode_partitioned(table: pa.Buffer, partitioning: Partitioning) -> pa.Buffer:
    """The payload of a CREATE_PARTITIONED; `table` is that of a CREATE_TABLE."""
    row = {
        "definition": table.to_pybytes(),
        "by": list(partitioning.by),
        "founders": [list(voters) for voters in partitioning.founders],
        "voters": [list(voters) for voters in partitioning.voters],
        "replicas": partitioning.replicas,
    }
    return encode_payload(pa.RecordBatch.from_pylist([row], PARTITIONED_SCHEMA))


def encode_create_together(table: pa.Buffer, by: Sequence[str] = (), home: int = 0, id_: int = 0) -> pa.Buffer:
    """The payload of a CREATE_TOGETHER; `table` is that of a CREATE_TABLE, and for the others see `CREATE_TOGETHER_SCHEMA`."""
    row = {"definition": table.to_pybytes(), "by": list(by), "home": home, "id": id_}
    return encode_payload(pa.RecordBatch.from_pylist([row], CREATE_TOGETHER_SCHEMA))


def encode_moves(moves: Mapping[tuple[int, int], Sequence[int]]) -> pa.Buffer:
    """The payload of a MOVE_PARTITIONS: voters by table and partition."""
    rows = [
        {"table": table, "partition": partition, "voters": list(voters)} for (table, partition), voters in moves.items()
    ]
    return encode_payload(pa.RecordBatch.from_pylist(rows, MOVES_SCHEMA))


def encode_preference(table: int, node: int, numbers: Sequence[int]) -> pa.Buffer:
    """The payload of a PREFER_PARTITIONS."""
    row = {"table": table, "node": node, "partitions": list(numbers)}
    return encode_payload(pa.RecordBatch.from_pylist([row], PREFERENCE_SCHEMA))


def encode_split(table: int, number: int, source: int, key: bytes | None) -> pa.Buffer:
    """The payload of a SPLIT_RANGE; see `SPLIT_SCHEMA`."""
    row = {"table": table, "number": number, "source": source, "key": key}
    return encode_payload(pa.RecordBatch.from_pylist([row], SPLIT_SCHEMA))


def encode_loads(loads: Mapping[tuple[int, int], int]) -> pa.Buffer:
    """The payload of a PARTITION_LOADS: loads by table and partition."""
    rows = [{"table": table, "partition": number, "load": load} for (table, number), load in loads.items()]
    return encode_payload(pa.RecordBatch.from_pylist(rows, LOADS_SCHEMA))


def encode_span(span: KeySpan) -> pa.Buffer:
    """The payload of a SET_SPAN."""
    row = {name: getattr(span, name) for name in SPAN_SCHEMA.names}
    return encode_payload(pa.RecordBatch.from_pylist([row], SPAN_SCHEMA))


def encode_ranges(ranges: KeyRanges) -> pa.Buffer:
    """See `RANGES_SCHEMA`."""
    _, source, target, key = ranges.split or (0, 0, 0, None)
    row = {
        "starts": list(ranges.starts),
        "owners": list(ranges.owners),
        "splits": ranges.splits,
        "source": source,
        "target": target,
        "key": key,
    }
    return encode_payload(pa.RecordBatch.from_pylist([row], RANGES_SCHEMA))


def encode_drop_table(name: str) -> pa.Buffer:
    """The payload of a DROP_TABLE. Raises UsageError if there can be no table of that name."""
    return encode_payload(pa.RecordBatch.from_pylist([{"name": check_table_name(name)}], DROP_TABLE_SCHEMA))


def encode_alter_table(change: Alteration) -> pa.Buffer:
    """The payload of an ALTER_TABLE. Whether it fits the table is for `marble.model.alteration.altered` to say."""
    row = {
        "add": _encode_schema(change.add.schema, change.metadata),
        "defaults": _encode_row(change.add)[1],
        "drop": list(change.drop),
        "rename": [old for old, _ in change.rename],
        "names": [new for _, new in change.rename],
        "widen": change.widen.serialize().to_pybytes(),
    }
    return encode_payload(pa.RecordBatch.from_pylist([row], ALTER_TABLE_SCHEMA))


def encode_alter_partitioned(change: Alteration, id_: int = 0) -> pa.Buffer:
    """The payload of an ALTER_PARTITIONED that gives the table the number `id_`; 0: the next free one."""
    row = {"id": id_, "change": encode_alter_table(change).to_pybytes()}
    return encode_payload(pa.RecordBatch.from_pylist([row], ALTER_PARTITIONED_SCHEMA))


def encode_alteration_of(
    table: TableInfo, change: Alteration, partition_id: int | None = None
) -> tuple[EntryKind, pa.Buffer]:
    """The kind and the payload of the entry that changes the columns of `table`, in the group that knows of it.

    `partition_id`: the number that it gets in the group of a partition.
    """
    if makes_floats(table, change):
        return EntryKind.ALTER_TO_FLOATS, encode_alter_partitioned(change, partition_id or 0)
    if table.partitioning is None and partition_id is None:
        return EntryKind.ALTER_TABLE, encode_alter_table(change)
    return EntryKind.ALTER_PARTITIONED, encode_alter_partitioned(change, partition_id or 0)


def encode_definitions(table: TableInfo, most: int | None = None) -> pa.Buffer:
    """Rows of `DEFINITIONS_SCHEMA` about `table`: all its definitions, or the latest."""
    rows = []
    for info in itertools.islice(table.definitions, most):
        added, defaults = (b"", b"") if info.lineage is None else _encode_row(info.lineage.defaults)
        rows.append(
            {
                "id": info.id,
                "definition": encode_create_table(info.name, info.schema, info.key, info.options).to_pybytes(),
                "origin": info.origin,
                "since": 0 if info.lineage is None else info.lineage.since,
                "columns": list(column_numbers(info)),
                "added": added,
                "defaults": defaults,
            }
        )
    return encode_payload(pa.RecordBatch.from_pylist(rows[::-1], DEFINITIONS_SCHEMA))


def encode_definition(table: TableInfo) -> pa.Buffer:
    """All that `decode_definition` needs of `table`: of one that was never altered, the payload of its CREATE_TABLE."""
    if table.lineage is not None:
        return encode_definitions(table)
    return encode_create_table(table.name, table.schema, table.key, table.options)


def _encode_row(row: pa.RecordBatch) -> tuple[bytes, bytes]:
    """Schema and payload of one row of any columns, or of none."""
    return row.schema.serialize().to_pybytes(), encode_payload(row).to_pybytes() if row.num_columns else b""


def encode_index(columns: Sequence[str], *, dropped: bool = False) -> pa.Buffer:
    """The payload of an INDEX_TABLE."""
    return encode_payload(pa.RecordBatch.from_pylist([{"columns": list(columns), "dropped": dropped}], INDEX_SCHEMA))


def encode_command(operation: bytes) -> pa.Buffer:
    """The payload of a COMMAND."""
    return encode_payload(pa.RecordBatch.from_pylist([{"operation": bytes(operation)}], COMMAND_SCHEMA))


def encode_lease(request: LeaseRequest) -> pa.Buffer:
    """The payload of a LEASE. Raises UsageError if `check_request` does."""
    check_request(request)
    columns = [[int(request.action)], [request.name], [request.holder], [request.ttl_us], [request.owner]]
    return encode_payload(batch_of_columns(columns, LEASE_SCHEMA))


def encode_range(lower: bytes, upper: bytes | None) -> pa.Buffer:
    """The payload of a DELETE_RANGE. Raises UsageError if a bound is too long."""
    _check_bounds(lower, upper)
    return encode_payload(pa.RecordBatch.from_pylist([{"lower": lower, "upper": upper}], RANGE_SCHEMA))


def encode_transaction(operations: Sequence[Operation]) -> pa.Buffer:
    """The payload of a TRANSACTION. Raises UsageError if there are none, or more than `TRANSACTION_OPERATIONS_MAX`."""
    return _encode_parts([(each.kind, each.table, each.payload, (), 0) for each in operations], conditional=False)


def encode_conditional(conditions: Sequence[Condition], operations: Sequence[Operation]) -> pa.Buffer:
    """The payload of a CONDITIONAL or ADJUSTMENT. Raises UsageError if both together are more than `TRANSACTION_OPERATIONS_MAX`."""
    parts: list[_Part] = [(each.kind, each.table, each.payload, each.columns, each.since) for each in conditions]
    parts += [(each.kind, each.table, each.payload, each.columns, 0) for each in operations]
    return _encode_parts(parts, conditional=True)


_Part = tuple[int, int, pa.Buffer | pa.RecordBatch, tuple[str, ...] | int, int]
"""See `marble._core.lsm.encode_parts`."""


def _encode_parts(parts: Sequence[_Part], *, conditional: bool) -> pa.Buffer:
    if not 1 <= len(parts) <= TRANSACTION_OPERATIONS_MAX:
        raise UsageError(
            f"a transaction has 1 to {TRANSACTION_OPERATIONS_MAX:,} operations, not {len(parts):,}: "
            "give each table its rows in one batch"
        )
    return encode_parts(parts, conditional)


def operation_of(change: TableChange) -> Operation:
    """`change` as it stands in a transaction. Raises UsageError if a bound of its range is too long."""
    batch = change.batch
    if change.kind is EntryKind.WATERMARK:
        return Operation(
            change.kind, change.table.id, encode_rows(batch_of_columns([[change.watermark_us]], WATERMARK_SCHEMA))
        )
    if batch is None:
        return Operation(change.kind, change.table.id, encode_range(change.lower or b"", change.upper))
    columns = tuple(batch.schema.names[len(change.table.key) :]) if change.kind in COLUMN_KINDS else ()
    return Operation(change.kind, change.table.id, encode_rows(batch), columns)


def encode_changes(
    changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()
) -> tuple[EntryKind, int, pa.Buffer]:
    """Kind, table and payload of the entry that makes all of `changes`: of one as it is, of several a transaction."""
    if len(changes) == 1 and not conditions and changes[0].kind in OPERATION_KINDS:
        operation = operation_of(changes[0])
        return operation.kind, operation.table, operation.payload
    kind, body = encode_together(changes, conditions)
    return kind, 0, body


def encode_together(
    changes: Sequence[TableChange], conditions: Sequence[TableCondition] = (), step: JointStep | None = None
) -> tuple[EntryKind, pa.Buffer]:
    """Kind, one of `TOGETHER`, and payload of the entry that makes `changes`, if `conditions` hold, or takes a `step` with them."""
    kind = EntryKind.CONDITIONAL if conditions else EntryKind.TRANSACTION
    parts: list[_Part] = []
    if step is not None:
        parts.append(_step_part(step))
    for part in in_order(changes, conditions) if conditions else changes:
        if isinstance(part, TableCondition):
            columns = () if part.kind is ConditionKind.RANGES_UNCHANGED else len(part.table.key)
            parts.append((part.kind, part.table.id, part.batch, columns, part.since))
            if part.after or part.kind > ConditionKind.UNCHANGED:
                kind = EntryKind.ADJUSTMENT
        elif part.kind in COLUMN_KINDS:
            kind = EntryKind.ADJUSTMENT
            parts.append((part.kind, part.table.id, part.batch, len(part.table.key), 0))
        elif part.batch is not None:
            parts.append((part.kind, part.table.id, part.batch, (), 0))
        else:
            kind = EntryKind.ADJUSTMENT if part.kind is EntryKind.WATERMARK else kind
            operation = operation_of(part)
            parts.append((operation.kind, operation.table, operation.payload, (), 0))
    if step is not None:
        kind = EntryKind.JOINT
    return kind, _encode_parts(parts, conditional=kind is not EntryKind.TRANSACTION)


def encode_step(step: JointStep, operations: Sequence[Operation] = ()) -> pa.Buffer:
    """The payload of a JOINT that takes `step`, with these `operations`."""
    parts = [_step_part(step), *((each.kind, each.table, each.payload, each.columns, 0) for each in operations)]
    return _encode_parts(parts, conditional=True)


def encode_end(held: pa.Buffer, decided_us: int) -> pa.Buffer:
    """The payload of the JOINT that makes what a HOLD with the payload `held` has held, or lets go of it, if it was not `decided_us`."""
    number = decode_step(held).transaction
    if not decided_us:
        return encode_step(JointStep(StepKind.DROP, number))
    operations = decode_together(EntryKind.JOINT, held)[1]
    return encode_step(JointStep(StepKind.MAKE, number, times=(decided_us,)), operations)


def _step_part(step: JointStep) -> _Part:
    row = encode_step_row(step.kind, step.transaction, step.group, step.times, step.numbers, step.sender)
    return EntryKind.STEP, 0, row, (), 0


def check_entry_size(payload: pa.Buffer, entry_bytes_max: int, what: str) -> None:
    """Raise UsageError if `payload` is larger than an entry may be. `what` names the batch or call in the message."""
    if payload.size > entry_bytes_max:
        raise UsageError(
            f"{what} takes {payload.size:,} bytes in the log, above max_entry_size={entry_bytes_max:,}: "
            "split it into smaller batches, or raise max_entry_size on all nodes"
        ).because(Reason.ENTRY_TOO_LARGE)


def decode_rows(payload: pa.Buffer, table: TableInfo) -> pa.RecordBatch:
    """The rows of a WRITE. Shares the memory of `payload`."""
    return _decode(payload, table.schema, f"table {table.name!r}: rows", lambda batch: check_rows(batch, table))


def decode_keys(payload: pa.Buffer, table: TableInfo) -> pa.RecordBatch:
    """The keys of a DELETE. Shares the memory of `payload`."""
    return _decode(payload, table.key_schema, f"table {table.name!r}: keys", lambda batch: check_keys(batch, table))


def decode_range(payload: pa.Buffer) -> tuple[bytes, bytes | None]:
    """The bounds in a DELETE_RANGE: any bytes are bounds of keys."""
    row = _decode_row(payload, RANGE_SCHEMA, "a range of keys")
    _check_bounds(row["lower"], row["upper"])
    return row["lower"], row["upper"]


def decode_transaction(payload: pa.Buffer) -> list[Operation]:
    """The operations of a TRANSACTION. Their payloads share the memory of `payload`, and nobody vouches for them."""
    what = "a transaction"
    return _operations(list(_decode_parts(_decode(payload, TRANSACTION_SCHEMA, what), what)), what)


def decode_together(kind: int, payload: pa.Buffer) -> tuple[list[Condition], list[Operation]]:
    """The conditions and operations of an entry of `kind`, one of `TOGETHER`, as `decode_transaction` gives them."""
    if kind == EntryKind.TRANSACTION:
        return [], decode_transaction(payload)
    return decode_conditional(payload, EntryKind(kind))


def decode_conditional(
    payload: pa.Buffer, entry: EntryKind = EntryKind.CONDITIONAL
) -> tuple[list[Condition], list[Operation]]:
    """The conditions and operations of a CONDITIONAL, or of an ADJUSTMENT, as `decode_transaction` gives them."""
    what = "a transaction with conditions"
    batch = _decode(payload, CONDITIONAL_SCHEMA, what)
    columns, since = batch.column(3), batch.column(4)
    parts = list(_decode_parts(batch, what, columns.null_count + since.null_count))
    if columns.values.null_count:
        raise UsageError(f"{what}: a name of a column is null")
    conditions: list[Condition] = []
    operations: list[Operation] = []
    begin = 1 if entry is EntryKind.JOINT and parts[0][0] == EntryKind.STEP else 0
    for (number, table, data), names, index in zip(
        parts[begin:], columns.to_pylist()[begin:], since.to_pylist()[begin:], strict=True
    ):
        kind = _CONDITION_KINDS[entry].get(number)
        if kind is not None and not (operations and entry is EntryKind.CONDITIONAL):
            if (kind in COMPARING) != bool(names) or len(names) > COLUMNS_MAX:
                raise UsageError(f"{what}: condition {len(conditions)} does not say what it compares")
            conditions.append(Condition(kind, table, data, tuple(names), index))
        elif not conditions and entry is EntryKind.CONDITIONAL:
            raise UsageError(f"{what}: there are no conditions")
        elif number in _OPERATIONS_OF.get(entry, OPERATION_KINDS):
            operations.append(Operation(EntryKind(number), table, data, tuple(names) * (number in COLUMN_KINDS)))
        else:
            raise UsageError(f"{what}: operation {len(operations)} is not one that a transaction may have")
    return conditions, operations


def decode_step(payload: pa.Buffer) -> JointStep:
    """Which step a JOINT is."""
    what = "a step of a transaction"
    row = read_step(payload)
    if row is None:
        _decode_step_row(payload, what)  # It says what is wrong.
        raise UsageError(f"{what}: it is malformed")
    kind, transaction, group, times, numbers, sender = row
    if kind == StepKind.DECIDE and (len(times) != 2 or max(numbers, default=0) >= 2**32):
        raise UsageError(f"{what}: to decide takes two times, and the numbers of groups")
    if kind == StepKind.MAKE and len(times) != 1:
        raise UsageError(f"{what}: to make a part takes one time, that of the decision")
    try:
        return JointStep(StepKind(kind), transaction, group, tuple(times), tuple(numbers), sender)
    except ValueError:
        raise UsageError(f"{what}: there is none of kind {kind}") from None


def _decode_step_row(payload: pa.Buffer, what: str) -> Iterable[Any]:
    kind, _, data = next(_decode_parts(_decode(payload, CONDITIONAL_SCHEMA, what), what))
    if kind != EntryKind.STEP:
        raise UsageError(f"{what}: it does not say which")
    return _decode_row(data, STEP_SCHEMA, what).values()


def operations_done(kind: int, payload: pa.Buffer) -> list[Operation]:
    """What an entry of `kind`, one of `TOGETHER`, has done if it took effect."""
    if kind == EntryKind.JOINT and decode_step(payload).kind not in (StepKind.DECIDE, StepKind.MAKE, StepKind.STAGE):
        return []
    return decode_together(kind, payload)[1]


def _decode_parts(batch: pa.RecordBatch, what: str, nulls: int = 0) -> Iterator[tuple[int, int, pa.Buffer]]:
    """Kind, table and payload of each part. `nulls`: how many there are in what else `batch` has."""
    # In few calls, as each replica does this for each transaction.
    kinds, tables, payloads = batch.column(0), batch.column(1), batch.column(2)
    if (
        batch.num_rows > TRANSACTION_OPERATIONS_MAX
        or nulls + kinds.null_count + tables.null_count + payloads.null_count
    ):
        raise UsageError(f"{what}: 1 to {TRANSACTION_OPERATIONS_MAX} operations without nulls expected")
    kinds, tables = kinds.to_pylist(), tables.to_pylist()
    _, offsets, values = payloads.buffers()
    ends = memoryview(offsets)[: 4 * (batch.num_rows + 1)].cast("i").tolist()
    for row, (kind, table) in enumerate(zip(kinds, tables, strict=True)):
        # Not through scalars, which would copy.
        size = ends[row + 1] - ends[row]
        if size == 0 or size % PAYLOAD_ALIGNMENT_BYTES:
            raise UsageError(f"{what}: operation {row} is not one that a transaction may have")
        yield kind, table, values.slice(ends[row], size)


def _operations(parts: Sequence[tuple[int, int, pa.Buffer]], what: str) -> list[Operation]:
    for row, (kind, _, _) in enumerate(parts):
        if kind not in OPERATION_KINDS:
            raise UsageError(f"{what}: operation {row} is not one that a transaction may have")
    return [Operation(EntryKind(kind), table, data) for kind, table, data in parts]


def decode_condition(condition: Condition, table: TableInfo) -> tuple[pa.RecordBatch, pa.RecordBatch | None]:
    """The keys in `condition`, and the values that their rows are compared with, if they are."""
    what = f"table {table.name!r}: a condition"
    _check_names(condition.columns, table, what)
    compared = [table.schema.field(name).with_nullable(True) for name in condition.columns]
    if condition.kind in BOUNDS and not all(has_bounds(field.type) for field in compared):
        raise UsageError(f"{what} sets a bound to values that have no order")
    batch = _decode(condition.payload, pa.schema([*table.key_schema, *compared]), what, others=condition.others)
    keys = batch.select(range(len(table.key)))
    check_keys(keys, table)
    return keys, batch.select(range(len(table.key), batch.num_columns)) if compared else None


def check_condition(condition: Condition, table: TableInfo) -> None:
    """Raise UsageError if `condition` does not fit `table`, as apply would."""
    if condition.kind is not ConditionKind.RANGES_UNCHANGED:
        decode_condition(condition, table)
        return
    what = f"table {table.name!r}: a condition on ranges"
    for row in _decode(condition.payload, READ_RANGES_SCHEMA, what, others=condition.others).to_pylist():
        if row["lower"] is None:
            raise UsageError(f"{what} has no lower bound")
        _check_bounds(row["lower"], row["upper"])


def decode_addition(operation: Operation, table: TableInfo) -> tuple[pa.RecordBatch, pa.RecordBatch]:
    """The key in an ADD, or in several, which differ, and what is added to the columns of these names."""
    what = f"table {table.name!r}: an addition"
    _check_names(operation.columns, table, what)
    fields = [addend_field(table, name) for name in operation.columns]
    batch = _decode(operation.payload, pa.schema([*table.key_schema, *fields]), what, others=operation.others)
    keys = batch.select(range(len(table.key)))
    check_keys(keys, table)
    count = 1 + len(operation.others)
    if not fields or batch.num_rows != count or any(column.null_count for column in batch.columns):
        raise UsageError(f"{what} has one row, and a number for each column that it names")
    if count > 1 and len({*KeyCodec(table.key_schema).encode(keys).to_pylist()}) < count:
        raise UsageError(f"{what}: several are about one row")
    return keys, batch.select(operation.columns)


def decode_update(operation: Operation, table: TableInfo) -> tuple[pa.RecordBatch, pa.RecordBatch]:
    """The keys in an UPDATE, and their new values."""
    what = f"table {table.name!r}: an update"
    _check_names(operation.columns, table, what)
    if not operation.columns:
        raise UsageError(f"{what} names no column")
    fields = [settable_field(table, name).with_nullable(True) for name in operation.columns]
    batch = _decode(operation.payload, pa.schema([*table.key_schema, *fields]), what)
    check_keys(keys := batch.select(range(len(table.key))), table)
    return keys, batch.select(operation.columns)


def decode_watermark(data: pa.Buffer, table: TableInfo) -> int:
    """The time in a WATERMARK, in microseconds since 1970."""
    time_us: int = _decode_row(data, WATERMARK_SCHEMA, f"table {table.name!r}: a watermark")["time_us"]
    check_watermark(table)
    return time_us


def check_watermark(table: TableInfo) -> None:
    """Raise UsageError if `table` has none."""
    if not table.options.ttl_watermark:
        raise UsageError(f"table {table.name!r} has no watermark: create it with a ttl and ttl_clock='watermark'")


def _check_names(columns: Sequence[str], table: TableInfo, what: str) -> None:
    unknown = [name for name in columns if name not in table.schema.names]
    if unknown or len(set(columns)) < len(columns):
        raise UsageError(f"{what} names columns that the table does not have, or one twice: {unknown[:5]!a}")


def check_operation(operation: Operation, table: TableInfo) -> None:
    """Raise UsageError if `operation` does not fit `table`, as apply would."""
    if operation.kind is EntryKind.WRITE:
        decode_rows(operation.payload, table)
    elif operation.kind is EntryKind.ADD:
        decode_addition(operation, table)
    elif operation.kind is EntryKind.UPDATE:
        decode_update(operation, table)
    elif operation.kind is EntryKind.WATERMARK:
        decode_watermark(operation.payload, table)
    elif operation.kind in (EntryKind.DELETE, EntryKind.EXPIRE):
        decode_keys(operation.payload, table)
    else:
        decode_range(operation.payload)


def _check_bounds(lower: bytes, upper: bytes | None) -> None:
    if max(len(lower), len(upper or b"")) > BOUND_BYTES_MAX:
        raise UsageError(f"an end of a range of keys takes more than {BOUND_BYTES_MAX:,} bytes: use a shorter one")


def decode_create_table(payload: pa.Buffer) -> tuple[str, pa.Schema, tuple[str, ...], TableOptions]:
    """Name, schema, key and options of a CREATE_TABLE, as `check_table` and `check_options` return them."""
    row = _decode_row(payload, CREATE_TABLE_SCHEMA, "the definition of a table")
    name, key = row["name"], row["key"]
    try:
        given = _decode_schema(row["schema"], f"table {name!a}")
        keep_before = (given.metadata or {}).get(_KEEP_BEFORE) == b"1"
        more = msgspec.json.decode((given.metadata or {}).get(_MORE_OPTIONS, b"{}"), type=_MoreOptions)
        schema, key = check_table(name, given, key)
    except msgspec.DecodeError:
        raise UsageError(f"table {name!a} has options that this version of marble does not know") from None
    except pa.ArrowException, OSError, UnicodeDecodeError:
        raise UsageError(f"table {name!a}: its schema is not an Arrow IPC schema message") from None
    columns, operators = row["merge_columns"], row["merge_operators"]
    if len(columns) != len(operators) or len(columns) > len(schema):
        raise UsageError(f"table {name!r}: each column that is merged needs one operator")
    merge = tuple(zip(columns, operators, strict=True))
    options = TableOptions(
        row["compression"] or None,
        row["ttl_column"] or None,
        row["ttl_us"],
        row["ttl_stamped"],
        merge,
        keep_before,
        _metadata_in(given),
        **msgspec.structs.asdict(more),
    )
    return name, schema, key, check_options(name, schema, key, options)


def decode_partitioned(
    payload: pa.Buffer,
) -> tuple[str, pa.Schema, tuple[str, ...], TableOptions, Partitioning]:
    """What a CREATE_PARTITIONED says: as `decode_create_table`, and how the table is divided."""
    row = _decode_row(payload, PARTITIONED_SCHEMA, "the definition of a partitioned table")
    name, schema, key, options = decode_create_table(pa.py_buffer(row["definition"]))
    founders, voters = (tuple(tuple(nodes) for nodes in row[name]) for name in ("founders", "voters"))
    partitioning = Partitioning(tuple(row["by"]), founders, voters, row["replicas"])
    return name, schema, key, options, check_partitioning(name, key, partitioning)


class Beside(NamedTuple):
    """What a CREATE_TOGETHER says: as `decode_create_table`, and the other columns of `CREATE_TOGETHER_SCHEMA`."""

    name: str
    schema: pa.Schema
    key: tuple[str, ...]
    options: TableOptions
    by: tuple[str, ...]
    home: int
    id: int


def decode_create_together(payload: pa.Buffer) -> Beside:
    """The inverse of `encode_create_together`. Whether the tables can lie together is for `marble.model.together` to say."""
    row = _decode_row(payload, CREATE_TOGETHER_SCHEMA, "the definition of a table beside another one")
    definition = decode_create_table(pa.py_buffer(row["definition"]))
    return Beside(*definition, tuple(row["by"]), row["home"], row["id"])


def decode_moves(payload: pa.Buffer) -> dict[int, dict[int, tuple[int, ...]]]:
    """What a MOVE_PARTITIONS says: by table and partition the nodes that are to hold it."""
    batch = _decode(payload, MOVES_SCHEMA, "moves of partitions")
    found: dict[int, dict[int, tuple[int, ...]]] = {}
    for row in batch.to_pylist():
        if None in (row["table"], row["partition"], row["voters"]):
            raise UsageError("moves of partitions: there is a null")
        check_voters(f"with id {row['table']}", row["voters"])
        found.setdefault(row["table"], {})[row["partition"]] = tuple(row["voters"])
    return found


def decode_preference(payload: pa.Buffer) -> tuple[int, int, tuple[int, ...]]:
    """What a PREFER_PARTITIONS says: a table, a node, and the partitions that this wants to lead."""
    row = _decode_row(payload, PREFERENCE_SCHEMA, "a wish to lead partitions")
    if not row["node"] or len(set(row["partitions"])) < len(row["partitions"]):
        raise UsageError("a wish to lead partitions names a node, and each partition once")
    return row["table"], row["node"], tuple(row["partitions"])


def decode_split(payload: pa.Buffer) -> tuple[int, int, int, bytes | None]:
    """What a SPLIT_RANGE says: the table, which split, its source, and the first key that goes, None if it has ended."""
    row = _decode_row(payload, SPLIT_SCHEMA, "the split of a range")
    return row["table"], row["number"], row["source"], row["key"]


def decode_loads(payload: pa.Buffer) -> dict[int, dict[int, int]]:
    """What a PARTITION_LOADS says, by table and partition."""
    batch = _decode(payload, LOADS_SCHEMA, "loads of partitions")
    found: dict[int, dict[int, int]] = {}
    for row in batch.to_pylist():
        if None in row.values() or row["load"] > LOAD_MAX:
            raise UsageError(f"loads of partitions: each is a number up to {LOAD_MAX}")
        found.setdefault(row["table"], {})[row["partition"]] = row["load"]
    return found


def decode_span(payload: pa.Buffer) -> KeySpan:
    """What a SET_SPAN says."""
    return KeySpan(**_decode_row(payload, SPAN_SCHEMA, "the keys of a partition"))


def decode_ranges(payload: pa.Buffer, partitions: int) -> KeyRanges:
    """The inverse of `encode_ranges`, of a table with so many partitions."""
    what = "the ranges of a table"
    row = _decode_row(payload, RANGES_SCHEMA, what)
    starts, owners = row["starts"], row["owners"]
    split = None if row["key"] is None else Split(row["splits"], row["source"], row["target"], row["key"])
    ranges = KeyRanges(tuple(starts), tuple(owners), row["splits"], split)
    numbers = owners if split is None else [*owners, split.target]
    if (
        starts[:1] != [b""]
        or any(one >= next_ for one, next_ in itertools.pairwise(starts))
        or len(owners) != len(starts)
    ):
        raise UsageError(f"{what}: they do not follow each other")
    if len({*numbers}) < len(numbers) or max(numbers) >= partitions or (split and split.source not in owners):
        raise UsageError(f"{what}: not each is one partition's")
    return ranges


def _decode_schema(serialized: bytes, where: str) -> pa.Schema:
    """Raises also what Arrow does."""
    # Reading a schema instantiates the extension types in it, which is code that someone registered: not for strangers.
    if _EXTENSION_MARK in serialized:
        raise UsageError(f"{where}: extension types cannot be stored: cast to the storage type")
    return pa.ipc.read_schema(pa.py_buffer(serialized))


def _decode_columns(serialized: bytes, where: str) -> pa.Schema:
    """Some columns, maybe none, of which each could be one of a table."""
    try:
        schema = _decode_schema(serialized, where)
        return check_columns(schema, where) if len(schema) else pa.schema([])
    except pa.ArrowException, OSError, UnicodeDecodeError:
        raise UsageError(f"{where}: columns that are no Arrow IPC schema message") from None


def _decode_one(serialized: bytes, row: bytes, where: str) -> pa.RecordBatch:
    """The inverse of `_encode_row`."""
    schema = _decode_columns(serialized, where)
    if not len(schema):
        return pa.RecordBatch.from_arrays([], schema=schema)
    batch = _decode(pa.py_buffer(row), schema, where)
    if batch.num_rows != 1:
        raise UsageError(f"{where}: one row of defaults expected")
    return batch


def decode_alter_table(payload: pa.Buffer) -> Alteration:
    """What an ALTER_TABLE wants; `marble.model.alteration.altered` is still to come."""
    what = "what is to become of a table"
    row = _decode_row(payload, ALTER_TABLE_SCHEMA, what)
    if len(row["rename"]) != len(row["names"]):
        raise UsageError(f"{what}: each column that is renamed needs one name")
    return Alteration(
        _decode_one(row["add"], row["defaults"], what),
        tuple(row["drop"]),
        tuple(zip(row["rename"], row["names"], strict=True)),
        _decode_columns(row["widen"], what),
        _metadata_in(_decode_schema(row["add"], what)),
    )


def decode_alter_partitioned(payload: pa.Buffer) -> tuple[int, Alteration]:
    """What an ALTER_PARTITIONED says: the table's new number, 0 for the next free one, and what is to become of it."""
    row = _decode_row(payload, ALTER_PARTITIONED_SCHEMA, "what is to become of a table with partitions")
    return row["id"], decode_alter_table(pa.py_buffer(row["change"]))


def decode_definitions(payload: pa.Buffer) -> TableInfo:
    """The inverse of `encode_definitions`."""
    what = "the definitions of a table"
    found: TableInfo | None = None
    batch = _decode(payload, DEFINITIONS_SCHEMA, what)
    if any(column.null_count for column in batch.columns) or batch.column("columns").values.null_count:
        raise UsageError(f"{what}: there is a null")
    for row in batch.to_pylist():
        parts = decode_create_table(pa.py_buffer(row["definition"]))
        lineage = None
        if row["id"] != row["origin"]:
            defaults = _decode_one(row["added"], row["defaults"], what)
            lineage = Lineage(row["origin"], tuple(row["columns"]), defaults, row["since"], found)
        info = TableInfo(row["id"], *parts, lineage=lineage)
        numbers = column_numbers(info)
        if len(set(numbers)) != len(info.schema) or (
            found is not None and (found.id >= info.id or found.origin != info.origin)
        ):
            raise UsageError(f"{what}: they do not follow each other")
        found = info
    assert found is not None
    return found


def decode_definition(id_: int, payload: pa.Buffer) -> TableInfo:
    """The inverse of `encode_definition`, of a table with this id."""
    try:
        definition = decode_create_table(payload)
    except UsageError:
        return decode_definitions(payload)
    return TableInfo(id_, *definition)


def decode_drop_table(payload: pa.Buffer) -> str:
    """The name in a DROP_TABLE."""
    return check_table_name(_decode_row(payload, DROP_TABLE_SCHEMA, "the name of a table")["name"])


def decode_index(payload: pa.Buffer) -> tuple[tuple[str, ...], bool]:
    """What an INDEX_TABLE says: the columns of an index, and whether it is to go."""
    row = _decode_row(payload, INDEX_SCHEMA, "an index")
    return tuple(row["columns"]), row["dropped"]


def decode_command(payload: pa.Buffer) -> bytes:
    """The bytes of a COMMAND."""
    operation: bytes = _decode_row(payload, COMMAND_SCHEMA, "an operation")["operation"]
    return operation


def decode_lease(payload: pa.Buffer) -> LeaseRequest:
    """What a LEASE asks for."""
    number, *others = _decode_row(payload, LEASE_SCHEMA, "a lease").values()
    try:
        action = LeaseAction(number)
    except ValueError:
        raise UsageError(f"a lease cannot be asked for {number}") from None
    return check_request(LeaseRequest(action, *others))


def _decode(
    payload: pa.Buffer,
    schema: pa.Schema,
    what: str,
    check: Callable[[pa.RecordBatch], None] | None = None,
    others: Sequence[pa.Buffer] = (),
) -> pa.RecordBatch:
    """`others`: payloads with more such rows."""
    try:
        batch = decode_payload(payload, schema)
        wrong = bool(fault_of(batch))
        if others and not wrong:
            more = [decode_payload(each, schema) for each in others]
            wrong = any(map(fault_of, more))
            batch = batch if wrong else pa.concat_batches([batch, *more])
    except ProtocolError:
        wrong = True
    if wrong:
        # Arrow's words differ between its versions; a result must be the same on every replica.
        raise UsageError(f"{what}: the payload is not a valid record batch of the schema expected")
    if batch.num_rows == 0:
        raise UsageError(f"{what}: there are none")
    if check is not None:
        check(batch)
    return batch


def _decode_row(payload: pa.Buffer, schema: pa.Schema, what: str) -> dict[str, Any]:
    batch = _decode(payload, schema, what)
    flat = first_row(batch)
    row: dict[str, Any] = flat or batch.to_pylist()[0]
    nulls = None in row.values() and any(row[field.name] is None for field in schema if not field.nullable)
    nested_nulls = not flat and any(None in each for each in row.values() if type(each) is list)
    if batch.num_rows != 1 or nulls or nested_nulls:
        raise UsageError(f"{what}: one row without nulls expected")
    return row
