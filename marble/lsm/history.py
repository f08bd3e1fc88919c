"""States of all tables, as readers see them: the present one, and some of those before it."""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from marble._core.lsm import Snapshot
from marble.errors import UsageError
from marble.lsm.catalog import Catalog
from marble.lsm.staging import Staging
from marble.lsm.tree import TableData
from marble.lsm.view import TableView
from marble.model.joint_changes import HeldPart


@dataclass(slots=True)
class PublishedState:
    """All tables after one entry. It is never changed; a frozen dataclass would take three times as long to make.

    ``tables`` has an item for each table of ``catalog``, by id.
    """

    applied_index: int = 0
    time_us: int = 0
    session_count: int = 0
    catalog: Catalog = field(default_factory=Catalog)
    tables: Mapping[int, Snapshot | TableData] = field(default_factory=dict)
    held: Mapping[int, HeldPart] = field(default_factory=dict)
    """The prepared transactions. The same object until they change."""
    unlocked: Catalog | None = None
    """``catalog`` before their locks were added to its tables."""
    staging: Staging = field(default_factory=Staging)
    """For the tables in its ``before``, ``tables`` has uncommitted rows."""
    joint_index: int = 0
    views: dict[int, TableView] = field(default_factory=dict, init=False, compare=False, repr=False)
    """What readers have asked for, by table; it goes with the state. Two threads may make two, which are alike."""


class StateHistory:
    """Those of one machine. `publish` and `restart` are called under `lock`; all else on any thread.

    Parameters
    ----------
    retention
        For how many entries back states are kept.
    lock
        The machine's.
    """

    def __init__(self, retention: int, lock: threading.RLock) -> None:
        self.present = PublishedState()
        """What readers see."""
        self._retention = retention
        self._lock = lock
        self._kept: deque[PublishedState] = deque([self.present])

    @property
    def oldest_index(self) -> int:
        """The first entry after which the state is kept."""
        return self._kept[0].applied_index

    def publish(self, state: PublishedState) -> None:
        """What readers see from now on."""
        kept = self._kept
        if kept[-1].applied_index == state.applied_index:
            kept.pop()
        kept.append(state)
        while kept[0].applied_index < state.applied_index - self._retention:
            kept.popleft()
        self.present = state

    def restart(self, state: PublishedState) -> None:
        """The same, and nothing from before it is kept."""
        self._kept.clear()
        self._kept.append(state)
        self.present = state

    def at(self, index: int) -> PublishedState:
        """The state after entry `index`. Raises UsageError if it is not kept, or has not been reached."""
        with self._lock:
            kept = list(self._kept)
        place = bisect_left(kept, index, key=lambda state: state.applied_index)
        if place == len(kept):
            raise UsageError(f"entry {index} has not been applied here: the last one is {kept[-1].applied_index}")
        if kept[place].applied_index != index:
            raise UsageError(
                f"the state after entry {index} is not kept: the oldest is that of entry {kept[0].applied_index}; "
                "a larger retention keeps more"
            )
        return kept[place]
