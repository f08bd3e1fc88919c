"""How much is written into the partitions that this node leads, told to the catalog in powers of two: leaders are shared out by it.

What is told changes seldom, so that leaders do not wander: only when a load has been another one for a while, and clearly so.

Rule 1: pure; the engine thread owns it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from marble.model.partitioning import LOAD_MAX

SAMPLE_S: Final = 10.0
STEADY: Final = 3
"""A load counts when so many samples in a row were of another power of two."""

LOAD_MIN: Final = 32 * 1024
"""Bytes a second from which on a partition counts for more than one at rest."""

ENTRY_BYTES: Final = 1024
"""What an entry costs beside what is in it."""

MARGIN: Final = 1.5
"""How far a load must be outside of the power of two that is known of it."""


class _Meter(NamedTuple):
    """What a partition had taken in when it was last looked at, and how often in a row it had another load than is known."""

    nbytes: int
    others: int = 0


class PartitionLoads:
    """Of the partitions' groups that one node leads."""

    def __init__(self) -> None:
        self._meters: dict[int, _Meter] = {}

    def sample(self, taken: Mapping[int, int], known: Mapping[int, int]) -> dict[int, int]:
        """What is to be told of groups, `SAMPLE_S` after the last call.

        `taken`: what each group that is led here has taken in so far, in bytes; `known`: what the catalog has of each.
        """
        told, meters = {}, {}
        for group, nbytes in taken.items():
            before, load = self._meters.get(group), known.get(group, 0)
            if before is None or nbytes < before.nbytes:
                meters[group] = _Meter(nbytes)
                continue
            found = load_of((nbytes - before.nbytes) / SAMPLE_S, load)
            others = before.others + 1 if found != load else 0
            if others >= STEADY:
                told[group] = found
            meters[group] = _Meter(nbytes, others)
        self._meters = meters
        return told


def load_of(rate: float, known: int) -> int:
    """The power of two for `rate`, in bytes a second; 0: hardly any. `known` stays unless `rate` is clearly outside of it."""
    low = LOAD_MIN * 2.0 ** (known - 1) if known else 0.0
    high = LOAD_MIN * 2.0**known
    if low / MARGIN <= rate < high * MARGIN:
        return known
    return min(LOAD_MAX, int(rate / LOAD_MIN).bit_length())
