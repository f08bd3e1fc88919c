"""What a node keeps for clients' queries is found under its own index alone, and has an end."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from marble.node import held_views
from marble.node.held_views import UNREAD_MAX_S, HeldViews


def view(index: int) -> Any:
    return SimpleNamespace(index=index, info=SimpleNamespace(name="t"))


def test_a_view_is_found_by_group_name_and_index_until_its_last_release() -> None:
    held = HeldViews()
    tokens = [held.hold(2, [view(7)], 0) for _ in range(2)]
    assert [held.find(*other, 0) for other in [(3, "t", 7), (2, "u", 7), (2, "t", 6), (2, "t", 8)]] == [None] * 4
    for token in tokens:
        assert held.find(2, "t", 7, 0) == view(7)
        held.release(2, token)
        held.release(2, token)
    assert held.find(2, "t", 7, 0) is None


@pytest.mark.parametrize("limit", ["time", "number"])
def test_what_is_not_read_goes_first(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(held_views, "HOLDS_MAX", 2)
    held = HeldViews()
    for index in (1, 2):
        held.hold(0, [view(index)], index)
    held.find(0, "t", 1, 3)
    if limit == "time":
        held.expire(2 + UNREAD_MAX_S)
    else:
        held.hold(0, [view(3)], 4)
    assert [held.find(0, "t", index, 5) for index in (1, 2)] == [view(1), None]
