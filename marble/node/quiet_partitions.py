"""Moves the time on in partitions into which nothing is written, or their rows would never expire: each log has a time of its own.

Ranges of ascending keys are all such but the last. An entry that does nothing wakes a group and costs a sync, so it comes the more seldom
the longer rows live, and the longer the partition has been quiet.

The engine thread owns it.
"""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final, Protocol

from marble._core.raft import Proposal
from marble.lsm.machine import TableMachine
from marble.types import EntryKind

LAG_MIN_US: Final = 1_000_000
LAG_MAX_US: Final = 600_000_000
LAG_SHARE: Final = 100
"""Between those, a partition's time may lag by this part of the time to live, or of the time since its last write if that is longer."""

MOVED_MAX: Final = 32
"""Partitions that are woken at one look; those that lag most go first."""


class TimeHost(Protocol):
    """What runs groups; see `marble.node.partition_groups.GroupHost`."""

    def leads(self, group: int) -> bool: ...

    def offer_to(self, group: int, proposal: Proposal) -> Future[Any]: ...

    def time_us(self, group: int) -> int:
        """The time that an entry would get now."""
        ...


@dataclass(frozen=True, slots=True)
class _Moved:
    """The last such `entry` of a partition, `after` which one and when it was offered; and the time before the first of them."""

    entry: Future[Any]
    after: int
    offered_us: int
    written_us: int

    def is_last(self, applied: int) -> bool:
        """Whether no other entry has come since, as far as is known."""
        entry = self.entry
        return not entry.done() or applied == self.after + (entry.exception() is None)


def lag_max_us(ttl_us: int, quiet_us: int) -> int:
    """How late rows may expire that live for `ttl_us`, where nothing has been written for `quiet_us`."""
    return min(max(LAG_MIN_US, max(ttl_us, quiet_us) // LAG_SHARE), LAG_MAX_US)


class QuietPartitions:
    """Those that this node leads. `host` runs them, and `running` has the machines of all that are here."""

    def __init__(self, host: TimeHost, running: Mapping[int, TableMachine]) -> None:
        self.expiring: set[int] = set()
        """Groups that have a table with a time to live."""
        self._host = host
        self._running = running
        self._moved: dict[int, _Moved] = {}

    def look(self) -> None:
        """About once a second."""
        machines = {group: self._running[group] for group in self.expiring & self._running.keys()}
        applied = {group: machine.applied_index for group, machine in machines.items()}  # Before their times.
        self._moved = {
            group: moved for group, moved in self._moved.items() if group in machines and moved.is_last(applied[group])
        }
        due = []
        for group, machine in machines.items():
            moved = self._moved.get(group)
            if not self._host.leads(group) or (moved is not None and not moved.entry.done()):
                continue
            now_us = self._host.time_us(group)
            since_us, written_us = (machine.time_us,) * 2 if moved is None else (moved.offered_us, moved.written_us)
            ttl_us = _shortest_ttl_us(machine, written_us)
            if ttl_us is not None and now_us - since_us >= lag_max_us(ttl_us, now_us - written_us):
                due.append((since_us, group, now_us, written_us))
        for _, group, now_us, written_us in sorted(due)[:MOVED_MAX]:
            entry = self._host.offer_to(group, Proposal(EntryKind.NOOP, 0, None))
            self._moved[group] = _Moved(entry, applied[group], now_us, written_us)


def _shortest_ttl_us(machine: TableMachine, written_us: int) -> int | None:
    """Of the tables that may have rows here which are yet to expire. No stamp is later than `written_us`."""
    sizes, quiet_us = machine.table_bytes, machine.time_us - written_us
    tables = (info.options for info in machine.catalog.by_id.values() if info.options.ttl_us and sizes.get(info.id))
    return min((each.ttl_us for each in tables if not each.ttl_stamped or quiet_us < each.ttl_us), default=None)
