"""The checker of strict serializability accepts and refuses what it should."""

from __future__ import annotations

import pytest

from marble.testing.ledger import Violation
from marble.testing.serializable import Step, Transaction, check_serializable


def run(begun: int, ended: int, found: dict[int, int], written: dict[int, int], **more: Transaction) -> Transaction:
    """It reads keys 1 and 2, and then writes."""
    steps = [Step("read", (1, 2), found), Step("write", [*written], written)]
    return Transaction("t", begun, ended=ended, steps=steps, **more)


def test_concurrent_transactions_may_take_any_order() -> None:
    assert check_serializable([run(0, 9, {2: 5}, {1: 6}), run(1, 8, {}, {2: 5}), run(10, 11, {1: 6, 2: 5}, {})])


@pytest.mark.parametrize(
    "history",
    [
        [run(0, 9, {}, {1: 6}), run(1, 8, {}, {2: 5})],
        [run(0, 1, {}, {1: 6}), run(2, 3, {}, {})],
        [run(0, 9, {}, {1: 6, 2: 6}), run(1, 8, {1: 6}, {})],
        [first := run(0, 9, {}, {1: 6}), run(1, 10, {}, {}, previous=first)],
        [run(1, 10, {}, {}, previous=first)],
    ],
    ids=["write skew", "a stale read", "half a transaction", "ahead of the previous one", "without the previous one"],
)
def test_anomalies_are_refused(history: list[Transaction]) -> None:
    with pytest.raises(Violation):
        check_serializable(history)
