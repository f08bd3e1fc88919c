"""A node of `marble.testing.placement`: what runs in production, on simulated time, disks and network.

It does at once all that it has to do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol

from marble._core.raft import Proposal
from marble.errors import UnavailableError
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.model.partition_tables import id_there
from marble.model.schema import TableInfo
from marble.node.handover import Handover
from marble.node.hosted_groups import HostedGroups
from marble.node.node import GROUP
from marble.node.options import NodeOptions
from marble.node.partition_groups import CROWD, PartitionGroups
from marble.raft.core import Raft
from marble.replica.catch_up import CatchUpBudget
from marble.replica.cluster_clock import NodeClocks
from marble.replica.futures import Committed, Offer
from marble.replica.groups import Groups, run_turn
from marble.replica.identity import bind
from marble.replica.lending import Lending
from marble.replica.log_length import LogLength
from marble.replica.memtable_memory import MemtableMemory
from marble.runtime.env import SystemRandom
from marble.runtime.metrics import Metrics
from marble.testing.disk import DiskCrash, SimulatedFiles
from marble.testing.fast_path import SimulatedReplicator, cannot_fail, refuse_word
from marble.testing.invariants import sleeps_on_what_is_committed
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND, Loop
from marble.testing.network import LOST_US
from marble.transport.wire.codec import Envelope
from marble.types import Members, Role

TICK_US: Final = 100_000

RANGE_BYTES_MAX: Final = 200
"""A range splits when it has more than about a dozen rows."""

HANDOVER_US: Final = 3 * SECOND
"""How long others may take to take over what a node leads that is to stop."""

LENDING: Final = 0.5
"""Chance that a group of a node lends its log while its leader is steady."""

LOG_BYTES_MAX: Final = 96 * 1024
"""Of the log, unless somebody needs it."""

MEMORY_BYTES_MAX: Final = 8192
"""Of all partitions' tables together."""

_LOG_OPTIONS: Final = LogOptions(segment_bytes_max=32 * 1024, cache_bytes_max=1 << 20)


class Cluster(Protocol):
    """Where the node is."""

    name: str
    loop: Loop
    faulty: bool
    injected: Counter[str]

    def send(self, sender: int, to: int, envelopes: list[Envelope]) -> bool: ...
    def reaches(self, sender: int, to: int) -> bool: ...


class PlacedProcess:
    """One life of a node: all that a crash takes."""

    def __init__(self, node: PlacedNode) -> None:
        self.node = node
        loop, files = node.cluster.loop, node.files
        options = NodeOptions(
            cluster_id=node.cluster.name,
            node_id=node.id,
            endpoints={number: f"node-{number}:1" for number in (*node.founders, node.id)},
            tick_ms=TICK_US / 1000,
            election_ticks=10,
            heartbeat_ticks=2,
            snapshot_distance=40,
            purge_tail=10,
            join=not node.founders,
            range_bytes_max=RANGE_BYTES_MAX,
        )
        files.make_directory("")
        genesis = Members(bind(files, node.cluster.name, node.id, node.founders, SystemRandom(node.id)).voters)
        self.log = Log.open(files, _LOG_OPTIONS)
        if self.log.report.lost_durable_bytes:
            raise Violation(f"node {node.id}: {self.log.report.lost_durable_bytes} bytes that were durable are gone")
        node.life += 1
        length, memory = LogLength(self.log, LOG_BYTES_MAX), MemtableMemory(MEMORY_BYTES_MAX)
        clocks = NodeClocks(node.id, node.wall_us, lambda: loop.now)
        self.groups = Groups(node.id, self._send, 2, 10, node.life, length, memory, clocks, CatchUpBudget(self.log))
        self.offering: set[int] = set()
        self.borrowers: dict[int, SimulatedReplicator] = {}
        self.handover: Handover | None = None
        self.hosted = HostedGroups(
            options,
            files,
            self.log,
            self.groups,
            node,
            loop.random,
            Metrics(),
            offer=self.offer,
            release=lambda nbytes: None,
            left=self.offering.discard,
            lender=self._lender,
        )
        self.catalog = TableMachine(files=TableFiles(files, GROUP))
        self.hosted.add(GROUP, self.catalog, genesis)
        self.partitions = PartitionGroups(
            self.hosted,
            self.catalog,
            lambda group: TableMachine(files=TableFiles(files, group, settled=True)),
            options,
            files,
            self.log.groups,
            crowd=CROWD if node.id % 2 else 0,  # Some nodes do as if they had many.
            misses=self.misses,
        )
        self.turn()

    def _send(self, to: int, envelopes: list[Envelope]) -> bool:
        return self.node.cluster.send(self.node.id, to, envelopes)

    def misses(self, other: int) -> bool:
        """See `marble.node.node.Node.misses`."""
        return other != self.node.id and not self.node.cluster.reaches(self.node.id, other)

    def tables_of(self, group: int) -> dict[int, TableInfo]:
        """The tables of a partition as they are here now, by the ids that they were created with there."""
        machine = self.hosted.machines[group]
        assert isinstance(machine, TableMachine)
        return {info.origin: info for info in machine.catalog.by_id.values()}

    def refused_steps(self) -> list[str]:
        """Why partitions could not do with their tables what group 0 did, as far as this node tried it last."""
        tried = [future for future in self.partitions._altering.values() if future.done()]
        return [str(error) for future in tried if (error := future.exception()) is not None]

    def table_of(self, group: int, table: TableInfo) -> TableInfo | None:
        """`table` as a partition has it here now."""
        return self.tables_of(group).get(id_there(table.origin, table.home))

    def _lender(self, group: int) -> Callable[[Raft], Lending] | None:
        loop, node = self.node.cluster.loop, self.node
        if not loop.chance(LENDING):
            return None
        borrower = self.borrowers[group] = SimulatedReplicator(
            group,
            node.id,
            self.log,
            self._post,
            lambda written: loop.after(loop.between(20, 3000), node.go_on, self, written),
            lambda missed: loop.after(LOST_US, node.go_on, self, missed),
            lambda: None,
            partial(self._look, group),
            loop.chance,
            lambda: node.cluster.faulty and loop.chance(0.01),
        )

        def left(indexes: Sequence[int], term: int) -> None:
            pending = self.hosted.requests[group].pending
            for index in indexes:
                pending.add_writes(index, term, [borrower.claim(index)], node.monotonic())

        return lambda raft: Lending(group, raft, self.log, borrower, 4096, lambda: True, left)

    def _look(self, group: int) -> None:
        if group in self.groups:  # It may have ended since.
            self.groups.use(group)

    def _post(self, envelope: Envelope) -> None:
        self._send(envelope.message.to, [envelope])

    def receive(self, envelopes: Sequence[Envelope]) -> None:
        """Take a packet from the network."""
        for envelope in envelopes:
            borrower = self.borrowers.get(envelope.group)
            if borrower is None and refuse_word(envelope, self._post):
                continue
            refused = partial(self.receive, [envelope])
            taken = borrower is not None and borrower.take_in(envelope.message, envelope.batch, refused)
            self.node.cluster.injected["messages taken by borrowers"] += taken
            if not taken:
                self.groups.receive(envelope)
            elif envelope.group in self.groups and self.node.cluster.loop.chance(0.5):
                self.groups.use(envelope.group)  # Else the engine hears of it later.
            self.groups.settle()
        self.turn()

    def catch_up(self) -> None:
        """Hear of all that borrowers have done."""
        for group in self.hosted.requests:
            self.groups.use(group)
        self.turn()

    def write(self, group: int, proposal: Proposal, future: Future[Committed]) -> None:
        """Take a client's write."""
        borrower, machine = self.borrowers.get(group), self.hosted.machines.get(group)
        plain = isinstance(machine, TableMachine) and cannot_fail(proposal, machine.catalog)
        known_at = machine.applied_index if plain and machine is not None else -1
        if borrower is None or self.node.cluster.loop.chance(0.5) or not borrower.write(proposal, future, known_at):
            self.offer(group, Offer(proposal, future, None))
        else:
            self.node.cluster.injected[f"certain calls of kind {proposal.kind.name}"] += 1
        self.turn()

    def offer(self, group: int, offer: Offer) -> None:
        """Take what a client, or this node itself, wants of `group`."""
        requests = self.hosted.requests.get(group)
        if requests is None:
            offer.future.set_exception(UnavailableError("the group is not here"))
            return
        requests.offer(offer)
        self.offering.add(group)

    def turn(self) -> None:
        """Do all that there is to do."""
        if self.handover is not None and self.handover.step():
            self.handover = None
            self.node.cluster.loop.after(0, self.node.end, self)
        busy = True
        while busy:
            for group in sorted(self.offering):
                self.groups.use(group)
                if not self.hosted.requests[group].propose(self.node.monotonic()):
                    self.offering.discard(group)
            drivers = run_turn(self.groups, self.log)
            for driver in drivers:
                self.hosted.requests[driver.group].publish()
                sleeps_on_what_is_committed(driver.raft)
                # All clocks agree here. What is dated earlier ends too soon, be it a row or a lease.
                if driver.raft.role is Role.LEADER and (behind_us := self.node.wall_us() - driver.time_us()):
                    raise Violation(f"node {self.node.id} dates entries of group {driver.group} {behind_us} µs back")
            before = len(self.hosted.requests)
            self.partitions.look()
            self.groups.settle()
            busy = len(self.hosted.requests) != before

    def tick(self) -> None:
        """A tick has passed."""
        now = self.node.monotonic()
        self.groups.tick(int(now * 1_000_000))
        for group, requests in self.hosted.requests.items():
            if requests.tick(now):
                self.groups.use(group)
        self.partitions.tick()
        self.turn()


class PlacedNode:
    """A node with its disk, and its clock, which all share."""

    def __init__(self, cluster: Cluster, number: int, founders: Sequence[int]) -> None:
        self.id = number
        self.cluster = cluster
        self.founders = tuple(founders)
        self.files = SimulatedFiles(cluster.loop.random)
        self.process: PlacedProcess | None = None
        self.life = 0
        self.gone = False
        """It was removed from the cluster for good."""

    def monotonic(self) -> float:
        """A `marble.runtime.env.Clock`."""
        return self.cluster.loop.now / SECOND

    def wall_us(self) -> int:
        """As `monotonic`."""
        return 10**15 + self.cluster.loop.now

    def start(self) -> None:
        """Begin another life."""
        if self.process is None and not self.gone:
            self.act(self._begin)

    def _begin(self) -> None:
        self.process = PlacedProcess(self)
        self.cluster.loop.after(TICK_US, self._tick, self.process)

    def act(self, action: Any) -> None:
        """Let the process do something; it may end by that, since its disk may fail it."""
        try:
            action()
        except DiskCrash:
            self.crash()

    def go_on(self, process: PlacedProcess, action: Callable[[], object]) -> None:
        """Let `process` go on with something that took time, if it still lives."""
        if process is self.process:

            def go() -> None:
                action()
                process.turn()

            self.act(go)

    def stop(self) -> None:
        """End as planned, and come back."""
        process = self.process
        if process is not None and process.handover is None:
            self.cluster.loop.note(self.id, "is to stop")
            process.handover = Handover(
                process.hosted, lambda: process.hosted.requests, partial(self.cluster.reaches, self.id)
            )
            self.cluster.loop.after(HANDOVER_US, self.end, process)
            self.act(process.turn)

    def end(self, process: PlacedProcess) -> None:
        """`process` has nothing left to do."""
        if process is self.process:
            self.process = None
            self.cluster.loop.note(self.id, "has stopped")
            self.cluster.loop.after(self.cluster.loop.between(0, 2 * SECOND), self.start)

    def crash(self) -> None:
        """The power goes: what no sync covered is lost."""
        self.process = None
        self.files.crash()
        self.files.lose_power_at = None
        loop = self.cluster.loop
        loop.note(self.id, "loses power")
        loop.after(loop.between(0, 4 * SECOND), self.start)

    def _tick(self, process: PlacedProcess) -> None:
        if process is self.process:
            self.cluster.loop.after(TICK_US + self.cluster.loop.between(-2000, 2000), self._tick, process)
            self.act(process.tick)
