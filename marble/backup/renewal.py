"""A restored group whose numbers go on behind all that the old cluster may have given out since the backup.

Followers of changes, holders of leases and clients that demand that a row is unchanged bring indexes of the log. After a restore the log
would count on from the backup, and give the same numbers once more for something else.

Invariant: an index from before the restore is never taken for a new one. It is refused, or whoever brings it begins with the state.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import pyarrow as pa

from marble.logstore.snapshots import SnapshotStore
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.runtime.env import Files
from marble.types import RESTORE_GAP, EntryKind, Members, SnapshotMeta

ID_GAP: Final = 4096
"""As `RESTORE_GAP`, for ids of tables, by which clients that live on name them. Those with partitions last for a thousand restores."""


def has_commands(rows: Iterable[pa.RecordBatch], entries: Iterable[pa.RecordBatch]) -> bool:
    """Whether a program has operations of its own in a group: only its own machine can apply these, so they must stay as they are.

    Not for partitions: their commands are empty ones, which move the time on.
    """
    return any("commands" in batch.column("section").to_pylist() for batch in rows) or any(
        int(EntryKind.COMMAND) in batch.column("kind").to_pylist() for batch in entries
    )


def renew(
    files: Files,
    group: int,
    state: tuple[int, Iterable[pa.RecordBatch]] | None,
    entries: Iterable[pa.RecordBatch],
    term: int,
    members: Members,
    places: Mapping[int, str],
    *,
    begins_closed: bool,
    highest: int,
) -> int:
    """Write a snapshot of what `entries` made of `state`, which is of the entry that it names; returns the index that it gets.

    The files that `state` refers to are there. `begins_closed` is that of `TableMachine`. `highest`: the last index of any group. A group
    that was lost begins anew, so its own index does not show the earlier restores.
    """
    machine = TableMachine(files=TableFiles(files, group))
    machine.begins_closed = begins_closed
    if state is not None:
        machine.restore(*state)
    for batch in entries:
        machine.apply(batch)
    restores = max(highest, machine.applied_index) // RESTORE_GAP + 1
    index = restores * RESTORE_GAP + machine.applied_index % RESTORE_GAP
    machine.jump(index, ID_GAP if group == 0 else 0)
    store = SnapshotStore(files, group)
    store.write(SnapshotMeta(index, term, members), places, machine.capture().batches())
    machine.collect(store.kept)
    return index
