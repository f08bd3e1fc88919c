"""A change whose caller was interrupted goes on, and the later ones do not overtake it."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from process.test_descriptors import SCHEMA, limited
from process.test_kill import DEADLINE_S

import marble
from marble.errors import OutcomeUnknownError, UnavailableError
from marble.runtime.deadlines import within

KEYS = [*range(8)]
"""Some in each partition."""

Change = Callable[[marble.Database, marble.Table], object]


def rows(value: bytes, keys: list[int] = KEYS) -> list[dict[str, object]]:
    return [{"id": key, "value": value} for key in keys]


def transact(db: marble.Database, table: marble.Table) -> None:
    with db.transaction() as transaction:
        transaction.write(table, rows(b"later", [0]))
        transaction.write(table, rows(b"later", [0]))


FIRST: dict[str, Change] = {
    "row": lambda _, table: table.write(rows(b"first", [0])),
    "rows": lambda _, table: table.write(rows(b"first")),
    "stream": lambda _, table: table.write(
        pa.Table.from_batches([pa.RecordBatch.from_pylist(rows(b"first"), SCHEMA)] * 2).to_reader()
    ),
    "key": lambda _, table: table.delete(0),
    "keys": lambda _, table: table.delete(KEYS),
}
LATER: dict[str, Change] = {
    "write": lambda _, table: table.write(rows(b"later")),
    "if_absent": lambda _, table: table.write(rows(b"later"), if_absent=True),
    "delete": lambda _, table: table.delete(0),
    "delete_range": lambda _, table: table.delete_range(between=(0, 1)),
    "transaction": transact,
}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, str]]:
    """Its process, and where it is."""
    with limited(tmp_path_factory.mktemp("node"), 1, "1000") as (nodes, url):
        yield nodes.processes[1].pid, url


@contextlib.contextmanager
def paused(process: int) -> Iterator[None]:
    os.kill(process, signal.SIGSTOP)
    try:
        os.waitpid(process, os.WUNTRACED)
        yield
    finally:
        os.kill(process, signal.SIGCONT)


def interrupt(call: Callable[[], object]) -> None:
    """With Ctrl-C, when it waits."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    timer = threading.Timer(0.3, signal.pthread_kill, (threading.get_ident(), signal.SIGINT))
    timer.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            call()
    finally:
        timer.cancel()
        timer.join()
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize("first", FIRST)
@pytest.mark.parametrize("partitions", [None, 2])
def test_later_changes_of_that_thread_follow_it(node: tuple[int, str], partitions: int | None, first: str) -> None:
    process, url = node
    with marble.connect(url, timeout_s=DEADLINE_S) as db, marble.open(":memory:") as other:
        table = db.create_table(f"{first}{partitions}", SCHEMA, ["id"], partitions=partitions)
        own = other.create_table("t", SCHEMA, ["id"])
        table.write(rows(b"before"))
        with paused(process), ThreadPoolExecutor(1) as pool:
            interrupt(lambda: FIRST[first](db, table))
            for later in LATER.values():
                with within(0.01), pytest.raises((UnavailableError, OutcomeUnknownError)):
                    later(db, table)
            last = table.write_async(rows(b"last"))
            own.write(rows(b"own"))
            beside = pool.submit(table.write_async, rows(b"beside", [100])).result(DEADLINE_S)
        last.result(DEADLINE_S)
        beside.result(DEADLINE_S)
        assert table.scan().to_table().to_pylist() == [*rows(b"last"), *rows(b"beside", [100])]
