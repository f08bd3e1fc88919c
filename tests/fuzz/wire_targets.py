"""Parsers of what peers and clients send: packets and hellos, tickets, descriptors, bodies of actions, acks, errors, addresses."""

from __future__ import annotations

import json
import struct
from collections.abc import Sequence
from typing import Any

import pyarrow as pa
import pyarrow.flight as flight
from fuzz.target import Target, batch_of, join, split, stream_of

from marble._core.raft import (
    Proposal,
    build_entries,
    encode_payload,
    entry_checksum,
    entry_span,
    membership_changes,
    pack_entries,
    places_checksum,
    unpack_entries,
)
from marble._core.rows import xxh3_64
from marble.config import parse_endpoint, parse_url
from marble.config.members import encode_members
from marble.errors import MarbleError, ProtocolError, UsageError
from marble.model.changes import ChangesRequest, FetchKind
from marble.model.partitioning import Division
from marble.model.requests import EntryRanges, ScanRequest
from marble.model.schema import ENTRY_SCHEMA, TableInfo
from marble.model.table_options import TableOptions
from marble.raft.messages import Message, MessageKind
from marble.server import service
from marble.server.membership import check_endpoints, decode_changes
from marble.transport.wire import acks, json_values
from marble.transport.wire import tables as wire
from marble.transport.wire.change_calls import decode_fetch, encode_fetch
from marble.transport.wire.changes import decode_changes_ticket
from marble.transport.wire.codec import Codec, Envelope, Lane
from marble.transport.wire.errors import from_flight_error, to_flight_error
from marble.transport.wire.snapshot_rows import offer_row, piece_row
from marble.transport.wire.tickets import decode_ticket, encode_ticket
from marble.types import EntryKind, Members, Position, SnapshotMeta

ONE, TWO = Codec("cluster", 1, 1 << 20), Codec("cluster", 2, 1 << 20)
META = SnapshotMeta(9, 3, Members((1, 2), (2, 3), (4,), (3,), True))
ENDPOINTS = {1: "a:7001", 4: "d:7004"}
SCHEMA = pa.schema([pa.field("id", pa.int64()), pa.field("name", pa.string()), pa.field("at", pa.timestamp("us"))])
TABLE = TableInfo(1, "people", SCHEMA, ("id",), TableOptions(compression="lz4", merge=(("at", "max"),)))


# -- between nodes -------------------------------------------------------------------------------------------------------


def _hellos() -> list[bytes]:
    return [
        ONE.hello(2, "host:5001", 77),
        ONE.hello(0),
        ONE.hello(2, "[::1]:5001", 2**64 - 1, Lane.MESSAGES, 3),
        ONE.hello(2, founders=[(3, 33), (4, 44)]),
    ]


def _parse_hello(data: bytes) -> None:
    said = TWO.check_hello(data)
    if "�" not in said.endpoint:
        to = 0 if said.question else 2
        again = Codec("cluster", said.sender, 1 << 20).hello(to, said.endpoint, *said[2:5], said.founders)
        assert again == data


def _mend_hello(data: bytes) -> bytes:
    return data if len(data) < 16 else data[:8] + struct.pack("<Q", xxh3_64(data[16:])) + data[16:]


def _messages() -> list[Envelope]:
    payload = encode_payload(pa.record_batch({"a": [1, 2, 3]}))
    members = encode_members(META.members, ENDPOINTS)
    kinds = [(EntryKind.WRITE, payload), (EntryKind.MEMBERSHIP, members), (EntryKind.OPEN_SESSION, None)]
    batch = build_entries(7, 5, 3, [Proposal(kind, 0, body) for kind, body in kinds], 77)
    spans: dict[str, Any] = {"entries": entry_span(batch), "changes": membership_changes(batch)}
    append = Message(MessageKind.APPEND_ENTRIES, 1, 2, 4, log_index=4, log_term=2, commit=3, **spans)
    offer = Message(MessageKind.INSTALL_SNAPSHOT, 1, 2, 4, log_index=9, log_term=3, members=META.members)
    piece = Message(MessageKind.SNAPSHOT_PIECE, 1, 2, 4, log_index=9, log_term=3, context=64)
    return [
        Envelope(7, append, batch),
        Envelope(7, offer, offer_row(7, META, ENDPOINTS, 1000, 2**64 - 1)),
        Envelope(7, piece, piece_row(7, Position(9, 3), 64, b"some bytes")),
        Envelope(7, Message(MessageKind.HEARTBEAT, 1, 2, 4, commit=3)),
        Envelope(7, Message(MessageKind.REQUEST_PRE_VOTE, 1, 2, 4, log_index=3, log_term=3)),
    ]


def _packets() -> list[bytes]:
    *bringing, beat, vote = _messages()
    packets = ONE.encode(2, bringing) + ONE.encode(2, [beat, vote])
    packets += ONE.encode(2, [beat, bringing[0], vote, bringing[0]], batch_bytes_min=1 << 20)
    return [join(each.metadata, b"" if each.batch is None else stream_of(each.batch)) for each in packets]


def _parse_packet(data: bytes) -> None:
    metadata, stream = split(data, 2)
    envelopes = TWO.decode(1, metadata, batch_of(stream) if stream else None)
    assert [each for packet in ONE.encode(2, envelopes) for each in TWO.decode(1, *packet)] == envelopes


def _mend_packet(data: bytes) -> bytes:
    """Each row's checksum, then the packet's."""
    metadata, stream = split(data, 2)
    batch = batch_of(stream)
    if batch is not None and batch.schema.equals(ENTRY_SCHEMA):
        try:
            batch.validate(full=True)
        except pa.ArrowInvalid:
            return data
        columns = dict(zip(batch.schema.names, batch.columns, strict=True))
        names = ("kind", "session", "sequence", "table", "payload")
        rows = zip(*(columns[name].to_pylist() for name in names), strict=True)
        if not any(column.null_count for column in batch.columns):
            columns["checksum"] = pa.array([_row_checksum(*row) for row in rows], pa.uint64())
        batch = pa.record_batch(list(columns.values()), schema=ENTRY_SCHEMA)
        stream = stream_of(batch)
        if len(metadata) >= 104:
            metadata = metadata[:96] + struct.pack("<I", batch.num_rows) + metadata[100:]
    if len(metadata) == 40 + 64 * int.from_bytes(metadata[32:36], "little"):  # It has no packed entries.
        seed = 0 if batch is None or not batch.schema.equals(ENTRY_SCHEMA) else places_checksum(batch)
        metadata = metadata[:8] + struct.pack("<Q", xxh3_64(metadata[16:], seed)) + metadata[16:]
    return join(metadata, stream)


def _packed() -> list[bytes]:
    batches = [each.batch for each in _messages() if each.message.kind is MessageKind.APPEND_ENTRIES]
    return [struct.pack("<I", batch.num_rows) + pack_entries(batch, b"").to_pybytes() for batch in batches if batch]


def _parse_packed(data: bytes) -> None:
    rows = int.from_bytes(data[:4], "little")
    unpack_entries(data[4:], rows, 1 << 20).validate(full=True)


def _row_checksum(kind: int, session: int, sequence: int, table: int, payload: bytes) -> int:
    return int(entry_checksum(kind, session, sequence, table, pa.py_buffer(payload)))


# -- of clients ----------------------------------------------------------------------------------------------------------


ENTRIES = EntryRanges("a" * 32, ((b"\x80\0", b"\xff"), (b"", None)))


def _tickets() -> list[bytes]:
    request = ScanRequest(
        ("id", "name"), lower=b"\x80\0", upper=b"\xff", reverse=True, limit=7, at_index=12, entries=ENTRIES
    )
    return [b"people", encode_ticket("people"), encode_ticket("people", request)]


def _change_tickets() -> list[bytes]:
    return [
        b'{"changes":["people"],"ids":[1],"until":9,"timeout_ms":1500,"spans":true}',
        b'{"changes":["people"],"ids":[1],"since":7,"until":9,"timeout_ms":1500,"snapshot":true}',
    ]


def _fetches() -> list[bytes]:
    return [encode_fetch(ChangesRequest((TABLE,), 7, 9, kind=kind), 7, None) for kind in FetchKind]


def _descriptors() -> list[bytes]:
    paths = [("people",), ("people", "upsert"), ("people", "get", "local", "17"), ("people", "delete")]
    return [join(*(part.encode() for part in path), *([b""] * (4 - len(path)))) for path in paths]


def _parse_descriptor(data: bytes) -> None:
    path = [part for part in split(data, 4) if part]
    descriptor = flight.FlightDescriptor.for_path(*path)
    name, _, rest = service._path(descriptor, (wire.GET, wire.UPSERT, wire.DELETE))
    assert name == path[0].decode()
    service._state(rest)


def _changes() -> list[bytes]:
    added = {"kind": "add-voter", "node": 4, "endpoint": "d:7004"}
    removed = {"kind": "remove", "node": 1}
    whole = {
        "changes": [added, removed, {"kind": "add-learner", "node": 5, "endpoint": "[::1]:1"}],
        "transition": "joint",
    }
    return [json_values.encode_json(each) for each in (whole, {"changes": []}, {"changes": [removed]})]


def _parse_changes(data: bytes) -> None:
    changes, endpoints, _, _ = decode_changes(data)
    check_endpoints(changes, endpoints, ENDPOINTS)


def _definitions() -> list[bytes]:
    divided = Division(4, ("id",), 3)
    return [
        wire.encode_creation("t", SCHEMA, ["id"], TableOptions()),
        wire.encode_creation("t", SCHEMA, ["id"], TABLE.options, divided),
    ]


def _schemas() -> list[bytes]:
    nested = pa.schema([("s", pa.struct([("m", pa.map_(pa.string(), pa.list_(pa.decimal128(5, 2))))]))])
    dictionary = pa.schema([pa.field("d", pa.dictionary(pa.int8(), pa.string()), metadata={"a": "b"})])
    return [schema.serialize().to_pybytes() for schema in (SCHEMA, nested, dictionary)]


# -- of servers, to clients ----------------------------------------------------------------------------------------------


def _acks() -> list[bytes]:
    good, bad = acks.Ack(5, 2, 1), acks.Ack(error_code="not_leader", message="no", leader="a:1")
    return [acks.encode_ack(good), acks.encode_ack(bad), acks.encode_acks([good, bad])]


def _parse_acks(data: bytes) -> None:
    for ack in acks.decode_acks(data):
        ack.error()


def _errors() -> list[bytes]:
    infos = ({"code": "not_leader", "message": "no", "leader": "a:1"}, {"code": "usage", "message": "wrong"})
    return [json.dumps(info).encode() for info in infos]


def _parse_error(data: bytes) -> None:
    error = from_flight_error(flight.FlightUnavailableError("why", data))
    assert isinstance(error, MarbleError)
    # And it can be told on: a relay does so.
    again = from_flight_error(to_flight_error(error))
    assert type(again) is type(error)


# -- addresses -----------------------------------------------------------------------------------------------------------


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _parse_url(data: bytes) -> None:
    for endpoint in parse_url(_text(data)):
        host, port = parse_endpoint(endpoint)
        assert host
        assert 0 < port < 2**16


WIRE_TARGETS: Sequence[Target] = (
    Target("hello", _hellos, _parse_hello, (ProtocolError,), _mend_hello),
    Target("packet", _packets, _parse_packet, (ProtocolError,), _mend_packet),
    Target("packed_entries", _packed, _parse_packed, (ProtocolError,)),
    Target("ticket", _tickets, decode_ticket, (UsageError,)),
    Target("changes_ticket", _change_tickets, decode_changes_ticket, (UsageError,)),
    Target("fetch", _fetches, lambda data: decode_fetch(pa.py_buffer(data)), (UsageError,)),
    Target("descriptor", _descriptors, _parse_descriptor, (UsageError,)),
    Target("stamp", lambda: [acks.encode_stamp(acks.Stamp(3, 4))], acks.decode_stamp, (UsageError,)),
    Target("changes", _changes, _parse_changes, (UsageError,)),
    Target("definition", _definitions, wire.decode_creation, (UsageError,)),
    Target("schema", _schemas, wire.decode_schema, (UsageError,)),
    Target("acks", _acks, _parse_acks, (ProtocolError,)),
    Target("table", lambda: [wire.encode_table_info(TABLE)], wire.decode_table_info, (ProtocolError,)),
    Target("tables", lambda: [wire.encode_tables([TABLE, TABLE])], wire.decode_tables, (ProtocolError,)),
    Target("error", _errors, _parse_error, ()),
    Target("url", lambda: [b"grpc://a:1,[::1]:5001,127.0.0.1:5002", b"grpc+tcp://h:1/"], _parse_url, (UsageError,)),
)
