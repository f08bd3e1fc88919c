"""Decides how far the leader purges a queue. `marble.model.queues` has the protocol."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.lsm.keyrange import KeyRange, encode_start
from marble.lsm.view import TableView
from marble.model.conditions import ConditionKind
from marble.model.queues import PURGED, START, Position, key_at, position_after, position_in, position_row
from marble.model.requests import TableChange, TableCondition
from marble.types import EntryKind

PIECE_BYTES_MAX: Final = 1 << 20
PIECES_MIN: Final = 32
"""A backlog is measured, and cut to its quota, in pieces of rows. The quota holds at least this many."""


class Purge(NamedTuple):
    """``proposal`` is None if there is nothing to purge. ``passed``: the consumers that miss rows by it."""

    proposal: Proposal | None
    backlog_bytes: int
    passed: list[str]


class Backlog:
    """The rows of one partition of a queue that some consumer has not read. It reads each row once while they fit the quota."""

    def __init__(self, partition: int) -> None:
        self._partition = partition
        self._pieces: deque[tuple[Position, int]] = deque()
        """Where each ends, and its bytes."""
        self._nbytes = 0

    def purge(self, queue: TableView, consumers: TableView) -> Purge:
        """Both views are of one state."""
        positions = {row["consumer"]: position_in(row) for row in consumers.scan().read_all().to_pylist()}
        purged, quota = positions.pop(PURGED, None), queue.info.options.queue_bytes_max
        start = purged or START
        end = min((each for each in positions.values() if each >= start), default=start)
        self._measure(queue, end)
        if self._nbytes > quota:
            self._pieces, self._nbytes = deque(), 0  # Rows may have been deleted since they were measured.
            self._measure(queue, end)
        nbytes = self._nbytes
        for piece_end, size in self._pieces:
            if nbytes <= quota:
                break
            end, nbytes = piece_end, nbytes - size
        passed = sorted(name for name, position in positions.items() if start <= position < end)
        if end == start:
            return Purge(None, self._nbytes, passed)
        mark = pa.RecordBatch.from_pylist([position_row(self._partition, PURGED, end)], consumers.info.schema)
        kind = ConditionKind.ABSENT if purged is None else ConditionKind.UNCHANGED
        no_new_consumer = TableCondition(kind, consumers.info, mark.select(consumers.info.key), consumers.index)
        changes = [
            TableChange(EntryKind.DELETE_RANGE, queue.info, upper=self._key(queue, end)),
            TableChange(EntryKind.WRITE, consumers.info, mark),
        ]
        return Purge(Proposal(*payload.encode_changes(changes, [no_new_consumer])), self._nbytes, passed)

    def _measure(self, queue: TableView, start: Position) -> None:
        pieces = self._pieces
        while pieces and pieces[0][0] <= start:
            self._nbytes -= pieces.popleft()[1]
        piece_bytes = min(PIECE_BYTES_MAX, queue.info.options.queue_bytes_max // PIECES_MIN)
        new = KeyRange(self._key(queue, pieces[-1][0] if pieces else start))
        for rows in queue.scan(keys=new, batch_bytes_max=piece_bytes):
            count = max(1, len(rows) * piece_bytes // max(1, rows.nbytes))
            for piece in (rows.slice(first, count) for first in range(0, len(rows), count)):
                pieces.append((position_after(queue.info, piece), piece.nbytes))
                self._nbytes += pieces[-1][1]

    def _key(self, queue: TableView, position: Position) -> bytes:
        return encode_start(queue.info, key_at(queue.info, self._partition, position))
