"""What holds for every test."""

from __future__ import annotations

import gc
import os
import signal
import zlib
from collections import Counter
from collections.abc import Callable, Iterator

import pytest
from hypothesis import HealthCheck, settings

from marble.commands.demo import processes

_OURS = "MARBLE_"
_ALL = "MARBLE_TEST_ALL"
_ONE_IN = "MARBLE_TEST_ONE_IN"
_IN_EVERY_TURN = ("tests/docs/", "tests/test_style.py")
"""Any change of a text can break these."""

# How long a property test takes to draw or to try an example says how busy the machine is.
settings.register_profile("marble", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("marble")


def pytest_configure() -> None:
    """Each process of a run takes ports from a range of its own: a node that one of them has stopped is looked for by its peers, and
    another one in its place, of a cluster with the same name, would take their word for that of its leader.
    """
    worker, workers = (os.environ.get(f"PYTEST_XDIST_{name}", "") for name in ("WORKER", "WORKER_COUNT"))
    if worker:
        share = (processes.PORTS_MAX - processes.PORTS_MIN) // int(workers)
        processes.PORTS_MIN += share * int(worker.removeprefix("gw"))  # type: ignore[misc]
        processes.PORTS_MAX = processes.PORTS_MIN + share  # type: ignore[misc]


def pytest_sessionstart() -> None:
    """A shell starts what it runs in the background with SIGINT ignored, which the processes of tests would inherit."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", default=False, help="write transcripts and generated docs anew")


def _samples(config: pytest.Config) -> bool:
    """Whether this run is one of `pytest` without a path: who names a folder or a test means all of it."""
    return config.args_source is pytest.Config.ArgsSource.TESTPATHS and not os.environ.get(_ALL)


def pytest_report_header(config: pytest.Config) -> str | None:
    return f"a sample of the slow and long tests; {_ALL}=1 runs all" if _samples(config) else None


def _has_turn(item: pytest.Item) -> bool:
    """Whether CI runs this test: every slow one, and the long ones that the seed chooses. Consecutive seeds choose each once."""
    if not (turns := int(os.environ.get(_ONE_IN) or 0)):
        return False
    if item.nodeid.startswith(_IN_EVERY_TURN) or not item.get_closest_marker("long"):
        return True
    seed = int(os.environ.get("MARBLE_TEST_SEED") or 0)
    return (zlib.crc32(item.nodeid.encode()) + seed) % turns == 0


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out slow and long tests, except the first `sample` cases of each mark and those that CI runs."""
    if not _samples(config):
        return
    seen: Counter[int] = Counter()
    taken, left = [], []
    for item in items:
        mark = item.get_closest_marker("long") or item.get_closest_marker("slow")
        seen[id(mark)] += 1
        runs = mark is None or seen[id(mark)] <= mark.kwargs.get("sample", 0) or _has_turn(item)
        (taken if runs else left).append(item)
    items[:] = taken
    config.hook.pytest_deselected(items=left)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Thousands of tests, and what they import, stay until the end: garbage is not looked for among them, now or later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session")
def free_endpoints() -> Callable[[int], list[str]]:
    """Returns that many loopback endpoints from this process's range of ports."""
    return lambda count: [f"127.0.0.1:{port}" for port in processes.find_free_ports(count)]


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(_OURS)}


@pytest.fixture(autouse=True)
def _environment_stays_as_it_was() -> Iterator[None]:
    """A variable of ours that one test leaves behind changes what the next one finds, and which is next, chance decides."""
    before = _environment()
    yield
    assert _environment() == before
