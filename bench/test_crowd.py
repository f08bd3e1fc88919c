"""`crowd.py` runs."""

from __future__ import annotations

from crowd import measure


def test_crowd() -> None:
    rates = measure(clients=3, tables=3, seconds=0.05, rounds=1)
    assert [min(found[0]) > 0 for found in rates.values()] == [True] * 4
