"""The benchmark of workers that compute runs, once and small. What it finds is read by people."""

from __future__ import annotations

from busy_workers import measure


def test_busy_workers() -> None:
    assert [name for name, rates in measure(0.1, 1).items() if rates["busy"][0] > 0] == ["write", "get", "txn"]
