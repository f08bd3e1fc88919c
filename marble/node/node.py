"""A running node: opens its directory, replays its log, and answers callers for as long as its engine runs.

Rule 1: this is the face of the parts below it. What happens in which order is the drivers', on which thread the engine's.

Life: `Node` (opens the log and the snapshots) -> `start` (replays) -> `stop`. The node ends by itself only when it must not
go on (a failed sync, a broken invariant): then `failure` says why, every waiting caller gets an error, and `stopped` is set.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol, runtime_checkable

from marble._core.node import Replicator, confirm
from marble._core.raft import Proposal
from marble.backup.checkpoint import Checkpoints
from marble.config import canonical_endpoint
from marble.errors import InvariantError, UnavailableError, UsageError
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.lsm.machine import TableMachine
from marble.model.machine import StateMachine
from marble.model.partitioning import FIRST_GROUP, LOCAL_GROUP
from marble.node.engine import Engine
from marble.node.feed import ChangeFeed
from marble.node.first_election import FirstElection
from marble.node.handover import Handover
from marble.node.held_views import HeldViews
from marble.node.hosted_groups import HostedGroups
from marble.node.opening import check_log, check_no_backup, warn_of_configuration
from marble.node.options import NodeOptions
from marble.node.partition_groups import PartitionGroups, ended
from marble.node.peer_places import PeerPlaces
from marble.node.pending_requests import PendingRequests
from marble.node.replication import NearTransport, NodeReplication
from marble.node.status import files_of, memory_of, sizes_of, standing_of, status_of, unapplied_of
from marble.node.sweeper import Sweeper
from marble.raft.core import Raft
from marble.replica.catch_up import CatchUpBudget
from marble.replica.cluster_clock import NodeClocks
from marble.replica.driver import Driver
from marble.replica.futures import Committed, Offer, OfferStream, check_proposal, promise
from marble.replica.groups import Groups, run_turn
from marble.replica.identity import LOCK_FILE, PeerIncarnations, bind
from marble.replica.log_length import LogLength
from marble.replica.memtable_memory import MemtableMemory
from marble.runtime.deadlines import left_s
from marble.runtime.disk_space import starting
from marble.runtime.engine_thread import is_engine_thread
from marble.runtime.env import Clock, Files, Random, SystemClock, SystemFiles, SystemRandom
from marble.runtime.main_thread import interruptible
from marble.runtime.metrics import Metrics
from marble.runtime.pacing import Pacer
from marble.transport.wire.codec import HELLO_VERSION, Envelope
from marble.types import NO_NODE, RESTORE_GAP, Change, Members, Role, Transition

logger = logging.getLogger("marble.raft")

STREAM_END_S: Final = 2.0
"""How long the end of a node waits for each of its streams of entries."""

STALLED_S: Final = 1.0
"""A sync of the log that has lasted so long is taken to hang."""

REFUSAL_CHARS_MAX: Final = 400
"""Of the reason that another node gives."""

GROUP: Final = 0
"""The group of a node that has only one."""


class Transport(Protocol):
    """What the node needs of `marble.transport.port.flight.FlightTransport`."""

    def send(self, to: int, envelopes: list[Envelope]) -> bool: ...
    def set_peers(self, endpoints: Mapping[int, str]) -> None: ...
    def identify(self, endpoint: str) -> int: ...


@runtime_checkable
class ConnectedTransport(Protocol):
    """A `Transport` that knows who is there, and where, and who refuses whom."""

    def connected(self, peer: int) -> bool: ...
    def reached_at(self, peer: int) -> Collection[str]: ...
    def refusal(self, peer: int) -> str: ...
    def advertised_by(self, peer: int) -> str | None: ...


class Node:
    """One member of a cluster. Thread-safe, except that `start` and `stop` belong to one caller.

    Parameters
    ----------
    options
        Identity, cluster and limits.
    files
        The data directory.
    machines
        What committed entries are applied to; must be empty. One for each group, by the group's number; a single one is
        that of group 0. All nodes of a cluster have the same groups, but for those in `alone`.
    transport
        Carries messages to peers; None for a cluster of one.
    clock, random
        Time and chance; the system's by default.
    metrics, alone
        Where counters go. The groups that this node has for itself: it is their only member.
    partitions
        Makes the empty machine of a partition's group. None: this node has no part in partitioned tables.

    Raises
    ------
    UnavailableError
        If another process holds the directory.
    UsageError
        If the directory belongs to another node or cluster.
    CorruptionError
        If the log is damaged, or has lost bytes that other nodes were told are durable.
    """

    def __init__(
        self,
        options: NodeOptions,
        files: Files,
        machines: StateMachine | Mapping[int, StateMachine],
        transport: Transport | None = None,
        *,
        clock: Clock | None = None,
        random: Random | None = None,
        metrics: Metrics | None = None,
        alone: Collection[int] = (),
        partitions: Callable[[int], TableMachine] | None = None,
    ) -> None:
        if options.node_id not in options.endpoints and not options.join:
            raise UsageError(f"node {options.node_id} is not among the cluster's nodes {sorted(options.endpoints)}")
        # The size of a frame stays as it is: a smaller one could not read what an earlier run wrote.
        log_options = LogOptions(options.log_segment_bytes, options.cache_bytes_max)
        if options.entry_bytes_max > log_options.entry_bytes_max:
            raise UsageError(
                f"max_entry_size {options.entry_bytes_max} is above {log_options.entry_bytes_max}, the most that fits the log"
            )
        self.options = options
        self._alone = frozenset(alone)
        given = dict(machines) if isinstance(machines, Mapping) else {GROUP: machines}
        self.metrics = metrics or Metrics()
        self._files = files
        self._transport = transport
        self._clock = clock or SystemClock()
        self._random = random or SystemRandom()
        self._peers: dict[int, str] = {}
        self._places = PeerPlaces(options.endpoints, 2 * options.election_ticks * options.tick_ms / 1000)
        self._resources = contextlib.ExitStack()
        with starting(options.node_id), contextlib.ExitStack() as stack:
            files.make_directory("")
            check_no_backup(files, options)
            stack.enter_context(files.lock(LOCK_FILE))
            voters = () if options.join else tuple(sorted(options.endpoints))
            voters, incarnation = bind(files, options.cluster_id, options.node_id, voters, self._random)
            genesis = Members(voters)
            self._first_election = FirstElection(options.node_id, voters)
            self.incarnations = PeerIncarnations(
                files, incarnation, self.metrics, options.node_id, voters, lambda: self.members().all
            )
            """For the transport: which directories this node and the others have."""
            self._log = Log.open(files, log_options)
            stack.callback(self._log.close)
            self.feed = ChangeFeed(self._log)
            self._clocks = NodeClocks(options.node_id, self._clock.wall_us, self._now_us)
            self._groups = self._new_groups()
            closing = threading.Event()
            self._requests: dict[int, PendingRequests] = {}
            self._engine: Engine = Engine(
                options, self._groups, self._requests, self._log, self._clock, self.metrics, self._set_peers, closing
            )
            check_log(self._log.report, len(options.endpoints) > 1)
            self.replication = self._replicate(transport, stack)
            """Takes the streams of `marble.transport.wire.codec.Lane.REPLICATION`."""
            self._hosted = self._host(closing)
            for group, machine in sorted(given.items()):
                self._hosted.add(group, machine, Members((options.node_id,)) if group in self._alone else genesis)
            check_log(
                self._log.report,
                any(len(driver.raft.members.all) != 1 or driver.raft.log.changes for driver in self._groups),
            )
            self.checkpoints = Checkpoints(files, self._log, self._hosted.stores)
            self.held_views, self._sweeper = HeldViews(), Sweeper(self)
            self._engine.on_tick = self._sweeper.tick
            self._engine.partitions = self._divide(partitions, given.get(GROUP), given.get(LOCAL_GROUP))
            self._resources = stack.pop_all()

    def _divide(
        self, make: Callable[[int], TableMachine] | None, catalog: StateMachine | None, own: StateMachine | None
    ) -> PartitionGroups | None:
        if make is None or not isinstance(catalog, TableMachine):
            return None
        return PartitionGroups(
            self._hosted,
            catalog,
            make,
            self.options,
            self._files,
            self._log.groups,
            misses=self.misses,
            own=own if isinstance(own, TableMachine) else None,
        )

    def _new_groups(self) -> Groups:
        options = self.options
        return Groups(
            options.node_id,
            self._send,
            options.heartbeat_ticks,
            options.election_ticks,
            self._random.randrange(1, 1 << 62),
            LogLength(self._log, 2 * options.log_bytes_kept, options.changes_bytes_kept, options.log_bytes_max),
            None if options.memory is None else MemtableMemory(options.memory.memtable_bytes),
            self._clocks,
            CatchUpBudget(self._log),
        )

    def _host(self, closing: threading.Event) -> HostedGroups:
        return HostedGroups(
            self.options,
            self._files,
            self._log,
            self._groups,
            self._clock,
            self._random,
            self.metrics,
            alone=self._alone,
            pace=Pacer(self.options.snapshot_bytes_per_s, self._pressure, closing),
            offer=lambda group, offer: self._engine.offer_own(group, offer),
            release=lambda nbytes: self._engine.release(nbytes),
            left=lambda group: self._engine.leave(group),
            replicators=self.replication.replicators,
            requests=self._requests,
        )

    # -- what callers see ------------------------------------------------------------------------------------------

    @property
    def machines(self) -> Mapping[int, StateMachine]:
        """The machine of each group that runs here."""
        return self._hosted.machines

    @property
    def machine(self) -> StateMachine:
        """The machine of group 0."""
        return self.machines[GROUP]

    @property
    def log(self) -> Log:
        """To be read: everything else is the engine's."""
        return self._log

    @property
    def role(self) -> Role:
        """This node's role in group 0, as of the engine's last turn."""
        return self._requests[GROUP].role

    @property
    def leading_term(self) -> int:
        """The term in which this node leads group 0, as of the engine's last turn; 0 if it does not lead."""
        return self._requests[GROUP].leading_term

    @property
    def leader_endpoint(self) -> str | None:
        """``host:port`` of the leader of group 0 as far as this node knows."""
        return self._requests[GROUP].leader_endpoint

    @property
    def endpoints(self) -> dict[int, str]:
        """Where the nodes of the cluster are reached, as of the engine's last turn, by their ids."""
        return self._hosted.endpoints

    def members(self, group: int = GROUP) -> Members:
        """Who takes part in `group`, as of the engine's last turn."""
        return self.requests(group).members

    def time_us(self, group: int = GROUP) -> int:
        """What time it is by the clocks of the voters of `group`, as this node would date an entry."""
        return self._clocks.time_us(self.members(group).voters) or self._clocks.own_us

    @property
    def is_empty(self) -> bool:
        """Whether the log of group 0 has never had an entry."""
        return not (self.machine.applied_index or self._requests[GROUP].driver.raft.last_index)

    @property
    def is_running(self) -> bool:
        """True between `start` and the engine's end."""
        return self._engine.is_running

    @property
    def failure(self) -> BaseException | None:
        """What made the engine give up, if it did."""
        return self._engine.failure

    @property
    def stopped(self) -> threading.Event:
        """Set when the engine has ended, by `stop` or by a failure."""
        return self._engine.stopped

    def start(self) -> None:
        """Replay what is known to be committed, then start the engine. A cluster of one leads when this returns."""
        if self._engine.started:
            raise UsageError("a node starts once: make a new one")
        with starting(self.options.node_id):
            run_turn(self._groups, self._log, files=False)
            if self._engine.partitions is not None:
                self._engine.partitions.look()
                run_turn(self._groups, self._log, files=False)
            alone = [driver for driver in self._groups if driver.raft.members.all == (self.options.node_id,)]
            for driver in alone:
                self._groups.use(driver.group).raft.campaign()
            run_turn(self._groups, self._log, files=False)
        for requests in self._requests.values():
            requests.publish()
            if requests.driver.group not in self._alone and requests.driver.group < FIRST_GROUP:
                warn_of_configuration(self.options, requests.driver.group, requests.members, requests.driver.endpoints)
        self._set_peers()
        self.replication.start()
        self._engine.start()

    def hand_over(self, timeout_s: float) -> bool:
        """Let others lead what this node leads, where they can, before it stops. Whether that has ended within `timeout_s` seconds."""

        def groups() -> list[int]:
            return [group for group in self._requests if group not in self._alone]

        handover = Handover(self._hosted, groups, self.is_there)
        return self._engine.work_until(handover.step, timeout_s)

    def finish_writes(self, timeout_s: float) -> None:
        """Wait until what was offered has its answer, unless the disk is full."""

        def have_ended() -> bool:
            return self._log.lacks_space or not any(each.owes_writes for each in self._requests.values())

        if not (self.is_elsewhere or self._log.lacks_space):
            self._engine.work_until(have_ended, timeout_s)

    def give_up_space(self) -> None:
        """It is about to stop: calls that wait for space on its disk are to end, and the engine with them."""
        self._engine.give_up_space()

    def stop(self, timeout_s: float = 10.0) -> None:
        """End the engine and close the log. Undecided proposals end in OutcomeUnknownError. Idempotent.

        Raises
        ------
        UnavailableError
            If the engine does not end in time (a disk that hangs). The directory then stays locked.
        """
        if self.is_elsewhere:
            return
        self._engine.stop(timeout_s)
        self._sweeper.close(timeout_s)
        self.feed.close()
        self._resources.close()

    @property
    def is_elsewhere(self) -> bool:
        """Whether this is what a forked child has of its parent's node: nothing that it may stop, or write to the files of."""
        return self._engine.is_elsewhere

    def propose(
        self,
        proposal: Proposal,
        term: int | None = None,
        group: int = GROUP,
        lane: OfferStream | None = None,
        future: Future[Any] | None = None,
    ) -> Future[Any]:
        """Offer `proposal` for the log; if `term` is given, only under this node's leadership of that term.

        What is offered under one term takes effect in the order in which it was offered, without gaps: after one that was
        refused because the leadership is over, none of it can be accepted any more. What is offered in one `lane` has no
        gaps for any other reason either (a full log). The future, that which is given or a new one, ends with `Committed`, or with
        NotLeaderError or UnavailableError (nothing was replicated), OutcomeUnknownError, or the error that applying it gave everywhere.
        """
        self.requests(group)
        check_proposal(proposal, self.options.entry_bytes_max)
        future = promise(future)
        self._engine.offer(group, Offer(proposal, future, term, lane, self._clock.monotonic()))
        return future

    @property
    def lacks_space(self) -> bool:
        """Whether writes wait because the disk is full."""
        return self._log.lacks_space

    @property
    def is_stalled(self) -> bool:
        """Whether its log gets no further just now: the disk is full, or hangs."""
        return self._log.lacks_space or self._engine.syncing_s > STALLED_S

    @property
    def directory(self) -> str | None:
        """Where its files are; None if they are in memory."""
        return self._files.describe("") if isinstance(self._files, SystemFiles) else None

    def decides_alone(self, group: int = GROUP) -> bool:
        """Whether what this node has applied of `group` is all that was ever acknowledged: then a read needs no more than that.

        Raises as `read_index` does if the node has stopped.
        """
        self._engine.check_running()
        return self.requests(group).alone

    def read_index(self, group: int = GROUP, lease: bool = False) -> Future[int]:
        """An index that this node has applied and that makes a read of its tables, from now on, linearizable.

        With `lease`, a leader that has one (`NodeOptions.lease_reads`) asks nobody.

        The future ends with the index, or with UnavailableError (no leader could be asked in time: retry).
        """
        future: Future[int] = promise()
        pending = self.requests(group).pending

        self._post(group, lambda: pending.add_read(future, self._clock.monotonic(), lease), future)
        return future

    def confirm_quickly(self, group: int = GROUP, lease: bool = False) -> bool:
        """As waiting for `read_index`, on the caller's thread. False if that took too long, or the leader changed."""
        return bool(self.confirm_each([group], lease))

    def confirm_each(self, groups: Sequence[int], lease: bool = False) -> dict[int, int]:
        """As `confirm_quickly` for all `groups` at once. Returns those that are confirmed, with the index that they applied."""
        self._engine.check_running()
        if is_engine_thread():
            return {}
        asked = {}
        for group in groups:
            leader, replicator = self.requests(group).leader, self.replicator(group)
            leads = leader == self.options.node_id
            # A lease is the core's, and spares the question.
            if leader != NO_NODE and not (leads and lease):
                asked[group] = replicator
                if not leads:
                    self.replication.ask_at(leader)
        indexes = confirm(asked.values(), left_s(self.options.quick_read_s)) if asked else []
        return {group: index for group, index in zip(asked, indexes, strict=True) if index}

    def is_there(self, other: int) -> bool:
        """Whether this node hears of node `other` now."""
        transport: object = self._transport
        return other == self.options.node_id or (
            isinstance(transport, ConnectedTransport) and transport.connected(other)
        )

    def misses(self, other: int) -> bool:
        """Whether node `other` is away. A transport that does not know says so of none."""
        return not self.is_there(other) and isinstance(self._transport, ConnectedTransport)

    def identify(self, endpoint: str) -> int:
        """Which node is at `endpoint`. Raises UnavailableError if nobody says so, ProtocolError if it is not what it was."""
        if self._transport is None:
            raise UnavailableError("this node has no transport")
        return self._transport.identify(endpoint)

    @contextlib.contextmanager
    def attentive(self, group: int = GROUP) -> Iterator[None]:
        """Have what is committed in `group` applied at once here, and not with the next tick, while this is entered."""
        replicator = self.replicator(group)
        replicator.watch(1)
        try:
            self._engine.looking(group)()  # for what was committed before
            yield
        finally:
            if not self.is_elsewhere:
                replicator.watch(-1)

    def replicator(self, group: int = GROUP) -> Replicator:
        """The replicator of `group`, whether or not that runs here."""
        return self.replication.replicators.get(group)

    def is_behind(self, group: int) -> bool:
        """Whether `group` has a `Raft.backlog` here. A hint, for any thread: the engine is not asked."""
        requests = self._requests.get(group)
        return requests is not None and requests.driver.raft.backlog > 0

    def catch_up(self, group: int, needed: int) -> None:
        """Wait until entry `needed` of `group` is applied here. Raises UnavailableError if that takes too long."""
        if is_engine_thread() and (machine := self.machines.get(group)) is not None and machine.applied_index < needed:
            self._engine.apply_for_callback(group, lambda: machine.applied_index >= needed)
        if (later := self.applying(group, needed)) is not None:
            self._engine.answer(later, left_s(2 * self.options.read_timeout_s))

    def applying(self, group: int, index: int) -> Future[int] | None:
        """Have entry `index` of `group` applied soon; the future ends then. None: it is."""
        if (machine := self.machines.get(group)) is not None and machine.applied_index >= index:
            return None
        future: Future[int] = promise()
        pending = self.requests(group).pending
        self._post(group, lambda: pending.add_applied(future, index, self._clock.monotonic()), future)
        return future

    def catch_up_with_log(self, group: int) -> None:
        """As `catch_up`, with all entries that are here now, committed or not."""
        last = self._engine.answer(self.call(lambda raft: raft.last_index, group), self.options.read_timeout_s)
        self.catch_up(group, last)

    def change_membership(
        self,
        changes: Sequence[Change],
        endpoints: Mapping[int, str] | None = None,
        transition: Transition = Transition.AUTO,
        group: int = GROUP,
    ) -> Future[Committed]:
        """Change who takes part, at the leader; by no changes at all, leave a joint group.

        Parameters
        ----------
        changes
            All at once.
        endpoints
            ``host:port`` of nodes that come, by id.
        transition
            See there. The future ends when the entry that enters a joint group is applied, not when that is left.

        The future ends as that of `propose` does. UnavailableError is also the answer while another change is under way.
        """
        future: Future[Committed] = promise()
        requests, places = self.requests(group), dict(endpoints or {})
        if self._transport is not None:
            for endpoint in places.values():
                canonical_endpoint(endpoint)

        def change() -> None:
            requests.change_membership(changes, places, transition, future)

        self._post(group, change, future)
        return future

    def transfer_leadership(self, to: int, group: int = GROUP) -> Future[None]:
        """Hand the leadership to node `to`; the future ends when that leads.

        Or with NotLeaderError, UsageError (`to` is no voter), or UnavailableError: it did not take over within an election
        timeout. Until it answers, writes go on.
        """
        future: Future[None] = promise()
        requests = self.requests(group)

        self._post(group, lambda: requests.transfer_leadership(to, future, self._clock.monotonic()), future)
        return future

    def forget_leader(self, group: int = GROUP) -> Future[None]:
        """Be free to vote at once, as a follower that knows better than its timer that its leader is gone."""
        return self.call(lambda raft: raft.forget_leader(), group)

    def snapshot(self, group: int = GROUP) -> Future[int]:
        """Take a snapshot now, and purge the log behind it; the future ends with its index, or with UnavailableError."""
        future: Future[int] = promise()
        requests = self.requests(group)
        self._post(group, lambda: requests.snapshot(future), future)
        return future

    def shorten_log(self, timeout_s: float) -> int:
        """Take snapshots of all groups now, and forget the log behind them, but for as many bytes as the tables have.

        Returns the index that the snapshot of group 0 covers.

        Raises
        ------
        UnavailableError
            If one of them could not be written, or not within `timeout_s` seconds. The others were, and the rest may still be.
        """
        deadline = self._clock.monotonic() + timeout_s
        taken = {group: self.snapshot(group) for group in [*self.machines]}
        for group, future in taken.items():
            try:
                future.result(max(0.0, deadline - self._clock.monotonic()))
            except TimeoutError:
                raise UnavailableError(
                    f"the snapshots of node {self.options.node_id} take longer than {timeout_s} s"
                ) from None
            except UnavailableError:
                if group < FIRST_GROUP or group in self.machines:
                    raise  # Else the partition has left this node.
        interruptible(self._purge_log, "marble-purge")  # Ctrl-C within the log would end it.
        return taken[GROUP].result()

    def _purge_log(self) -> None:
        try:
            self._log.roll()
            if self._engine.partitions is not None:
                self._engine.ask(self._engine.partitions.release_dropped)
            self._engine.ask(lambda: self._groups.shorten_log(asked=True))
            self._log.sync()
            self._log.purge()
        except InvariantError as error:
            self.fail(error)
            raise

    def call[T](self, function: Callable[[Raft], T], group: int = GROUP) -> Future[T]:
        """Run `function` on the engine thread, between turns."""
        self.requests(group)
        return self._engine.call(lambda: function(self._use(group).raft))

    def campaign(self, group: int = GROUP) -> None:
        """Ask this node to stand for election now (a pre-vote still protects a healthy leader)."""
        self._engine.ask(lambda: self._use(group).raft.campaign())

    def receive(self, envelopes: list[Envelope]) -> None:
        """Take a peer's messages; called by the transport's threads. Full inbox: they are dropped and counted."""
        if self.is_empty:
            envelopes = self._first_election.admit(envelopes)
        self._engine.receive(envelopes)

    def unreachable(self, peer: int) -> None:
        """The transport lost the link to `peer`."""
        self._engine.unreachable(peer)

    def way_lost(self, peer: int) -> None:
        """The transport lost one of several ways to `peer`, with entries under way on it."""
        self._engine.way_lost(peer)

    def fail(self, error: BaseException) -> None:
        """Stop the engine because of `error`, which is marble's own: nothing that follows could be trusted."""
        self._engine.fail(error)

    def wait_for_leader(self, timeout_s: float, group: int = GROUP) -> int:
        """Wait until this node knows a leader; return its id. Raises UnavailableError after `timeout_s` seconds."""
        requests = self.requests(group)
        if not requests.wait_for_leader(timeout_s, self.stopped.is_set):
            raise UnavailableError(f"no leader was known to node {self.options.node_id} within {timeout_s} s")
        if self.stopped.is_set():
            raise self._engine.gone()
        return requests.leader

    def status(self, group: int = GROUP, names: bool = True, *, brief: bool = False) -> dict[str, Any]:
        """A picture of this node, taken between turns: JSON-able. Raises UnavailableError if the engine does not answer.

        `names`: whether the caller may know what tables are called. `brief`: without metrics, and what is said of each table or partition.
        """
        self.requests(group)
        return self._engine.ask(lambda: self._status(self._use(group), names, brief))

    def standings(self) -> dict[int, dict[str, Any]]:
        """How this node stands in each group that it shares with others; see `marble.node.status.standing_of`."""

        def look() -> dict[int, dict[str, Any]]:
            running = (driver for driver in self._groups if driver.group not in self._alone)
            return self._hosted.dropped.standings() | {driver.group: standing_of(driver) for driver in running}

        return self._engine.ask(look)

    def dropped_index(self, group: int) -> int | None:
        """Up to which entry this node has a partition whose table was dropped a while ago; None if it has it no more, or it runs."""
        return self._hosted.dropped.last_index(group)

    def dropped_machine(self, group: int) -> TableMachine | None:
        """That of a partition which has ended with its tables, while all of its last changes can be read here."""
        return (
            None if self._engine.closing.is_set() or self.stopped.is_set() else self._hosted.dropped.machines.get(group)
        )

    def look(self) -> Future[dict[str, Any]]:
        """The same of group 0, for whoever does not wait but sees how long it takes: the engine answers between turns."""
        return self._engine.call(lambda: self._status(self._groups.use(GROUP)))

    def working(self) -> dict[str, float]:
        """For how many seconds each of the threads beside the engine has been at what it does now; 0.0: it does nothing."""
        return self._engine.working()

    def requests(self, group: int = GROUP) -> PendingRequests:
        """Where the callers of `group` stand; its `alone` tells what `decides_alone` does, and less of a node that has ended."""
        requests = self._requests.get(group)
        if requests is None:
            if group >= FIRST_GROUP:
                raise ended()
            raise UsageError(f"this node has no group {group}, only {sorted([*self._requests])}")
        return requests

    def _use(self, group: int) -> Driver:
        """On the engine thread: the driver of `group`, which may have ended since `requests` was asked."""
        if group >= FIRST_GROUP and group not in self._groups:
            raise ended()
        return self._groups.use(group)

    def _replicate(self, transport: object, stack: contextlib.ExitStack) -> NodeReplication:
        near = transport if isinstance(transport, NearTransport) else None
        replication = NodeReplication(near, self.options.node_id, self._log, self._engine)
        self._engine.replicators = replication.replicators
        stack.callback(replication.stop, STREAM_END_S)
        self.metrics.add_source(lambda: replication.count(self.metrics))
        return replication

    def _post(self, group: int, act: Callable[[], None], future: Future[Any]) -> None:
        """Have `act` give something to `group` on the engine thread; `future` hears of it if that cannot be."""

        def run() -> None:
            if group not in self._groups:
                future.set_exception(ended())
                return
            self._groups.use(group)
            act()

        self._engine.post(run, future)

    # -- for the parts below -----------------------------------------------------------------------------------------

    def _now_us(self) -> int:
        return int(self._clock.monotonic() * 1_000_000)

    def _send(self, to: int, envelopes: list[Envelope]) -> bool:
        return self._transport is not None and self._transport.send(to, envelopes)

    def _set_peers(self) -> None:
        """Tell the transport whom to talk to, if that is news."""
        own = {self.options.node_id}
        self.replication.lead(
            (group, set(requests.members.all) - own)
            for group, requests in self._requests.items()
            if requests.leading_term
        )
        peers: dict[int, str] = {}
        for driver in reversed([*self._groups]):  # What group 0 says of a node counts most.
            peers.update(driver.peers)
        peers.pop(self.options.node_id, None)
        reached_at = partial(_reached_at, self._transport)
        peers = self._places.choose(peers, reached_at, self._clock.monotonic(), self._advertised_by_leader())
        if peers == self._peers or self._transport is None:
            return
        self._peers = peers
        self.replication.keep_asking(peers)
        try:
            self._transport.set_peers(peers)
        except UsageError:
            # What was replicated was looked at before; a stored log may still hold a bad endpoint.
            logger.exception("node %d cannot talk to all of %s", self.options.node_id, peers)

    def _advertised_by_leader(self) -> dict[int, str]:
        """Another node that has moved is to stay out until all are told: if it led, clients would be sent to its old place."""
        transport: object = self._transport
        if GROUP not in self._requests or not isinstance(transport, ConnectedTransport):
            return {}
        leader = self._requests[GROUP].leader
        place = transport.advertised_by(leader)
        return {} if place is None else {leader: place}

    def _pressure(self) -> float:
        """What waits for a flush or a compaction, as a part of its limit."""
        backlog = self._hosted.throttle.backlog / self.options.backlog_bytes_max
        return backlog if self._groups.memory is None else max(backlog, self._groups.memory.share)

    def _status(self, driver: Driver, names: bool = True, brief: bool = False) -> dict[str, Any]:
        status = status_of(driver, self.options, self._log, self._clock.wall_us(), self._hosted.endpoints)
        status["protocol_version"] = HELLO_VERSION
        status["time_us"] = driver.time_us()
        status["incarnations"] = self.incarnations.texts(self.options.node_id, map(int, status["nodes"]))
        applied = self.machine.applied_index
        status["restores"] = applied // RESTORE_GAP if applied else None
        if brief:
            return status
        status["table_bytes"] = sizes_of(driver.machine)
        if driver.group >= FIRST_GROUP:
            return status  # Clients ask for those of hundreds of partitions at once.
        status["metrics"] = self.metrics.snapshot()
        status["refusals"] = self._refusals()
        status["unconfirmed"] = sorted(self._first_election.unconfirmed) if self.is_empty else []
        status["last_backup_us"] = self.checkpoints.last_backup_us
        if driver.group == GROUP:
            status |= files_of(self._groups) | {"unapplied": unapplied_of(self._groups)}
        divided = self._engine.partitions if driver.group == GROUP else None
        if divided is None:
            return status
        return (
            status | divided.status(self._live(), names) | memory_of([*self.machines.values()], self._log, self.options)
        )

    def _refusals(self) -> dict[str, str]:
        """Why this node and others do not talk that are there, by their ids."""
        transport: object = self._transport
        if not isinstance(transport, ConnectedTransport):
            return {}
        found = {str(peer): transport.refusal(peer) for peer in sorted(self._peers)}
        return {peer: reason[:REFUSAL_CHARS_MAX] for peer, reason in found.items() if reason}

    def _live(self) -> set[int]:
        """The nodes that are there, as far as this one hears."""
        return {self.options.node_id, *(peer for peer in self._peers if not self.misses(peer))}


def _reached_at(transport: object, node: int) -> Collection[str]:
    return transport.reached_at(node) if isinstance(transport, ConnectedTransport) else ()
