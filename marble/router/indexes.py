"""Indexes of tables with partitions, each of which counts its entries by itself."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self, TypeGuard

from marble.errors import UsageError


class GroupIndexes(int):
    """What a call gives that went through partitions: the highest index, which knows that of each Raft group.

    By another partition's index a row could count as unchanged that is not, and changes would be skipped.
    """

    by_group: Mapping[int, int]

    @classmethod
    def of(cls, by_group: Mapping[int, int], number: int | None = None) -> Self:
        """`number`: what it is in the place of the highest."""
        made = cls(max(by_group.values(), default=0) if number is None else number)
        made.by_group = by_group
        return made

    def at(self, group: int) -> int:
        """That of `group`; 0, after which every row was written, if the call was not there."""
        return int(self.by_group.get(group, 0))


def index_in[T](group: int, index: T, what: str) -> T | int:
    """`index`, the argument `what`, as a place in the log of `group`. Raises UsageError if it is of a call that was not there."""
    if not isinstance(index, GroupIndexes):
        return index
    if group not in index.by_group:
        raise UsageError(
            f"{what} is the index of a call that had nothing in this partition or table, and each counts its entries by itself: take "
            "one of a call that had"
        )
    return index.at(group)


def following(before: int, index: int) -> int:
    """The `index` of a batch of a stream, which also knows the groups that only those `before` it went through."""
    if isinstance(before, GroupIndexes) and isinstance(index, GroupIndexes):
        return GroupIndexes.of({**before.by_group, **index.by_group})
    return index


def is_integer(value: object) -> TypeGuard[int]:
    """Whether `value` is one, as users or marble make them."""
    return type(value) in (int, GroupIndexes)
