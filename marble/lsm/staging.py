"""The staged transactions of one group. `marble.model.joint_changes` has the protocol.

Stages are applied to the tables themselves, so they are flushed and throttled like any write. Until the commit, readers get each
table as it was at the BEGIN, and an abort puts that state back.

Invariant: nothing but its stages changes a table between the BEGIN and the end of a staged transaction.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.lsm import Snapshot
from marble.lsm.tree import TableData, file_names

COMMITS_MAX: Final = 4096
"""`StagedCommit` records that a group keeps. Change feeds and ``unchanged_since`` do not reach behind the oldest."""

KEPT_FOR_SUBSCRIBERS_S: Final = 60.0
"""How long after the commit the log keeps the stages. Subscribers cannot read them before it."""

STATE_SCHEMA: Final = pa.schema(
    [pa.field(name, pa.uint64(), nullable=False) for name in ("transaction", "origin", "begin", "commit")]
)
"""A row for each `StagedCommit`, whose ``transaction`` is 0; and for each table of a pending transaction, whose ``commit`` is 1 if it
is sealed and else 0. A pending transaction also has a row with ``origin`` 0."""


class StagedCommit(NamedTuple):
    """The stages between log indexes ``begin`` and ``commit`` changed the table with the original id ``origin``."""

    origin: int
    begin: int
    commit: int


class Staged(NamedTuple):
    """A pending transaction: the log index of its BEGIN, and the original ids of its tables."""

    begin: int
    origins: frozenset[int]


@dataclass(frozen=True, slots=True)
class Staging:
    """``before`` has the rows that readers see of each table of a ``pending`` transaction, by its original id."""

    pending: Mapping[int, Staged] = field(default_factory=dict)
    before: Mapping[int, Snapshot | TableData] = field(default_factory=dict)
    commits: tuple[StagedCommit, ...] = ()

    def begun(self, transaction: int, index: int, tables: Mapping[int, Snapshot | TableData]) -> Staging:
        pending = {**self.pending, transaction: Staged(index, frozenset(tables))}
        return Staging(pending, {**self.before, **tables}, self.commits)

    def ended(self, transaction: int, commit: int | None) -> Staging:
        """`commit`: the log index at which it committed; None if it was aborted."""
        pending = {**self.pending}
        begin, origins = pending.pop(transaction)
        added = () if commit is None else [StagedCommit(origin, begin, commit) for origin in sorted(origins)]
        before = {origin: data for origin, data in self.before.items() if origin not in origins}
        return Staging(pending, before, (*self.commits, *added)[-COMMITS_MAX:])

    @property
    def floor(self) -> int:
        """All commits after this log index are known."""
        return self.commits[0].commit if len(self.commits) == COMMITS_MAX else 0

    def commits_in(self, first: int, end: int) -> list[StagedCommit]:
        """Those at the log indexes ``[first, end)``, in order."""
        found = []
        for each in reversed(self.commits):
            if each.commit < first:
                break
            if each.commit < end:
                found.append(each)
        return found[::-1]

    def file_names(self) -> set[str]:
        """Of the files that ``before`` consists of."""
        stored = (data for data in self.before.values() if isinstance(data, TableData))
        return file_names((data.below.levels, data.shapes) for data in stored)

    def encode(self, unsealed: Collection[int]) -> pa.RecordBatch | None:
        """Rows of `STATE_SCHEMA`; None if there are none."""
        rows = [(0, *each) for each in self.commits]
        for number, (begin, origins) in self.pending.items():
            rows += [(number, origin, begin, int(number not in unsealed)) for origin in (0, *sorted(origins))]
        return pa.record_batch([*zip(*rows, strict=True)], schema=STATE_SCHEMA) if rows else None


def decode_staging(
    batches: Iterable[pa.RecordBatch], before: Mapping[int, Snapshot | TableData]
) -> tuple[Staging, set[int]]:
    """The inverse of `Staging.encode`, with the transactions that are not sealed."""
    pending: dict[int, Staged] = {}
    commits, unsealed = [], set()
    for row in (row for batch in batches for row in batch.to_pylist()):
        number, origin, begin, commit = row.values()
        if not number:
            commits.append(StagedCommit(origin, begin, commit))
            continue
        origins = pending[number].origins if number in pending else frozenset()
        pending[number] = Staged(begin, origins | {origin} - {0})
        if not commit:
            unsealed.add(number)
    return Staging(pending, before, tuple(commits)), unsealed
