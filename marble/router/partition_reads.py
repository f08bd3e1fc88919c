"""Look-ups and scans over several partitions of a table.

Partitions at the own node share one ReadIndex message, and those at another node one request message. A partition that
does not answer so is read by itself on a thread, which finds its leader and reports its errors.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import pyarrow as pa

from marble.errors import UnavailableError, UsageError
from marble.model.alteration import names_agree
from marble.model.batches import Batches, first_rows
from marble.model.partition_tables import id_there
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.router.connections import Remote, Replica
from marble.router.indexes import GroupIndexes
from marble.router.key_routing import FIRST
from marble.router.merging import merged, merged_if_few
from marble.router.partitions import Catalog, TablePartitions
from marble.router.pruning import pruned_by_hash, pruned_by_range, ranges_by_hash
from marble.router.route import GroupRoute
from marble.router.snapshots import Cut, at_one_moment, each_at_moment
from marble.runtime.deadlines import left_s, until

CHOOSE: Final = 0
"""As the read timestamp of a scan: the same for all partitions, whichever it is."""

TOGETHER_KEYS_MAX: Final = 16_384
"""So many keys are looked up in all partitions at once. For more, threads and messages of their own pay."""

TOGETHER_S: Final = 1.0
"""After so long a partition is read by itself."""

type Held = Callable[[int, GroupRoute, ScanRequest], Batches]
"""Scans a partition in the state that a query holds."""


class _Answer(Protocol):
    @property
    def schema(self) -> pa.Schema: ...


class FoundRows(NamedTuple):
    """The rows of one partition's keys, and the log index of their state."""

    rows: pa.RecordBatch
    at: int

    @property
    def schema(self) -> pa.Schema:
        return self.rows.schema


class PartitionReads:
    """Thread-safe."""

    def __init__(self, partitions: TablePartitions, catalog: Catalog) -> None:
        self._partitions = partitions
        self._table = partitions.table
        self._catalog = catalog

    def look_up(self, wanted: Mapping[int, pa.RecordBatch], consistency: str) -> list[FoundRows]:
        """The rows of each partition's keys."""

        def read(number: int) -> tuple[pa.RecordBatch, int]:
            return self._partitions.part(number).get_many(wanted[number], consistency, None)

        def read_at(moment: int, number: int) -> FoundRows:
            part = self._partitions.part(number)
            return FoundRows(
                *part.group.read_at_leader(lambda at: at.get_at_moment(part.table, wanted[number], moment))
            )

        def ask(remote: Remote, table: TableInfo, keys: pa.RecordBatch) -> Future[Any] | None:
            return remote.ask_rows(table, keys, consistency) if consistency == "linearizable" else None

        def read_all() -> list[FoundRows]:
            few = wanted if sum(keys.num_rows for keys in wanted.values()) <= TOGETHER_KEYS_MAX else {}
            found, asked, deadline = self._read_together(
                few, consistency, ask, lambda replica, each: replica.get_each(each, consistency)
            )
            found |= {number: got for number, answer in asked.items() if (got := _result_by(deadline, answer))}
            left = [number for number in wanted if number not in found]
            found.update(zip(left, self._catalog.tasks.each(read, left), strict=True))
            return [FoundRows(*found[number]) for number in wanted]

        if len(wanted) == 1:
            return [FoundRows(*read(*wanted))]
        return self._snapshot([*wanted], consistency, read_all, attrgetter("at"), read_at)

    def _snapshot[A: _Answer](
        self,
        numbers: Sequence[int],
        consistency: str,
        read_all: Callable[[], list[A]],
        index_of: Callable[[A], int | None],
        read_at: Callable[[int, int], A],
    ) -> list[A]:
        """What `read_all` finds in these partitions if that is one snapshot, or else what `read_at` finds in each at one timestamp."""

        def present(cut: Cut) -> list[A]:
            found = self._alike(read_all)
            if consistency == "linearizable":
                cut.add(dict(zip(map(self._table.group, numbers), map(index_of, found), strict=True)))
            return found

        return self._catalog.snapshots.read(present, lambda: self._at_one_moment(numbers, read_at))

    def _at_one_moment[A: _Answer](self, numbers: Sequence[int], read_at: Callable[[int, int], A]) -> list[A]:
        groups = {number: (self._partitions.part(number).group, self._table.name) for number in numbers}

        def read_all(moment: int) -> list[A]:
            return each_at_moment(self._catalog.tasks, moment, groups, partial(read_at, moment))

        return self._alike(lambda: at_one_moment(groups[numbers[0]][0], len(groups), read_all))

    def _read_together[W, A, R](
        self,
        wanted: Mapping[int, W],
        consistency: str,
        ask: Callable[[Remote, TableInfo, W], A | None],
        read: Callable[[Replica, list[tuple[Replica, TableInfo, W]]], list[R | None]],
    ) -> tuple[dict[int, R], dict[int, A], float]:
        """By partition: what `read` finds at the own node; what `ask` has sent to others; and until when to wait for those."""
        self._catalog.check_open()
        here, remote = {}, {}
        with self._catalog.together():
            for number, each in wanted.items():
                if (part := self._partitions.found.get(number)) is None:
                    continue
                if replica := part.group.reader(part.table, consistency):
                    here[number] = replica, part.table, each
                elif part.group.remote is not None and (sent := ask(part.group.remote, part.table, each)) is not None:
                    remote[number] = sent
        deadline, asked = until(min(TOGETHER_S, left_s(math.inf) / 4)), [*here.values()]
        found = zip(here, read(asked[0][0], asked), strict=True) if asked else ()
        return {number: rows for number, rows in found if rows is not None}, remote, deadline

    def scan(self, request: ScanRequest, held: Held | None) -> Batches:
        table = self._table
        refuse_index(table, request.at_index)
        request = replace(request, dictionaries=())  # The rows of several partitions must have one type.
        if self._partitions.is_ranged:
            return self._catalog.key_routing.retried(table, lambda: self._scan_ranges(request, held))
        divider = self._partitions.divider
        if request.ranges:
            ranges = ranges_by_hash(table, divider, request.ranges)
        else:
            ranges = dict.fromkeys(pruned_by_hash(table, divider, request.lower, request.upper, request.filter), ())
        if len(numbers := [*ranges]) == 1:
            [only] = self._begin_scans([(numbers[0], request)], held)
            only.index = self._index_of(numbers, [only])
            return only
        # To be put in order, rows need their keys.
        columns = request.columns if request.ordered else None
        keys = () if columns is None else tuple(name for name in table.key if name not in columns)
        asked = replace(request, columns=(*columns, *keys)) if columns is not None and keys else request
        sources = self._begin_scans(
            [(number, replace(asked, ranges=own) if own else asked) for number, own in ranges.items()], held
        )
        schema = sources[0].schema
        rows: Iterator[pa.RecordBatch]
        if request.ordered:
            merge = merged_if_few if request.ordered_if_few and request.limit is None else merged
            rows = merge([iter(source) for source in sources], schema, table.key_schema, reverse=request.reverse)
        else:
            rows = (batch for source in sources for batch in source)
        if request.limit is not None:
            rows = first_rows(rows, request.limit)
        if keys:
            wanted = schema.names[: -len(keys)]
            rows, schema = (batch.select(wanted) for batch in rows), pa.schema([schema.field(name) for name in wanted])
        return Batches(schema, rows, self._index_of(numbers, sources))

    def _scan_ranges(self, request: ScanRequest, held: Held | None) -> Batches:
        """The rows of one partition after the other: their keys follow each other."""
        ranges = self._partitions.ranges
        assert ranges is not None
        asked = [
            (part.partition, replace(request, lower=part.lower or FIRST, upper=part.upper))
            for part in pruned_by_range(self._table, ranges.within(request.lower, request.upper), request.filter)
        ] or [(ranges.owners[0], replace(request, lower=FIRST, upper=FIRST))]
        if request.reverse:
            asked.reverse()
        sources = self._begin_scans(asked, held)
        rows: Iterator[pa.RecordBatch] = (batch for source in sources for batch in source)
        if request.limit is not None:
            rows = first_rows(rows, request.limit)
        return Batches(sources[0].schema, rows, self._index_of((number for number, _ in asked), sources))

    def _index_of(self, numbers: Iterable[int], sources: Sequence[Batches]) -> GroupIndexes:
        return GroupIndexes.of(
            {self._table.group(at): each.index or 0 for at, each in zip(numbers, sources, strict=True)}
        )

    def _begin_scans(self, scans: Sequence[tuple[int, ScanRequest]], held: Held | None) -> list[Batches]:
        requests, first = dict(scans), scans[0][1]

        def begin_at(moment: int, number: int) -> Batches:
            return self._partitions.part(number).scan(replace(requests[number], moment=moment))

        if first.moment == CHOOSE:
            return self._at_one_moment([*requests], begin_at)
        if held is not None or len(requests) == 1:
            return self._alike(partial(self._begin, requests, held))
        begin = partial(self._begin, requests, None)
        return self._snapshot([*requests], first.consistency, begin, attrgetter("index"), begin_at)

    def _begin(self, requests: Mapping[int, ScanRequest], held: Held | None) -> list[Batches]:
        consistency = next(iter(requests.values())).consistency

        def begin(number: int) -> Batches:
            if number in asked:
                return asked[number].finish()
            part = self._partitions.part(number)
            return part.scan(requests[number]) if held is None else held(number, part, requests[number])

        found, asked, deadline = self._read_together(
            requests if held is None and len(requests) > 1 else {},
            consistency,
            lambda remote, table, request: remote.ask_scan(table, request),
            lambda replica, each: replica.scan_each(each, consistency),
        )
        found |= {number: scan.finish() for number, scan in asked.items() if _result_by(deadline, scan.answer)}
        left = [number for number in requests if number not in found]
        found.update(zip(left, self._catalog.tasks.each(begin, left), strict=True))
        return [found[number] for number in requests]

    def _alike[A: _Answer](self, read: Callable[[], list[A]]) -> list[A]:
        """What `read` finds in several partitions, all in the same columns. Soon after an alteration some have the former ones."""
        deadline, table = until(self._catalog.ready_s), self._table
        while True:
            answers = read()
            if all(answer.schema.equals(answers[0].schema) for answer in answers) and self._agree(answers):
                return answers
            if time.monotonic() > deadline:
                raise UnavailableError(
                    f"table {table.name!r} is altered all the time, or some partitions cannot follow: retry"
                )
            present = self._catalog.find(table.name)
            if present is not None and present.origin == table.origin:
                self._catalog.ready(present)

    def _agree(self, answers: Sequence[_Answer]) -> bool:
        """Whether names mean the same columns in all scans among `answers`, which the few that were asked for need not show."""
        ids = {answer.definition for answer in answers if isinstance(answer, Batches)} - {None}
        if len(ids) < 2 or (present := self._catalog.find(self._table.name)) is None:
            return True
        read = [each for each in present.definitions if id_there(each.id, present.home) in ids]
        return all(names_agree(*pair) for pair in itertools.combinations(read, 2))


def refuse_index(table: TableInfo, at_index: int | None) -> None:
    if at_index is not None:
        raise UsageError(
            f"table {table.name!r} has partitions, each with indexes of its own: read one of them, with Table.partition(number)"
        )


def _result_by(deadline: float, answer: Future[Any]) -> Any:
    """False if it has none by then."""
    try:
        return answer.result(max(0.0, deadline - time.monotonic()))
    except TimeoutError:
        return False
