"""A log as it was at a moment in the past: what came later is left out, so that a restore ends there.

Invariant: no group has an entry that was taken in after the moment, nor starts from a snapshot of a later state.
"""

from __future__ import annotations

import datetime
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.raft import decode_payload
from marble.backup.lineage import Origin
from marble.errors import UsageError
from marble.logstore.log import Log
from marble.logstore.replay import GroupState
from marble.logstore.snapshot_directory import snapshot_path, snapshot_paths
from marble.logstore.snapshot_file import FileReader, SnapshotInfo
from marble.lsm.snapshot import MACHINE_SCHEMA
from marble.model.partitioning import FIRST_GROUP
from marble.model.schema import TableInfo
from marble.replica.recovery import newest
from marble.runtime.env import Files


class OutOfReachError(UsageError):
    """The data do not go back to that moment, whoever has them."""


class PartitionsMissingError(OutOfReachError):
    """A table of that moment has partitions that are not among the data."""


def go_back(
    files: Files,
    log: Log,
    snapshots: Mapping[int, Sequence[SnapshotInfo]],
    moment_us: int,
    origin: Origin | None = None,
) -> dict[int, int]:
    """Let all groups of `log`, which was opened to be read, end with their last entry up to `moment_us`.

    Returns the partitions of which neither log nor snapshots go back so far, each with how far they do: these are to be left out.
    Raises OutOfReachError if that is so for another group, or if the cluster came from the restore `origin` and had not yet run.
    """
    moment_us = max(moment_us, 0)  # The times of entries have no sign.
    begins_us = 0
    starts = {group: infos[-1] for group, infos in snapshots.items() if infos and group not in log.groups}
    for group, state in [*log.groups.items()]:
        last, later_us = _last_until(state, log.replay(group, state.first_index, state.last_index + 1), moment_us)
        # Others that are older may lie before a gap.
        oldest = next((info for info in snapshots.get(group, ()) if newest([info], state.term_index)), None)
        if state.purged_index and oldest is not None:
            starts[group] = oldest
        log.groups[group] = _ended(state, last)
        if group == 0 and origin is not None and last <= origin.index:
            raise OutOfReachError(
                f"these data were restored at {shown(origin.time_us)}, and had not been used by {shown(moment_us)}: restore from "
                "a backup of the database that was running then"
            )
        if group == 0 and not last:
            begins_us = later_us
    reaches = {group: _time_of(files, snapshot_path(start)) for group, start in starts.items()}
    beyond = {group: reach_us for group, reach_us in reaches.items() if reach_us > moment_us}
    if reach_us := max((beyond[group] for group in beyond if group < FIRST_GROUP), default=0):
        raise OutOfReachError(f"what is kept goes back to {shown(reach_us)} only: take an earlier backup")
    if begins_us:
        raise OutOfReachError(f"these data begin at {shown(begins_us)}, after that time")
    return beyond


def check_reach(tables: Iterable[TableInfo], beyond: Mapping[int, int]) -> None:
    """Raise OutOfReachError if a partition of `tables` is among those that `go_back` has returned."""
    found = [(beyond[group], table.name) for table in tables for group in partitions_of(table) if group in beyond]
    if found:
        reach_us, name = max(found)
        raise OutOfReachError(
            f"what is kept of table {name!r} goes back to {shown(reach_us)} only: take an earlier backup"
        )


def end_at(files: Files, log: Log, group: int, snapshots: Sequence[SnapshotInfo], moment_us: int) -> bool:
    """As `go_back`, of one group. Returns whether it has what it takes to begin with before that moment."""
    state = log.groups.get(group)
    if state is None:
        return not snapshots or _time_of(files, snapshot_path(snapshots[-1])) <= moment_us
    last, _ = _last_until(state, log.replay(group, state.first_index, state.last_index + 1), moment_us)
    log.groups[group] = ended = _ended(state, last)
    start = newest(snapshots, ended.term_index)
    return not state.purged_index if start is None else _time_of(files, snapshot_path(start)) <= moment_us


def latest_snapshot_us(files: Files, groups: Collection[int]) -> int:
    """The time of the last entry that any snapshot of `groups` has: to each later moment they can go back."""
    return max((_time_of(files, path) for path, group in snapshot_paths(files) if group in groups), default=0)


def last_entry_us(files: Files, log: Log, snapshots: Mapping[int, Sequence[SnapshotInfo]]) -> int:
    """The time of the newest replicated entry, in the log or in a snapshot."""
    times = [0]
    for group in {*log.groups, *snapshots}:
        if 0 < group < FIRST_GROUP:
            continue  # A node writes its own tables also while it is cut off.
        times += [_time_of(files, snapshot_path(info)) for info in snapshots.get(group, ())[-1:]]
        if (state := log.groups.get(group)) is not None and state.last_index >= state.first_index:
            times.append(log.read(group, state.last_index, state.last_index + 1).column("time_us")[0].as_py())
    return max(times)


def check_until(moment_us: int, until_us: int, what: str) -> None:
    """Raise OutOfReachError if `what` shows the state only up to `until_us`, which is before the moment."""
    if moment_us > until_us:
        raise OutOfReachError(
            f"{what} shows the state only up to {shown(until_us)}: use a later backup, or leave out --at to restore that state"
        )


def check_partitions(tables: Iterable[TableInfo], groups: Collection[int]) -> None:
    """Raise PartitionsMissingError if a partition of `tables`, those of the moment, is in none of `groups`: it was dropped since."""
    for table in tables:
        if any(group not in groups for group in partitions_of(table)):
            raise PartitionsMissingError(
                f"table {table.name!r} was dropped between that time and this backup, with its partitions, of which none is left, or "
                "some nodes are away: take the backup before it as it is, without --at. For up to an hour after the drop the nodes have "
                "them: `marble restore URL URL --table NAME --at TIME`"
            )


def partitions_of(table: TableInfo) -> Iterable[int]:
    """The groups of a table's partitions."""
    return map(table.group, range(0 if table.partitioning is None else table.partitioning.count))


def _last_until(state: GroupState, batches: Iterable[pa.RecordBatch], moment_us: int) -> tuple[int, int]:
    """The last entry before the first that is later than the moment, and the time of that one; 0 if there is none."""
    index = state.first_index - 1
    for batch in batches:
        times = batch.column("time_us")
        later = pc.index(pc.greater(times, pa.scalar(moment_us, times.type)), True).as_py()
        if later >= 0:
            return index + later, times[later].as_py()
        index += batch.num_rows
    return index, 0


def _ended(state: GroupState, last: int) -> GroupState:
    state.term_index.truncate(last + 1)
    changes = [index for index in state.changes if index <= last]
    return replace(state, last_index=last, last_term=state.term_index.term_at(last), changes=changes)


def _time_of(files: Files, path: str) -> int:
    """The time of the last entry in a snapshot."""
    first = next(iter(FileReader(files, path).rows()))
    row = decode_payload(first.column("payload")[0].as_buffer(), MACHINE_SCHEMA)
    return int(row.column("time_us")[0].as_py())


def shown(time_us: int) -> str:
    """A moment for people, in UTC."""
    return f"{datetime.datetime.fromtimestamp(time_us / 1e6, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"
