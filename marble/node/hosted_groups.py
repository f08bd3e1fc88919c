"""The groups that one node runs, each with its machine, its driver, and where its callers stand: opened, ended, and opened again.

The engine thread owns it. `requests`, `machines` and `endpoints` may be read on any thread: what is found there is whole.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from marble._core.node import Replicators
from marble._core.raft import Proposal, build_entries, entry_heads, payload_at
from marble.errors import CorruptionError, UsageError
from marble.logstore.log import Log
from marble.logstore.replay import GroupState
from marble.logstore.snapshots import SnapshotStore
from marble.lsm.machine import TableMachine
from marble.model.machine import Pace, StateMachine
from marble.model.partitioning import FIRST_GROUP
from marble.node.dropped_groups import DroppedGroups
from marble.node.opening import left_behind, open_driver
from marble.node.options import NodeOptions
from marble.node.partition_groups import ended
from marble.node.pending_requests import PendingRequests
from marble.node.write_throttle import WriteThrottle
from marble.placement.loads import ENTRY_BYTES
from marble.raft.core import Raft
from marble.raft.messages import Message, MessageKind
from marble.replica.driver import Driver
from marble.replica.futures import Committed, Offer, promise
from marble.replica.groups import Groups
from marble.runtime.env import Clock, Files, Random
from marble.runtime.metrics import Metrics
from marble.transport.wire.codec import Envelope
from marble.types import NO_NODE, Change, Members, Role, Transition

logger = logging.getLogger("marble.node")


class HostedGroups:
    """A `marble.node.partition_groups.GroupHost`.

    Parameters
    ----------
    options, files, log, clock, random, metrics
        The node's.
    groups
        Drives them.
    alone
        The groups that this node has for itself.
    pace
        Slows down the writing of files.
    offer
        Has an offer proposed, as if a client had made it.
    release, left
        Told how many bytes of offers wait no longer; told which group has ended.
    replicators
        Has the replicator of each group.
    requests
        An empty dictionary to be filled, if the engine needs it first.
    """

    def __init__(
        self,
        options: NodeOptions,
        files: Files,
        log: Log,
        groups: Groups,
        clock: Clock,
        random: Random,
        metrics: Metrics,
        *,
        alone: Collection[int] = (),
        pace: Pace | None = None,
        offer: Callable[[int, Offer], None],
        release: Callable[[int], None],
        left: Callable[[int], None],
        replicators: Replicators,
        requests: dict[int, PendingRequests] | None = None,
    ) -> None:
        self.requests = {} if requests is None else requests
        self.machines: dict[int, StateMachine] = {}
        self.stores: list[SnapshotStore] = []
        """The snapshots of all groups that run, and of those in `dropped`."""
        self.dropped = DroppedGroups(self.stores)
        self.throttle = WriteThrottle(options.backlog_bytes_max)
        self._options = options
        self._files = files
        self._log = log
        self._groups = groups
        self._clock = clock
        self._random = random
        self._metrics = metrics
        self._alone = frozenset(alone)
        self._pace = pace
        self._offer = offer
        self._release = release
        self._left = left
        self._replicators = replicators
        self._shared: tuple[PendingRequests, ...] = ()
        """Of the groups that all nodes have."""
        self._refusals: set[str] = set()
        """Why partitions could not move, as far as that was logged."""
        self._behind: dict[int, GroupState] = {}
        """What groups go on from that have ended here in this run."""

    @property
    def endpoints(self) -> dict[int, str]:
        """Where the nodes of the cluster are reached, by their ids."""
        known: dict[int, str] = {}
        # The members of partitions are among those of group 0, where it is said when one has moved.
        for requests in self._shared:
            known.update(requests.endpoints)
        return dict(sorted(known.items()))

    def add(
        self,
        group: int,
        machine: StateMachine,
        genesis: Members,
        options: NodeOptions | None = None,
        settled: bool = False,
    ) -> Driver:
        """Recover a group and run it from now on; see `open_driver`."""
        options = options or self._options
        driver = open_driver(
            group,
            options,
            self._files,
            self._log,
            self._behind.pop(group, None) or self._log.groups.get(group),
            machine,
            genesis,
            self._groups.post,
            random=self._random,
            clocks=self._groups.clocks,
            pace=self._pace,
            replicator=self._replicators.get(group),
            settled=settled,
        )
        self._groups.add(driver)
        if isinstance(machine, TableMachine) and (clocks := self._groups.clocks) is not None:
            machine.clock = lambda: clocks.time_us(self._voters(group)) or clocks.own_us
        self.requests[group] = PendingRequests(
            options,
            driver,
            self._release,
            lambda: self._log.nbytes,
            self._now_us,
            self._metrics,
            self._groups.memory,
            dict if group < FIRST_GROUP else lambda: self.endpoints,
            lambda: self._log.lacks_space,
            self.throttle,
        )
        if group not in self._alone and group < FIRST_GROUP:
            self._shared = (*self._shared, self.requests[group])
        if driver.snapshots is not None:
            self.stores.append(driver.snapshots.store)
        self.machines[group] = machine  # Whoever finds it finds the rest, too.
        return driver

    def _voters(self, group: int) -> Sequence[int]:
        """Any thread. A group that has ended has none."""
        requests = self.requests.get(group)
        return () if requests is None else requests.members.voters

    def open_group(self, group: int, machine: TableMachine, genesis: Members, options: NodeOptions) -> None:
        """See `GroupHost`."""
        known = {**options.endpoints, **self.endpoints}
        self.add(group, machine, genesis, replace(options, endpoints=known), settled=True)

    def set_leaving(self, group: int, leaving: bool) -> None:
        """See `GroupHost`."""
        self._groups.use(group).set_leaving(leaving)

    def empty_log(self, group: int) -> bool:
        """See `GroupHost`."""
        driver = self._groups.use(group)
        applied = driver.raft.applied_index
        if driver.snapshots is not None:
            driver.snapshots.let_go(applied)
        return driver.raft.log.first_index > applied

    def close_group(self, group: int, *, dropped: bool = False) -> bool:
        """See `GroupHost`."""
        requests = self.requests[group]
        driver = self._groups.use(group)
        if dropped:
            requests.refusal = ended  # Who goes on writing would keep it from coming to rest, and lose his rows.
        if not driver.freeze():
            return False
        self._behind[group] = left_behind(driver.raft)
        machine = driver.machine
        if dropped and isinstance(machine, TableMachine) and not machine.is_blank and not machine.table_count:
            self.dropped.machines[group] = machine  # Before its followers hear that it has ended.
        requests.abandon(ended())
        self._left(group)
        self._groups.remove(group)
        del self.machines[group]
        del self.requests[group]
        store = None if driver.snapshots is None else driver.snapshots.store
        self.stores[:] = [each for each in self.stores if each is not store]
        if dropped:
            self.dropped.keep(group, self._behind[group], driver.raft.members, store)
        return True

    def keep_dropped(self, group: int, voters: Sequence[int]) -> None:
        """See `GroupHost`."""
        state = self._log.groups.get(group)
        if state is not None:
            with contextlib.suppress(CorruptionError):  # Then it cannot be taken back.
                members = Members(tuple(sorted(voters)))
                self.dropped.keep(group, state, members, SnapshotStore(self._files, group))

    @property
    def lacks_space(self) -> bool:
        """See `GroupHost`."""
        return self._log.lacks_space or self._groups.log_is_long

    def keep_only_changes(self, group: int) -> None:
        """See `GroupHost`."""
        self.dropped.leave_out(group)

    def forget_group(self, group: int) -> None:
        """See `GroupHost`."""
        self.dropped.forget(group)
        self._log.end_group(group)
        self._behind.pop(group, None)

    def offer_to(self, group: int, proposal: Proposal) -> Future[Any]:
        """See `GroupHost`."""
        future: Future[Committed] = promise()
        self._offer(group, Offer(proposal, future, None, None, self._clock.monotonic()))
        return future

    def change_members(self, group: int, changes: Sequence[Change]) -> Future[Any]:
        """See `GroupHost`."""
        known = self.endpoints
        places = {change.node: known[change.node] for change in changes if change.node in known}
        future: Future[Committed] = promise()
        self._groups.use(group)
        self.requests[group].change_membership(changes, places, Transition.AUTO, future)
        future.add_done_callback(self._tell_refusal)
        return future

    def _tell_refusal(self, change: Future[Committed]) -> None:
        """Log why a partition stays where it is: once, though it is tried with each tick, and maybe by hundreds."""
        if isinstance(refusal := change.exception(), UsageError) and str(refusal) not in self._refusals:
            self._refusals.add(str(refusal))
            logger.warning("a partition cannot move: %s", refusal)

    def take_strangers(self, group: int) -> set[int]:
        """See `GroupHost`."""
        driver = self.requests[group].driver
        found, driver.strangers = driver.strangers, set()
        return found and found & self.endpoints.keys()  # Who is out of the cluster cannot be told.

    def take_calls(self) -> set[int]:
        """See `GroupHost`."""
        found, self._groups.calls = self._groups.calls, set()
        return found

    def hail(self, group: int, nodes: Sequence[int]) -> None:
        """See `GroupHost`."""
        raft = self.core(group)
        for node in nodes:
            request = Message(
                MessageKind.REQUEST_PRE_VOTE,
                raft.id,
                node,
                raft.term + 1,
                log_index=raft.last_index,
                log_term=raft.log.last_term,
                commit=raft.commit_index,
                reject_hint=raft.log.term_at(raft.commit_index),
            )
            self._groups.post(node, [Envelope(group, request)])

    def leads(self, group: int) -> bool:
        """See `marble.placement.range_splits.SplitHost`."""
        return group in self.requests and self.core(group).role is Role.LEADER

    @property
    def awake(self) -> frozenset[int]:
        """See `GroupHost`."""
        return self._groups.awake

    @property
    def led(self) -> int:
        """See `GroupHost`."""
        return self._groups.led

    def ask(self, proposal: Proposal) -> None:
        """See `marble.placement.range_splits.SplitHost`."""
        raft = self.core(0)
        if raft.role is Role.LEADER:
            self.offer_to(0, proposal)
        elif raft.leader != NO_NODE:
            self._send_proposal(raft.leader, proposal)

    def tell(self, proposal: Proposal, nodes: Sequence[int] | None = None) -> None:
        """See `GroupHost`."""
        raft = self.core(0)
        for node in raft.members.all if nodes is None else nodes:
            if node != raft.id:
                self._send_proposal(node, proposal)

    def _send_proposal(self, to: int, proposal: Proposal) -> None:
        raft = self.core(0)
        message = Message(MessageKind.PROPOSAL, raft.id, to, raft.term)
        self._groups.post(to, [Envelope(0, message, build_entries(0, 1, 1, [proposal]))])

    def taken_bytes(self, group: int) -> int:
        """See `GroupHost`."""
        driver = self.requests[group].driver
        applied = 0 if driver.snapshots is None else driver.snapshots.applied_bytes
        return applied + ENTRY_BYTES * driver.raft.applied_index

    def take_asked(self) -> list[Proposal]:
        """See `GroupHost`."""
        asked, self._groups.asked = self._groups.asked, []
        found = []
        for batch in asked:
            [(_, kind, _, _, _, table)] = entry_heads(batch)
            found.append(Proposal(kind, table, payload_at(batch, 0)))
        return found

    def core(self, group: int) -> Raft:
        """See `GroupHost`."""
        return self.requests[group].driver.raft

    def lacks_files(self, group: int) -> bool:
        """See `GroupHost`."""
        return self.requests[group].driver.lacks_files

    def use(self, group: int) -> Raft:
        """See `GroupHost`."""
        return self._groups.use(group).raft

    def request_snapshot(self) -> None:
        """See `GroupHost`."""
        self._groups.use(0).request_snapshot()

    def _now_us(self) -> int:
        return int(self._clock.monotonic() * 1_000_000)
