"""Sends values and Arrow data between a node and one of its query processes.

A message is JSON followed by Arrow buffers. A value that JSON lacks is an object with one key, which names its kind. Only the kinds listed
here can be received, so a query process cannot make the node run code.
"""

from __future__ import annotations

import dataclasses
import json
import socket
import struct
from collections.abc import Mapping
from decimal import Decimal
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from marble.errors import ERROR_CODES, MarbleError, ProtocolError
from marble.sql.engine import load_duckdb
from marble.sql.naming import Named
from marble.sql.statements import Conflict, Delete, Insert, Rows, Select, Update

OUT_OF_MEMORY: Final = 12
"""The exit status of a query process that has reached its memory limit."""

_HEADER: Final = struct.Struct("<QQ")
"""The size of the JSON, and the number of buffers that follow it."""

_RECORDS: Final = {each.__name__: each for each in (Conflict, Delete, Insert, Named, Rows, Select, Update)}


class Channel:
    """One end of a socket pair. One thread at a time may use it."""

    def __init__(self, end: socket.socket) -> None:
        self._socket = end

    def send(self, message: object) -> None:
        """Raises ConnectionError if the other end is closed."""
        buffers: list[pa.Buffer] = []
        text = json.dumps(_encoded(message, buffers)).encode()
        sizes = struct.pack(f"<{len(buffers)}Q", *(each.size for each in buffers))
        for part in (_HEADER.pack(len(text), len(buffers)) + sizes + text, *buffers):
            self._socket.sendall(part, socket.MSG_NOSIGNAL)

    def receive(self) -> Any:
        """Raises ConnectionError if the other end is closed."""
        size, count = _HEADER.unpack(self._read(_HEADER.size))
        body = self._read(8 * count + size)
        buffers = [self._read(each) for each in struct.unpack_from(f"<{count}Q", body)]
        return json.loads(body[8 * count :].to_pybytes(), object_hook=lambda tagged: _decoded(tagged, buffers))

    def close(self) -> None:
        self._socket.close()

    def _read(self, size: int) -> pa.Buffer:
        buffer = pa.allocate_buffer(size)
        missing = memoryview(buffer)
        while missing:
            if not (count := self._socket.recv_into(missing, 0, socket.MSG_WAITALL)):
                raise ConnectionResetError("the other process has closed the channel")
            missing = missing[count:]
        return buffer


def _encoded(value: Any, buffers: list[pa.Buffer]) -> object:
    """`value` for JSON. Its Arrow data is appended to `buffers`."""

    def each(values: Any) -> list[object]:
        return [_encoded(item, buffers) for item in values]

    def kept(buffer: pa.Buffer) -> int:
        buffers.append(buffer)
        return len(buffers) - 1

    match value:
        case None | int() | float() | str():
            return value
        case list():
            return each(value)
        case tuple() if not isinstance(value, pa.MonthDayNano):
            return {"tuple": each(value)}
        case Mapping():
            return {"dict": [each(item) for item in value.items()]}
        case bytes():
            return {"bytes": value.hex()}
        case Decimal():
            return {"decimal": str(value)}
        case pa.Table():
            return {"table": kept(_stream_of(value))}
        case pa.Schema():
            return {"schema": kept(value.serialize())}
        case pa.DataType():
            return {"type": _encoded(pa.schema([("", value)]), buffers)}
        case pc.Expression():
            return {"filter": kept(value.__reduce__()[1][0])}
        case MarbleError():
            return {"error": [value.code, str(value), value.reason]}
        case _ if _RECORDS.get(type(value).__name__) is type(value):
            return {type(value).__name__: each(getattr(value, field.name) for field in dataclasses.fields(value))}
        case _ if type(value).__module__.startswith("duckdb"):
            return {"typed": each((value.object, str(value.type)))}
    # Dates, times, intervals and UUIDs.
    return {"scalar": _encoded(pa.table({"": [value]}), buffers)}


def _decoded(tagged: dict[str, Any], buffers: list[pa.Buffer]) -> object:
    ((kind, value),) = tagged.items()
    match kind:
        case "tuple":
            return tuple(value)
        case "dict":
            return dict(value)
        case "bytes":
            return bytes.fromhex(value)
        case "decimal":
            return Decimal(value)
        case "table":
            return pa.ipc.open_stream(buffers[value], options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
        case "schema":
            return pa.ipc.read_schema(buffers[value])
        case "type":
            return value.field(0).type
        case "filter":
            return pc.Expression._deserialize(buffers[value])
        case "error":
            return ERROR_CODES[value[0]](value[1]).because(value[2])
        case "typed":
            return load_duckdb().Value(value[0], load_duckdb().sqltype(value[1]))
        case "scalar":
            return value[0][0].as_py()
        case _ if kind in _RECORDS:
            return _RECORDS[kind](*value)
    raise ProtocolError(f"a message between a node and its query process has a value of the unknown kind {kind!r}")


def _stream_of(rows: pa.Table) -> pa.Buffer:
    """`rows` in Arrow's stream format. Measuring first saves copying them again and again while a buffer grows."""

    def write(sink: pa.NativeFile) -> None:
        with pa.ipc.new_stream(sink, rows.schema) as writer:
            writer.write_table(rows)

    write(measured := pa.MockOutputStream())
    stream = pa.allocate_buffer(measured.size())
    write(pa.FixedSizeBufferWriter(stream))
    return stream
