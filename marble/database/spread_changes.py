"""A batch for the partitions of a table, whose caller waits: it goes to all of them from his thread, and no engine is needed to take it.

Rule 1: each partition takes its part by itself, so this is no way for a transaction.
Rule 2: nothing is sent unless the whole batch is right, and no write before it lacks an answer.
Rule 3: a part goes another way only if nothing was done of it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import pyarrow as pa

from marble._core.plain import checked_table
from marble.database.backend import PartWriter
from marble.database.outcomes import PartialOutcomes
from marble.database.single_rows import Part, SingleRows
from marble.database.window import attempted, outcome
from marble.errors import UnavailableError
from marble.model.schema import TableInfo
from marble.runtime.settling import is_calling_back
from marble.types import EntryKind

WRITERS_MAX: Final = 4
"""So many threads at a time write in this way. More do better together: `marble.database.write_gathering`."""


class SpreadChanges:
    """Of one table that a hash divides. Thread-safe.

    Parameters
    ----------
    table, ways
        The table, and the short ways into its partitions.
    split
        Gives the rows of a batch by partition.
    has_begun
        Whether a partition has had its first write, which finds out who takes the others.
    """

    def __init__(
        self,
        table: TableInfo,
        ways: SingleRows,
        split: Callable[[pa.RecordBatch], Mapping[int, pa.RecordBatch]],
        has_begun: Callable[[int], bool],
    ) -> None:
        self._table = table
        self._plain = checked_table(table)
        self._ways = ways
        self._split = split
        self._has_begun = has_begun
        self._writing: set[int] = set()

    def write(self, batch: pa.RecordBatch, timeout_s: float) -> int:
        """As `marble.database.backend.TableWriter.write`, of a `mended` batch that an entry would hold."""
        if len(self._writing) >= WRITERS_MAX or not (self._may_go() and self._plain.takes(batch)):
            return 0
        try:
            self._writing.add(threading.get_ident())
            parts = self._split(batch)
            return self._change(EntryKind.WRITE, parts, timeout_s) if all(map(self._has_begun, parts)) else 0
        finally:
            self._writing.discard(threading.get_ident())

    def delete(self, keys: pa.RecordBatch, timeout_s: float) -> int:
        """The same of `marble.database.backend.TableWriter.delete`."""
        return self._change(EntryKind.DELETE, self._split(keys), timeout_s) if self._may_go() else 0

    def _may_go(self) -> bool:
        return self._ways.is_settled() and not is_calling_back()

    def _change(self, kind: EntryKind, batches: Mapping[int, pa.RecordBatch], timeout_s: float) -> int:
        parts: list[Part] = []
        asked: list[tuple[PartWriter, pa.RecordBatch]] = []
        for number, batch in batches.items():
            if (found := self._ways.writer_of(number)) is None:
                return 0
            parts.append(found[0])
            asked.append((found[1], batch))
        deadline = time.monotonic() + timeout_s
        answer = PartialOutcomes(self._table.name, len(parts), self._table.group(0))
        for part, sent in zip(parts, asked[0][0].change_each(kind, asked, timeout_s), strict=True):
            send = part.backend.write if kind is EntryKind.WRITE else part.backend.delete
            answer.wait_for(part.number, sent or attempted(partial(send, part.info, batches[part.number])))
        try:
            index: int = outcome(answer, max(0.0, deadline - time.monotonic()))
        except UnavailableError:
            self._ways.check_there()
            raise
        return index
