"""Generates the events of an auction site: persons, auctions and bids at 1:3:46. Event n happens at time n, unless it is late."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import pyarrow as pa

LATE = 2_000
"""One bid in a hundred is late, by less than this."""

ACTIVE = 1_000
"""Events refer to the latest so many persons and auctions."""

HORIZON = 50 * (ACTIVE + 1)
"""So long after its creation, no event refers to a person or an auction."""


class Events(NamedTuple):
    """One batch. No later event has a time before ``watermark``."""

    persons: pa.RecordBatch
    auctions: pa.RecordBatch
    bids: pa.RecordBatch
    watermark: int


def generate(count: int, size: int, is_hashed: bool) -> Iterator[Events]:
    """The last watermark closes all windows."""
    random = np.random.default_rng(97)

    def ids(numbers: np.ndarray) -> np.ndarray:
        return numbers * 0x2545F4914F6CDD1D & ((1 << 62) - 1) if is_hashed else numbers

    def recent(latest: np.ndarray) -> np.ndarray:
        """Half of the references go to a hot key, which changes with every hundredth."""
        others = np.maximum(0, latest - random.integers(ACTIVE, size=len(latest)))
        return ids(np.where(random.random(len(latest)) < 0.5, latest // 100 * 100, others))

    for start in range(0, count, size):
        end = min(count, start + size)
        n = np.arange(start, end)
        p, a, b = n[n % 50 == 0], n[(n % 50 > 0) & (n % 50 < 4)], n[n % 50 >= 4]
        persons = {"person": ids(p // 50), "state": random.integers(10, size=len(p)), "time": p}
        auctions = {
            "auction": ids(a // 50 * 3 + a % 50 - 1),
            "seller": recent(a // 50),
            "category": random.integers(5, size=len(a)),
            "time": a,
            "expires": a + random.integers(1, 20_000, size=len(a)),
        }
        times = np.maximum(0, b - random.integers(LATE, size=len(b)) * (random.random(len(b)) < 0.01))
        bids = {"auction": recent(b // 50 * 3 + 2), "bidder": recent(b // 50), "bid": b, "time": times}
        bids["price"] = random.integers(1, 1_000_000, size=len(b))
        yield Events(*map(pa.record_batch, (persons, auctions, bids)), end - LATE if end < count else 1 << 40)
