"""The kinds of access. Databases and clusters are shared; each test has tables with names of its own."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack
from typing import Any

import pyarrow as pa
import pytest

import marble
import marble.aio
from contract.blocking import Loop
from contract.support import PARTITIONS, RETENTION, WAIT_S, Create
from marble.lsm.machine import TableMachine

# No test waits for an election, and a busy machine must not cause one.
SETTINGS = {"election_timeout_ms": 3000, "heartbeat_interval_ms": 300}

_numbers = itertools.count()


@pytest.fixture(scope="package")
def url(tmp_path_factory: pytest.TempPathFactory, free_endpoints: Callable[[int], list[str]]) -> Iterator[str]:
    """The address of a cluster of three nodes."""
    endpoints = free_endpoints(3)
    config = marble.RaftClusterConfig("contract", endpoints, **SETTINGS)
    with ExitStack() as stack:
        for endpoint in endpoints:
            server = marble.create_raft_server(
                marble.create_arrow_flight_transport(endpoint),
                data_dir=tmp_path_factory.mktemp("node"),
                machine=TableMachine(retention=RETENTION),
            )
            server.initialize(config)
            server.start()
            stack.callback(server.stop)
        server.wait_for_leader(WAIT_S)
        yield "grpc://" + ",".join(endpoints)


@pytest.fixture(scope="package")
def workers(
    tmp_path_factory: pytest.TempPathFactory, free_endpoints: Callable[[int], list[str]]
) -> Iterator[list[marble.Database]]:
    """Three workers, the leader first. They form a cluster of their own, because `serve` keeps no past states."""
    config = marble.RaftClusterConfig("workers", free_endpoints(3), **SETTINGS)
    directory = tmp_path_factory.mktemp("workers")
    with ExitStack() as stack:
        with ThreadPoolExecutor(3) as pool:
            started = pool.map(lambda node: marble.serve(config, directory, node=node, timeout_s=WAIT_S), (1, 2, 3))
            databases = [stack.enter_context(each) for each in started]
        databases[0].tables()  # waits for a leader
        yield sorted(databases, key=lambda each: each.status()["role"] != "leader")


@pytest.fixture(scope="package")
def embedded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[marble.Database]:
    with marble.open(tmp_path_factory.mktemp("embedded"), retention=RETENTION) as db:
        yield db


@pytest.fixture(scope="package")
def client(url: str) -> Iterator[marble.Database]:
    with marble.connect(url, timeout_s=WAIT_S) as db:
        yield db


@pytest.fixture(scope="package")
def asyncio_client(url: str) -> Iterator[marble.Database]:
    with Loop() as loop:
        stack = AsyncExitStack()
        yield loop.submit(lambda: stack.enter_async_context(marble.aio.connect(url, timeout_s=WAIT_S))).result()
        loop.submit(stack.aclose).result()


@pytest.fixture(params=["embedded", "client", "leading_worker", "following_worker", "partitioned", "asyncio"])
def kind(request: pytest.FixtureRequest) -> str:
    """The kind of access. A test asks for it only where the manual documents a difference."""
    return str(request.param)


@pytest.fixture
def db(kind: str, request: pytest.FixtureRequest) -> marble.Database:
    if kind.endswith("worker"):
        return request.getfixturevalue("workers")[0 if kind == "leading_worker" else 1]
    return request.getfixturevalue({"partitioned": "client", "asyncio": "asyncio_client"}.get(kind, kind))


@pytest.fixture
def name(db: marble.Database) -> Iterator[str]:
    """A name that no other test uses. Tables whose names start with it are dropped after the test."""
    prefix = f"t{next(_numbers)}_"
    yield prefix
    for table in db.tables():
        if table.name.startswith(prefix):
            db.drop_table(table.name)


@pytest.fixture
def create(db: marble.Database, kind: str, name: str) -> Create:
    """`create_table` for this kind of access. A test that has several tables gives each a `suffix`."""

    def create(schema: pa.Schema, key: list[str], suffix: str = "", **options: Any) -> marble.Table:
        layout = {"partitions": PARTITIONS} if kind == "partitioned" else {}
        return db.create_table(name + suffix, schema, key, **layout | options)

    return create
