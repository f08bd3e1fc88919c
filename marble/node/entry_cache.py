"""The one cache of the change feed: log entries that subscribers of this node have read lately.

Many subscribers read the same entries, each for its own tables. The log reads one frame at a time, and single writes have a frame each;
here they are in a few batches.

Invariant: only applied entries are read, so a cached entry never changes.
"""

from __future__ import annotations

import bisect
import itertools
import threading
from typing import Final, NamedTuple, Protocol

import pyarrow as pa

from marble._core.raft import EntryGatherer

CACHE_BYTES_MAX: Final = 8 * 1024 * 1024
RUN_ENTRIES_MIN: Final = 32
"""Of shorter runs only the latest is kept: joining many of them is as slow as the log."""


class ReadableLog(Protocol):
    """What changes are read from; see `marble.logstore.log.Log`."""

    def first_index(self, group: int) -> int: ...

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch: ...


class _Run(NamedTuple):
    group: int
    first: int
    end: int
    nbytes: int
    age: int
    entries: pa.RecordBatch


class EntryCache:
    """A `ReadableLog` that keeps the latest reads of `log`, up to `CACHE_BYTES_MAX` for all groups. Thread-safe."""

    def __init__(self, log: ReadableLog) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._ages = itertools.count()
        self._runs: list[_Run] = []
        """Sorted and disjoint. The list is replaced as a whole."""
        self._latest: _Run | None = None

    def first_index(self, group: int) -> int:
        return self._log.first_index(group)

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch:
        latest = self._latest
        if latest is not None and latest[:3] == (group, first, end) and latest.nbytes <= bytes_max:
            return latest.entries
        runs, gathered = self._runs, EntryGatherer(group, first, bytes_max)
        while (index := gathered.end) < end and not gathered.full:
            at = bisect.bisect_right(runs, (group, index), key=lambda run: (run.group, run.end))
            run = runs[at] if at < len(runs) and runs[at].group == group else None
            if run is None or run.first > index:
                gap_end = end if run is None else min(end, run.first)
                run = self._keep(group, index, self._log.read(group, index, gap_end, bytes_max))
                if index == first and (run.end < gap_end or run.end == end):
                    return run.entries
            gathered.add(run.entries, index - run.first, min(end, run.end) - index)
        return gathered.batch()

    def _keep(self, group: int, first: int, entries: pa.RecordBatch) -> _Run:
        new = _Run(group, first, first + entries.num_rows, entries.get_total_buffer_size(), next(self._ages), entries)
        if entries.num_rows < RUN_ENTRIES_MIN:
            self._latest = new if new.nbytes <= CACHE_BYTES_MAX // 8 else None
            return new
        with self._lock:
            runs = [run for run in self._runs if run.group != group or run.end <= first or new.end <= run.first]
            runs.append(new)
            runs.sort(key=lambda run: run.age)
            nbytes = sum(run.nbytes for run in runs)
            while nbytes > CACHE_BYTES_MAX:
                nbytes -= runs.pop(0).nbytes
            self._runs = sorted(runs, key=lambda run: (run.group, run.first))
        return new
