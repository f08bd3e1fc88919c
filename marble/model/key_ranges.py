"""Tables that are divided by ranges of keys: which partition has which, and how one gives a part of its keys to another.

Invariants:
- every key is in exactly one range, and each range is one partition's. A partition has one range, or none yet;
- a range splits in steps, one of a table at a time, and what is given away goes to a partition that never had a range. So a key that has
  left a partition never comes back to it, and split *n* is into partition *n*;
- at no step do two partitions take writes of a key, nor does any answer for keys of which it may lack a row:

  ====  ===========================  ===============================================================================
  step  who                          what
  ====  ===========================  ===============================================================================
  1     catalog                      a split begins: the source, the target, and the first key that goes
  2     source                       takes no more writes of the keys that go
  3     target                       gets their rows, any number of times
  4     target                       answers for them, and gets no more
  5     source                       answers for them no more, and forgets their rows
  6     catalog                      says that they are the target's
  ====  ===========================  ===============================================================================

Rule 1: these rules are part of the replicated state machine and look at nothing but their arguments.
Rule 2: each step may be asked for again, by anybody and late: it then changes nothing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from marble.errors import MovedError, UsageError


class Split(NamedTuple):
    """The ``number``-th of a table, from 1: ``source`` gives the keys from ``key`` on to ``target``."""

    number: int
    source: int
    target: int
    key: bytes


class Part(NamedTuple):
    """The keys from ``lower`` on and before ``upper`` (None: to the end) are those of ``partition``."""

    partition: int
    lower: bytes
    upper: bytes | None


@dataclass(frozen=True, slots=True)
class KeyRanges:
    """Which partition has which keys, as the catalog says.

    - ``starts``: where ranges begin, ascending; the first one at the first key.
    - ``owners``: whose they are.
    - ``splits``: how many splits have begun.
    - ``split``: the one that is under way.
    """

    starts: tuple[bytes, ...] = (b"",)
    owners: tuple[int, ...] = (0,)
    splits: int = 0
    split: Split | None = None

    def __iter__(self) -> Iterator[Part]:
        """All ranges, in order of their keys."""
        return map(Part, self.owners, self.starts, (*self.starts[1:], None), strict=False)

    def part_of(self, partition: int) -> Part | None:
        """The range of `partition`, if it has one."""
        return next((part for part in self if part.partition == partition), None)

    def owner_of(self, key: bytes) -> int:
        """The partition that has `key`."""
        return self.owners[bisect_right(self.starts, key) - 1]

    def within(self, lower: bytes | None, upper: bytes | None) -> list[Part]:
        """What of the keys from `lower` on and before `upper` is whose, in order of the keys."""
        found = []
        for part in self:
            begin, ends = max(lower or b"", part.lower), [end for end in (upper, part.upper) if end is not None]
            end = min(ends, default=None)
            if end is None or begin < end:
                found.append(Part(part.partition, begin, end))
        return found

    def free(self, partitions: int) -> int | None:
        """The first of so many partitions that has no range, and gets none now."""
        taken = {*self.owners} if self.split is None else {*self.owners, self.split.target}
        return next((number for number in range(partitions) if number not in taken), None)

    def begun(self, partitions: int, number: int, source: int, key: bytes) -> KeyRanges:
        """When split `number` has begun, of a table with so many `partitions`. Raises UsageError if that cannot be."""
        part, target = self.part_of(source), self.free(partitions)
        if number <= self.splits:
            return self
        if number != self.splits + 1 or self.split is not None:
            raise UsageError("ranges split one after the other")
        if part is None or not part.lower < key or not (part.upper is None or key < part.upper):
            raise UsageError(f"partition {source} has no keys on both sides of where it is to split")
        if target is None:
            raise UsageError(f"all {partitions} partitions have keys")
        return replace(self, splits=number, split=Split(number, source, target, key))

    def ended(self, number: int) -> KeyRanges:
        """When split `number` has ended."""
        split = self.split
        if split is None or split.number != number:
            return self
        at = bisect_right(self.starts, split.key)
        return replace(
            self,
            starts=(*self.starts[:at], split.key, *self.starts[at:]),
            owners=(*self.owners[:at], split.target, *self.owners[at:]),
            split=None,
        )


@dataclass(frozen=True, slots=True)
class KeySpan:
    """The keys for which a partition answers, as its own group says.

    - ``step``: which step made it so; those before it are over.
    - ``lower``, ``upper``: from where on, and up to where (None: to the end).
    - ``frozen``: from here on it takes no writes; None: it takes all.
    - ``closed``: it answers for none yet, and gets the rows that it will have.
    """

    step: int = 0
    lower: bytes = b""
    upper: bytes | None = None
    frozen: bytes | None = None
    closed: bool = False

    def check_read(self, name: str, lower: bytes, upper: bytes | None) -> None:
        """Raise MovedError unless all keys from `lower` on and before `upper` are here."""
        if self.closed or lower < self.lower or (self.upper is not None and (upper is None or upper > self.upper)):
            raise moved(name)

    def answers_for(self, key: bytes) -> bool:
        """Whether `key` is here."""
        return not self.closed and self.lower <= key and (self.upper is None or key < self.upper)

    @property
    def writable(self) -> tuple[bytes, bytes | None]:
        """From where on, and up to where, it takes writes."""
        ends = [end for end in (self.upper, self.frozen) if end is not None]
        return self.lower, self.lower if self.closed else min(ends, default=None)


CLOSED: Final = KeySpan(closed=True)
"""Of a partition that never had a range."""

RESTORING: Final = KeySpan(frozen=b"", closed=True)
"""Of a table that gets the rows of a backup. Unlike that partition it is not to be taken for empty: nobody else has them."""


def moved(name: str) -> MovedError:
    """What is told who asks the wrong partition of a table."""
    return MovedError(
        f"table {name!r}: these keys are in another partition now, or on their way there: look again. If the table is being restored, "
        "wait for that; if that was killed, drop it"
    )
