"""What the disk has of partitions whose tables were dropped a while ago: it is in copies of this node, so that they can be taken back,
and their changes can still be read.

The engine thread owns it; `last_index` and `machines` are for any.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from marble.errors import CorruptionError
from marble.logstore.replay import GroupState
from marble.logstore.snapshots import SnapshotStore
from marble.lsm.machine import TableMachine
from marble.node.status import standing
from marble.types import Members


@dataclass(frozen=True, slots=True)
class _Kept:
    state: GroupState
    members: Members
    store: SnapshotStore | None


class DroppedGroups:
    """See the head of this module. `stores` are the snapshots that copies have."""

    def __init__(self, stores: list[SnapshotStore]) -> None:
        self._stores = stores
        self._kept: dict[int, _Kept] = {}
        self.machines: dict[int, TableMachine] = {}
        """Of those that have applied the drop of their last table in this run. They have no rows, and know what the entries did."""

    def keep(self, group: int, state: GroupState, members: Members, store: SnapshotStore | None) -> None:
        """Keep a group that runs no more, if all of it is there: who only left it has no files of tables, and of others a number stays."""
        try:
            last = 0 if store is None else max((info.index for info in store.infos()), default=0)
            if last < state.purged_index or (store is not None and not store.kept() <= {*store.contents.names()}):
                return
        except CorruptionError:
            return
        if store is not None:
            self._stores.append(store)
        self._kept[group] = _Kept(state, members, store)

    def forget(self, group: int) -> None:
        """It goes from the disk."""
        self.machines.pop(group, None)
        self.leave_out(group)

    def leave_out(self, group: int) -> None:
        """It is in no more copies."""
        kept = self._kept.pop(group, None)
        if kept is not None:
            self._stores[:] = [store for store in self._stores if store is not kept.store]

    def last_index(self, group: int) -> int | None:
        """Up to which entry a group is kept; None if it is not."""
        kept = self._kept.get(group)
        return None if kept is None else kept.state.last_index

    def standings(self) -> dict[int, dict[str, Any]]:
        """As `marble.node.status.standing_of`, by their numbers."""
        return {
            group: standing(kept.members, kept.state.last_term, kept.state.last_index)
            for group, kept in self._kept.items()
        }
