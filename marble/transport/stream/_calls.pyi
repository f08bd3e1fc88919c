"""A client's small calls to one node: see ``call_stream.hpp``."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Literal, Self, final

import pyarrow as pa
import pyarrow.flight as fl

from marble.transport.stream._pipeline import Pipeline

@final
class CallTable:
    """A table as its reads know it: the group that it is in, its id there, and the schemas of its keys and of what is found.

    `local`: it is read as the node has it, whoever leads.
    """

    def __new__(
        cls, group: int, table: int, key_schema: pa.Schema, lookup_schema: pa.Schema, local: bool = False
    ) -> Self: ...

@final
class Followed:
    """A call that brings changes of tables as they come. One thread takes them."""

    def begins(self, patience_s: float) -> bool:
        """Whether the node says within so long that it takes the call."""

    def take(self, patience_s: float) -> tuple[int, list[pa.Buffer], bool]:
        """Entries of the log that changed the table, as payloads, if any came within so long; the index up to which that is
        all; and whether the call goes on. Else what comes behind that is to be asked for in another way.
        """

    def rest(self, wake: Callable[[], None], quiet_s: float) -> None:
        """Have `wake` called once, on any thread, when there is something to take; for `quiet_s` a position alone is nothing."""

    def close(self) -> None:
        """Take no more. Any thread; idempotent."""

@final
class CallStream:
    """One stream to a node. One thread calls `hear` until that returns False; any thread may call the others."""

    ended: bool

    def __new__(cls, writer: fl.FlightStreamWriter, reader: fl.FlightStreamReader) -> Self: ...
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

    def change(
        self, kind: int, group: int, session: int, sequence: int, payload: pa.Buffer, first: bool, patience_s: float
    ) -> tuple[int, int] | None:
        """Have an entry of `kind` with this payload committed in `group`, under a stamp: its index, and of a lease its token.

        `first`: nobody was sent this stamp before. None: it is to be sent in another way, under the same stamp.

        Raises what it answers, and OutcomeUnknownError if that does not come for so long.
        """

    def change_async(
        self, kind: int, group: int, session: int, sequence: int, payload: pa.Buffer
    ) -> Future[int] | None:
        """The index that `change` gives for a new stamp, later, or its error; UnavailableError for its None. None if this has ended."""

    def await_lease(self, group: int, payload: bytes) -> Future[int] | None:
        """1 when a lease may be free, 0 when the time in `payload` is up, or an error as of `change_async`. None if this has ended."""

    def follow(self, group: int, tables: Sequence[int], wanted: int, since: int) -> Followed:
        """Have entries behind `since` come that change one of `tables`. `wanted`: the only one of these; 0: only word of them comes."""

    def get_each_async(self, table: CallTable, keys: list[tuple[object, ...]]) -> Future[Any] | None:
        """What `get_row` gives for each key, or False for all, later; None if none is asked for. Held as `get_many_async`."""

    def get_many_async(self, table: CallTable, keys: pa.RecordBatch) -> Future[Any] | None:
        """What `get_many` gives, or False, later; None if this has ended. After `hold` it goes out with `release`."""

    def attach(
        self, pipeline: Pipeline, kind: int, group: int, table: int, session: int, sequence: int, gather_max: int
    ) -> bool:
        """Have `pipeline` send entries of `kind` about `table` of `group` here, as `Pipeline.attach` does. False if this has ended."""

    def leave(self, line: int) -> None:
        """Nobody writes on that line any more."""

    def hold(self) -> None:
        """Keep plain writes back until `release`, so that they go out together."""

    def release(self) -> None: ...
    def hear(self) -> bool:
        """Wait for answers, and tell who is owed them. False: the stream has ended."""

    def end(self) -> None:
        """Ask nothing here any more: what has no answer is asked for elsewhere."""

    def let_go(self) -> None:
        """Give up the connection, after the end. For the thread that has called `hear`."""

    def cancel(self) -> None:
        """Break it off."""

    @property
    def silent_s(self) -> float:
        """For how long answers have been owed, and none came."""
