"""What followers of changes have lately read of one group's log, for the next ones.

Thousands lose their leader in one moment, and all read the same entries then. The log finds each frame by itself, and single writes have
one each; here they are in a few batches.

Invariant: only applied entries are asked for, so what is kept stays true.
"""

from __future__ import annotations

import bisect
import threading
from typing import Final, NamedTuple, Protocol

import pyarrow as pa

from marble._core.raft import EntryGatherer

KEPT_BYTES_MAX: Final = 8 * 1024 * 1024
RUN_ENTRIES_MIN: Final = 32
"""Fewer are read again."""


class ReadableLog(Protocol):
    """What changes are read out of; see `marble.logstore.log.Log`."""

    def first_index(self, group: int) -> int: ...

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch: ...


class _Run(NamedTuple):
    first: int
    end: int
    nbytes: int
    entries: pa.RecordBatch


class SharedReads:
    """Keeps the latest entries that were read, up to `KEPT_BYTES_MAX`. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._runs: list[_Run] = []
        """Ascending, and apart. It is replaced as a whole."""

    def read(self, log: ReadableLog, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch:
        """As `log` does; perhaps fewer."""
        runs, gathered = self._runs, EntryGatherer(group, first, bytes_max)
        while (index := gathered.end) < end and not gathered.full:
            at = bisect.bisect_right(runs, index, key=lambda run: run.end)
            if at < len(runs) and runs[at].first <= index:
                run = runs[at]
            else:
                gap_end = min(end, runs[at].first) if at < len(runs) else end
                run = self._keep(index, log.read(group, index, gap_end, bytes_max))
                if index == first and (run.end < gap_end or run.end == end):
                    return run.entries
            gathered.add(run.entries, index - run.first, min(end, run.end) - index)
        return gathered.batch()

    def _keep(self, first: int, entries: pa.RecordBatch) -> _Run:
        new = _Run(first, first + entries.num_rows, entries.get_total_buffer_size(), entries)
        if entries.num_rows < RUN_ENTRIES_MIN:
            return new
        with self._lock:
            runs = [run for run in self._runs if run.end <= new.first or new.end <= run.first]
            bisect.insort(runs, new, key=lambda run: run.first)
            nbytes = sum(run.nbytes for run in runs)
            while nbytes > KEPT_BYTES_MAX:
                nbytes -= runs.pop(0).nbytes
            self._runs = runs
        return new
