"""Clients' streams that need Python seldom: see ``client_calls.hpp`` and ``partition_writes.hpp``."""

from typing import Any, Self, final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.lsm import Reader

AWAIT_LEASE: int
"""The kind of such a call."""

REFUSED: int
"""In place of an index: nothing was done, nor will be."""
UNKNOWN: int
"""The same: nobody here can tell."""

def scan_small(
    reader: Reader, columns: list[int], lower: bytes, upper: bytes | None, reverse: bool, limit: int
) -> pa.RecordBatch | None:
    """All rows of a scan; None if they are too many for a small call, take too long to find, or cannot be read."""

@final
class PartitionWrites:
    """One client's stream of writes into many partitions that this node leads: see ``partition_writes.hpp``.

    `owner` has the methods ``open_line(group, table, session, kind)``, which gives a `marble.server.client_streams.Line`, or None if
    that partition is not to be written to here by entries of `kind`, and ``write(writes)``, which writes what has something to decide, each
    ``(kind, group, table, session, sequence, rows, term)``, and returns the indexes, or `REFUSED` or `UNKNOWN`. They are called
    on the thread that serves, and raise nothing.
    """

    owner: Any

    def __new__(cls, owner: object) -> Self: ...
    def serve(self, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take in what the client sends until it ends the stream. Raises ArrowInvalid if that is at fault."""

    def stop(self) -> None:
        """The node stops: the client is told to end the stream. Any thread."""

@final
class ClientCalls:
    """All small calls of one client: see ``client_calls.hpp``.

    `owner` has these methods, which are called on threads of the stream, and raise nothing:

    - ``open(group, table)`` gives the `Replicator` of a group, or None if calls about that table are not answered here;
    - ``present(group, table, index)`` gives a `marble.server.call_reads.Present` that does not come before `index`; or None if the table
      is not to be read here. The next two are asked for what that cannot answer;
    - ``find(group, table, keys, index)`` gives the rows of these encoded keys and the index of their state, or None;
    - ``scan(group, table, asked, index)`` does the same for the arguments of `scan_small`, with None for rows that need a stream;
    - ``scan_index(group, table, ticket, index)`` does so for a ticket that names entries of an index;
    - ``definition(group, name, index)`` gives that of a table as JSON, without a name the catalog's mark, or None. ``open`` is asked about
      table 0 for it;
    - ``open_changed(group, table, session, kind)`` is as ``open_line`` of `PartitionWrites`, for whatever else changes a table; one that
      is not plain has no `PlainTable`;
    - ``open_followed(group, tables)`` gives the `Replicator`, the entry up to which what follows is known, all ids that the tables have
      had, whether they are one whose plain writes its client can read as they stand in the log, the entry behind which it can, and
      whether it may read all tables; or None if they are not to be followed here;
    - ``take(stream, calls)`` takes of these what kernels leave, each ``(number, kind, group, session, sequence, payload)``, and returns
      soon. `done` or `failed` answers each, once;
    - those of `PartitionWrites`, for plain writes.
    """

    owner: Any

    def __new__(cls, owner: object) -> Self: ...
    def serve(self, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take calls until the client ends the stream. Raises UsageError if it is at fault, InvariantError if there is no thread left."""

    def done(self, number: int, index: int, value: int) -> None:
        """What call `number` wanted is done. Any thread."""

    def failed(self, number: int, why: bytes) -> None:
        """It is not, or nobody knows: `why` is an ack (`marble.transport.wire.acks`). Any thread."""

    def stop(self) -> None:
        """The client is to begin anew. Any thread."""
