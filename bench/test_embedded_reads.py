"""The benchmark of a node's own reads runs, once and small. What it finds is read by people."""

from __future__ import annotations

from embedded_reads import measure


def test_embedded_reads() -> None:
    rates = measure(0.1, 1)
    assert [who for who, [rate] in rates.items() if rate > 0] == ["client", "follower", "leader"]
