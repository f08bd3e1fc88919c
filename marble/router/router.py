"""The router of one database: it finds tables, and starts each caller's changes in the order of its calls."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any, Final

import pyarrow as pa

from marble._core.router import Pending, Procedure, Sequencer
from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError, UsageError
from marble.model.alteration import Alteration, to_promise
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import CATALOG_GROUP
from marble.model.leases import LeaseGoneError
from marble.model.partition_tables import as_there, named_there
from marble.model.partitioning import LOCAL_GROUP, Division
from marble.model.refusals import is_dropped, table_dropped, table_unlisted
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.router.connections import Cluster, Host, Read
from marble.router.futures import ChangeFuture
from marble.router.group import Group, Nodes
from marble.router.held_states import HeldStates
from marble.router.joint_alteration import alter_all
from marble.router.key_routing import KeyRouting
from marble.router.partitioned import PartitionedRoute
from marble.router.partitions import READY_WAIT_S, TablePartitions
from marble.router.route import GroupRoute, Route
from marble.router.snapshots import Cut, Snapshots, at_one_moment
from marble.router.staged import StagedTransaction, fits_entry
from marble.router.subscription import Subscription
from marble.router.tasks import Tasks
from marble.router.transactions import TransactionPlan, is_partitioned
from marble.router.two_phase import GroupPart
from marble.runtime.deadlines import in_time, left_s, until, within
from marble.runtime.engine_thread import is_engine_thread
from marble.runtime.threads import Event

EMBEDDED_TIMEOUT_S: Final = 120.0
"""Of a change without a cluster. The node's own deadlines come first, so this holds when its disk hangs."""

READY_TIMEOUT_S: Final = 60.0
"""How long a partition may take until it is there: a new one elects its first leader."""

DROP_S: Final = 2.0
"""How long a dropped table's partitions are told of that, and its last writes waited for."""

FAREWELL_S: Final = 1.0
"""For so long `close` tells leaders that its sessions end. The others expire by themselves."""

THREADS_END_S: Final = 0.5
"""How long `close` waits for threads that ask other nodes. One that asks an unresponsive node ends with that attempt."""

TABLES_FEW: Final = 16
"""A router that has used no more tables with partitions does not ask whether they still exist."""

LIST_S: Final = 0.5
"""How long a call is held up by that question."""


class Router:
    """Thread-safe.

    Parameters
    ----------
    host, cluster
        The node in this process, and the other nodes. There is at least one of the two. Both are closed with the router.
    timeout_s
        How long a call may take; None without a cluster.
    forwards
        False: tables without partitions are changed only while the own node leads.
    """

    def __init__(
        self, host: Host | None, cluster: Cluster | None, timeout_s: float | None = None, *, forwards: bool = True
    ) -> None:
        self.host = host
        self.cluster = cluster
        self.timeout_s = timeout_s
        self.ready_s = READY_TIMEOUT_S
        self.change_s = EMBEDDED_TIMEOUT_S if timeout_s is None else timeout_s
        self.tasks = Tasks()
        self._nodes = Nodes(host, cluster, self.tasks, self.change_s, forwards)
        self._groups: dict[int, Group] = {}
        self.catalog = self.group(CATALOG_GROUP)
        self._closed = Event()
        self._refusal: Callable[[], MarbleError] | None = None
        self._has_ended = False
        self._caller = threading.local()
        self._sequencers: weakref.WeakSet[Sequencer] = weakref.WeakSet()
        self._partitioned: dict[int, PartitionedRoute] = {}
        self._moving: dict[int, Sequencer] = {}
        self._dropped: set[int] = set()
        self._forgets_above = TABLES_FEW
        self.decided_at: dict[int, float] = {}
        self.snapshots = Snapshots()
        present = weakref.WeakMethod(self.present)  # Without a cycle, a database that is forgotten ends at once.
        self.key_routing = KeyRouting(lambda table: (present() or _gone)(table), self._closed, self.change_s)
        _live.add(self)

    # -- routes --------------------------------------------------------------------------------------------------------

    def group(self, number: int, voters: Sequence[int] = ()) -> Group:
        if (known := self._groups.get(number)) is None:
            known = self._groups.setdefault(number, Group(number, self._nodes, voters))
            if number != CATALOG_GROUP and self._has_ended and self._refusal is not None:
                known.refuse(self._refusal())
        return known

    def _group_of(self, local: bool) -> Group:
        if not local:
            return self.catalog
        if self.host is None or self.host.replica(LOCAL_GROUP) is None:
            raise UsageError(
                "a client of a cluster cannot have tables that are not replicated: replicated=False is for marble.open and "
                "RaftServer.database"
            )
        return self.group(LOCAL_GROUP)

    def route(self, table: TableInfo) -> Route:
        return self.group_route(table) if table.partitioning is None else self.partitioned(table)

    def group_route(self, table: TableInfo) -> GroupRoute:
        """Of a table without partitions."""
        return GroupRoute(table, self._group_of(table.local), self, self.check_open)

    def partitioned(self, table: TableInfo) -> PartitionedRoute:
        known = self._partitioned.get(table.id)
        # A table with ranges gains partitions, and keeps its id.
        if known is None or (table.partitioning is not None and table.partitioning.count > known.partitions.count):
            moving = self._moving.setdefault(table.origin, Sequencer(self.change_s))
            known = self._partitioned[table.id] = PartitionedRoute(table, self, moving)
            known.partitions.is_dropped = table.origin in self._dropped
        elif known.partitions.is_ranged:
            self.key_routing.learn(table)  # The route may be from before a split.
        return known

    def partitions(self, table: TableInfo) -> TablePartitions:
        return self.partitioned(table).partitions

    @property
    def entry_bytes_max(self) -> int:
        nodes = self.host or self.cluster
        assert nodes is not None
        return nodes.entry_bytes_max

    def together(self) -> contextlib.AbstractContextManager[None]:
        """See `Cluster.together`."""
        return contextlib.nullcontext() if self.cluster is None else self.cluster.together()

    # -- changes -------------------------------------------------------------------------------------------------------

    def change(
        self,
        changes: Sequence[TableChange],
        conditions: Sequence[TableCondition] = (),
        staged: StagedTransaction | None = None,
    ) -> Pending:
        """A transaction that is not started yet. It fails with ConditionError unless all `conditions` hold.

        Its tables are all replicated, or all local. `staged`: what `lock` has given for it.
        """
        if not is_partitioned(changes, conditions):
            group = self._group_of((changes or conditions)[0].table.local)
            if staged is None and fits_entry(changes, conditions, self.entry_bytes_max):
                return GroupPart(group, _Owner(self), [*changes], [*conditions]).request()
        elif len(changes) == 1 and not conditions and changes[0].apart:
            return self.partitioned(changes[0].table).delete_range(changes[0])
        return TransactionPlan(changes, conditions, self, staged).pending()

    def lock(self, tables: Sequence[TableInfo]) -> StagedTransaction:
        """Keep other writers out of `tables`, until the result is committed by `change` or aborted."""
        staged = TransactionPlan((), (), self).lock(tables)
        try:
            self.run(Procedure(staged.begin()))
        except BaseException:
            staged.abandon()
            raise
        return staged

    def run(self, change: Pending) -> int:
        """Start `change` after the calling thread's earlier ones, and return its log index."""
        if self._refusal is not None:
            raise self._refusal()
        try:
            sequencer = self._caller.sequencer
        except AttributeError:
            sequencer = self._sequencer()
        index: int = sequencer.run(change)
        return index

    def submit(self, change: Pending) -> Future[int]:
        """As `run`, without waiting for the answer. Raises LimitError if too many earlier ones have none for too long."""
        self.check_accepting()
        self._sequencer().submit(change)
        return ChangeFuture(change, self.tasks)

    def check_accepting(self) -> None:
        """Raise if `close` has begun."""
        if self._refusal is not None:
            raise self._refusal()

    def drain(self) -> None:
        """Wait for the calling thread's changes. Raises UnavailableError if they have no answer in time."""
        if not is_engine_thread() and not self._sequencer().drain(timeout_s := left_s(self.change_s)):
            raise UnavailableError(
                f"earlier writes have had no answer for {timeout_s:g} s: nothing was done; retry later"
            )

    def _sequencer(self) -> Sequencer:
        try:
            sequencer: Sequencer = self._caller.sequencer
        except AttributeError:
            sequencer = self._caller.sequencer = self.new_sequencer()
        return sequencer

    def new_sequencer(self, *, by_key: bool = True) -> Sequencer:
        """For one more caller. `close` waits for its changes."""
        self._sequencers.add(sequencer := Sequencer(self.change_s, by_key=by_key))
        return sequencer

    # -- reads ---------------------------------------------------------------------------------------------------------

    def snapshot[T](self, tables: Sequence[TableInfo], use: Callable[[Read], T]) -> T:
        """What `use` returns, which scans one snapshot of `tables`. It must pass a `TornReadError` on, and is then called again."""
        self.check_open()

        def attempt(state: Cut | int) -> T:
            with contextlib.ExitStack() as query:
                held = HeldStates(tables, self.group_route, self.partitioned, query, state)
                if isinstance(state, int):
                    held.hold_all(self.tasks)
                return use(held.scan)

        def at_moment() -> T:
            groups = HeldStates(tables, self.group_route, self.partitioned, contextlib.ExitStack(), 0).groups()
            return at_one_moment(next(iter(groups)), len(groups), attempt)

        return self.snapshots.read(attempt, at_moment)

    @in_time
    def subscribe(self, table: TableInfo, requests: Mapping[int, ChangesRequest]) -> dict[int, Subscription]:
        """The changes of some partitions of `table`, and of the tables that are co-located with it."""
        begun: dict[int, Subscription] = {}
        failed = Event()

        def begin(number: int) -> None:
            begun[number] = self._subscribe(table, number, requests[number])
            if failed.is_set():
                end(number)

        def end(number: int) -> None:
            if (stream := begun.pop(number, None)) is not None:
                stream.close()

        try:
            self.tasks.each(begin, [*requests])
        except BaseException:
            failed.set()  # Others may still be beginning.
            for number in requests:
                end(number)
            raise
        return begun

    def _subscribe(self, table: TableInfo, number: int, request: ChangesRequest) -> Subscription:
        """A subscriber that names an entry also gets the changes of a table that is gone."""
        partitions = self.partitions(table)
        try:
            there = tuple(self.partitions(each).part(number).table for each in request.tables)
            return partitions.part(number).subscribe(replace(request, tables=there))
        except UsageError as error:
            if request.since is None or not is_dropped(error):
                raise
        try:
            return partitions.group(number).subscribe(replace(request, tables=tuple(map(named_there, request.tables))))
        except UnavailableError:
            partitions.check_exists()  # Without a cluster nothing is left of it.
            raise

    # -- the catalog ---------------------------------------------------------------------------------------------------

    def tables(self) -> Sequence[TableInfo]:
        """All tables, in order of their names (linearizable)."""
        self.check_open()
        tables = self.catalog.read(lambda there: there.tables())
        return tables if self.host is None else self.host.with_own(tables)

    def find(self, name: str) -> TableInfo | None:
        """The table `name`, if there is one (linearizable). One of this node alone needs no other node."""
        self.check_open()
        known = None if self.host is None else self.host.find_here(name)
        self._forget_dropped()
        return known if known is not None and known.local else self.catalog.find(name)

    def history(self, name: str) -> TableInfo | None:
        """As `find`, with all former schema versions."""
        remote = self.catalog.remote if self.catalog.reader(None, "linearizable") is None else None
        return self.find(name) if remote is None else remote.history(name)

    def present(self, table: TableInfo) -> TableInfo:
        """`table` as it is now. Raises UsageError if it is gone."""
        known = self.catalog.find(table.name)
        if known is None:
            # A node lists no table that the caller may not read. Only a read says so.
            with contextlib.suppress(UsageError):
                self.catalog.read(lambda there: there.count_rows(table, "linearizable"))
        if known is None or known.origin != table.origin:
            raise (table_unlisted if known is None else table_dropped)(table.name)
        return known

    def at_home(self, home: int) -> TableInfo:
        """Some table whose partitions have that home."""
        for table in self.tables():
            if table.partitioning is not None and table.home == home:
                return table
        raise LeaseGoneError("the tables have been dropped whose partition kept the lease")

    def ready(self, table: TableInfo, timeout_s: float = math.inf) -> None:
        """Wait until all partitions have `table`. Raises UnavailableError if one takes longer than a call or `timeout_s`."""
        partitions = self.partitions(table)

        def seek(number: int) -> None:
            with within(timeout_s):  # Each has that time: hundreds begin a few at a time.
                partitions.part(number)

        self.tasks.each(seek, range(table.partitioning.count if table.partitioning else 0))

    def create_table(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str],
        options: TableOptions,
        division: Division | None = None,
        local: bool = False,
    ) -> TableInfo:
        """Its partitions may still be starting when this returns."""
        self.check_open()
        return self._group_of(local).change_catalog(
            lambda leader: leader.create_table(name, schema, key, options, division, local)
        )

    @in_time
    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        self.check_open()
        self.drain()
        group = self._group_of(table.local)
        if to_promise(table, change):
            info = alter_all(group, table, change, lambda number, floats: self._promise(table, number, floats))
        else:
            info = group.change_catalog(lambda leader: leader.alter_table(table, change))
        try:
            if info.partitioning is not None:
                self.ready(info)
        except UnavailableError as error:
            raise OutcomeUnknownError(
                f"table {table.name!r} is altered, and some partitions may still have the former columns ({error}): they follow by "
                "themselves when they are there; look the table up again"
            ) from error
        return info

    def _promise(self, table: TableInfo, number: int, floats: Alteration) -> None:
        """Have all partitions answer, and raise what one of them said."""
        partitions = self.partitions(table)

        def promise(each: int) -> MarbleError | None:
            try:
                part = partitions.part(each)
                part.group.change_catalog(lambda leader: leader.alter_jointly(part.table, number, floats))
            except MarbleError as error:
                return error
            return None

        for refusal in filter(None, self.tasks.each(promise, range(partitions.count))):
            raise refusal

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        self.check_open()
        group = self._group_of(table.local)
        return group.change_catalog(lambda leader: leader.index_table(table, columns, dropped=dropped))

    @in_time
    def drop_table(self, table: TableInfo) -> int:
        self.check_open()
        with contextlib.suppress(MarbleError), within(DROP_S):  # A table whose writes hang can be dropped, too.
            self.drain()
        index = self._group_of(table.local).change_catalog(lambda leader: leader.drop_table(table))
        if table.partitioning is not None:
            self._dropped.add(table.origin)
            is_last = not any(each.lies_with(table) for each in self.tables())
            with within(DROP_S):
                self.tasks.each(lambda part: self._drop_in(part, table, is_last), self._forget(table, is_last))
        return index

    def _drop_in(self, part: GroupRoute, table: TableInfo, is_last: bool) -> None:
        """The nodes drop `table` in its partitions by themselves, a moment later. Until then nothing is to be written there."""
        with contextlib.suppress(MarbleError):
            if is_last:
                part.group.refuse(table_dropped(table.name))
                if left_s(DROP_S):
                    part.group.change_catalog(lambda leader: leader.drop_table(part.table))
            while not is_last and left_s(DROP_S) and (found := part.group.find(table.name)) and as_there(table, found):
                self.sleep(READY_WAIT_S)
        if is_last:
            part.group.retire(table.name)

    def _forget(self, table: TableInfo, with_groups: bool) -> list[GroupRoute]:
        """Returns one route to each of its partitions that was used. Callers that still read them keep theirs."""
        used: dict[int, GroupRoute] = {}
        for id_, route in [*self._partitioned.items()]:
            if route.table.origin == table.origin:
                self._partitioned.pop(id_, None)
                route.partitions.is_dropped = True
                used |= route.partitions.found
                route.partitions.found = {}
        self._moving.pop(table.origin, None)
        for number in range(table.partitioning.count if with_groups and table.partitioning else 0):
            if (group := self._groups.get(table.group(number))) is not None and group.is_idle:
                self._groups.pop(group.number, None)
                self.snapshots.forget(group.number)
        return [*used.values()]

    def _forget_dropped(self) -> None:
        """No node tells of tables that others drop. Asks whenever twice as many have been used."""
        if len(self._partitioned) <= self._forgets_above:
            return
        used = [*self._partitioned.values()]  # First, so that the list has all of these that are left.
        self._forgets_above = 2 * len(used)
        with contextlib.suppress(MarbleError), within(LIST_S):
            tables = self.tables()
            origins, homes = {each.origin for each in tables}, {each.home for each in tables}
            for route in used:
                if route.table.origin not in origins:
                    self._forget(route.table, route.table.home not in homes)
            self._forgets_above = max(TABLES_FEW, 2 * len(self._partitioned))

    def status(self) -> dict[str, Any]:
        return self.catalog.status()

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        self.check_open()
        if self.host is None:
            raise no_checkpoint()
        return self.host.checkpoint(path)

    # -- the end -------------------------------------------------------------------------------------------------------

    def check_open(self) -> None:
        """While `close` waits for changes, reads still work: those changes may need them."""
        if self._has_ended and self._refusal is not None:
            raise self._refusal()

    def sleep(self, seconds: float) -> None:
        """Raises if the router is closed meanwhile."""
        if self._closed.wait(seconds) and self._refusal is not None:
            raise self._refusal()

    def close(self, refusal: Callable[[], MarbleError] | None = None, timeout_s: float | None = None) -> None:
        """Wait up to `timeout_s` seconds for changes, and end everything. Later calls get a `refusal`. Idempotent."""
        if self not in _live:  # It is the copy in a forked child.
            return
        closed = "the connection is closed" if self.host is None else "the database is closed"
        self._refusal = self._refusal or refusal or (lambda: UsageError(closed))
        deadline = until(self.change_s if timeout_s is None else timeout_s)
        for sequencer in [*self._sequencers]:
            sequencer.drain(deadline - time.monotonic())
        is_first, self._has_ended = not self._has_ended, True
        self._closed.set()
        groups = [*self._groups.values()]
        for group in groups:
            group.refuse(self._refusal())
        with contextlib.ExitStack() as stack:
            stack.callback(self.tasks.close, None if self.cluster is None else THREADS_END_S)
            for each in (self.host, self.cluster, *groups):
                if each is not None:
                    stack.callback(each.close)
            with within(min(FAREWELL_S, FAREWELL_S if timeout_s is None else timeout_s)):
                for group in groups:
                    if is_first and left_s(FAREWELL_S):
                        group.close_sessions()

    def leave(self) -> None:
        """This is the copy in a forked child, which has none of its threads."""
        _live.discard(self)
        self._has_ended = True
        if self.host is None:
            self._refusal = inherited
        else:
            self._refusal = lambda: UsageError(
                "this database was opened before a fork and is the parent's: open one in this process"
            )


class _Owner:
    """Stands for the route of a transaction without partitions, which keeps its database alive."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def check_exists(self) -> None:
        """Group 0 outlives all tables."""


def inherited() -> UsageError:
    return UsageError(
        'this connection was made before a fork: start the process with multiprocessing\'s "spawn" or "forkserver", and connect there'
    )


def no_checkpoint() -> UsageError:
    return UsageError(
        "a checkpoint is made by the process that has the data: use marble.backup.operations.backup for a cluster"
    )


def _gone(table: TableInfo) -> TableInfo:
    raise UsageError(f"table {table.name!r}: the database is closed")


_live: weakref.WeakSet[Router] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for router in [*_live]:
        router.leave()


os.register_at_fork(after_in_child=_after_fork_in_child)
