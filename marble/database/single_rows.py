"""What is about one partition of a table takes the short ways of a table without any, and so do small reads of several.

Rule 1: nothing here waits for a partition that is not known yet, and no write overtakes one that has no answer: these go the other way.
Rule 2: so does what is refused because its key has moved; that way finds out where to.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import replace
from typing import Any, Final, Literal, NamedTuple, cast

import pyarrow as pa

from marble._core.plain import checked_table
from marble._core.rows import KeyCodec
from marble.database.backend import (
    AskedKeys,
    AskedScan,
    AskingBackend,
    Backend,
    Consistency,
    HostedBackend,
    InProcessBackend,
    PartWriter,
    Replica,
    ScanAskingBackend,
    TableWriter,
    WritingBackend,
    row_reader,
)
from marble.database.indexes import GroupIndexes
from marble.errors import MarbleError, MovedError, UnavailableError
from marble.model.batches import Batches
from marble.model.key_ranges import KeyRanges
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.runtime.deadlines import left_s, until, within
from marble.runtime.lazy_future import ClientFuture

PATIENCE_S: Final = 1.0
"""After so long a partition is asked in the other way, which finds out whether its node is there."""


class Part(NamedTuple):
    """One partition: who has its rows, the table as it is known there, and the partition's number."""

    backend: Backend
    info: TableInfo
    number: int


class _Ways(NamedTuple):
    """Those that `part` has. To ask a protocol for them takes longer than to go them."""

    part: Part
    near: InProcessBackend | None
    asking: AskingBackend | None
    writer: TableWriter | None
    hosted: HostedBackend | None
    scanning: ScanAskingBackend | None


class SingleRows:
    """Of one table; a `marble.database.backend.TableWriter`. Thread-safe.

    Parameters
    ----------
    table, codec
        The table, and the columns that divide it.
    ranges
        Gives its ranges of keys as far as they are known; None if a hash chooses its partitions.
    known
        Gives a partition by its number, if that takes no asking.
    is_settled
        Whether all writes that went the other way have their answers.
    check_there
        Raises if the table is gone.
    together
        See `marble.database.backend.JoiningBackend`.
    """

    def __init__(
        self,
        table: TableInfo,
        codec: KeyCodec,
        ranges: Callable[[], KeyRanges | None],
        known: Callable[[int], Part | None],
        is_settled: Callable[[], bool],
        check_there: Callable[[], None],
        together: Callable[[], AbstractContextManager[None]],
    ) -> None:
        assert table.partitioning is not None
        self._count = table.partitioning.count
        self._first_group = table.group(0)
        self._places = [table.key.index(name) for name in table.partitioning.by]
        self._names = tuple(table.schema.names)
        self._key_length = len(table.key)
        self._plain = checked_table(table)
        self._codec = codec
        self._ranges = ranges
        self._known = known
        self.is_settled = is_settled
        self._check_there = check_there
        self._together = together
        self._ways: dict[int, _Ways] = {}

    def get_row(
        self, names: tuple[str, ...], key: tuple[object, ...], consistency: Consistency
    ) -> dict[str, Any] | Literal[False] | None:
        """See `marble.database.backend.InProcessBackend`."""
        ways = self._ways_of(self._number_of(key))
        if ways is None or ways.near is None:
            return False
        return ways.near.get_row(ways.part.info, names, key, consistency)

    def get_at_once(self, key: tuple[object, ...], consistency: Consistency) -> dict[str, Any] | Literal[False] | None:
        """As `get_row`, if a replica in this process has the answer without waiting for anybody."""
        if (ways := self._ways_of(self._number_of(key))) is None or ways.hosted is None:
            return False
        table = ways.part.info
        replica = ways.hosted.replica_for(table, consistency)
        if replica is None or not replica.is_prompt(table, consistency):
            return False
        try:
            return replica.get_row(table, self._names, key, consistency)
        except MarbleError:
            return False  # Another node may answer.

    def ask_each(self, keys: list[tuple[object, ...]], consistency: Consistency) -> AskedKeys:
        """See `marble.database.backend.AskingBackend`. A node is sent one message for all, and no two partitions share an answer."""
        places = defaultdict(list)
        for at, key in enumerate(keys):
            places[self._number_of(key)].append(at)
        asked: AskedKeys = []
        with self._together() if len(places) > 1 else nullcontext():
            for number, own in places.items():
                ways = self._ways_of(number)
                some = (
                    ways and ways.asking and ways.asking.ask_each(ways.part.info, [keys[at] for at in own], consistency)
                )
                asked.append((own, some[0][1] if some else _refused()))
        return asked

    def ask_rows(self, keys: Mapping[int, pa.RecordBatch], consistency: Consistency) -> dict[int, Future[Any]] | None:
        """What `marble.database.backend.AskingBackend` gives for these `keys`, by partition. None: not all can be asked so."""
        asked = {}
        with self._together() if len(keys) > 1 else nullcontext():
            for number, wanted in keys.items():
                ways = self._ways_of(number)
                # A node reads those that it has in one go.
                if ways is None or ways.asking is None or (ways.hosted is not None and len(keys) > 1):
                    return None
                if (answer := ways.asking.ask_rows(ways.part.info, wanted, consistency)) is None:
                    return None
                asked[number] = answer
        return asked

    def get_each(self, keys: Mapping[int, pa.RecordBatch], consistency: Consistency) -> dict[int, pa.RecordBatch]:
        """The rows with these `keys`, by partition, of those that answer in a short way."""

        def ask(ways: _Ways, wanted: pa.RecordBatch) -> Future[Any] | None:
            asking = ways.asking if consistency == "linearizable" else None
            return None if asking is None else asking.ask_rows(ways.part.info, wanted, consistency)

        found, afar, deadline = self._read_each(
            keys, consistency, ask, lambda replica, asked: replica.get_each(asked, consistency)
        )
        for number, answer in afar.items():
            if indexed := _result_by(deadline, answer):
                found[number] = indexed[0]
        return found

    def scan_each(
        self, requests: Mapping[int, ScanRequest], consistency: str
    ) -> tuple[dict[int, Batches], dict[int, Callable[[], Batches]]]:
        """By partition: the rows of those that answer without a thread; and what goes on with others that were asked."""

        def ask(ways: _Ways, request: ScanRequest) -> AskedScan | None:
            return None if ways.scanning is None else ways.scanning.ask_scan(ways.part.info, request)

        found, afar, deadline = self._read_each(
            requests, consistency, ask, lambda replica, asked: replica.scan_each(asked, consistency)
        )
        found |= {number: scan.finish() for number, scan in afar.items() if _result_by(deadline, scan.answer)}
        return found, {number: scan.finish for number, scan in afar.items() if number not in found}

    def _read_each[W, A, R](
        self,
        wanted: Mapping[int, W],
        consistency: str,
        ask: Callable[[_Ways, W], A | None],
        read: Callable[[Replica, list[tuple[Replica, TableInfo, W]]], list[R | None]],
    ) -> tuple[dict[int, R], dict[int, A], float]:
        """By partition: what `read` finds in those that are here; what `ask` sent to others, in one message to each node; and until
        when to wait for those, which leaves most of a call's time for the other way."""
        here, afar = {}, {}
        with self._together():
            for number, each in wanted.items():
                if (ways := self._ways_of(number)) is None:
                    continue
                if replica := ways.hosted and ways.hosted.replica_for(ways.part.info, consistency):
                    here[number] = replica, ways.part.info, each
                elif (sent := ask(ways, each)) is not None:
                    afar[number] = sent
        deadline, asked = until(min(PATIENCE_S, left_s(math.inf) / 4)), [*here.values()]
        found = zip(here, read(asked[0][0], asked), strict=True) if asked else ()
        return {number: rows for number, rows in found if rows is not None}, afar, deadline

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        if self._plain.rows_of(batch) is None:
            return 0
        return self._change(batch, lambda writer: writer.write(batch, timeout_s))

    def write_async(self, batch: object) -> None:
        """Others may follow, and go out with it."""

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        return self._change(keys, lambda writer: writer.delete(keys, timeout_s))

    def delete_async(self, keys: pa.RecordBatch) -> Future[int] | None:
        """As `delete`, without waiting for anything. None now, or 0 then: it must go another way."""
        ways = self._ways_to_change(keys)
        send = None if ways is None else getattr(ways.writer, "delete_async", None)
        sent: Future[int] | None = None if send is None else send(keys)
        if ways is None or sent is None:
            return None
        answer = ClientFuture()

        def tell(done: Future[int]) -> None:
            if (error := done.exception()) is None:
                answer.set_result(self._index_in(ways.part, done.result()))
            elif isinstance(error, MovedError):
                answer.set_result(0)
            else:
                answer.set_exception(error)

        sent.add_done_callback(tell)
        return answer

    def _ways_to_change(self, batch: pa.RecordBatch) -> _Ways | None:
        """Those of the one partition that has all of its keys, if nothing would be overtaken."""
        if not self.is_settled():
            return None
        ranges = self._ranges()
        [place] = self._codec.partition_of_each((batch,), self._count if ranges is None else ranges.starts)
        return self._ways_of(place if ranges is None or place < 0 else ranges.owners[place])

    def _index_in(self, part: Part, index: int) -> int:
        return index and GroupIndexes.of({self._first_group + part.number: index})

    def _change(self, batch: pa.RecordBatch, change: Callable[[TableWriter], int]) -> int:
        ways = self._ways_to_change(batch)
        if ways is None or ways.writer is None:
            return 0
        try:
            index = change(ways.writer)
        except MovedError:
            return 0
        except UnavailableError:
            self.check_there()
            raise
        return self._index_in(ways.part, index)

    def check_there(self) -> None:
        """Raise UsageError if the table is found to be gone, which would be why a partition does not answer."""
        with within(PATIENCE_S), suppress(UnavailableError):
            self._check_there()

    def writer_of(self, number: int) -> tuple[Part, PartWriter] | None:
        """Partition `number`, if it is known and has short ways for writes."""
        ways = self._ways_of(number)
        return None if ways is None or ways.writer is None else (ways.part, cast(PartWriter, ways.writer))

    def _number_of(self, key: tuple[object, ...]) -> int:
        """Of the partition that has `key`; -1 if it is none that kernels take."""
        if len(key) != self._key_length:
            return -1
        if (ranges := self._ranges()) is not None:
            encoded = self._codec.encode_values(key)
            return -1 if encoded is None else ranges.owner_of(encoded)
        return self._codec.partition_of_values(tuple([key[at] for at in self._places]), self._count)

    def _ways_of(self, number: int) -> _Ways | None:
        part = None if number < 0 else self._known(number)
        ways = self._ways.get(number)
        if part is None or (ways is not None and ways.part is part):
            return part and ways
        backend = part.backend  # It judges which keys it takes: what is known of that here gets old.
        ways = self._ways[number] = _Ways(
            part,
            row_reader(backend),
            backend if isinstance(backend, AskingBackend) else None,
            backend.writer(replace(part.info, span=None)) if isinstance(backend, WritingBackend) else None,
            backend if isinstance(backend, HostedBackend) else None,
            backend if isinstance(backend, ScanAskingBackend) else None,
        )
        return ways


def _result_by(deadline: float, answer: Future[Any]) -> Any:
    """False if it has none by then."""
    try:
        return answer.result(max(0.0, deadline - time.monotonic()))
    except TimeoutError:
        return False


def _refused() -> Future[Any]:
    future = ClientFuture()
    future.set_result(False)
    return future
