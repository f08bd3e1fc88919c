"""Deletes expired rows and purges queues in the background, through the log of each group that this node leads."""

from __future__ import annotations

import contextlib
import logging
import time
import weakref
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from marble._core.raft import Proposal
from marble.errors import MarbleError
from marble.lsm import payload
from marble.lsm.expiry import Swept, expired_keys
from marble.lsm.machine import TableMachine
from marble.lsm.queues import Backlog
from marble.lsm.tree import TableData
from marble.model.machine import StateMachine
from marble.model.partitioning import FIRST_GROUP, partition_of
from marble.model.queues import CONSUMERS_SCHEMA, consumers_name
from marble.model.schema import TableInfo
from marble.model.table_options import expired_until
from marble.node.options import NodeOptions
from marble.node.pending_requests import PendingRequests
from marble.runtime.metrics import Metrics
from marble.runtime.pool import Pool
from marble.types import EntryKind

LOOK_S: Final = 0.5
"""How often it looks for tables that are due."""

REST_FACTOR: Final = 20
"""A table is scanned again no sooner than so many times its scan took. Tables that are due together share that budget."""

ENTRY_BYTES: Final = 256 << 10
"""Of the keys in one EXPIRE. Other writes wait while it is applied."""

_log = logging.getLogger("marble.node")


class SweptNode(Protocol):
    """What the sweeper needs of a `marble.node.node.Node`."""

    options: NodeOptions
    metrics: Metrics

    @property
    def machines(self) -> Mapping[int, StateMachine]: ...
    def requests(self, group: int) -> PendingRequests: ...
    def propose(self, proposal: Proposal, term: int | None, group: int) -> Future[Any]: ...
    def call(self, function: Callable[[Any], None], group: int) -> Future[None]: ...


@dataclass(slots=True, eq=False)
class _Table:
    """A table with a time to live, or a queue, in one group."""

    group: int
    machine: TableMachine
    info: TableInfo
    backlog: Backlog | None = None
    quota_used: float = 0.0
    swept: Swept | None = None
    seen: list[weakref.ref[TableData]] = field(default_factory=list)
    """What it held when the last sweep began, unless that failed."""
    due_at: float = 0.0
    sweep: Generator[Proposal] | None = None


class Sweeper:
    """The engine thread calls `tick`. Sweeps run on one other thread, "marble-sweep", and never at the same time as a tick looks."""

    def __init__(self, node: SweptNode) -> None:
        self._node = node
        self._pool = Pool("marble-sweep")
        self._job: Future[None] | None = None
        self._look_at = 0.0
        self._tables: dict[int, tuple[object, list[_Table]]] = {}
        """By group, with the version of its catalog."""
        self._sweeping: list[_Table] = []
        self._sharing = 1
        self._is_closed = False
        self._expired, self._overflows = map(node.metrics.counter, ("rows_expired", "queue_overflows"))
        self._quota_used = node.metrics.gauge("queue_quota_used_ratio")

    def tick(self) -> None:
        if self._job is not None and not self._job.done():
            return
        if (now := time.monotonic()) >= self._look_at:
            self._look_at = now + LOOK_S
            tables = self._find_tables()
            self._quota_used.set(max((each.quota_used for each in tables), default=0.0))
            self._sweeping += [each for each in tables if not each.sweep and each.due_at <= now and self._is_due(each)]
            self._sharing = len(self._sweeping)
            for each in self._sweeping:
                each.sweep = each.sweep or (self._purge if each.info.options.queue_bytes_max else self._expire)(each)
        if self._sweeping:
            with contextlib.suppress(RuntimeError):  # There is no thread now.
                self._job = self._pool.submit(self._run)

    def close(self, timeout_s: float) -> None:
        """Comes after the engine has stopped."""
        self._is_closed = True
        self._pool.end()
        self._pool.join(timeout_s)
        self._sweeping, self._tables = [], {}

    def _find_tables(self) -> list[_Table]:
        known, self._tables = self._tables, {}
        for group, machine in self._node.machines.items():
            if not isinstance(machine, TableMachine):
                continue
            tables = machine.catalog.by_id
            version, found = known.get(group, (None, []))
            if version != (present := (machine, machine.catalog_version, len(tables))):
                before = {each.info.id: each for each in found if each.machine is machine}
                infos = (each for each in tables.values() if each.options.ttl_us or each.options.queue_bytes_max)
                found = [before.get(each.id) or _Table(group, machine, each) for each in infos if not each.partitioning]
            self._tables[group] = present, found
        return [each for _, found in self._tables.values() for each in found]

    def _is_due(self, table: _Table) -> bool:
        machine, info = table.machine, table.info
        if info.options.queue_bytes_max and not self._leads(table):
            table.backlog, table.quota_used, table.seen = None, 0.0, []
            return False
        if not table.seen or [each() for each in table.seen] != self._contents(table):
            return True
        if table.swept is None or info.options.ttl_watermark:
            return False
        until = expired_until(info.schema, info.options, max(machine.time_us, machine.clock() if machine.clock else 0))
        return until is not None and until > table.swept.until

    def _contents(self, table: _Table) -> list[object]:
        consumers = _consumers_of(table)
        return [table.machine.contents(each.id) for each in (table.info, consumers) if each is not None]

    def _leads(self, table: _Table) -> bool:
        return bool(self._node.requests(table.group).leading_term)

    def _run(self) -> None:
        """One entry of each table in turn, until it is time to look again."""
        while self._sweeping and time.monotonic() < self._look_at and not self._is_closed:
            table = self._sweeping.pop(0)
            if self._step(table):
                self._sweeping.append(table)
            else:
                table.sweep = None

    def _step(self, table: _Table) -> bool:
        """Returns whether its sweep goes on."""
        assert table.sweep is not None
        begun = time.monotonic()
        try:
            proposal = next(table.sweep, None)
            table.due_at = max(table.due_at, begun - LOOK_S) + (time.monotonic() - begun) * REST_FACTOR * self._sharing
            if proposal is not None:
                committed = self._node.propose(proposal, None, table.group).result()
                self._expired.add(committed.value if proposal.kind is EntryKind.EXPIRE else 0)
            return proposal is not None
        except (
            MarbleError
        ) as error:  # The table is locked or gone, or another node leads. The next sweep finds what is left.
            _log.debug("the sweep of table %r in group %d ended early: %s", table.info.name, table.group, error)
        except Exception:
            _log.exception("the sweep of table %r in group %d failed", table.info.name, table.group)
        table.seen = []
        return False

    def _begin(self, table: _Table) -> None:
        table.seen = [weakref.ref(each) for each in self._contents(table) if isinstance(each, TableData)]

    def _expire(self, table: _Table) -> Generator[Proposal]:
        self._begin(table)
        machine = table.machine
        if (view := machine.read_to_sweep(table.info.id)) is None:
            table.seen = []
            return
        found = expired_keys(view, min(ENTRY_BYTES, self._node.options.entry_bytes_max // 4))
        while True:
            try:
                keys = next(found)
            except StopIteration as end:
                table.swept = end.value
                break
            table.seen = []  # Until they are gone: this node may come to lead.
            if self._leads(table):
                yield Proposal(EntryKind.EXPIRE, view.info.id, payload.encode_rows(keys))
        machine.note_swept(view.info, table.swept)
        if machine.compaction_due:
            self._node.call(lambda _: None, table.group)  # It may be quiesced.

    def _purge(self, table: _Table) -> Generator[Proposal]:
        self._begin(table)
        if (consumers := _consumers_of(table)) is None:
            return
        table.backlog = table.backlog or Backlog(partition_of(table.group)[1] if table.group >= FIRST_GROUP else 0)
        purge = table.backlog.purge(*table.machine.read_all([table.info.id, consumers.id]).values())
        table.quota_used = purge.backlog_bytes / table.info.options.queue_bytes_max
        if purge.proposal is not None:
            yield purge.proposal
        if purge.passed:
            self._overflows.add(len(purge.passed))
            _log.error("queue %r exceeded queue_bytes_max, so %s missed rows", table.info.name, purge.passed)


def _consumers_of(table: _Table) -> TableInfo | None:
    found = table.machine.catalog.by_name.get(consumers_name(table.info.name))
    is_it = found is not None and found.partitioning is None and found.schema.equals(CONSUMERS_SCHEMA)
    return found if is_it and table.info.options.queue_bytes_max else None
