"""All groups of one node behind one door: what comes in is routed, what goes out travels together, what sleeps costs nothing.

Rule 1: a group that nothing has touched since the last turn is not looked at. Whoever gives a driver anything takes it from
`Groups.use`, which notes that.
Rule 2: what all groups send to one peer in a turn is handed to the transport in one call, groups in ascending order.
Rule 3: a group that sleeps gets no ticks. In their place a node tells each peer with one NODE_BEAT that it is alive, for all
groups that sleep under its lead. When that falls silent for an election timeout, or tells of a new life of its sender (which
has forgotten whom it leads), the groups that follow it wake, and count time for themselves again. What is due with their
files they are told a few at a time.
Rule 4: nobody answers those beats. So a node that knows no leader of group 0 for long, and may be cut off, wakes what it leads.
Rule 5: a beat tells its sender's clock. Other nodes get one for that alone, which names no life.

Pure like the driver: no thread, and no clock of its own.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import pyarrow as pa

from marble.errors import InvariantError, ProtocolError, UsageError
from marble.raft.messages import Message, MessageKind
from marble.raft.terms import VOTE_REQUESTS
from marble.replica.catch_up import CatchUpBudget
from marble.replica.cluster_clock import NodeClocks
from marble.replica.driver import Driver
from marble.replica.jobs import CompactJob, FileJob, Log, MachineJob
from marble.replica.log_length import LogLength
from marble.replica.memtable_memory import MemtableMemory
from marble.replica.message_sender import Send
from marble.transport.wire.codec import Envelope
from marble.types import NO_NODE, Role

NO_LIFE: Final = 0
"""In a beat that stands for no group."""

ASKED_MAX: Final = 256
"""Who asks does so again: what is more than this is passed over."""

ELECTED_AT_ONCE_MAX: Final = 100
"""More groups that sleep under a silent node give it another election timeout: it may be busy, and their elections would not help."""

EARLY_MAX: Final = 4096
"""So many requests for votes are kept for groups that may be about to begin here."""

FILES_LOOKED_AT: Final = 64
"""Of so many groups that sleep the files are looked after at a time: a thousand of them cost no more."""

LOGS_LOOKED_AT: Final = 128
"""To shorten the log takes a look at each group: so many for each heartbeat interval, on average."""


@dataclass(frozen=True, slots=True)
class Write:
    """A write of one group that a sync must make durable: the answer of `Driver.begin`; 0 if it has only entries."""

    driver: Driver
    number: int


@dataclass(slots=True)
class _PeerHeartbeats:
    """What is heard of a node that leads groups which sleep here: the name of its life, and ticks since it was heard."""

    life: int = 0
    silent_ticks: int = 0


class Groups:
    """The drivers of one node. Not thread-safe: one thread owns it and them.

    Parameters
    ----------
    node_id
        This node.
    send
        Takes the messages for a peer. The drivers must be made with `post` instead.
    heartbeat_ticks, election_ticks
        How often the node tells that it is alive, and how long it waits for others who do.
    life
        Names this run of the node; another run has another number.
    length
        Keeps their log short. None: it gets as long as their own policies let it.
    memory
        Bounds what their memtables take. None: each is bounded for itself.
    clocks
        Those that the drivers share. None: beats tell none.
    catch_up
        Bounds what a turn reads for peers that lag. None: only flow control does.
    """

    def __init__(
        self,
        node_id: int,
        send: Send,
        heartbeat_ticks: int,
        election_ticks: int,
        life: int,
        length: LogLength | None = None,
        memory: MemtableMemory | None = None,
        clocks: NodeClocks | None = None,
        catch_up: CatchUpBudget | None = None,
    ) -> None:
        self.memory = memory
        self.clocks = clocks
        self._node_id = node_id
        self._send = send
        self._heartbeat_ticks = heartbeat_ticks
        self._election_ticks = election_ticks
        self._life = life
        self._length = length
        self._catch_up = catch_up
        self._drivers: dict[int, Driver] = {}
        self.calls: set[int] = set()
        """Groups that are not here, in which another node wants this one's vote."""
        self._early: dict[int, tuple[int, Envelope]] = {}
        """The last such request in each, with the tick up to which it waits for its group."""
        self.asked: list[pa.RecordBatch] = []
        """Entries that other nodes want to have in the log of group 0."""
        self._touched: set[int] = set()
        self._held: set[int] = set()
        """Groups that have something to apply, and no memory for it."""
        self._outgoing: dict[int, list[Envelope]] = {}
        self._awake: set[int] = set()
        self._asleep: dict[int, set[int]] = {}
        """Leader -> groups that sleep under its lead; no empty sets."""
        self._followers: list[int] | None = None
        """Who follows this node in groups that sleep. None: to be counted."""
        self._ailing: set[int] = set()
        """Those that sleep and lack a file: they get ticks all the same, or nobody would fetch it."""
        self._unasked: list[int] = []
        """Those that sleep and whose files were not looked after yet, this time round."""
        self._sleep_counted_at: dict[int, int] = {}
        """All that sleep, and up to which tick they know how much time has passed."""
        self._beats: dict[int, _PeerHeartbeats] = {}
        self._ticks = self._leaderless_ticks = 0

    def add(self, driver: Driver) -> None:
        """Take `driver` in. Raises UsageError if there is one of that group."""
        if driver.group in self._drivers:
            raise UsageError(f"group {driver.group} is there already")
        if self._catch_up is not None:
            driver.raft.limit_catch_up(partial(self._catch_up.spend, driver.group))
        last = next(reversed(self._drivers), -1)
        self._drivers[driver.group] = driver
        if driver.group < last:
            self._drivers = dict(sorted(self._drivers.items()))
        self._awake.add(driver.group)
        self._touched.add(driver.group)
        self._note_memory(driver)

    def remove(self, group: int) -> None:
        """Let go of the driver of `group`, which is at rest."""
        self._drivers = {number: driver for number, driver in self._drivers.items() if number != group}
        self._awake.discard(group)
        self._touched.discard(group)
        self._ailing.discard(group)
        self._sleep_counted_at.pop(group, None)
        self._held.discard(group)
        if self.memory is not None:
            self.memory.forget(group)
        self._forget_sleep(group)

    def __iter__(self) -> Iterator[Driver]:
        """All drivers, ascending by group."""
        return iter(self._drivers.values())

    def __contains__(self, group: int) -> bool:
        return group in self._drivers

    def use(self, group: int) -> Driver:
        """The driver of `group`, to be given something. Raises UsageError if there is none."""
        driver = self._drivers.get(group)
        if driver is None:
            raise UsageError(f"this node has no group {group}, only {sorted(self._drivers)}")
        self._touched.add(group)
        if driver.enter():
            self._note_memory(driver)
        return driver

    @property
    def awake(self) -> frozenset[int]:
        """The groups that get ticks."""
        return frozenset(self._awake)

    @property
    def led(self) -> int:
        """How many groups this node leads."""
        awake = sum(self._drivers[group].raft.role is Role.LEADER for group in self._awake)
        return awake + len(self._asleep.get(self._node_id, ()))

    # -- what comes in -----------------------------------------------------------------------------------------------

    def receive(self, envelope: Envelope) -> bool:
        """Take a peer's message. False if it is for another node, or a group that is not here.

        Raises ProtocolError if the message is at fault.
        """
        message = envelope.message
        if message.to != self._node_id:
            return False
        if message.kind is MessageKind.NODE_BEAT:
            self._hear(message)
            return True
        if message.kind is MessageKind.PROPOSAL:
            assert envelope.batch is not None
            if envelope.group == 0 and len(self.asked) < ASKED_MAX:
                self.asked.append(envelope.batch)
            return True
        if envelope.group not in self._drivers:
            if message.kind in VOTE_REQUESTS:
                self.calls.add(envelope.group)
                if len(self._early) < EARLY_MAX:
                    self._early[envelope.group] = self._ticks + self._election_ticks, envelope
            return False
        self.use(envelope.group).receive(envelope)
        return True

    def tick(self, now_us: int = 0, lacks_space: bool = False) -> None:
        """One tick of the clock, for every group that is awake; see `Raft.tick`."""
        if lacks_space:
            self._wake(self._node_id)  # Others may have to lead them.
        if self._early:
            self._hear_early()
        if self._ticks % self._election_ticks == 0:
            self._look_after_files()
            if self.memory is not None:  # Files may be written by now that could not be before.
                self._touched |= self.memory.spill(self._drivers)
        for group in sorted(self._awake | self._ailing):
            if lacks_space or not self._drivers[group].pass_tick(now_us):
                self.use(group).tick(now_us, lacks_space)
        self._ticks += 1
        if self._ticks % self._heartbeat_ticks == 0:
            self._send_beats()
            self._follow_clocks()
        if self._ticks % (2 * self._election_ticks) == 0:
            self._tell_clock()
        if self._ticks % (self._heartbeat_ticks * (1 + len(self._drivers) // LOGS_LOOKED_AT)) == 0:
            self.shorten_log()
        for leader in sorted(self._asleep):
            beats = self._beats.setdefault(leader, _PeerHeartbeats())
            beats.silent_ticks += 1
            if leader != self._node_id and beats.silent_ticks > self._election_ticks:
                self._wake(leader, beats.silent_ticks if len(self._asleep[leader]) <= ELECTED_AT_ONCE_MAX else 0)
        main = self._drivers.get(0)
        self._leaderless_ticks = self._leaderless_ticks + 1 if main is not None and main.raft.leader == NO_NODE else 0
        if self._leaderless_ticks == 2 * self._election_ticks:
            self._wake(self._node_id)

    def _hear_early(self) -> None:
        """Who is to lead a new group may have begun it before the others. If they forgot that he asked, the next one would be elected."""
        for group, (until, envelope) in sorted(self._early.items()):
            if group in self._drivers or until <= self._ticks:
                del self._early[group]
            if group in self._drivers:
                with contextlib.suppress(ProtocolError):  # It changed nothing.
                    self.use(group).receive(envelope)

    def _look_after_files(self) -> None:
        if not self._unasked:
            self._unasked = [*self._sleep_counted_at]
        asked = {*self._unasked[-FILES_LOOKED_AT:], *self._ailing} & self._sleep_counted_at.keys()
        del self._unasked[-FILES_LOOKED_AT:]
        for group in asked:
            self._count_sleep(group)
        self._ailing = {group for group in asked if self._drivers[group].lacks_files}

    def _count_sleep(self, group: int) -> None:
        ticks, self._sleep_counted_at[group] = self._ticks - self._sleep_counted_at[group], self._ticks
        if group not in self._ailing and self._drivers[group].slept(ticks):
            self._touched.add(group)

    def report_unreachable(self, peer: int) -> None:
        """The link to `peer` was lost."""
        for driver in self:
            if peer in driver.raft.progress:
                self._lose(driver.group, peer)

    def _lose(self, group: int, peer: int) -> None:
        raft = self.use(group).raft
        raft.report_unreachable(peer)
        raft.call_off_transfer(peer)

    def report_way_lost(self, peer: int) -> None:
        """One of several ways to `peer` was lost, with entries under way on it."""
        for driver in self:
            if peer in driver.raft.progress:
                self.use(driver.group).raft.report_way_lost(peer)

    def _hear(self, beat: Message) -> None:
        if self.clocks is not None:
            self.clocks.hear(beat)
        if beat.context == NO_LIFE:
            return
        beats = self._beats.setdefault(beat.sender, _PeerHeartbeats())
        reborn = beats.life not in (0, beat.context)
        beats.life, beats.silent_ticks = beat.context, 0
        if reborn:
            self._wake(beat.sender)

    def _send_beats(self) -> None:
        self._beat(self._sleeping_followers(), self._life)

    def _tell_clock(self) -> None:
        nodes = self._drivers[0].raft.members.all if 0 in self._drivers else ()
        if self.clocks is not None and self._node_id in nodes:
            self._beat(sorted({*nodes} - {self._node_id, *self._sleeping_followers()}), NO_LIFE)

    def _follow_clocks(self) -> None:
        """The replicator of a quiesced group dates entries from the time that it was last told."""
        if self.clocks is not None and self.clocks.take_jump():
            for group in sorted(self._asleep.get(self._node_id, ())):
                self.use(group)

    def _beat(self, peers: Iterable[int], life: int) -> None:
        beats = [Message(MessageKind.NODE_BEAT, self._node_id, peer, 0, context=life) for peer in peers]
        for beat in beats if self.clocks is None else self.clocks.tell(beats):
            self.post(beat.to, [Envelope(0, beat)])

    def _sleeping_followers(self) -> list[int]:
        if self._followers is None:
            leading = self._asleep.get(self._node_id, set())
            peers = {peer for group in leading for peer in self._drivers[group].raft.members.all}
            self._followers = sorted(peers - {self._node_id})
        return self._followers

    def _wake(self, leader: int, silent_ticks: int = 0) -> None:
        self._followers = None
        for group in sorted(self._asleep.pop(leader, ())):
            self.use(group).raft.wake(silent_ticks)
            self._awake.add(group)

    # -- what goes out -----------------------------------------------------------------------------------------------

    def post(self, to: int, envelopes: list[Envelope]) -> bool:
        """What drivers call to send: kept until `flush`, which tells them of what could not be sent."""
        self._outgoing.setdefault(to, []).extend(envelopes)
        return True

    def flush(self) -> None:
        """Hand everything that was posted to the transport, peers in ascending order."""
        outgoing, self._outgoing = self._outgoing, {}
        for peer in sorted(outgoing):
            if not self._send(peer, outgoing[peer]):
                lost = {envelope.group for envelope in outgoing[peer]}
                for group in sorted(lost & self._drivers.keys()):
                    self._lose(group, peer)

    def begin(self) -> tuple[bool, list[Write]]:
        """Begin one Ready of each group that has one, and send what may go at once.

        Returns
        -------
        bool
            Whether there was any.
        list of Write
            Those that need a sync: when it is done, hand them to `persisted`.
        """
        drivers = [self._drivers[group] for group in sorted(self._touched)]
        if not drivers:
            self.flush()
            return False, []
        replicators = drivers[0].replicator.host
        # The sync thread writes entries while they are sent. A group of one node has nothing to overlap with.
        unwritten = {
            driver.group
            for driver in drivers
            if driver.replicator.needs_write
            and not (len(driver.raft.members.all) > 1 and replicators.request_sync(driver.replicator))
        }
        replicators.flush(driver.replicator for driver in drivers)
        writes, begun = [], False
        for driver in drivers:
            number = 0
            if driver.has_ready():
                begun, number = True, driver.begin()
            if number or driver.group in unwritten:
                writes.append(Write(driver, number))
        self.flush()
        return begun, writes

    def persisted(self, writes: Iterable[Write]) -> None:
        """The log was synced after these began."""
        for write in writes:
            # A group may have ended since that had no more to wait for: an earlier sync had its entries.
            if self._drivers.get(write.driver.group) is write.driver:
                self.use(write.driver.group).persisted(write.number)
        self.flush()

    def take_purged(self) -> bool:
        """Whether the log has become superfluous in part: `Log.purge` is worth a call after the next sync."""
        return bool([group for group in self._touched if self._drivers[group].take_purged()])

    @property
    def log_is_long(self) -> bool:
        """Whether the log was too long when it was last looked at."""
        return self._length is not None and self._length.exceeded

    def shorten_log(self, *, asked: bool = False) -> bool:
        """Have groups let go of the log if it is too long; see `LogLength.shorten`. Returns whether it is."""
        if self._length is None:
            return False
        self._touched |= self._length.shorten(self._drivers, asked=asked)
        return self._length.exceeded

    def take_applies(self, later: Callable[[Driver], bool] = lambda driver: False) -> list[MachineJob]:
        """What the machines of touched groups have to do, at most one job each; not of those that `later` leaves alone."""
        if self.memory is not None and self.memory.holds_up(self._drivers):
            self._held |= self._touched
            return []
        return self._take(lambda driver: None if later(driver) else driver.take_apply())

    @property
    def held_up(self) -> bool:
        """Whether something waits to be applied until a file has been written."""
        return bool(self._held)

    def finish_apply(self, job: MachineJob) -> None:
        """`job` has run."""
        driver = self.use(job.group)
        driver.finish_apply(job)
        self._note_memory(driver)

    def _note_memory(self, driver: Driver) -> None:
        if self.memory is not None and self.memory.note(driver):
            self._touched |= self.memory.spill(self._drivers)

    def take_snapshots(self) -> list[FileJob]:
        """What touched groups have to do with files of snapshots, at most one job each."""
        return self._take(Driver.take_snapshot)

    def finish_snapshot(self, job: FileJob) -> None:
        """`job` has run."""
        driver = self.use(job.group)
        driver.finish_snapshot(job)
        self._note_memory(driver)
        if self._held and not (self.memory is not None and self.memory.holds_up(self._drivers)):
            self._touched |= self._held
            self._held = set()

    def take_compactions(self) -> list[CompactJob]:
        """What the machines of touched groups have to compact, at most one job each."""
        return self._take(lambda driver: driver.compactor.take_job())

    def finish_compaction(self, job: CompactJob) -> None:
        """`job` has run."""
        self.use(job.group).finish_compaction(job)

    def _take[J](self, take: Callable[[Driver], J | None]) -> list[J]:
        drivers = self._drivers
        # Of one group, as most nodes have it, there is no order.
        touched = self._touched if len(self._touched) < 2 else sorted(self._touched)
        return [job for group in touched if (job := take(drivers[group])) is not None]

    def end_turn(self) -> list[Driver]:
        """The drivers that were touched since the last call: their outcomes are worth a look."""
        touched = [self._drivers[group] for group in sorted(self._touched)]
        self._touched.clear()
        for driver in touched:
            self._note_sleep(driver)
        if self._catch_up is not None:
            self._catch_up.renew()
        return touched

    def _note_sleep(self, driver: Driver) -> None:
        group, raft = driver.group, driver.raft
        if not raft.quiesced:
            if group not in self._awake:
                self._awake.add(group)
                self._count_sleep(group)
                del self._sleep_counted_at[group]
                self._forget_sleep(group)
        elif group in self._awake:
            self._awake.discard(group)
            self._sleep_counted_at[group] = self._ticks
            self._followers = None
            if raft.leader != NO_NODE:
                self._asleep.setdefault(raft.leader, set()).add(group)
                self._beats.setdefault(raft.leader, _PeerHeartbeats()).silent_ticks = 0

    def _forget_sleep(self, group: int) -> None:
        self._followers = None
        for leader in [leader for leader, groups in self._asleep.items() if group in groups]:
            self._asleep[leader].discard(group)
            if not self._asleep[leader]:
                del self._asleep[leader]


def sync(log: Log, writes: Sequence[Write]) -> None:
    """Make `writes` durable. Raises InvariantError if the disk fails: the node must then stop."""
    replicators = [*dict.fromkeys(write.driver.replicator for write in writes)]
    if replicators and not replicators[0].host.sync(replicators):
        log.sync()  # Raises with the reason.
        raise InvariantError("the log could not be written: this node must stop")
    if any(write.number for write in writes):
        log.sync()


def run_turn(groups: Groups, log: Log, files: bool = True) -> list[Driver]:
    """Carry out inline all that the touched groups have to do, with one sync for all of them, until nothing is left.

    Without `files`, what is to be done with files of snapshots is left, as long as there is memory without it.

    Returns the drivers that were touched. Raises whatever the log or a machine raised: the node must then stop.
    """
    busy = True
    while busy:
        busy, writes = groups.begin()
        busy |= bool(writes)
        purged = groups.take_purged()
        sync(log, writes)
        if purged:
            log.sync()
            log.purge()
        groups.persisted(writes)
        for job in groups.take_applies():
            job.run()
            groups.finish_apply(job)
            busy = True
        for file_job in groups.take_snapshots() if files or groups.held_up else ():
            file_job.run()
            groups.finish_snapshot(file_job)
            busy = True
    return groups.end_turn()
