"""A stream between two nodes: a Flight ``DoExchange`` of chunks, each with metadata and an optional record batch.

Chunks flow from the node that opened the stream. The other node sends back only its hello and echoed packets
(``docs/reference/peer-protocol.md``).

Invariants:
- Chunks arrive whole, once and in order, or the stream breaks. The writer then gets an error, and the reader an error
  or the end of the stream, never a gap.
- `FlightStream.write` blocks while the other end does not read and the bounded buffers are full.
- A break is raised as one of `STREAM_ERRORS`.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Final

import pyarrow as pa
import pyarrow.flight as fl

from marble.errors import ProtocolError
from marble.transport.security.files import Credentials
from marble.transport.wire.channel import dying
from marble.transport.wire.errors import STREAM_ERRORS

RAFT_COMMAND: Final = b"marble.raft/1"
"""The Flight descriptor's command that opens a stream between nodes."""

NO_HELLO: Final = "the stream does not open with a hello"

_log = logging.getLogger("marble.transport")


class FlightStream:
    """The end that opens a stream, on a connection of its own. One thread writes, and another may read.

    Parameters
    ----------
    credentials
        Certificates, and the proof that the caller is a node.
    address
        ``host:port`` of the other node.
    schema
        Of all record batches that will be written.
    connect_timeout_s
        How long opening may take. It cannot be cancelled.
    silent_peer_s
        The stream breaks if the other machine is unresponsive for so long.
    """

    def __init__(
        self,
        credentials: Credentials,
        address: str,
        schema: pa.Schema,
        *,
        connect_timeout_s: float,
        silent_peer_s: float,
    ) -> None:
        self._client = credentials.client(
            address,
            [
                # Without its own pool a channel shares the connection, and the reconnect pauses, of an earlier one.
                ("grpc.use_local_subchannel_pool", 1),
                # gRPC's name for the time that one attempt to connect may take.
                ("grpc.min_reconnect_backoff_ms", max(1, round(connect_timeout_s * 1000))),
                *dying(max(1, round(silent_peer_s * 1000))),
            ],
        )
        try:
            self._writer, self._reader = self._client.do_exchange(fl.FlightDescriptor.for_command(RAFT_COMMAND))
        except BaseException:
            self._client.close()
            raise
        # Sent with the first chunk, because no thread could cancel a blocked write before this returns.
        self._schema: pa.Schema | None = schema

    @property
    def ends(self) -> tuple[fl.FlightStreamWriter, fl.FlightStreamReader]:
        """For native code, which takes the stream over after the first chunk."""
        return self._writer, self._reader

    def write(self, metadata: bytes, batch: pa.RecordBatch | None) -> None:
        """Send one chunk. It may not have left when this returns."""
        if self._schema is not None:
            self._writer.begin(self._schema)
            self._schema = None
        if batch is None:
            self._writer.write_metadata(metadata)
        else:
            self._writer.write_with_metadata(batch, metadata)

    def answer(self) -> bytes | None:
        """Wait for the metadata of the other end's next chunk. None if it closed the stream.

        Raises ProtocolError if the chunk is not metadata alone.
        """
        try:
            chunk = self._reader.read_chunk()
        except StopIteration:
            return None
        if chunk.app_metadata is None or chunk.data is not None:
            raise ProtocolError(NO_HELLO)
        return bytes(chunk.app_metadata.to_pybytes())

    def finish(self) -> None:
        """Wait until the other end has read everything and closed the stream. Not while a thread is in `answer`."""
        self._writer.done_writing()
        with contextlib.suppress(StopIteration):
            self._reader.read_chunk()

    def cancel(self) -> None:
        """End the stream and any blocked call on it, from any thread. Unread chunks may be lost."""
        self._reader.cancel()

    def close(self) -> None:
        """Cancel the stream and free its connection. Idempotent, and raises nothing."""
        self._reader.cancel()
        try:
            self._writer.close()
        except STREAM_ERRORS as error:
            # A cancelled stream always ends with an error.
            _log.debug("closed a stream: %s", error)
        self._client.close()


class FlightArrival:
    """The end that accepts a stream, for one thread. It is valid until the ``DoExchange`` handler returns."""

    def __init__(self, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        self._reader = reader
        self._writer = writer

    @property
    def ends(self) -> tuple[fl.MetadataRecordBatchReader, fl.MetadataRecordBatchWriter]:
        """For native code, which takes the stream over after the hellos."""
        return self._reader, self._writer

    def __iter__(self) -> Iterator[tuple[pa.Buffer | None, pa.RecordBatch | None]]:
        for chunk in self._reader:
            yield chunk.app_metadata, chunk.data

    def answer(self, metadata: bytes) -> bool:
        """Answer the hello, or echo a packet. False if the other end has gone."""
        try:
            self._writer.write_metadata(metadata)
        except STREAM_ERRORS:
            return False
        return True
