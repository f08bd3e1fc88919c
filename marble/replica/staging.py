"""Entries between the moment when the core may take them and that when the log has them."""

from __future__ import annotations

import pyarrow as pa

from marble._core.raft import concat_entries, entry_span
from marble.errors import check
from marble.raft.messages import Span
from marble.raft.status import RaftStatus


class StagedEntries:
    """Those of one group. Owned by its driver, and the driver's thread.

    Parameters
    ----------
    raft
        The core that takes them, or not.
    """

    def __init__(self, raft: RaftStatus) -> None:
        self._raft = raft
        self._batches: list[pa.RecordBatch] = []

    def add(self, batch: pa.RecordBatch) -> None:
        """Entries that the core is about to be offered, or has just made."""
        self._batches.append(batch)

    def take(self, appended: Span | None) -> pa.RecordBatch | None:
        """The batch of exactly the entries that the core appended, if there are any. Nothing is staged any more then.

        A staged row is the right one if and only if its index and term are those in the core's log (Log Matching, §5.3):
        what the core refused, or what a later message replaced, is left behind. The batch that brought the last of the
        entries agrees with the log before it, too, or the core would have cut that entry off again.
        """
        batches, self._batches = self._batches, []
        if appended is None:
            return None
        parts: list[pa.RecordBatch] = []
        end = appended.end
        staged = [(batch, entry_span(batch)) for batch in batches]
        while end > appended.first:
            before = end
            # Newest first, which is nearly always the order of the log from its end: one pass, seldom more.
            for batch, entries in reversed(staged):
                low, high = max(entries.first, appended.first), min(entries.end, end)
                if low >= high or high != end:
                    continue
                if self._raft.log.span(low, high).terms() == entries.slice(low, high).terms():
                    parts.append(batch.slice(low - entries.first, high - low))
                    end = low
            check(end < before, f"entry {end - 1} of the core's log was never staged")
        parts.reverse()
        return parts[0] if len(parts) == 1 else concat_entries(parts)
