"""Parsers of what tables are made of: batches of strangers, payloads of entries, memberships, whole entries at apply."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pyarrow as pa
from fuzz.target import Finding, Target, aligned, batch_of, stream_of
from fuzz.wire_targets import ENDPOINTS, META, SCHEMA, TABLE

from marble._core.raft import Proposal, build_entries
from marble.config.members import decode_members, encode_members
from marble.database.arguments import addition
from marble.database.rows import conform, conform_keys
from marble.errors import ConditionError, CorruptionError, ProtocolError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration, altered
from marble.model.conditions import ConditionKind
from marble.model.key_ranges import KeySpan
from marble.model.leases import LeaseAction, LeaseRequest
from marble.model.partitioning import Partitioning
from marble.model.requests import TableCondition
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions, fill
from marble.transport.wire import tables as wire
from marble.types import EntryKind

RICH = pa.schema(
    [
        pa.field("k", pa.string(), nullable=False),
        pa.field("n", pa.decimal128(9, 2), nullable=False),
        pa.field("l", pa.list_(pa.struct([("a", pa.int8()), ("b", pa.binary())]))),
        pa.field("m", pa.map_(pa.string(), pa.float64())),
        pa.field("d", pa.dictionary(pa.int8(), pa.string())),
    ]
)
"""As many ways to lie about offsets as possible. Dictionaries cannot be stored: for `conform` only."""

STORED = pa.schema(list(RICH)[:4])


def _rows(schema: pa.Schema = SCHEMA) -> list[pa.RecordBatch]:
    if schema is SCHEMA:
        batch = pa.record_batch({"id": [1, 2, 3], "name": ["a", None, "ccc"], "at": [5, 6, None]}, schema=SCHEMA)
        return [batch, batch.slice(1)]
    row = {"k": "key", "n": 5, "l": [{"a": 1, "b": b"x"}, None], "m": [("x", 1.5)]}
    return [pa.RecordBatch.from_pylist([row, {**row, "k": "other", "l": None}], schema)]


def _table(schema: pa.Schema, key: tuple[str, ...]) -> TableInfo:
    return TableInfo(4, "rich", schema, key)


STORED_TABLE = _table(STORED, ("k", "n"))


# -- what DoPut brings ---------------------------------------------------------------------------------------------------


def _batches() -> list[bytes]:
    large = pa.record_batch(
        [pa.array([1]), pa.array(["x"], pa.large_string()), pa.array([None], pa.timestamp("us"))], SCHEMA.names
    )
    views = pa.record_batch(
        [pa.array([1]), pa.array(["x" * 30], pa.string_view()), pa.array([3], pa.timestamp("us"))], SCHEMA.names
    )
    return [stream_of(batch) for batch in (*_rows(), large, views)]


def _parse_batch(data: bytes) -> None:
    batch = batch_of(data)
    if batch is None:
        raise UsageError("what Flight itself refuses")
    wire.check_texts(batch.schema)
    conform(fill(batch, TABLE.schema, TABLE.options), TABLE).validate(full=True)


def _parse_rich_batch(data: bytes) -> None:
    batch = batch_of(data)
    if batch is None:
        raise UsageError("what Flight itself refuses")
    wire.check_texts(batch.schema)
    payload.encode_rows(conform(batch, STORED_TABLE))


def _parse_keys(data: bytes) -> None:
    batch = batch_of(data)
    if batch is None:
        raise UsageError("what Flight itself refuses")
    wire.check_texts(batch.schema)
    conform_keys(batch, TABLE).validate(full=True)


# -- payloads ------------------------------------------------------------------------------------------------------------

_OPERATIONS = [
    payload.Operation(EntryKind.WRITE, TABLE.id, payload.encode_rows(_rows()[0])),
    payload.Operation(EntryKind.DELETE, TABLE.id, payload.encode_rows(_rows()[0].select(["id"]))),
    payload.Operation(EntryKind.DELETE_RANGE, TABLE.id, payload.encode_range(b"a", None)),
]


_ALTERATION = Alteration(
    pa.record_batch([pa.array(["-"]), pa.array([None], pa.int64())], names=["note", "more"]),
    rename=(("name", "called"),),
    widen=pa.schema([pa.field("name", pa.large_string())]),
)
_LEASE = LeaseRequest(LeaseAction.TAKE, "a", 7, 5_000_000, "host:1")
_KEYS = _rows()[0].select(["id"])


def _condition(condition: TableCondition) -> payload.Condition:
    kind, body = payload.encode_together([], [condition])
    return payload.decode_conditional(body, kind)[0][0]


_CONDITIONS = [
    _condition(TableCondition(ConditionKind.ABSENT, TABLE, _KEYS)),
    _condition(TableCondition(ConditionKind.UNCHANGED, TABLE, _KEYS, 7)),
    _condition(TableCondition(ConditionKind.EQUALS, TABLE, _rows()[0])),
]
_BOUND = _condition(TableCondition(ConditionKind.AT_LEAST, TABLE, _rows()[0].slice(0, 1)))
STOCK_TABLE = _table(pa.schema([("k", pa.int64()), ("n", pa.uint8()), ("f", pa.float32())]), ("k",))
_ADDITION = addition(STOCK_TABLE, 1, {"n": -1, "f": 0.5})


def _of(function: Callable[[pa.Buffer], object]) -> Callable[[bytes], object]:
    return lambda data: function(aligned(data))


def _parse_rows(data: bytes) -> None:
    payload.decode_rows(aligned(data), STORED_TABLE)


def _parse_transaction(data: bytes) -> None:
    for operation in payload.decode_transaction(aligned(data)):
        payload.check_operation(operation, TABLE)


def _parse_conditional(data: bytes) -> None:
    _check_parts(TABLE, *payload.decode_conditional(aligned(data)))


def _parse_adjustment(data: bytes) -> None:
    conditions, operations = payload.decode_conditional(aligned(data), EntryKind.ADJUSTMENT)
    _check_parts(TABLE, conditions, [])
    _check_parts(STOCK_TABLE, [], operations)


def _check_parts(
    table: TableInfo, conditions: Sequence[payload.Condition], operations: Sequence[payload.Operation]
) -> None:
    for condition in conditions:
        payload.decode_condition(condition, table)
    for operation in operations:
        payload.check_operation(operation, table)


def _bytes(*buffers: pa.Buffer) -> list[bytes]:
    return [buffer.to_pybytes() for buffer in buffers]


def _members() -> list[bytes]:
    return _bytes(encode_members(META.members, ENDPOINTS))


# -- entries at apply ----------------------------------------------------------------------------------------------------

_APPLIED = (
    EntryKind.WRITE,
    EntryKind.DELETE,
    EntryKind.DELETE_RANGE,
    EntryKind.TRANSACTION,
    EntryKind.CONDITIONAL,
    EntryKind.ADJUSTMENT,
    EntryKind.INDEX_TABLE,
    EntryKind.CREATE_TABLE,
    EntryKind.CREATE_PARTITIONED,
    EntryKind.MOVE_PARTITIONS,
    EntryKind.PREFER_PARTITIONS,
    EntryKind.PARTITION_LOADS,
    EntryKind.CREATE_RANGED,
    EntryKind.CREATE_KEEPING,
    EntryKind.CREATE_TOGETHER,
    EntryKind.SPLIT_RANGE,
    EntryKind.SET_SPAN,
    EntryKind.FILL_SPAN,
    EntryKind.DROP_TABLE,
    EntryKind.ALTER_TABLE,
    EntryKind.ALTER_PARTITIONED,
    EntryKind.ALTER_TO_FLOATS,
    EntryKind.ALTER_JOINTLY,
    EntryKind.COMMAND,
    EntryKind.LEASE,
)


def _entries() -> list[bytes]:
    """Kind, then payload."""
    found = [bytes([each.kind]) + each.payload.to_pybytes() for each in _OPERATIONS]
    others = {
        EntryKind.TRANSACTION: payload.encode_transaction(_OPERATIONS),
        EntryKind.CONDITIONAL: payload.encode_conditional(_CONDITIONS[:1], _OPERATIONS),
        EntryKind.ADJUSTMENT: payload.encode_conditional(_CONDITIONS[:1], _OPERATIONS),
        EntryKind.INDEX_TABLE: payload.encode_index(["name"]),
        EntryKind.CREATE_TABLE: payload.encode_create_table("u", STORED, ["k"]),
        EntryKind.CREATE_KEEPING: payload.encode_create_table("x", STORED, ["k"], TableOptions(keep_before=True)),
        EntryKind.CREATE_TOGETHER: payload.encode_create_together(
            payload.encode_create_table("y", STORED, ["k"]), id_=9
        ),
        EntryKind.CREATE_PARTITIONED: payload.encode_partitioned(
            payload.encode_create_table("v", STORED, ["k"]), Partitioning(("k",), ((1, 2), (2,)), ((2, 1), (3,)), 2)
        ),
        EntryKind.MOVE_PARTITIONS: payload.encode_moves({(7, 0): (2, 3), (7, 1): (1,)}),
        EntryKind.PREFER_PARTITIONS: payload.encode_preference(7, 3, [0, 2]),
        EntryKind.CREATE_RANGED: payload.encode_partitioned(
            payload.encode_create_table("w", STORED, ["k"]), Partitioning(("k",), ((1, 2), (2,)), ((2, 1), (3,)), 2)
        ),
        EntryKind.PARTITION_LOADS: payload.encode_loads({(7, 0): 3, (7, 1): 0}),
        EntryKind.SPLIT_RANGE: payload.encode_split(1, 1, 0, b"key"),
        EntryKind.SET_SPAN: payload.encode_span(KeySpan(2, b"a", b"m", b"f")),
        EntryKind.DROP_TABLE: payload.encode_drop_table("people"),
        EntryKind.ALTER_TABLE: payload.encode_alter_table(_ALTERATION),
        EntryKind.ALTER_PARTITIONED: payload.encode_alter_partitioned(_ALTERATION, 9),
        EntryKind.ALTER_TO_FLOATS: payload.encode_alter_partitioned(_ALTERATION, 9),
        EntryKind.ALTER_JOINTLY: payload.encode_alter_partitioned(_ALTERATION, 9),
        EntryKind.COMMAND: payload.encode_command(b"any"),
        EntryKind.LEASE: payload.encode_lease(_LEASE),
    }
    others[EntryKind.FILL_SPAN] = next(each.payload for each in _OPERATIONS if each.kind is EntryKind.WRITE)
    return found + [bytes([kind]) + body.to_pybytes() for kind, body in others.items()]


def _parse_entry(data: bytes) -> None:
    """What a replica does with an entry that a majority has: the same everywhere, so it answers with a result, whatever it is."""
    kind = data[0] if data[:1] and data[0] in _APPLIED else EntryKind.WRITE
    machine = TableMachine()
    machine.begins_closed = kind == EntryKind.FILL_SPAN
    create = Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("people", SCHEMA, ["id"], TABLE.options))
    (made,) = machine.apply(build_entries(0, 1, 1, [create], 5))
    if made.error_code is not None:
        raise Finding(f"the table was not made: {made.message}")
    named = (
        EntryKind.WRITE,
        EntryKind.DELETE,
        EntryKind.DELETE_RANGE,
        EntryKind.ALTER_TABLE,
        EntryKind.ALTER_PARTITIONED,
        EntryKind.ALTER_TO_FLOATS,
        EntryKind.ALTER_JOINTLY,
        EntryKind.INDEX_TABLE,
        EntryKind.SET_SPAN,
        EntryKind.FILL_SPAN,
    )
    table = made.value if kind in named else 0
    table = int(EntryKind.CREATE_TABLE) if kind == EntryKind.CREATE_KEEPING else table
    (result,) = machine.apply(build_entries(0, 2, 1, [Proposal(kind, table, aligned(data[1:]))], 6))
    for info in machine.tables():
        if info.partitioning is not None:
            continue
        machine.read(info.id).scan().read_all().validate(full=True)
    result.raise_for_error()


DATA_TARGETS: Sequence[Target] = (
    Target("batch", _batches, _parse_batch, (UsageError,)),
    Target("rich batch", lambda: [stream_of(batch) for batch in _rows(STORED)], _parse_rich_batch, (UsageError,)),
    Target("keys", lambda: [stream_of(batch.select(["id"])) for batch in _rows()], _parse_keys, (UsageError,)),
    Target("rows", lambda: _bytes(*map(payload.encode_rows, _rows(STORED))), _parse_rows, (UsageError,)),
    Target(
        "range",
        lambda: _bytes(payload.encode_range(b"a", b"b"), payload.encode_range(b"", None)),
        _of(payload.decode_range),
        (UsageError,),
    ),
    Target("transaction", lambda: _bytes(payload.encode_transaction(_OPERATIONS)), _parse_transaction, (UsageError,)),
    Target(
        "conditional",
        lambda: _bytes(
            payload.encode_conditional(_CONDITIONS, _OPERATIONS), payload.encode_conditional(_CONDITIONS[:1], [])
        ),
        _parse_conditional,
        (UsageError,),
    ),
    Target(
        "adjustment",
        lambda: _bytes(payload.encode_conditional([_BOUND], [payload.operation_of(_ADDITION)])),
        _parse_adjustment,
        (UsageError,),
    ),
    Target(
        "creation",
        lambda: _bytes(
            payload.encode_create_table("t", SCHEMA, ["id"], TABLE.options),
            payload.encode_create_table("u", STORED, ["k"]),
        ),
        _of(payload.decode_create_table),
        (UsageError,),
    ),
    Target(
        "alteration",
        lambda: _bytes(payload.encode_alter_table(_ALTERATION)),
        _of(payload.decode_alter_table),
        (UsageError,),
    ),
    Target(
        "definitions",
        lambda: _bytes(payload.encode_definitions(altered(TABLE, _ALTERATION, TABLE.id + 1, 9))),
        _of(payload.decode_definitions),
        (UsageError,),
    ),
    Target("drop", lambda: _bytes(payload.encode_drop_table("people")), _of(payload.decode_drop_table), (UsageError,)),
    Target("command", lambda: _bytes(payload.encode_command(b"any bytes")), _of(payload.decode_command), (UsageError,)),
    Target("lease", lambda: _bytes(payload.encode_lease(_LEASE)), _of(payload.decode_lease), (UsageError,)),
    Target("members", _members, _of(decode_members), (ProtocolError,)),
    Target("entry", _entries, _parse_entry, (UsageError, ConditionError, CorruptionError)),
)
