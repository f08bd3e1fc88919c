"""Reads a group's entries: the latest from its replicator's buffer, older ones from the durable log."""

from __future__ import annotations

import pyarrow as pa

from marble._core.node import Replicator
from marble._core.raft import concat_entries
from marble.replica.jobs import Log
from marble.types import INDEX_MAX


class BufferedLog:
    """Thread-safe, for entries that cannot be truncated or purged meanwhile."""

    def __init__(self, replicator: Replicator, log: Log) -> None:
        self._replicator = replicator
        self._log = log

    def read(self, group: int, first: int, end: int, bytes_max: int = INDEX_MAX) -> pa.RecordBatch:
        """As `marble.logstore.log.Log.read`."""
        end = self._replicator.clip(first, end, bytes_max)
        # The buffer drops only durable entries, so the log has all before it.
        buffered = self._replicator.buffered(first, end)
        stored_end = end if buffered is None else end - buffered.num_rows
        if buffered is not None and stored_end == first:
            return buffered
        stored = self._log.read(group, first, stored_end, INDEX_MAX)
        return stored if buffered is None else concat_entries([stored, buffered])
