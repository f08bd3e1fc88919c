"""Makes one whole of the groups in a backup of survivors, which are of different times. `marble.backup.survivors` decides."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Sequence

from marble._core.raft import Proposal, build_entries
from marble.backup.directories import disk_errors
from marble.backup.survivors import RangeCopy, begun_anew, fitted
from marble.logstore.log import Log
from marble.logstore.snapshot_directory import snapshot_paths
from marble.logstore.snapshot_file import FileReader
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.model.key_ranges import KeySpan
from marble.model.schema import TableInfo
from marble.runtime.env import Files
from marble.types import HardState

logger = logging.getLogger("marble.client")


def fit_together(backup: Files, tables: Sequence[TableInfo], lost: Collection[int]) -> set[int]:
    """Append what it takes. `lost`: groups that are not in `backup`. Returns them, and those that lack the rows of their keys, too."""
    emptied, snapshots = {*lost}, {group: path for path, group in snapshot_paths(backup)}
    with disk_errors(), contextlib.closing(Log.open(backup)) as log:
        for group, entries in begun_anew(tables, lost).items():
            _append(log, group, entries)
        for table in tables:
            if table.partitioning is None or table.partitioning.ranges is None:
                continue
            groups = enumerate(map(table.group, range(table.partitioning.count)))
            copies = {number: _copy(backup, log, group, snapshots.get(group), number) for number, group in groups}
            fitting = fitted(table, {number: copy for number, copy in copies.items() if copy is not None})
            if fitting is None:
                logger.warning("no survivor knows all ranges of table %r: take it from another backup", table.name)
                continue
            emptied |= fitting.emptied
            for group, entries in fitting.entries.items():
                _append(log, group, entries)
    return emptied


def _copy(backup: Files, log: Log, group: int, snapshot: str | None, number: int) -> RangeCopy | None:
    """Of partition `number` after its last entry; None if it has no table."""
    machine = TableMachine(files=TableFiles(backup, group))
    machine.begins_closed = number > 0
    if snapshot is not None:
        machine.restore(FileReader(backup, snapshot).verify(group).index, FileReader(backup, snapshot).rows())
    if group in log.groups:
        for batch in log.replay(group, machine.applied_index + 1, log.groups[group].last_index + 1):
            machine.apply(batch)
    infos = [machine.read(each.id).info for each in machine.tables()]
    return RangeCopy(infos[0].span or KeySpan(), [*machine.joint.held]) if infos else None


def _append(log: Log, group: int, entries: Sequence[Proposal]) -> None:
    state = log.groups.get(group)
    last, term = (0, 1) if state is None else (state.last_index, max(1, state.last_term))
    log.append(group, HardState(term, 0, last + len(entries)), build_entries(group, last + 1, term, entries))
