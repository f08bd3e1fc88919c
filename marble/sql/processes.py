"""Runs the statements of remote clients in child processes, whose memory the kernel limits and which can be killed at any point.

DuckDB's own limits do not suffice: ``memory_limit`` covers only its buffer manager, and an interrupt reaches neither the planner nor a
single long function call.

A query process (`marble.sql.child`) runs one call at a time and is then reused. It has no access to tables: it asks the node for rows, and
the node scans only the datasets that were passed with the query.

Invariant: the RLIMIT_DATA allowances of the busy processes add up to the node's memory limit. Each may keep what it has and take an equal
share of the rest. The shares are renewed whenever a call begins, and every `TICK_S`.
"""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from marble.errors import InvariantError, MarbleError, UnavailableError, UsageError
from marble.runtime.threads import Event, Thread
from marble.sql import clock
from marble.sql.channel import OUT_OF_MEMORY, Channel
from marble.sql.delegation import Call, delegate
from marble.sql.engine import Parameters

PROCESSES_MAX: Final = 8
"""How many calls run at a time. Further ones wait."""

TICK_S: Final = 0.02
"""How often running calls are checked for their deadline and for cancellation."""

START_S: Final = 30.0
"""How long a process may take to load DuckDB. This does not count towards a query's timeout."""

IDLE_S: Final = 60.0
"""A process that has been idle this long is ended when another one finishes a call."""

RETAINED_BYTES_MAX: Final = 32 << 20
"""A process that has not returned more than this after a call is ended, since the memory limit counts only busy ones."""

REPLY_BYTES: Final = 1 << 20
REPLY_S: Final = 0.005
"""A scan's batches are collected into one reply until it has `REPLY_BYTES`, or this time has passed."""

_CHILD: Final = "marble.sql.child"

_PROGRAM: Final = (
    f"from marble.runtime.without_pandas import leave_out_pandas; leave_out_pandas(); import {_CHILD}; {_CHILD}.main()"
)

_ALLOCATORS: Final = {
    "ARROW_DEFAULT_MEMORY_POOL": "system",
    "DUCKDB_JE_MALLOC_CONF": "retain:false,dirty_decay_ms:0,muzzy_decay_ms:0",
    "MALLOC_ARENA_MAX": "1",
    "OPENBLAS_NUM_THREADS": "1",
}
"""RLIMIT_DATA counts mapped memory, used or not. With these settings little is mapped ahead, and what is freed is unmapped."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The timeout of each call, the memory of all calls together, and the size of each result."""

    timeout_s: float
    memory_bytes: int
    result_bytes: int


def limited_query(text: str, parameters: Parameters, tables: Mapping[str, object]) -> pa.Table:
    """As `marble.sql.engine.query`, in a query process. Call it within `QueryProcesses.serving`."""
    if (remote := delegate.get()) is None:
        raise InvariantError("a remote client's query must run in a query process")
    datasets: dict[str, Any] = {name: table for name, table in tables.items() if not isinstance(table, pa.Table)}
    sent = {**tables, **{name: dataset.schema for name, dataset in datasets.items()}}
    return remote(Call(_CHILD, "query", (text, parameters, sent, clock.statement_time.get())), datasets)


class QueryProcesses:
    """The query processes of one node, started on demand. Thread-safe."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self._slots = threading.Semaphore(PROCESSES_MAX)
        self._lock = threading.Lock()
        self._idle: list[_Process] = []
        self._busy: dict[_Process, Callable[[], str | None]] = {}
        """Each with a function that returns why the process must be killed, if it must."""
        self._active, self._stopped = Event(), Event()
        self._supervisor: Thread | None = None

    @contextlib.contextmanager
    def serving(self, cancelled: Callable[[], bool] = lambda: False, timeout_s: float | None = None) -> Iterator[None]:
        """Run this thread's DuckDB work in query processes. `timeout_s` shortens the node's timeout.

        The work raises UnavailableError if it times out or is `cancelled`, and UsageError if it exceeds a size limit.
        """
        timeout_s = self.limits.timeout_s if timeout_s is None else min(timeout_s, self.limits.timeout_s)
        with delegate.set(partial(self._call, cancelled, timeout_s)):
            yield

    def stop(self) -> None:
        """Kill all processes; running calls raise UnavailableError. Idempotent."""
        with self._lock:
            self._stopped.set()
            self._active.set()
            idle, self._idle, busy = self._idle, [], [*self._busy]
            for process in busy:
                process.kill("the node is stopping")
        for process in idle:
            process.close()
        for process in busy:
            process.wait()
        if self._supervisor is not None:
            self._supervisor.join()

    def _call(self, cancelled: Callable[[], bool], timeout_s: float, call: Call, datasets: Mapping[str, Any]) -> Any:
        def within(seconds: float, late: str) -> Callable[[], str | None]:
            deadline = time.monotonic() + seconds
            return lambda: "the query was cancelled" if cancelled() else late if time.monotonic() > deadline else None

        arrived = time.monotonic()
        self._wait_for_slot(
            within(
                timeout_s, f"the node has been running {PROCESSES_MAX} other queries for {timeout_s:g} s: retry later"
            )
        )
        try:
            left_s = timeout_s - (time.monotonic() - arrived)
            with self._process(within(START_S, f"a query process did not start within {START_S:g} s")) as process:
                with self._lock:
                    self._busy[process] = within(
                        left_s, f"the query took longer than {timeout_s:g} s, which is what this node allows"
                    )
                    self._share_memory()
                kind, outcome = process.run(call, datasets)
        finally:
            self._slots.release()
        if kind == "error":
            raise outcome
        return outcome

    def _wait_for_slot(self, reason_to_end: Callable[[], str | None]) -> None:
        while (reason := reason_to_end()) is None:
            if self._slots.acquire(timeout=TICK_S):
                return
        raise UnavailableError(reason)

    @contextlib.contextmanager
    def _process(self, reason_to_kill: Callable[[], str | None]) -> Iterator[_Process]:
        """A process that is ready for a call. It is reused only if the block ends without an error."""
        with self._lock:
            if self._stopped.is_set():
                raise UnavailableError("the node is stopping")
            if self._supervisor is None:
                supervisor = Thread("marble-queries", self._supervise)
                supervisor.start()
                self._supervisor = supervisor
            while self._idle and not self._idle[-1].is_alive:
                self._idle.pop().close()
            process = self._idle.pop() if self._idle else _Process(self.limits)
            self._busy[process] = reason_to_kill
            self._active.set()
        is_reusable = False
        try:
            process.warm_up()
            yield process
            is_reusable = process.used_bytes() <= RETAINED_BYTES_MAX
        finally:
            with self._lock:
                del self._busy[process]
                process.idle_since = time.monotonic()
                ended = [each for each in self._idle if process.idle_since - each.idle_since > IDLE_S]
                del self._idle[: len(ended)]
                (self._idle if is_reusable and process.is_alive else ended).append(process)
            for each in ended:
                each.close()

    def _supervise(self) -> None:
        while self._active.wait() and not self._stopped.wait(TICK_S):
            with self._lock:
                for process, reason_to_kill in self._busy.items():
                    if (reason := reason_to_kill()) is not None:
                        process.kill(reason)
                self._share_memory()
                if not self._busy and not self._stopped.is_set():
                    self._active.clear()

    def _share_memory(self) -> None:
        used = {process: process.used_bytes() for process in self._busy if process.is_ready}
        free = max(0, self.limits.memory_bytes - sum(used.values()))
        for process, nbytes in used.items():
            process.allow(nbytes + free // len(used))


class _Process:
    """One query process. Any thread may kill it or change its allowance while one thread runs a call."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._idle_bytes: int | None = None
        self._killed_for: str | None = None
        self.idle_since = 0.0
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                # A fresh interpreter: forking copies the node's locks, and multiprocessing imports the program's __main__.
                self._child = subprocess.Popen(
                    [sys.executable, "-P", "-c", _PROGRAM, str(theirs.fileno())],
                    stdin=subprocess.PIPE,  # The child is killed when this closes.
                    stdout=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    env=os.environ | _ALLOCATORS | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
                    start_new_session=True,  # Ctrl-C is for the node.
                )
            except OSError as error:
                ours.close()
                raise UnavailableError(f"the node cannot start a query process: {error}") from None
        ours.settimeout(None)  # The program may have set a default.
        self._channel = Channel(ours)
        _all.add(self)

    @property
    def is_ready(self) -> bool:
        return self._idle_bytes is not None

    @property
    def is_alive(self) -> bool:
        return self._killed_for is None and self._child.poll() is None

    def warm_up(self) -> None:
        """Wait until the process has loaded DuckDB. What it has mapped by then does not count towards the memory limit."""
        if not self.is_ready:
            kind, outcome = self.run(Call(_CHILD, "warm_up", (self._limits.result_bytes,)), {})
            if kind == "error":
                raise outcome
            self._idle_bytes = self._mapped_bytes()

    def run(self, call: Call, datasets: Mapping[str, Any]) -> tuple[str, Any]:
        """Make a call and serve its scans. Returns ``"result"`` or ``"error"`` with its value; raises if the process has ended."""
        scans: dict[int, _Scan] = {}
        rows: list[pa.Table] = []
        try:
            self._channel.send(tuple(call))
            while True:
                kind, value = self._channel.receive()
                if kind == "rows":
                    rows.append(value)
                elif kind == "scan":
                    number, table, columns, where = value
                    scans[number] = _Scan(datasets[table], columns, where)
                    self._channel.send(scans[number].reply())
                elif kind == "next":
                    self._channel.send(scans[value].reply())
                else:
                    return kind, pa.concat_tables([*rows, value]) if rows and kind == "result" else value
        except ConnectionError:
            raise self._why_ended() from None

    def _why_ended(self) -> Exception:
        status = self.wait()
        if self._killed_for is not None:
            return UnavailableError(self._killed_for)
        if not self.is_ready:
            return UnavailableError(f"a query process ended with status {status} while starting: see the node's stderr")
        # Not every library survives a failed allocation.
        cause = (
            "the query ran"
            if status == OUT_OF_MEMORY
            else f"the query's process ended with status {status}, and may have run"
        )
        return UsageError(
            f"{cause} out of memory. The node's queries share {self._limits.memory_bytes:,} bytes: "
            "query less data at a time, or raise [node.sql] memory_bytes_max"
        )

    def _mapped_bytes(self) -> int:
        """What RLIMIT_DATA counts, and the main thread's stack; 0 if the process has ended."""
        try:
            return int(Path(f"/proc/{self._child.pid}/statm").read_bytes().split()[5]) * resource.getpagesize()
        except FileNotFoundError, ProcessLookupError:
            return 0

    def used_bytes(self) -> int:
        return max(0, self._mapped_bytes() - (self._idle_bytes or 0))

    def allow(self, nbytes: int) -> None:
        """Let the process use `nbytes` more than when it was new."""
        soft, hard = (self._idle_bytes or 0) + nbytes, resource.getrlimit(resource.RLIMIT_DATA)[1]
        if self._child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                limit = soft if hard == resource.RLIM_INFINITY else min(soft, hard)
                resource.prlimit(self._child.pid, resource.RLIMIT_DATA, (limit, hard))

    def kill(self, reason: str) -> None:
        self._killed_for = self._killed_for or reason
        self._child.kill()

    def wait(self) -> int:
        return self._child.wait()

    def close(self) -> None:
        self._child.kill()
        self._child.wait()
        self.close_descriptors()

    def close_descriptors(self) -> None:
        assert self._child.stdin is not None
        self._child.stdin.close()
        self._channel.close()


class _Scan:
    """A scan that a query process has asked for."""

    def __init__(self, dataset: Any, columns: list[str] | None, where: Any) -> None:
        def batches() -> Iterator[pa.RecordBatch]:
            yield from dataset.scanner(columns, where).to_batches()

        self._batches = batches()

    def reply(self) -> tuple[pa.Table | str, bool]:
        """The next rows or the text of an error, and whether more may follow."""
        batches, nbytes, until = [], 0, time.monotonic() + REPLY_S
        try:
            for batch in self._batches:
                batches.append(batch)
                nbytes += batch.nbytes
                if nbytes >= REPLY_BYTES or time.monotonic() >= until:
                    return pa.Table.from_batches(batches), True
        except (MarbleError, pa.ArrowException, OSError) as error:
            return str(error), False
        return pa.Table.from_batches(batches) if batches else pa.table({}), False


_all: weakref.WeakSet[_Process] = weakref.WeakSet()


def _after_fork() -> None:
    """A fork of the node must not keep the node's query processes alive."""
    for process in [*_all]:
        process.close_descriptors()


os.register_at_fork(after_in_child=_after_fork)
