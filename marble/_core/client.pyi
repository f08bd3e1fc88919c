"""The client's end of request streams."""

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Literal, Protocol, Self, final, type_check_only

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.router import Entry
from marble.errors import MarbleError

@type_check_only
class Failures(Protocol):
    """Decides what the changes on a stream are told when they fail."""

    def refused(self, stream: CallStream, error: MarbleError) -> MarbleError:
        """The answer to a change that the node has failed with `error`."""

    def lost(self, entries: list[Entry], broken: Exception | None) -> list[MarbleError]:
        """The answers to `entries`, which were sent on a stream that has ended."""

@final
class CallTable:
    """A table as its reads know it: the group that it is in, its id there, and the schemas of its keys and of what is found.

    `local`: it is read as the node has it, whoever leads.
    """

    def __new__(
        cls, group: int, table: int, key_schema: pa.Schema, lookup_schema: pa.Schema, local: bool = False
    ) -> Self: ...

@final
class FetchCall:
    """An open fetch of changes. Dropping it cancels the fetch."""

    @property
    def number(self) -> int: ...

@final
class CallStream:
    """One stream to a node. One thread calls `hear` until that returns False; any thread may call the others."""

    ended: bool

    def __new__(cls, writer: fl.FlightStreamWriter, reader: fl.FlightStreamReader, failures: Failures) -> Self: ...
    def get_row(
        self, table: CallTable, key: tuple[object, ...], patience_s: float
    ) -> dict[str, object] | Literal[False] | None:
        """The row with this key, or None. False if it is to be asked for elsewhere, or did not come for so long.

        NotImplemented for a key that `get_many` is to be asked for.
        """

    def get_many(
        self, table: CallTable, keys: pa.RecordBatch, patience_s: float
    ) -> tuple[pa.RecordBatch | None, int] | None:
        """A row for each of these keys, all null where there is none, and the index of their state. None as False of `get_row`.

        No rows if they need a stream of their own, to the same node: they are too large, or a transaction holds one.
        """

    def scan(
        self, table: CallTable, payload: bytes, by_index: bool, schema: pa.Schema, patience_s: float
    ) -> tuple[pa.RecordBatch, int] | Literal[False] | None:
        """The rows of `schema` that `payload` asks for, and the index of their state. None: they need a stream. False: there is no answer.

        `by_index`: `payload` is a ticket that names entries of an index.
        """

    def scan_async(self, table: CallTable, payload: bytes, by_index: bool, schema: pa.Schema) -> Future[Any] | None:
        """What `scan` gives, later; None if this has ended. After `hold` it goes out with `release`."""

    def definition(self, group: int, name: bytes, local: bool, patience_s: float) -> bytes | None:
        """The table of this name, as the action ``tables`` tells it, or without a name the catalog's mark. None as `get_many`."""

    def await_lease(self, group: int, payload: bytes) -> Future[int] | None:
        """1 when a lease may be free, 0 when the time in `payload` is up, or an error as of `change_async`. None if this has ended."""

    def fetch(
        self, group: int, payload: bytes, callback: Callable[[int, int, int, pa.Buffer], object]
    ) -> FetchCall | None:
        """Send a fetch of changes without blocking. None if this stream has ended.

        `callback` gets the number of the call and the outcome, index and payload of each answer. Outcome 1: the stream has ended.
        """

    def get_each_async(self, table: CallTable, keys: list[tuple[object, ...]]) -> Future[Any] | None:
        """What `get_row` gives for each key, or False for all, later; None if none is asked for. Held as `get_many_async`."""

    def get_many_async(self, table: CallTable, keys: pa.RecordBatch) -> Future[Any] | None:
        """What `get_many` gives, or False, later; None if this has ended. After `hold` it goes out with `release`."""

    def hold(self) -> None:
        """Keep plain writes back until `release`, so that they go out together."""

    def release(self) -> None: ...
    def hear(self) -> bool:
        """Wait for answers, and tell who is owed them. False: the stream has ended."""

    def end(self, broken: Exception | None = None) -> None:
        """Ask nothing here any more: what has no answer is asked for elsewhere."""

    def let_go(self) -> None:
        """Give up the connection, after the end. For the thread that has called `hear`."""

    def cancel(self) -> None:
        """Break it off."""

    @property
    def silent_s(self) -> float:
        """For how long answers have been owed, and none came."""

    @property
    def unanswered_bytes(self) -> int:
        """Of the calls that have no answer, and may still be on their way."""

@final
class RemoteLink:
    """A `marble._core.router.Link` to `group` at the node of `stream`."""

    def __new__(cls, stream: CallStream, group: int, ordered: bool) -> Self: ...
    @property
    def stream(self) -> CallStream: ...
    def send(
        self, entry: Entry, kind: int, table_id: int, session: int, sequence: int, data: pa.RecordBatch | pa.Buffer
    ) -> Exception | None: ...
    def flush(self, mode: int) -> None: ...
