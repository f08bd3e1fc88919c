"""Tables on a loop."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Concatenate, Final, Literal, cast, overload

import pyarrow as pa
import pyarrow.compute as pc

from marble import database
from marble._core.rows import copied
from marble.aio.calls import AT_ONCE_BYTES_MAX, Calls, changed_elsewhere, subject_of
from marble.aio.changes import Changes
from marble.aio.forgotten import AsyncOnly, awaited
from marble.aio.look_ups import ways_to_rows
from marble.database import Consistency
from marble.database.arguments import is_one_key, key_values, rows_for, sole_batch, without_uuids
from marble.database.dataset import TableDataset
from marble.database.entries import fits, size_of
from marble.database.window import told
from marble.errors import ConditionError, MarbleError, UsageError
from marble.model.batches import Batches
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.indexes import GroupIndexes
from marble.runtime.deadlines import CalledOff
from marble.types import EntryKind

if TYPE_CHECKING:
    import pandas


AT_ONCE_KEYS_MAX: Final = 1000
"""So many are converted and sent on the loop's own thread: that takes less than a millisecond."""

_PLAIN_KEYS: Final = frozenset({int, str, bytes})


class Table:
    """As `marble.database.Table`, which describes the arguments, the results and the errors."""

    def __init__(self, plain: database.Table, calls: Calls) -> None:
        self._router = plain._router
        self._plain = plain
        self._calls = calls.about(subject_of([plain.whole]))
        self._ways = {each: ways_to_rows(plain, self._calls, each) for each in ("linearizable", "local")}

    @property
    def info(self) -> TableInfo:
        return self._plain.info

    @property
    def name(self) -> str:
        """The table's name."""
        return self._plain.name

    @property
    def schema(self) -> pa.Schema:
        """The table's columns."""
        return self._plain.schema

    @property
    def key(self) -> tuple[str, ...]:
        """Names of the key columns."""
        return self._plain.key

    @property
    def partitions(self) -> int:
        """Over how many Raft groups the rows are spread; 0 if all are in one."""
        return self._plain.partitions

    async def partition(self, number: int) -> Table:
        """One partition as a table of its own; see `marble.database.Table.partition`."""
        plain = await self._calls.run(self._plain.partition, number)
        return Table(plain, self._calls)

    def partitions_of(self, rows: object) -> pa.Int32Array:
        """The number of the partition of each of `rows`; see `marble.database.Table.partitions_of`."""
        return self._plain.partitions_of(rows)

    def partition_of(self, values: object) -> int:
        """The number of the partition that has the rows with these values; see `marble.database.Table.partition_of`."""
        return self._plain.partition_of(values)

    def __repr__(self) -> str:
        return repr(self._plain).replace("marble.Table", "marble.aio.Table", 1)

    alter = changed_elsewhere(database.Table.alter)

    async def write(self, data: object, *, if_absent: bool = False) -> int:
        """Upsert rows; see `marble.database.Table.write`.

        Thousands of tasks can write at once: concurrent single batches need no thread, and share syncs.
        """
        if (bound := self._in_block()) is not None:
            return await self._collect(bound.write, awaited(data), if_absent=if_absent)
        return self._plain._marked(await self._write(data, if_absent))

    def _in_block(self) -> database.Table | None:
        """The table as the task's transaction has it, if there is one."""
        work = self._plain._workspace()
        return None if work is None else self._plain._within(work)

    async def _collect(self, change: Callable[..., int], data: object, **options: bool) -> int:
        """Add a change to a transaction. Much data is converted on a thread, which a cancelled task still waits for."""
        if isinstance(data, dict | tuple | int | str | bytes) or _are_few(data):
            return change(data, **options)
        converting = self._calls.about("conversions").submit(change, data, **options)
        try:
            return await self._calls.wait(converting)
        except asyncio.CancelledError:
            if not converting.cancel():  # Otherwise it could be added after the block has committed.
                with contextlib.suppress(Exception):
                    await self._calls.wait(converting)
            raise

    async def _write(self, data: object, if_absent: bool) -> int:
        data = awaited(data)
        if isinstance(data, dict | list):
            info, checked = self._plain.plain
            data = rows_for(info, data, checked)
        plain, batch, bytes_max = self._plain, sole_batch(data), self._router.entry_bytes_max
        nbytes = 0 if batch is None else size_of(batch)
        if batch is not None and not if_absent and fits(batch, bytes_max):
            return await self._calls.send(functools.partial(plain._write_of, batch), nbytes)
        if batch is not None and if_absent and nbytes <= AT_ONCE_BYTES_MAX:
            rows = plain._rows(info := self.info, copied(batch))
            if fits(rows, bytes_max, size_of(rows)):  # Its keys are in the entry once more.
                changes, conditions = plain._if_absent(info, rows)
                try:
                    return await self._calls.send(
                        lambda: plain._route.in_order(self._router.change(changes, conditions), rows), nbytes
                    )
                except ConditionError as failed:
                    raise told(failed, conditions) from None
        return await self._send_many(functools.partial(plain._write_stream, data, if_absent))

    async def update(self, data: object) -> int:
        """Set some columns of rows; see `marble.database.Table.update`."""
        if (bound := self._in_block()) is not None:
            return await self._collect(bound.update, awaited(data))
        return await self._calls.change(self._plain.update, awaited(data))

    async def delete(self, keys: object) -> int:
        """Delete the rows with these keys; see `marble.database.Table.delete`."""
        if (bound := self._in_block()) is not None:
            return await self._collect(bound.delete, keys)
        if _are_few(keys) or is_one_key(self.info, keys):
            keys = batch = copied(self._plain._keys(keys))
            if batch.num_rows and fits(batch, self._router.entry_bytes_max):
                return await self._calls.send(lambda: self._plain._route.change_rows(EntryKind.DELETE, batch), 0)
        return await self._send_many(functools.partial(self._plain._delete, keys))

    async def _send_many[T](self, send: Callable[[Callable[[], object]], T]) -> T:
        """Have `send` called with what it asks before each batch. Cancelled, it sends no more."""
        given_up = threading.Event()

        def check() -> None:
            if given_up.is_set():
                raise CalledOff("the write was cancelled")

        try:
            return await self._calls.change(send, check)
        except asyncio.CancelledError:
            given_up.set()
            raise

    async def delete_ranges(self, prefixes: object, *, between: object = None) -> int:
        """Delete the rows under each of many prefixes; see `marble.database.Table.delete_ranges`."""
        if (bound := self._in_block()) is not None:
            return bound.delete_ranges(prefixes, between=between)
        changes = self._plain._deletions(prefixes, between)
        return await self._calls.send(lambda: self._router.change(changes), 0) if changes else 0

    async def delete_range(self, *, prefix: object = None, between: object = None) -> int:
        """Delete all rows whose keys lie in a range; see `marble.database.Table.delete_range`."""
        if (bound := self._in_block()) is not None:
            return bound.delete_range(prefix=prefix, between=between)
        deletion = self._plain._deletion(prefix, between)
        return await self._calls.send(lambda: self._router.change([deletion]), 0)

    @overload
    async def get(
        self,
        key: object,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        with_index: Literal[False] = False,
        validate: bool = True,
    ) -> dict[str, Any] | None: ...
    @overload
    async def get(
        self,
        key: object,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        with_index: Literal[True],
        validate: bool = True,
    ) -> tuple[dict[str, Any] | None, int]: ...
    async def get(
        self,
        key: object,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        with_index: bool = False,
        validate: bool = True,
    ) -> Any:
        """The row with this key, or None; see `marble.database.Table.get`. It answers at once where nothing has to be waited for."""
        bound = self._in_block()
        read: Callable[..., Any] = self._plain.get if bound is None else functools.partial(bound.get, validate=validate)
        route, begun = self._plain._route, time.monotonic()
        is_known = self._is_known(consistency) and bound is None
        if is_known and route.is_prompt(consistency):
            return read(key, consistency=consistency, at_index=at_index, with_index=with_index)
        if is_known and at_index is None and with_index:
            if found := await self._answer(route.ask_rows(self._plain._keys([key]), consistency)):
                return self._plain._row_in(found[0]), self._plain._marked(found[1])
        elif is_known and at_index is None:
            values = (key,) if type(key) in _PLAIN_KEYS else self._values_of(key)
            if values is not None and (row := await self._row(values, consistency)) is not False:
                return row
        again = functools.partial(read, key, consistency=consistency, at_index=at_index, with_index=with_index)
        return await self._calls.look_up(again, begun + self._calls.patience.timeout_s)

    async def _row(self, key: tuple[object, ...], consistency: Consistency) -> Any:
        """False: it must be looked up on a thread."""
        route = self._plain._route
        if self.partitions and route.is_prompt(consistency, key):
            with contextlib.suppress(MarbleError, OverflowError, ValueError):  # Another node may answer, or say why.
                return route.get_row(key, consistency)
        return await self._calls.here.row(self._ways[consistency], key)

    def _values_of(self, key: object) -> tuple[object, ...] | None:
        values = key if type(key) is tuple else key_values(self.info, key) if type(key) is dict else (key,)
        return None if values is None else without_uuids(self.info, values)

    async def get_many(
        self,
        keys: object,
        columns: Sequence[str] | None = None,
        *,
        consistency: Consistency = "linearizable",
        at_index: int | None = None,
        validate: bool = True,
    ) -> pa.RecordBatch:
        """The rows with these keys, all of one snapshot; see `marble.database.Table.get_many`."""
        begun, bound = time.monotonic(), self._in_block()
        if self._is_known(consistency) and bound is None and at_index is None and _are_few(keys):
            keys = wanted = self._plain._many_keys(keys)
            if found := await self._answer(self._plain._route.ask_rows(wanted, consistency)):
                return self._plain._selected(found[0], columns)
        again = functools.partial(
            (bound or self._plain).get_many,
            keys,
            columns,
            consistency=consistency,
            at_index=at_index,
            validate=validate,
        )
        return await self._calls.look_up(again, begun + self._calls.patience.timeout_s)

    def _is_known(self, consistency: Consistency) -> bool:
        """False: the blocking call is to say what is wrong."""
        self._calls.check_open()
        return isinstance(consistency, str) and consistency in self._ways

    async def _answer(self, asked: Future[Any] | None) -> tuple[pa.RecordBatch, int] | Literal[False]:
        return False if asked is None else await self._calls.here.rows(asked)

    async def scan_many(
        self,
        prefixes: object,
        columns: Sequence[str] | None = None,
        *,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        validate: bool = True,
    ) -> pa.RecordBatch:
        """The rows under each of many key prefixes; see `marble.database.Table.scan_many`."""
        scan = functools.partial(
            (self._in_block() or self._plain).scan_many,
            between=between,
            reverse=reverse,
            limit=limit,
            consistency=consistency,
            validate=validate,
        )
        return await self._calls.run_long(lambda: True, self._calls.queued(scan, awaited(prefixes), columns))

    async def count_rows(self, *, consistency: Consistency = "linearizable", validate: bool = True) -> int:
        """How many rows the table has."""
        count = self._calls.queued((self._in_block() or self._plain)._known_count, consistency)
        known = await self._calls.run_long(lambda: True, count)
        return (
            await self.scan([self.key[0]], consistency=consistency, validate=validate).count_rows()
            if known is None
            else known
        )

    def scan(
        self,
        columns: Sequence[str] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        *,
        prefix: object = None,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        at_index: int | None = None,
        at: Literal["now"] | None = None,
        consistency: Consistency = "linearizable",
        validate: bool = True,
    ) -> Scan:
        """Rows in key order, for ``async for``; see `marble.database.Table.scan`."""
        scan = self._plain.scan(
            columns,
            filter,
            prefix=prefix,
            between=between,
            reverse=reverse,
            limit=limit,
            at_index=at_index,
            at=at,
            consistency=consistency,
            validate=validate,
        )
        return Scan(scan, self._calls)

    def changes(
        self,
        since: int | Mapping[int, int] | None = None,
        *,
        until: int | Mapping[int, int] | None = None,
        timeout_s: float | None = None,
        snapshot: bool = False,
        before: bool = False,
    ) -> Changes:
        """Follow what is written, with ``async for``; see `marble.database.Table.changes`. `Changes` says when it begins.

        A waiting task uses no thread.
        """
        if isinstance(since, GroupIndexes):
            since = self._plain._own_index(since, "since")
        begin = functools.partial(
            self._plain.changes, since, until=until, timeout_s=timeout_s, snapshot=snapshot, before=before
        )
        return Changes(self._calls, begin, cast(int | None, since))

    def dataset(
        self,
        *,
        at_index: int | None = None,
        consistency: Consistency = "linearizable",
        dictionary_columns: Sequence[str] = (),
        validate: bool = True,
    ) -> TableDataset:
        """The table for DuckDB, Polars and others; see `marble.database.Table.dataset`. What they read blocks: let them run on a thread."""
        return self._plain.dataset(
            at_index=at_index, consistency=consistency, dictionary_columns=dictionary_columns, validate=validate
        )


class Scan(AsyncOnly):
    """A read of a table that has not begun yet: each use begins one, on one state of the table."""

    def __init__(self, plain: database.Scan, calls: Calls) -> None:
        self._plain = plain
        self._calls = calls
        self.schema = plain.schema

    @property
    def index(self) -> int | None:
        """Of the state that the last use has read, for ``unchanged_since`` of `Transaction.require`. None before the first."""
        return self._plain.index

    def __repr__(self) -> str:
        return repr(self._plain).replace("marble.Scan", "marble.aio.Scan", 1).replace("a loop", "`async for`", 1)

    async def to_table(self) -> pa.Table:
        """Read everything."""
        return await self._read(database.Scan.to_table)

    async def to_pandas(self, /, **options: Any) -> pandas.DataFrame:
        """Read everything into a pandas DataFrame; `options` are those of `pyarrow.Table.to_pandas`."""
        return await self._read(database.Scan.to_pandas, **options)

    async def count_rows(self) -> int:
        """How many rows it gives."""
        return await self._read(database.Scan.count_rows)

    async def _read[**P, T](
        self, use: Callable[Concatenate[database.Scan, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """`use` the scan. Cancelled, that ends with the next batch."""
        reading = _Reading(self._plain)
        return await self._calls.run_long(reading.stop, self._calls.queued(use, reading, *args, **kwargs))

    def __aiter__(self) -> Rows:
        return Rows(self._plain, self._calls)


class _Reading(database.Scan):
    """One use of `scan`, which can be ended between two batches."""

    def __init__(self, scan: database.Scan) -> None:
        super().__init__(scan._route, scan.schema, scan._request, scan._may_break, reader=scan._reader_now())
        self._scan = scan
        self._stopped = False

    def stop(self) -> bool:
        """On any thread, without waiting."""
        self._stopped = True
        return True

    def _batches(self, request: ScanRequest) -> Batches:
        batches = super()._batches(request)
        self._scan._note(batches)
        return Batches(batches.schema, self._until_stopped(batches), batches.index)

    def _until_stopped(self, batches: Batches) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            if self._stopped:
                raise CalledOff("the read was cancelled")
            yield batch


class Rows:
    """The batches of a scan. Between two of them it holds no thread, and a step that was cancelled is had by the next call."""

    def __init__(self, scan: database.Scan, calls: Calls) -> None:
        self._batches = iter(_Reading(scan))
        self._calls = calls
        self._step: Future[pa.RecordBatch | None] | None = None
        self._taken = False

    def __aiter__(self) -> Rows:
        return self

    async def __anext__(self) -> pa.RecordBatch:
        if self._taken:
            raise UsageError("another task waits for the next batch already: one at a time reads")
        if self._step is None:
            self._step = self._calls.submit_long(self._calls.queued(next, self._batches, None))
        self._taken = True
        try:
            batch = await self._calls.wait(self._step)
        except Exception:
            self._step = None
            raise
        finally:
            self._taken = False
        self._step = None
        if batch is None:
            raise StopAsyncIteration
        return batch

    async def aclose(self) -> None:
        """Read no more, and give back what is held for it."""
        self._batches, self._step = iter(()), None


def _are_few(keys: object) -> bool:
    """Whether it is known that there are some, and that the loop can make a batch of them."""
    return isinstance(keys, list | pa.Array | pa.RecordBatch) and 0 < len(keys) <= AT_ONCE_KEYS_MAX
