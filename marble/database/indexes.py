"""Indexes of tables with partitions, each of which counts its entries by itself."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self, TypeGuard


class GroupIndexes(int):
    """What a call gives that went through partitions: the highest index, which knows that of each Raft group.

    ``unchanged_since`` needs these: by another partition's index a row could count as unchanged that is not.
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
        return self.by_group.get(group, 0)


def following(before: int, index: int) -> int:
    """The `index` of a batch of a stream, which also knows the groups that only those `before` it went through."""
    if isinstance(before, GroupIndexes) and isinstance(index, GroupIndexes):
        return GroupIndexes.of({**before.by_group, **index.by_group})
    return index


def is_integer(value: object) -> TypeGuard[int]:
    """Whether `value` is one, as users or marble make them."""
    return type(value) in (int, GroupIndexes)
