"""Makes the reads of several groups one snapshot, in which no distributed transaction shows in part.

Each group answers with its state's joint index: no distributed transaction committed there after it. If this router saw that index
before the read began, all those transactions were prepared in every group by then, and a linearizable read waits for prepared
transactions. So such a read is a snapshot, and has cost nothing more. Otherwise it is repeated.

While distributed transactions keep committing, the groups are read at one timestamp of their logs instead. Two-phase commit orders its
steps by these timestamps (`marble.model.joint_changes`), so clocks that differ can delay such a read but not make it wrong.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from marble.errors import Reason, UnavailableError, UsageError
from marble.model.joint_changes import StateIndex
from marble.router.group import Group
from marble.router.tasks import CALLS_MAX, Tasks

MOMENT_AHEAD_US: Final = 4_000
MOMENT_AHEAD_MAX_US: Final = 4_000_000
"""A read timestamp must reach each group before its log passes it. It lies so far ahead at first, and at most."""

ANNOUNCE_US: Final = 1_200
"""About how long it takes to tell one more group of it."""


class TornReadError(UnavailableError):
    """The states that were read may have a part of a distributed transaction. Callers of marble never get it."""


class Snapshots:
    """The joint indexes that one router has seen. Thread-safe."""

    def __init__(self) -> None:
        self._ticks = itertools.count()
        self._seen: dict[int, tuple[int, int]] = {}
        """By group: the highest joint index, and the tick at which it was first seen."""

    def begin(self) -> Cut:
        """Call before the first read."""
        return Cut(self, next(self._ticks))

    def read[T](self, present: Callable[[Cut], T], at_moment: Callable[[], T]) -> T:
        """What `present` returns without a `TornReadError`, or else what `at_moment` does."""
        tried: set[int] = set()
        while True:
            cut = self.begin()
            try:
                return present(cut)
            except TornReadError:
                if cut.changed & tried:
                    break
                tried |= cut.groups
        return at_moment()

    def was_seen(self, group: int, joint_index: int, before: int) -> bool:
        """Whether a joint index of `group` at least as high was seen before the tick `before`."""
        highest, tick = self._seen.get(group, (0, 0))
        if joint_index > highest:
            self._seen[group] = joint_index, next(self._ticks)
        return joint_index <= highest and tick < before

    def forget(self, group: int) -> None:
        self._seen.pop(group, None)


class Cut:
    """The states of one attempt at a snapshot. ``changed``: those of its ``groups`` that have a new distributed transaction."""

    def __init__(self, snapshots: Snapshots, begun: int) -> None:
        self._snapshots = snapshots
        self._begun = begun
        self.groups: set[int] = set()
        self.changed: set[int] = set()

    def add(self, indexes: Mapping[int, int | None]) -> None:
        """States were read at these log indexes, by group. Raises TornReadError."""
        self.groups.update(indexes)
        for group, index in indexes.items():
            if isinstance(index, StateIndex) and not self._snapshots.was_seen(group, index.joint, self._begun):
                self.changed.add(group)
        if self.changed and len(self.groups) > 1:
            raise TornReadError("a distributed transaction committed during the read")


def at_one_moment[T](clock: Group, groups: int, read: Callable[[int], T]) -> T:
    """What `read` finds in so many `groups` at a timestamp that is a little ahead of the log's time in `clock`."""
    ahead_us = MOMENT_AHEAD_US + ANNOUNCE_US * groups
    while True:
        try:
            return read(int(clock.status()["time_us"]) + ahead_us)
        except UsageError as error:
            if error.reason is not Reason.TIMESTAMP_PASSED:
                raise
            if ahead_us > MOMENT_AHEAD_MAX_US:
                raise UnavailableError(f"the nodes' clocks differ by seconds ({error}): see `marble doctor`") from None
        ahead_us *= 2


def each_at_moment[N, T](
    tasks: Tasks, moment: int, groups: Mapping[N, tuple[Group, str]], read: Callable[[N], T]
) -> list[T]:
    """What `read` gives for each of `groups`, which come with the name of a table there.

    Few learn of the timestamp by their reads, and many by a call that does not wait for it.
    """

    def announce(each: N) -> None:
        group, table = groups[each]
        group.read_at_leader(lambda tables: tables.announce_moment(table, moment))

    names: Sequence[N] = [*groups]
    if len(names) > CALLS_MAX:
        tasks.each(announce, names)
    return tasks.each(read, names, len(names) <= CALLS_MAX)
