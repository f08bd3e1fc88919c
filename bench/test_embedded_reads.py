"""The benchmark of a node's own calls runs, once and small. What it finds is read by people."""

from __future__ import annotations

import pytest
from embedded_reads import measure


@pytest.mark.parametrize("writes", [False, True])
def test_embedded_reads(writes: bool) -> None:
    rates = measure(0.1, 1, threads=4, writes=writes)
    assert [who for who, [rate] in rates.items() if rate > 0] == ["client", "follower", "leader"]
