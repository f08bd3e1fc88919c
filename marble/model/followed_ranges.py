"""How somebody follows all partitions of a table with ranges of keys, while keys move from one to another.

Invariants:
- what happened to a key comes in its order, and once. So a partition is followed only when its source has said its last word about the keys
  that it gives away: with the entry that freezes them (step 2 of `marble.model.key_ranges`);
- a position says by itself which partitions are followed: the others have `NOT_YET` in it;
- the states of partitions that somebody is given in the place of changes have each key once, whatever moves meanwhile: a state that lacks
  keys which its partition had before is followed by that of whoever has them, and none has keys of a partition that is followed by itself.

Split *n* of a table is into partition *n*, so the number of a step says which one is to be followed next.

Rule 1: these rules look at nothing but their arguments. `marble.database.range_changes` and the simulator do what they say.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from marble.errors import UsageError
from marble.model.changes import DELETE_RANGE, END, INDEX, KEY, OPERATION, ChangeStep
from marble.model.key_ranges import KeyRanges, KeySpan
from marble.model.selection import filter_rows
from marble.types import RESTORE_GAP

NOT_YET: Final = 0
"""The position of a partition whose source has not said its last word."""

HANDED_OVER: Final = 1
"""That of one of which nothing was given out yet. Its first entry makes the group, and not yet its table."""


class Begin(NamedTuple):
    """`partition` is to be followed now: after entry ``since``, or, if that is None, with the rows that it has."""

    partition: int
    since: int | None


class FollowedRanges:
    """What one follower has been given.

    Parameters
    ----------
    positions
        Up to which entry of each partition that was, by number: `NOT_YET` for those that are not followed. None: its rows come first.
    """

    def __init__(self, positions: Mapping[int, int | None]) -> None:
        self.positions = dict(positions)
        self._ends: dict[int, bytes] = {}
        """Up to which key a state counts that is on its way, where it has keys that others have given since."""
        self._first_seen = {number: index for number, index in positions.items() if index and index > HANDED_OVER}
        """The first index of each partition that has given one."""

    def first(self) -> list[Begin]:
        """Whom to follow at first."""
        return [Begin(number, since) for number, since in self.positions.items() if self._is_followed(number)]

    def take(
        self, number: int, step: ChangeStep, ranges: KeyRanges | None = None
    ) -> tuple[pa.RecordBatch | None, list[Begin]]:
        """What to give out of the next `step` of a partition, and whom to follow from then on.

        `ranges`: as the catalog has them when it knows of the split that made the state of which this is the first step.
        Raises UsageError if the cluster was restored meanwhile.
        """
        begun: list[Begin] = []
        batch = next(iter(step.batches.values()), None)
        self._check_not_restored(number, step.index or (None if batch is None else pc.max(batch[INDEX]).as_py()))
        self.positions[number] = step.index
        if step.index is None and step.span is not None:
            assert ranges is not None
            begun = self._begin_state(number, step.span, ranges)
        elif step.span is not None and not self._is_followed(target := step.span.step // 2):
            self.positions[target] = HANDED_OVER
            begun = [Begin(target, HANDED_OVER)]
        end = self._ends.get(number) if step.index is None else self._ends.pop(number, None)
        return batch if batch is None or end is None else _before(batch, end), begun

    def _check_not_restored(self, number: int, index: int | None) -> None:
        if index and index > HANDED_OVER and is_restored(self._first_seen.setdefault(number, index), index):
            raise UsageError(
                "the cluster was restored, and its ranges of keys split again: subscribe again, with snapshot=True"
            )

    def _begin_state(self, number: int, span: KeySpan, ranges: KeyRanges) -> list[Begin]:
        starts = starts_of(ranges)
        followed = [key for key, owner in starts.items() if key > span.lower and self._is_followed(owner)]
        end = min(followed, default=None)
        self._ends.pop(number, None)
        if span.upper is not None and (end is None or span.upper < end):
            # It has given them away, and what it last said of them is not to be had any more. Who has them all now is asked at once; of a
            # split that is under way only the one that made this state is over.
            heirs = [starts[span.upper]]
            heirs += [
                part.partition for part in ranges if span.upper < part.lower and (end is None or part.lower < end)
            ]
            self.positions |= dict.fromkeys(heirs)
            return [Begin(heir, None) for heir in heirs]
        if end is not None and end != span.upper:
            self._ends[number] = end
        return []

    def _is_followed(self, number: int) -> bool:
        return number == 0 or self.positions[number] != NOT_YET


def is_restored(then: int, now: int) -> bool:
    """Whether a restore lies between these two indexes of a partition. A position of then says nothing about who has which keys now."""
    return now // RESTORE_GAP > then // RESTORE_GAP


def starts_of(ranges: KeyRanges) -> dict[bytes, int]:
    """Whose range begins at which key, or will when the split that is under way has ended."""
    split = {} if ranges.split is None else {ranges.split.key: ranges.split.target}
    return {part.lower: part.partition for part in ranges} | split


def unfollowed(spans: Mapping[int, KeySpan], ranges: KeyRanges) -> list[int]:
    """Who else is to be followed by whoever wants what is written from now on, and follows partitions that had these `spans` then: those
    to which they had given keys.
    """
    starts = starts_of(ranges)
    ends = {end for span in spans.values() for end in (span.frozen, span.upper) if end is not None}
    return sorted({starts[end] for end in ends} - spans.keys())


def _before(batch: pa.RecordBatch, end: bytes) -> pa.RecordBatch | None:
    """What of a state is about keys before `end`."""
    batch = filter_rows(batch, pc.less(batch[KEY], pa.scalar(end, pa.binary())))
    if not batch.num_rows:
        return None
    ends = pc.if_else(pc.equal(batch[OPERATION], DELETE_RANGE), pa.scalar(end, pa.binary()), batch[END])
    return batch.set_column(batch.schema.get_field_index(END), batch.schema.field(END), ends)
