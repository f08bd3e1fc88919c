"""The requests of one group that need the engine: writes that wait for admission, reads, transfers and snapshots.

Invariant: offers enter the log in the order in which they came. One that must wait holds up all after it, because refusing
it and taking the next would leave a gap in an ordered stream.

The engine thread owns it. `role`, `leader`, `leading_term`, `alone`, `members` and `endpoints` may be read, and
`wait_for_leader` called, on any thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final

from marble._core.node import QueuedWrite
from marble._core.replication import Progress
from marble._core.threads import Condition
from marble.errors import LimitError, MarbleError, NotLeaderError, UnavailableError, UsageError
from marble.lsm.held_keys import HELD
from marble.lsm.machine import TableMachine
from marble.model.machine import StoredMachine
from marble.model.partitioning import FIRST_GROUP
from marble.node.held_offers import HeldOffers
from marble.node.options import NodeOptions
from marble.node.write_throttle import WriteThrottle
from marble.raft.messages import RoleChanged
from marble.replica.driver import Driver, Outcome
from marble.replica.futures import Committed, Offer, OfferStream, ReadFutures
from marble.replica.memtable_memory import MemtableMemory
from marble.runtime.logs import fields
from marble.runtime.metrics import Metrics
from marble.types import NO_NODE, Change, ChangeKind, EntryKind, Members, Role, Transition

logger = logging.getLogger("marble.raft")

CROWDED: Final = 3 / 4
"""While tables take this share of their memory limit, all writes pass the engine's admission."""


def disk_full(node: int) -> UnavailableError:
    return UnavailableError(f"the disk of node {node} is full: free some space there, and writes go on by themselves")


@dataclass(slots=True)
class _Handover:
    """Somebody waits for `target` to lead."""

    target: int
    future: Future[None]
    deadline: float
    ticks_left: int
    """For how long it may begin, also anew when it was called off: a node that has just started is reached in a moment."""


class PendingRequests:
    """Callers of one group of one node.

    Parameters
    ----------
    options
        Deadlines.
    driver
        The group's.
    release
        Told how many bytes of proposals no longer wait here.
    log_bytes
        How large the log is.
    now_us
        The monotonic clock, for leases.
    metrics
        Where counters go.
    memory
        What the tables of all groups have in memory, if that has a limit.
    places
        Where the nodes of the cluster are, if they tell another group when they move.
    lacks_space
        Whether the disk is full.
    throttle
        That of the node.
    """

    def __init__(
        self,
        options: NodeOptions,
        driver: Driver,
        release: Callable[[int], None],
        log_bytes: Callable[[], int],
        now_us: Callable[[], int],
        metrics: Metrics | None = None,
        memory: MemtableMemory | None = None,
        places: Callable[[], Mapping[int, str]] = dict,
        lacks_space: Callable[[], bool] = lambda: False,
        throttle: WriteThrottle | None = None,
    ) -> None:
        self.driver = driver
        self._throttle = throttle or WriteThrottle(options.backlog_bytes_max)
        self._memory = memory
        self._replicator = driver.replicator
        self._lacks_space = lacks_space
        self._decide_s = options.propose_timeout_s if options.decide_timeout_s is None else options.decide_timeout_s
        self.pending = ReadFutures(
            options.read_timeout_s,
            lambda request, lease: driver.raft.read_index(request, now_us(), lease),
            ask_again_ticks=options.heartbeat_ticks,
            confirm_timeout_s=options.confirm_timeout_s,
        )
        self.role = Role.FOLLOWER
        self.leader = NO_NODE
        self.leading_term = 0
        self.alone = False
        """Whether nobody else takes part, and this node leads and has applied all that was committed before it did. Then what it
        has applied is all that was ever acknowledged: others who come to take part can commit nothing without it before a turn
        has ended in which they came, and with that this is False."""
        self.refusal: Callable[[], UnavailableError] | None = None
        """Gives what all offers are answered with, once the group is to end."""
        self.members: Members = driver.raft.members
        self.endpoints: Mapping[int, str] = driver.endpoints
        self._places = places
        self._options = options
        self._sole = self.members.all == (options.node_id,)
        self._release_bytes = release
        self._log_bytes = log_bytes
        self._now_us = now_us
        metrics = metrics or Metrics()
        self._read_seconds = metrics.histogram("read_index_seconds")
        self._reads_confirmed = metrics.counter("reads_confirmed")
        partition = driver.group >= FIRST_GROUP
        self._leaders = metrics.counter("partition_leader_changes") if partition else metrics.counter("leader_changes")
        self._stored = driver.machine if isinstance(driver.machine, StoredMachine) else None
        self._offers: list[Offer] = []
        self._held = HeldOffers(driver.machine, options.propose_timeout_s)
        self._has_steps = False
        """Whether an offer may be of a kind that not every member knows."""
        self._stalled_since: float | None = None
        self._handovers: list[_Handover] = []
        self._snapshots: list[tuple[int, Future[int]]] = []
        """Who waits for a snapshot, and what had been applied when it was asked for."""
        self._changed = Condition()
        self._disk_hangs = False
        self._note_halt()

    @property
    def leader_endpoint(self) -> str | None:
        """Where the leader is, as far as this node knows."""
        return self._places().get(self.leader) or self.endpoints.get(self.leader)

    def offer(self, offer: Offer) -> None:
        """Take an offer in, to be proposed with all others of this turn."""
        self._offers.append(offer)
        self._has_steps |= offer.proposal.kind is EntryKind.JOINT

    def take_queued(self, now: float) -> bool:
        """Take in the writes that other threads have queued at the replicator. Returns whether there were any."""
        writes = self._replicator.take_queued()
        for write in writes:
            # A line must not wait for a row lock: the step that releases it may be behind it in the client's window.
            lane = OfferStream(patient=False) if write.is_of_line else None
            offer = Offer(write.proposal, write, write.term, lane, now)
            if self._lacks_space():
                self._refuse([offer], disk_full(self._options.node_id))
            else:
                self.offer(offer)
        return bool(writes)

    @property
    def may_propose(self) -> bool:
        """Whether offers wait that the core would take now, as far as is known."""
        return self._held.may_go

    def propose(self, now: float) -> bool:
        """Offer the core what has gathered. What it has no room for now waits, in order, and is to be offered again.

        Returns whether anything waits so.
        """
        raft = self.driver.raft
        leading = raft.term if raft.role is Role.LEADER else 0
        self._refuse_lanes()
        steps, self._has_steps = self._has_steps, False
        self._held.led(leading, raft.last_index)
        self._offers, late = self._held.take(self._offers, now, steps=steps)
        if late:
            self._refuse(late, UnavailableError(HELD))
        if self._held.looked:
            self._refuse_lanes()
        over = [offer for offer in self._offers if offer.term not in (None, leading)]
        batch = [offer for offer in self._offers if offer.term in (None, leading)] if over else self._offers
        self._offers = []
        self._refuse(over, NotLeaderError("this node's leadership is over"))
        if self.refusal is not None:
            self._refuse(batch, self.refusal())
            return self._waits
        limit = self._options.log_bytes_max
        if limit is not None and self._log_bytes() > limit:
            # A snapshot should have made room before. If one can be written by now, it will.
            self.driver.request_snapshot()
            error = LimitError.of(
                "max_log_size", f"the log has {self._log_bytes()} bytes, more than max_log_size ({limit}): retry"
            )
            self._refuse(batch, error)
            return self._waits
        stalled_since, self._stalled_since = self._stalled_since, None
        if not batch:
            return self._waits
        try:
            admitted = self._admitted(batch, now)
            first = self.driver.propose(admitted)
        except NotLeaderError as not_leader:
            self._refuse(batch, not_leader)
        except UnavailableError as full:
            stalled_since = now if stalled_since is None else stalled_since
            if now - stalled_since < self._options.propose_timeout_s:
                self._offers, self._stalled_since = batch, stalled_since
            else:
                self._refuse(batch, full)
        else:
            self._offers = batch[len(admitted) :]
            self._has_steps |= steps and bool(self._offers)
            self._throttle.admit(sum(offer.proposal.nbytes for offer in admitted))
            self._release(admitted)
            if self._held.looked:
                self._held.proposed(first.index, admitted)
        return self._waits

    @property
    def _waits(self) -> bool:
        return bool(self._offers or self._held.waiting)

    @property
    def owes_writes(self) -> bool:
        """Whether something was offered that has no answer yet."""
        return self._waits or self._replicator.has_writes

    def _admits_all(self) -> bool:
        """Whether a write may enter the log without the engine: nothing waits, lags, or is locked or limited."""
        return (
            not self._waits
            and self.driver.raft.applied_index >= self._replicator.noop_index
            and not self._held.has_locks
            and self.refusal is None
            and self._options.log_bytes_max is None
            and not self._throttle.is_active
            and (self._memory is None or self._memory.share < CROWDED)
            and not self._lacks_space()
        )

    def _settle(self) -> None:
        """Tell the replicator whether its queue is open, and what the engine waits for."""
        raft = self.driver.raft
        leading = raft.term if raft.role is Role.LEADER else 0
        self._held.led(leading, raft.last_index)
        self._throttle.note(self.driver.group, 0 if self._stored is None else self._stored.backlog_bytes)
        open_term = leading if leading and self._admits_all() else 0
        waits = self.pending.any or self._waits
        bytes_max = self._options.uncommitted_bytes_max // 2
        self._replicator.settle(open_term, bytes_max, self.driver.time_us, waits, raft.quiesced_index)

    def _reply(self) -> None:
        for future, reply in self._replicator.take_replies():
            if isinstance(reply, BaseException):
                future.set_exception(reply)
            else:
                future.set_result(Committed(*reply))

    def _admitted(self, batch: list[Offer], now: float) -> list[Offer]:
        """The first of `batch`, as many as flushes and compactions keep up with. Raises LimitError if that is none."""
        if self._memory is not None and self._memory.share >= 1:
            raise LimitError.of(
                "memory_bytes_max",
                f"tables are written faster than their files: {self._memory.nbytes} bytes wait in memory, all that memory_bytes_max allows",
            )
        credit = self._throttle.credit(now)
        if credit <= 0:
            raise LimitError.of(
                "backlog",
                f"the disk does not keep up: {self._throttle.backlog:,} bytes wait for a flush or compaction; retry later",
            )
        for count, offer in enumerate(batch, 1):
            if (credit := credit - offer.proposal.nbytes) <= 0:
                return batch[:count]
        return batch

    def change_membership(
        self,
        changes: Sequence[Change],
        endpoints: Mapping[int, str],
        transition: Transition,
        future: Future[Committed],
    ) -> None:
        """Propose a change; `future` gets its answer."""
        try:
            known = self.driver.peers.keys() | endpoints.keys() | self.endpoints.keys()
            for change in changes:
                if change.kind is not ChangeKind.REMOVE and change.node not in known:
                    raise UsageError(
                        f"cannot add node {change.node}: its endpoint is unknown. Give it as {change.node}=HOST:PORT"
                    )
            self.driver.propose_membership(changes, endpoints, transition, future)
        except (UsageError, NotLeaderError, UnavailableError) as error:
            future.set_exception(self._placed(error))

    def transfer_leadership(self, target: int, future: Future[None], now: float) -> None:
        """Hand the leadership over; `future` ends when `target` leads, or does not in time."""
        raft = self.driver.raft
        try:
            if (peer := self._follower(target)) is None:
                raft.transfer_leadership(target)
            else:
                # Writes wait during a transfer, so it begins only when the target has answered a probe. One that is under way will do.
                raft.wake()
                if peer.state == "replicate":
                    raft.report_way_lost(target)
        except (UsageError, NotLeaderError) as error:
            future.set_exception(self._placed(error))
        else:
            for earlier in self._handovers:
                if earlier.target != target:
                    earlier.ticks_left = 0
            deadline = now + self._options.propose_timeout_s
            self._handovers.append(_Handover(target, future, deadline, self._options.election_ticks - 1))

    def snapshot(self, future: Future[int]) -> None:
        """Take a snapshot; `future` gets the index at which it stands."""
        self._snapshots.append((self.driver.raft.applied_index, future))
        self.driver.request_snapshot()

    @property
    def owes(self) -> bool:
        """Whether somebody may come to have waited too long, which `tick` finds out."""
        return bool(self._handovers) or self.pending.any or self._replicator.has_writes or self._replicator.has_reads

    def tick(self, now: float) -> bool:
        """A tick has passed: end what has waited too long. Returns whether the core may have heard of it."""
        late = [handover for handover in self._handovers if handover.deadline <= now]
        for handover in late:
            self._handovers.remove(handover)
            handover.future.set_exception(UnavailableError(f"node {handover.target} did not take over in time"))
        for handover in self._handovers:
            if handover.ticks_left:
                handover.ticks_left -= 1
                self._try_handover(handover.target)
        self._replicator.expire(now, self._decide_s)
        if self.pending.expire(now):
            self.driver.raft.retry_reads()
        return bool(late) or self.owes

    def _try_handover(self, target: int) -> None:
        peer = self._follower(target)
        if peer is not None and peer.state == "replicate" and not peer.backlog:
            self.driver.raft.transfer_leadership(target)

    def _follower(self, node: int) -> Progress | None:
        """What this node knows of another voter, if it leads."""
        raft = self.driver.raft
        return raft.progress[node] if raft.role is Role.LEADER and node in raft.voters and node != raft.id else None

    def publish(self) -> Outcome:
        """Tell those who wait what the last turn decided, and return it."""
        outcome = self.driver.take_outcome()
        raft = self.driver.raft
        self._reply()
        for begun in self.pending.answered(outcome.reads, raft.applied_index):
            self._read_seconds.observe(self._now_us() / 1_000_000 - begun)
            self._reads_confirmed.add()
        if self._disk_hangs and self.pending.halted:
            self.pending.refuse_reads(raft.persisted_index, self.pending.halted)
        if outcome.members_changed:
            self.members, self.endpoints = self.driver.raft.members, self.driver.endpoints
            self._sole = self.members.all == (self._options.node_id,)
        for event in outcome.events:
            self._note(event)
        if outcome.members_changed or outcome.events:
            self._note_halt()
        self.alone = self._sole and 0 != self.leading_term == raft.log.term_or_zero(raft.applied_index)
        for answer in outcome.snapshots:
            self._answer_snapshots(answer)
        if self._handovers:
            self._check_handovers()
        self._settle()
        return outcome

    def note_disk(self, hangs: bool) -> None:
        """Whether the log has got no further for long."""
        self._disk_hangs = hangs
        self._note_halt()

    def _note_halt(self) -> None:
        """Who reads or follows tables at a node that applies nothing of what others commit is to know why."""
        own, machine = self._options.node_id, self.driver.machine
        why = ""
        if self.driver.group < FIRST_GROUP and self.leader == NO_NODE and own not in self.members.all:
            why = "is no member of the cluster: it was removed, or is not added yet"
        elif self._disk_hangs and self.leader not in (NO_NODE, own):
            why = "gets nothing written: its disk hangs, or is full"
        self.pending.halted = why and f"node {own} {why}; ask another one"
        if isinstance(machine, TableMachine):
            machine.outcomes.halt(self.pending.halted)

    def _answer_snapshots(self, answer: int | Exception) -> None:
        # One that was being written when another was asked for is not the one that was asked for.
        late = [each for each in self._snapshots if isinstance(answer, int) and answer < each[0]]
        waiting = [future for asked, future in self._snapshots if not isinstance(answer, int) or answer >= asked]
        self._snapshots = late
        for future in waiting:
            if isinstance(answer, int):
                future.set_result(answer)
            else:
                future.set_exception(UnavailableError(f"no snapshot could be taken: {answer}"))

    def _check_handovers(self) -> None:
        raft = self.driver.raft
        waiting, self._handovers = self._handovers, []
        for handover in waiting:
            if raft.leader == handover.target:
                handover.future.set_result(None)
            elif raft.role is Role.LEADER and raft.transferee != handover.target and not handover.ticks_left:
                why = "is it stopped, or far behind?"
                if (peer := self._follower(handover.target)) is not None and peer.backlog:
                    why = f"try again when it has applied {peer.backlog:,} more entries"
                handover.future.set_exception(
                    UnavailableError(f"node {handover.target} did not take over, so node {raft.id} still leads: {why}")
                )
            elif raft.leader not in (NO_NODE, raft.id):
                handover.future.set_exception(UnavailableError(f"node {raft.leader} leads, not {handover.target}"))
            else:
                self._handovers.append(handover)

    def wait_for_leader(self, timeout_s: float, give_up: Callable[[], bool]) -> bool:
        """Wait on a caller's thread until a leader is known or `give_up` says so; False after `timeout_s` seconds."""
        with self._changed:
            return self._changed.wait_for(lambda: self.leader != NO_NODE or give_up(), timeout_s)

    def abandon(self, gone: MarbleError) -> None:
        """The engine has ended because of `gone`: answer everyone who still waits."""
        offers, self._offers, self._held.waiting = self._offers + self._held.waiting, [], []
        for offer in offers:
            offer.future.set_exception(gone)
        self.pending.abandon(gone)
        self._throttle.note(self.driver.group, 0)
        self._replicator.stop(gone)
        self._reply()
        for handover in self._handovers:
            handover.future.set_exception(gone)
        for _, future in self._snapshots:
            future.set_exception(gone)
        self._handovers, self._snapshots = [], []
        if isinstance(self.driver.machine, TableMachine):
            self.driver.machine.notify()
            self.driver.machine.outcomes.end()
        with self._changed:
            self.role, self.leader, self.alone = Role.FOLLOWER, NO_NODE, False
            self._changed.notify_all()

    def _refuse(self, offers: list[Offer], error: MarbleError) -> None:
        self._release(offers)
        error = self._placed(error)
        for offer in offers:
            if offer.lane is not None:
                offer.lane.refusal = error
            offer.future.set_exception(error)

    def _refuse_lanes(self) -> None:
        """Refuse what would overtake an earlier offer of its lane."""
        kept: list[Offer] = []
        for offer in self._offers:
            refusal = None if offer.lane is None else offer.lane.refusal
            if isinstance(offer.future, QueuedWrite) and offer.future.follows_refusal:
                offer.future.skip()
            elif refusal is None:
                kept.append(offer)
            else:
                self._refuse([offer], refusal)
        self._offers = kept

    def _placed(self, error: MarbleError) -> MarbleError:
        """`error`, with the place of the leader: the core knows ids only, and a caller needs to know where to go."""
        return NotLeaderError(str(error), self.leader_endpoint) if isinstance(error, NotLeaderError) else error

    def _release(self, offers: list[Offer]) -> None:
        if nbytes := sum(offer.proposal.nbytes for offer in offers if not isinstance(offer.future, QueuedWrite)):
            self._release_bytes(nbytes)

    def _note(self, event: RoleChanged) -> None:
        leader = event.leader or "unknown"
        logger.info(
            "node %d is %s of group %d in term %d, leader %s",
            self._options.node_id,
            event.role.value,
            self.driver.group,
            event.term,
            leader,
            extra=fields(node=self._options.node_id, group=self.driver.group, term=event.term, role=event.role.value),
        )
        if event.leader not in (NO_NODE, self.leader) and len(self.members.all) > 1:
            self._leaders.add()
        self.pending.led(event.leader != NO_NODE, self._now_us() / 1_000_000)
        with self._changed:
            self.role, self.leader = event.role, event.leader
            leading_term = event.term if event.role is Role.LEADER else 0
            if leading_term != self.leading_term:
                self._replicator.release_resenders()
            self.leading_term = leading_term
            self._changed.notify_all()
