"""Clusters for tests of partitions, and what is called in them."""

from __future__ import annotations

from typing import Any

import pytest
from server.conftest import make_cluster

from marble.client.group_nodes import GroupNodes

__all__ = ["called", "make_cluster"]


@pytest.fixture
def called(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Which nodes are called by clients, those of this process too."""
    called: list[str] = []
    call = GroupNodes._client

    def watch(nodes: GroupNodes, endpoint: str) -> Any:
        called.append(endpoint)
        return call(nodes, endpoint)

    monkeypatch.setattr(GroupNodes, "_client", watch)
    return called
