"""Fixtures: a cluster for a module's harmless tests, and one for each test that breaks it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from server.cluster import WAIT_S, Cluster

import marble
from marble.database import Database


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three servers that a module's tests share: each uses a table of its own and leaves the servers as they are."""
    cluster = Cluster(
        tmp_path_factory.mktemp("cluster"), max_entry_size=256 * 1024, append_bytes_max=256 * 1024, range_bytes_max=1024
    )
    yield cluster
    cluster.stop()


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    """Makes a cluster of the test's own."""
    made: list[Cluster] = []

    def make(nodes: int = 3, **settings: Any) -> Cluster:
        made.append(Cluster(tmp_path / str(len(made)), nodes, **settings))
        return made[-1]

    yield make
    for cluster in made:
        cluster.stop()


@pytest.fixture(params=["embedded", "remote", "serving"])
def way(request: pytest.FixtureRequest) -> str:
    """How a program comes to a database. A module may name others, such as "follower", a node that does not lead."""
    return str(request.param)


@pytest.fixture
def db(way: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Database]:
    """A database, in each of these ways."""
    if way == "embedded":
        with marble.open(tmp_path / "db") as database:
            yield database
        return
    shared: Cluster = request.getfixturevalue("shared")
    if way == "remote":
        with marble.connect(shared.url, timeout_s=WAIT_S) as database:
            yield database
        return
    yield shared.servers[shared.follower() if way == "follower" else shared.leader()].database


@pytest.fixture(params=["leader", "follower"])
def node(request: pytest.FixtureRequest, shared: Cluster) -> int:
    """The node that a client asks: the answer must be the same."""
    return shared.leader() if request.param == "leader" else shared.follower()


@pytest.fixture
def table(request: pytest.FixtureRequest, shared: Cluster) -> str:
    """A new table of `SCHEMA` in the shared cluster."""
    name = "".join(character if character.isalnum() else "_" for character in request.node.name)
    shared.create_table(name)
    return name
