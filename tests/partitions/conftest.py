"""Clusters for tests of partitions, and what is called in them."""

from __future__ import annotations

from typing import Any

import pytest
from server.conftest import make_cluster

from marble.client.client import ClusterClient
from marble.database.partitions import Partitions

__all__ = ["called", "make_cluster"]


@pytest.fixture
def called(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Which nodes are called by clients, those of this process too."""
    called: list[str] = []
    call = ClusterClient._client

    def watch(backend: ClusterClient, endpoint: str) -> Any:
        called.append(endpoint)
        return call(backend, endpoint)

    monkeypatch.setattr(ClusterClient, "_client", watch)
    return called


@pytest.fixture
def long_ways(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Gets the name of each way for batches when it is taken."""
    taken: list[str] = []
    for name in ("write", "delete", "get_many"):
        way = getattr(Partitions, name)
        monkeypatch.setattr(Partitions, name, lambda *args, name=name, way=way: (taken.append(name), way(*args))[1])
    return taken
