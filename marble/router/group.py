"""One Raft group as a caller uses it: through the node in this process where that can serve it, and else through others.

Changes of rows go through the group's write queue, whichever node leads. Of a read's time the own node gets half, so
that others can still answer.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from marble._core.router import MAY_BLOCK, Request, Sequencer, WriteQueue
from marble._core.threads import assigned, undisturbed
from marble.errors import (
    CorruptionError,
    ForbiddenError,
    MarbleError,
    NotLeaderError,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
)
from marble.lsm import payload
from marble.model.changes import ChangesRequest
from marble.model.joint_changes import CATALOG_GROUP
from marble.model.leases import LeaseAction, LeaseRequest
from marble.model.partitioning import FIRST_GROUP, LOCAL_GROUP
from marble.model.refusals import is_too_old
from marble.model.schema import TableInfo
from marble.router.connections import RETRIED, Cluster, GroupTables, Host, Remote, Replica
from marble.router.subscription import Failover, Subscription
from marble.router.tasks import Tasks
from marble.runtime.deadlines import THIS_CALL, within
from marble.types import EntryKind

RETRY_WAIT_MIN_S: Final = 0.01
RETRY_WAIT_MAX_S: Final = 0.5
"""Between attempts to reach a leader, doubling. The first one is made at once."""

HASTY_S: Final = 0.5
"""That an attempt with less time has no answer says nothing about the node, so the reason of the one before it stands."""

CHECK_S: Final = 1.0
"""How long the catalog may take to say whether a table still exists."""


class Nodes(NamedTuple):
    """What all groups of a router share.

    ``timeout_s``: of a change. ``forwards``: whether changes of group 0 go to another node that leads.
    """

    host: Host | None
    cluster: Cluster | None
    tasks: Tasks
    timeout_s: float
    forwards: bool


class Group:
    """Thread-safe. `voters`: the nodes that probably hold it."""

    def __init__(self, number: int, nodes: Nodes, voters: Sequence[int] = ()) -> None:
        self.number = number
        self.host = nodes.host
        self._nodes = nodes
        self._voters = voters
        self.changes = WriteQueue(self._connect, nodes.tasks.watch, nodes.timeout_s)
        self.control = WriteQueue(self._connect, nodes.tasks.watch, nodes.timeout_s, ordered=False)
        """For leases and the steps of two-phase commit, which must pass changes that wait for a row lock."""
        self.stages = WriteQueue(self._connect, nodes.tasks.watch, nodes.timeout_s)
        """For the stages of transactions, which keep their order and never wait for a lock."""
        self._queues = self.changes, self.control, self.stages
        self._remote: dict[None, Remote] = {}

    @cached_property
    def remote(self) -> Remote | None:
        """The group at other nodes; None if there are none."""
        cluster = self._nodes.cluster
        if cluster is None or self.number < FIRST_GROUP:
            return cluster if self.number == CATALOG_GROUP else None
        return self._remote.setdefault(None, cluster.group(self.number, self._voters))

    # -- reads ---------------------------------------------------------------------------------------------------------

    def reader(self, table: TableInfo | None, consistency: str) -> Replica | None:
        """The replica in this process, if such a read is to be tried there."""
        if self.host is None:
            return None
        if self._nodes.cluster is None:
            return self.host.replica(self.number)
        return self.host.reader(self.number, table, consistency)

    def read[T](
        self, read: Callable[[GroupTables], T], table: TableInfo | None = None, consistency: str = "linearizable"
    ) -> T:
        """What `read` finds at the own node, if that can answer, and else at others."""
        host, cluster, _, timeout_s, _ = self._nodes
        if host is not None and (cluster is None or self.number == LOCAL_GROUP):
            if (replica := host.replica(self.number)) is None:
                raise self._not_here()
            return read(replica)
        if host is None or (replica := host.reader(self.number, table, consistency)) is None:
            return self._read_remote(read)
        begun = time.monotonic()
        try:
            if consistency == "local" or host.is_alone(self.number):
                return read(replica)
            # As `within`, whose calls would cost a tenth of a look-up.
            with assigned(THIS_CALL, "deadline", (begun + min(begun + timeout_s, THIS_CALL.deadline)) / 2):
                return read(replica)
        except NotLeaderError, UnavailableError:
            if not host.fails_over(self.number):
                raise
        except CorruptionError:
            if not host.prefers_own(self.number):
                with contextlib.suppress(UnavailableError):
                    return self._read_remote(read)  # Others may have the file.
            raise
        with within(begun + timeout_s - time.monotonic()):
            return self._read_remote(read)

    def read_at_leader[T](self, read: Callable[[GroupTables], T]) -> T:
        """As `read`, for the state at a timestamp."""
        if self.host is None or self.remote is None or self.host.is_alone(self.number):
            return self.read(read)
        if (leader := self.host.leader(self.number)) is not None:
            with contextlib.suppress(NotLeaderError):
                return read(leader)
        return read(self.remote)

    def _read_remote[T](self, read: Callable[[GroupTables], T]) -> T:
        if self.remote is None:
            raise self._not_here()
        try:
            return read(self.remote)
        except UnauthenticatedError, ForbiddenError:
            # A program that only reads its own node needs no token.
            if self.host and self.host.prefers_own(self.number) and (replica := self.host.replica(self.number)):
                return read(replica)
            raise

    def find(self, name: str) -> TableInfo | None:
        return self.read(lambda tables: tables.find(name))

    def status(self) -> dict[str, Any]:
        if self.host and self.host.prefers_own(self.number) and (replica := self.host.replica(self.number)):
            return replica.status()
        return self.read(lambda tables: tables.status())

    def subscribe(self, request: ChangesRequest) -> Subscription:
        """Follow changes at the own node while that has them, and else at others."""
        own = self.host is not None and self.host.prefers_own(self.number)
        failover = None
        if self._nodes.cluster is not None and self.number != LOCAL_GROUP:
            failover = Failover(
                lambda: self._other_nodes().change_source(), self._is_stall if own else _is_about_replica
            )

        try:
            if self.host is not None and (remains := self.host.remains(self.number)) is not None:
                return remains.changes(request, failover)
            return self.read(lambda tables: tables.changes(request, failover))
        except UsageError as error:
            if own or failover is None or self.host is None or not is_too_old(error):
                raise
            return self._other_nodes().changes(request)  # Another node may keep more.

    def _is_stall(self, error: MarbleError) -> bool:
        return isinstance(error, UnavailableError) and self.host is not None and self.host.is_stalled()

    def _other_nodes(self) -> Remote:
        assert self.remote is not None
        return self.remote

    def _not_here(self) -> UnavailableError:
        assert self.host is not None
        self.host.check_running()
        return UnavailableError(f"this node does not hold group {self.number}")

    # -- leases and the catalog ----------------------------------------------------------------------------------------

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        """What the log answers to `request`; see `marble.model.leases.LeaseAction`. None: within the time of any change."""
        # Only a caller that takes a lease can ask for more time than other calls have.
        most_s = math.inf if timeout_s is not None and request.action is LeaseAction.TAKE else self._nodes.timeout_s
        sent = Request(self.control, EntryKind.LEASE, 0, payload.encode_lease(request))
        Sequencer(most_s if timeout_s is None else min(timeout_s, most_s)).run(sent)
        return sent.value

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        """See `GroupTables.await_lease`."""
        begun = time.monotonic()

        def wait(tables: GroupTables) -> bool | Future[int]:
            spent_s = time.monotonic() - begun
            return tables.await_lease(
                name, max(0.0, free_s - spent_s), timeout_s - spent_s, waited_s + spent_s, detached
            )

        if self.remote is None or (self.host is not None and self.host.prefers_own(self.number)):
            return self.read(wait)
        return wait(self.remote)  # The leader learns of a release first.

    def change_catalog[T](self, change: Callable[[GroupTables], T]) -> T:
        """Have the leader do `change`."""
        host = self.host
        if host is not None and self._is_direct(forwards=self._nodes.forwards):
            if (replica := host.replica(self.number)) is None:
                raise self._not_here()
            return change(replica)
        if host is not None and (leader := host.leader(self.number)) is not None:
            with contextlib.suppress(NotLeaderError, UnavailableError):  # Then nothing was done.
                return change(leader)
        done = change(self._other_nodes())
        if host is not None and host.prefers_own(self.number) and (replica := self.reader(None, "linearizable")):
            with contextlib.suppress(MarbleError):
                replica.confirm()  # Local reads are to find it, too.
        return done

    # -- links ---------------------------------------------------------------------------------------------------------

    def _is_direct(self, *, forwards: bool) -> bool:
        """Whether changes go to the own node, whether or not that leads."""
        if self.host is None:
            return False
        return (
            self._nodes.cluster is None
            or self.host.is_alone(self.number)
            or not (forwards or self.number >= FIRST_GROUP)
        )

    @undisturbed
    def _connect(self, queue: WriteQueue, mode: int) -> None:
        if not queue.failures and self._is_direct(forwards=self._forwards(queue)):
            with contextlib.suppress(UnavailableError):
                return self._attach_directly(queue, mode)
        delay_s = (
            min(RETRY_WAIT_MIN_S * 2 ** min(queue.failures - 2, 16), RETRY_WAIT_MAX_S) if queue.failures > 1 else 0
        )

        def refused(no_thread: RuntimeError) -> None:
            queue.connect_failed(UnavailableError(f"nothing was written: {no_thread}"), time.monotonic())

        try:
            self._nodes.tasks.connect(partial(self._attempt, queue), refused, delay_s, self.number < FIRST_GROUP)
        except RuntimeError as no_timer:
            queue.fail(UnavailableError(f"nothing was written: {no_timer}"))
            refused(no_timer)
        return None

    def _forwards(self, queue: WriteQueue) -> bool:
        return self._nodes.forwards or not queue.ordered

    def _attach_directly(self, queue: WriteQueue, mode: int) -> None:
        """There is no other node to try, so the caller gets refusals at once, and entries need no request ids."""
        assert self.host is not None
        awaits_leader = self._forwards(queue) or self.number >= FIRST_GROUP
        self.host.attach(self.number, queue, (NotLeaderError,) if awaits_leader else (), mode)

    def _attempt(self, queue: WriteQueue) -> None:
        """Try once to link `queue` to the leader."""
        time_s = min(queue.first_deadline() - time.monotonic(), self._nodes.timeout_s)
        reason: Exception | None = None
        try:
            if queue.failures > 1 or self._nodes.cluster is None:
                self._fail_dropped(queue)
            if not queue.is_idle:
                with within(time_s):
                    return self._attach(queue)
        except RETRIED as error:
            reason = None if time_s < HASTY_S and queue.last_error is not None else error
            if self.host is not None and self._is_direct(forwards=self._forwards(queue)):
                try:
                    self.host.check_running()
                except MarbleError as stopped:
                    queue.fail(stopped)
        except Exception as error:
            if isinstance(error, UsageError):
                self._fail_dropped(queue)
            queue.fail(error)
        return queue.connect_failed(reason, time.monotonic())

    def _attach(self, queue: WriteQueue) -> None:
        host = self.host
        if self._is_direct(forwards=self._forwards(queue)):
            self._attach_directly(queue, MAY_BLOCK)
        elif host is not None and host.leader(self.number) is not None:
            if not queue.session:
                host.open_session(self.number, queue)
            host.attach(self.number, queue, RETRIED, MAY_BLOCK)
        else:
            assert self._nodes.cluster is not None
            queue.attach(self._other_nodes().link(queue), RETRIED, self._nodes.cluster.entry_bytes_max)

    def _fail_dropped(self, queue: WriteQueue) -> None:
        """A partition that cannot be reached may have gone with its table."""
        for route in queue.routes():
            try:
                with within(CHECK_S), contextlib.suppress(*RETRIED):
                    route.check_exists()
            except MarbleError as error:
                queue.fail(error, route)

    # -- the end -------------------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        return all(queue.is_idle for queue in self._queues)

    def refuse(self, error: MarbleError) -> None:
        """Fail all changes, now and later."""
        for queue in self._queues:
            queue.close(error)

    def close_sessions(self) -> None:
        """They would also expire by themselves, so failures do not matter."""
        for session in filter(None, (queue.session for queue in self._queues)):
            with contextlib.suppress(MarbleError):
                if self.host is not None and self.host.leader(self.number) is not None:
                    self.host.close_session(self.number, session)
                elif self.remote is not None:
                    self.remote.close_session(session)

    def retire(self, table: str) -> None:
        """The group has ended with `table`."""
        for remote in self._remote.values():
            remote.retire(table)

    def close(self) -> None:
        for remote in self._remote.values():
            remote.close()


def _is_about_replica(error: MarbleError) -> bool:
    """Whether other nodes may have the changes that this one could not give."""
    return isinstance(error, UnavailableError) or is_too_old(error)
