"""Tests the service with an in-memory database."""

from collections.abc import Iterator

import pytest
from fastapi.testclient import TestClient
from service import app


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("MARBLE_URL", ":memory:")
    with TestClient(app) as client:
        yield client


def test_the_last_pen_is_sold_once(shop: TestClient) -> None:
    shop.put("/stock/pen", params={"count": 1})
    orders = [{"id": id_, "item": "pen"} for id_ in ("a", "a", "b")]  # the first is retried
    assert [shop.post("/orders", json=each).status_code for each in orders] == [200, 200, 409]
    assert shop.post("/orders", json={"id": "a", "item": "ink"}).status_code == 409
    assert shop.get("/report").json() == [{"item": "pen", "sold": 1}]
