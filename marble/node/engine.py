"""The engine of a node: one thread that owns the drivers, a bounded inbox before it, and workers beside it.

Rule 1: everything that touches a driver or a core happens on the engine thread. Other threads (callers, Flight handlers)
post to the inbox and wait on futures; readers of tables need no thread of ours at all.
Rule 2: neither a slow disk nor a large batch keeps the engine from hearing its peers: syncs of the log, the machines' work
and files of snapshots are jobs of a `Worker` each. One sync is under way at a time, and what begins meanwhile shares the next.
Rule 3: what fails on any of these threads ends the engine, and with it the node: `failure` says why, every waiting caller
gets an error, and `stopped` is set.

Threads: ``marble-engine-N`` (this class), ``marble-log-N`` (syncs), ``marble-apply-N`` (the machines' writing side),
``marble-snapshot-N`` (files of snapshots), ``marble-compact-N`` (the machines' files), each with the number of the node.
`Engine.stop` ends them all.
"""

from __future__ import annotations

import logging
import math
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from marble._core.node import Replicators
from marble._core.threads import Actions, Reminder, undisturbed
from marble.errors import InvariantError, MarbleError, NotLeaderError, ProtocolError, UnavailableError, UsageError
from marble.logstore.log import Log
from marble.lsm.machine import caches_of
from marble.node.inbox import Inbox
from marble.node.options import NodeOptions
from marble.node.partition_groups import PartitionGroups, ended
from marble.node.pending_requests import PendingRequests, disk_full
from marble.replica.driver import Driver
from marble.replica.futures import Offer, promise
from marble.replica.groups import Groups, Write, sync
from marble.replica.jobs import ApplyJob, CompactJob, FileJob, MachineJob, ScrubJob, WriteJob
from marble.runtime.engine_thread import mark_engine_thread
from marble.runtime.env import Clock
from marble.runtime.logs import fields
from marble.runtime.metrics import Metrics
from marble.runtime.workers import Worker
from marble.transport.wire.codec import Envelope

logger = logging.getLogger("marble.node")
_files_log = logging.getLogger("marble.lsm")
_messages_log = logging.getLogger("marble.transport")

QUICK_APPLY_BYTES_MAX: Final = 256 * 1024
"""More than this is never applied on the engine's own thread."""

CALLBACK_WAIT_S: Final = 0.1
"""For how long a callback that reads waits until entries are applied. Peers are not heard meanwhile."""

FEW_GROUPS: Final = 16
"""So many are looked at whenever members or leaders have changed; more than these once a tick."""

FREE_BYTES_MIN: Final = 256 * 1024 * 1024
"""With less left on its disk the log is not synced on the engine's own thread, which would wait there for space, and hear nobody."""

CHECKS_LAST_S: Final = 60
"""For how long a block of a table's file counts as checked. The system may drop its pages, and read them from the disk again."""


class NodeStoppedError(InvariantError):
    """The engine had ended by itself when the call came, or before it was taken: nothing was replicated."""


_engines: weakref.WeakSet[Engine] = weakref.WeakSet()


def _leave_to_parent() -> None:
    """In a forked child: nothing that the copies say of their nodes is true any more."""
    for engine in _engines:
        engine.withdraw()
        engine.inbox.lock = threading.Lock()  # Who held the other one is not here to give it back.


os.register_at_fork(after_in_child=_leave_to_parent)


class SyncJob:
    """One sync of the log, for all writes that had begun before it; with `purge`, what is superfluous goes.

    `all_of_it`: also what needs no sync, such as commit indexes.
    """

    def __init__(self, log: Log, writes: list[Write], purge: bool, all_of_it: bool) -> None:
        self.writes = writes
        self._log = log
        self._purge = purge
        self._all = all_of_it or purge

    def run(self) -> None:
        """Raises InvariantError if the disk fails: the node must then stop."""
        sync(self._log, self.writes)
        if self._all:
            self._log.sync_commits()
        if self._purge:
            # Else the next sync could wait for space that only the purge behind it would free.
            self._log.purge(partly=self._log.has_space(FREE_BYTES_MIN))


class Engine:
    """The running part of a node. `start` and `stop` belong to one caller; the rest is thread-safe.

    Parameters
    ----------
    options
        Limits and timing.
    groups, requests_by_group
        The drivers, and for each group's number what its callers wait for. The engine thread's from `start` on.
    log
        What to sync.
    clock
        Time.
    metrics
        Where counters go.
    peers_changed
        Called on the engine thread when other nodes are to be talked to, or elsewhere.
    closing
        To be set when the node stops.
    """

    _is_publishing = False
    """Whether callers are being told, between two turns: no driver is in use, and their callbacks run."""
    _hidden_failure: BaseException | None = None
    """One of the engine's own within a callback, whose errors are only logged."""

    def __init__(
        self,
        options: NodeOptions,
        groups: Groups,
        requests_by_group: Mapping[int, PendingRequests],
        log: Log,
        clock: Clock,
        metrics: Metrics,
        peers_changed: Callable[[], None],
        closing: threading.Event | None = None,
    ) -> None:
        self.failure: BaseException | None = None
        self.stopped = threading.Event()
        self.closing = closing or threading.Event()
        """Set when `stop` was called."""
        self.partitions: PartitionGroups | None = None
        """Begins and ends groups. Set before `start`."""
        self.on_tick: Callable[[], None] = lambda: None
        """Set before `start`."""
        self.replicators: Replicators | None = None
        """Set before `start`."""
        self._options = options
        self._groups = groups
        self._requests = requests_by_group
        self._log = log
        self._clock = clock
        self._metrics = metrics
        self._peers_changed = peers_changed
        self._peers_stale = False
        self._peers_told = -1
        """In which tick `peers_changed` was last called. It looks at all groups, and hundreds may elect leaders one after the other."""
        self.inbox = Inbox(options.inbox_bytes_max, self.check_running)
        self._inbox = self.inbox.actions
        if isinstance(self._inbox, Actions):
            self._inbox.reminded = self._look
        self._offering: set[int] = set()
        self._unsynced: list[Write] = []
        self._purge = self._tell_log = False
        """The latter: whether the log is to record commit indexes, and to index what the replicators have written."""
        self._owing: set[int] = set()
        """Groups in which somebody waits."""
        self._last_work: list[tuple[Callable[[], bool], threading.Event]] = []
        """What is done before a planned stop, and who waits for its end."""
        self._caught_up: set[int] = set()
        """Groups that have applied what there was since the last tick, and since somebody asked."""
        self._ticks = 0
        self._syncing_ticks = 0
        """How long the present sync has lasted. A clock would also count while the process is paused."""
        self._hanging_ticks = math.ceil(1000 * options.read_timeout_s / options.tick_ms)
        self._started = self._lacks_space = self._gave_up_space = False
        self._process = os.getpid()
        _engines.add(self)
        name = options.node_id
        seconds = {
            ApplyJob: metrics.histogram("apply_seconds"),
            WriteJob: metrics.histogram("flush_seconds"),
            CompactJob: metrics.histogram("compaction_seconds"),
        }
        self._entries_applied = metrics.counter("entries_applied")
        self._bytes_applied = metrics.counter("bytes_applied")
        post = self._inbox.put
        self._syncer: Worker[SyncJob] = Worker(f"marble-log-{name}", post, self._synced, clock, seconds)
        self._applier: Worker[MachineJob] = Worker(f"marble-apply-{name}", post, self._applied, clock, seconds)
        self._filer: Worker[FileJob] = Worker(f"marble-snapshot-{name}", post, groups.finish_snapshot, clock, seconds)
        self._compacter: Worker[CompactJob] = Worker(f"marble-compact-{name}", post, self._compacted, clock, seconds)
        self._threads = [threading.Thread(target=self._run, name=f"marble-engine-{name}", daemon=True)]
        self._threads += [self._syncer.thread, self._applier.thread, self._filer.thread, self._compacter.thread]

    # -- any thread --------------------------------------------------------------------------------------------------

    @property
    def started(self) -> bool:
        """Whether `start` was called. A node starts once."""
        return self._started

    @property
    def is_running(self) -> bool:
        """True between `start` and the engine's end."""
        return self._started and not self.stopped.is_set()

    @property
    def is_elsewhere(self) -> bool:
        """Whether this is a copy in a forked child: the threads, the files and the locks are the parent's."""
        return os.getpid() != self._process

    def withdraw(self) -> None:
        """No group may say any more that it knows all, since nobody keeps it up to date."""
        for requests in [*self._requests.values()]:
            requests.alone = False

    def start(self) -> None:
        """Start the threads."""
        own = self._options.node_id
        logger.info("node %d of cluster %s starts", own, self._options.cluster_id, extra=fields(node=own))
        self._start_threads()

    @undisturbed
    def _start_threads(self) -> None:
        self._started = True
        self._log.wait_for_space(True)
        for thread in reversed(self._threads):
            thread.start()

    def stop(self, timeout_s: float) -> None:
        """End the threads. Undecided proposals end in OutcomeUnknownError. Idempotent.

        Raises
        ------
        UnavailableError
            If one of them does not end in time (a disk that hangs).
        """
        first = not self.closing.is_set()
        self.closing.set()
        self.give_up_space()
        if self._started:
            self._inbox.put(lambda: None)
            deadline = time.monotonic() + timeout_s
            for thread in self._threads:
                thread.join(max(0.0, deadline - time.monotonic()))
                if thread.is_alive():
                    what = "engine" if thread is self._threads[0] else f"thread {thread.name}"
                    raise UnavailableError(
                        f"the {what} of node {self._options.node_id} did not end within {timeout_s:.3g} s"
                    )
            if first:
                logger.info("node %d has stopped", self._options.node_id, extra=fields(node=self._options.node_id))
        self.stopped.set()

    def give_up_space(self) -> None:
        """The node stops: nobody is to wait for space any more. A write that does fails, which is no fault of the disk."""
        self._gave_up_space |= self._log.lacks_space
        self._log.wait_for_space(False)

    def work_until(self, step: Callable[[], bool], timeout_s: float) -> bool:
        """Before a stop: take `step` in each turn until it says that it has ended. Whether it has within `timeout_s` seconds."""
        ended = threading.Event()
        self._inbox.put(lambda: self._last_work.append((step, ended)))
        return not self.is_running or ended.wait(timeout_s)

    @property
    def syncing_s(self) -> float:
        """For how many seconds the present sync of the log has lasted."""
        return self._syncer.busy_s

    def working(self) -> dict[str, float]:
        """See `marble.node.node.Node.working`."""
        return {
            "log": self._syncer.busy_s,
            "apply": self._applier.busy_s,
            "snapshot": self._filer.busy_s,
            "compact": self._compacter.busy_s,
        }

    def offer(self, group: int, offer: Offer) -> None:
        """Have `offer` proposed. Raises UnavailableError if too much waits already, or the disk is full."""
        try:
            self._check_space()
            self.inbox.offer(offer.proposal.nbytes, lambda: self._offer(group, offer))
        except UnavailableError:
            self._metrics.counter("proposals_refused").add(1)
            raise

    def offer_own(self, group: int, offer: Offer) -> None:
        """Have proposed what the engine's thread itself wants, which is little, and so needs no room.

        A refusal goes to the offer's future: raised on this thread, it would end the engine.
        """
        try:
            self._check_space()
            self.inbox.offer(offer.proposal.nbytes, lambda: self._offer(group, offer), needs_room=False)
        except MarbleError as error:
            offer.future.set_exception(error)

    def _check_space(self) -> None:
        if self._log.lacks_space:
            raise disk_full(self._options.node_id)

    def release(self, nbytes: int) -> None:
        """So many bytes of what was offered wait no longer."""
        self.inbox.release(nbytes)

    def post(self, action: Callable[[], None], future: Future[Any]) -> None:
        """Have `action` run on the engine thread between turns; `future` hears of it if that cannot be."""
        self.inbox.post(action, future)

    def call[T](self, function: Callable[[], T]) -> Future[T]:
        """Run `function` on the engine thread, between turns."""
        future: Future[T] = promise()

        def run() -> None:
            try:
                future.set_result(function())
            except BaseException as error:
                future.set_exception(error)
                # What is neither the caller's fault nor a matter of time is ours: the engine must not go on.
                if not (isinstance(error, UsageError | NotLeaderError | UnavailableError) or self.stopped.is_set()):
                    raise

        self.post(run, future)
        return future

    def ask[T](self, function: Callable[[], T]) -> T:
        """Run `function` on the engine thread and wait. Raises UnavailableError if the engine does not answer."""
        return self.answer(self.call(function), self._options.read_timeout_s)

    def answer[T](self, future: Future[T], timeout_s: float) -> T:
        """What the engine says to `future`. Raises UnavailableError if it does not within `timeout_s` seconds."""
        try:
            return future.result(timeout_s)
        except TimeoutError:
            raise UnavailableError(
                f"the engine of node {self._options.node_id} does not answer (a slow disk?)"
            ) from None

    def looking(self, group: int) -> Callable[[], None]:
        """Returns what other threads call to make the engine look at `group`."""
        if isinstance(self._inbox, Actions):
            return Reminder(self._inbox, group)
        return partial(self._inbox.put, partial(self._look, group))

    def take_in(self, envelopes: list[Envelope]) -> threading.Event:
        """As `receive`; the event is set when the engine has dealt with them, or has ended."""
        done = threading.Event()

        def take() -> None:
            try:
                self._receive(envelopes)
            finally:
                done.set()

        self._inbox.put(take)
        if self.stopped.is_set():
            done.set()
        return done

    def receive(self, envelopes: list[Envelope]) -> None:
        """Take a peer's messages; called by the transport's threads. Full inbox: they are dropped and counted."""
        if self.stopped.is_set():
            return
        if self._inbox.qsize() >= self._options.inbox_messages_max:
            self._metrics.counter("messages_dropped_inbox_full").add(len(envelopes))
            return
        self._inbox.put(lambda: self._receive(envelopes))

    def unreachable(self, peer: int) -> None:
        """The transport lost the link to `peer`."""
        self._inbox.put(lambda: self._groups.report_unreachable(peer))

    def way_lost(self, peer: int) -> None:
        """The transport lost one of several ways to `peer`, with entries under way on it."""
        self._inbox.put(lambda: self._groups.report_way_lost(peer))

    def fail(self, error: BaseException) -> None:
        """Stop because of `error`, which is marble's own: nothing that follows could be trusted."""

        def stop() -> None:
            if not self.stopped.is_set():  # Else the engine has ended already and is answering who still waits.
                raise error

        self._inbox.put(stop)

    def gone(self) -> MarbleError:
        """Why this engine answers nothing any more."""
        if self.failure is not None:
            return NodeStoppedError(f"node {self._options.node_id} has stopped: {self.failure}")
        return UnavailableError(f"node {self._options.node_id} has stopped")

    def check_running(self) -> None:
        """Raise what `gone` gives if this engine has ended, UsageError in a process that was forked off."""
        if os.getpid() != self._process:
            raise UsageError("this node was started before a fork and runs in the parent only: open it in one process")
        if self.closing.is_set() or self.stopped.is_set():
            raise self.gone()

    # -- the engine thread -------------------------------------------------------------------------------------------

    def leave(self, group: int) -> None:
        """The callers of `group` have been answered, and it ends."""
        self._offering.discard(group)
        self._caught_up.discard(group)
        self._owing.discard(group)

    def _run(self) -> None:
        mark_engine_thread()
        try:
            self._loop()
        except BaseException as error:
            if not self._gave_up_space:
                self.failure = error
                own = self._options.node_id
                logger.exception("the engine of node %d stops", own, extra=fields(node=own))
        finally:
            for driver in self._groups:
                driver.replicator.stop(self.gone())
            self._syncer.end()
            self._applier.end()
            self._filer.end()
            self._compacter.end()
            self.withdraw()
            with self.inbox.lock:
                self.stopped.set()
            self._abandon()
            for _, done in self._last_work:
                done.set()

    def _loop(self) -> None:
        tick_s = self._options.tick_ms / 1000
        next_tick = self._clock.monotonic() + tick_s
        for group in self._requests:
            self._groups.use(group)  # The replay may have left a snapshot to be written.
        self._groups.shorten_log()  # Lives may be too short to wait for it.
        while not self.closing.is_set():
            try:
                self._inbox.get(timeout=max(0.0, next_tick - self._clock.monotonic()))()
                # What has gathered meanwhile shares this turn and its sync. The count bounds a turn under a flood.
                for _ in range(self._inbox.qsize()):
                    self._inbox.get(timeout=0)()
            except queue.Empty:
                pass
            now = self._clock.monotonic()
            if self._offering:
                self._propose(now)
            ticks = now >= next_tick
            if ticks:
                # Ticks are never closer than this: leases rest on it. Nor does a process that was paused make up for lost
                # ones: its peers' answers still wait in the inbox.
                next_tick = now + tick_s
                self._caught_up.clear()
                self._groups.tick(int(now * 1_000_000), self._look_at_space())
                self._time_sync()
                self._purge |= self._log.rests(now)
                # A group that has ended lets go of the log without a driver.
                self._purge |= self._groups.log_is_long and self._ticks % self._options.election_ticks == 0
                self._tell_log |= self.replicators is not None and self.replicators.take_written()
                self._ticks += 1
                # Whether a node answers where it is looked for may have changed without any entry.
                self._peers_stale |= self._ticks % self._options.election_ticks == 0
                if self._ticks % math.ceil(1000 * CHECKS_LAST_S / self._options.tick_ms) == 0:
                    for cache in caches_of(driver.machine for driver in self._groups):
                        cache.expire_checks()
                for group in [*self._owing]:
                    if self._requests[group].tick(now):
                        self._groups.use(group)
                if self.partitions is not None:
                    self.partitions.tick()
                self.on_tick()
            for step, done in self._last_work:
                if not done.is_set() and step():
                    done.set()
            self._turn()
            if ticks and self._applier.outstanding > FEW_GROUPS:
                # The ticks of many groups could take all the time, and Python's lock with it: then nothing would be applied.
                next_tick = self._clock.monotonic() + tick_s
            if any(self._requests[group].may_propose for group in self._offering):
                # They waited for the turn that has just ended, and nothing else will wake this thread for them.
                self._inbox.put(lambda: None)

    def _look_at_space(self) -> bool:
        """Whether the disk is full. The log says when that changes."""
        before, self._lacks_space = self._lacks_space, self._log.lacks_space
        if self._lacks_space and not before:
            logger.error("the disk is full: nothing can be written until there is space again")
        elif before and not self._lacks_space:
            logger.warning("the disk has space again")
        return self._lacks_space

    def _time_sync(self) -> None:
        """A tick has passed. A sync that has outlasted one read is taken to outlast the next."""
        if self._syncer.outstanding:
            self._syncing_ticks += 1
            if self._syncing_ticks % self._hanging_ticks == 0:  # Groups may have begun since.
                self._note_disk(hangs=True)

    def _note_disk(self, hangs: bool) -> None:
        for requests in self._requests.values():
            requests.note_disk(hangs)

    def apply_for_callback(self, group: int, is_applied: Callable[[], bool]) -> None:
        """Apply entries of `group` until `is_applied`, if this is a callback's thread: it cannot wait for the next turn."""
        if not self._is_publishing or threading.current_thread() is not self._threads[0]:
            return
        self._is_publishing, deadline = False, time.monotonic() + CALLBACK_WAIT_S
        try:
            self._look(group)
            self._carry_out()
            while not is_applied() and self._applier.outstanding and (left_s := deadline - time.monotonic()) > 0:
                self._applier.take_back(left_s)
                self._look(group)
                self._carry_out()
        except BaseException as error:
            self._hidden_failure = error
            raise
        self._is_publishing = True
        self._inbox.put(lambda: None)  # Others may wait for the same entries.

    def _carry_out(self) -> None:
        """Send, write and apply everything that can be now."""
        busy = True
        while busy:
            busy, writes = self._groups.begin()
            self._unsynced += writes
            self._purge |= self._groups.take_purged()
            if (self._unsynced or self._purge or self._tell_log) and self._syncer.outstanding == 0:
                busy |= self._sync()
            for job in self._groups.take_applies(self._leaves_for_later):
                if self._applier.quick and job.nbytes <= QUICK_APPLY_BYTES_MAX:
                    self._applier.run_here(job)
                    busy = True
                else:
                    self._applier.put(job)

    def _turn(self) -> None:
        """Carry out everything that can be carried out now, and tell those who wait."""
        self._carry_out()
        for file_job in self._groups.take_snapshots():
            self._filer.put(file_job)
        for compact_job in self._groups.take_compactions():
            self._compacter.put(compact_job)
        for driver in self._groups.end_turn():
            requests = self._requests[driver.group]
            self._is_publishing = True
            outcome = requests.publish()
            self._is_publishing = False
            if self._hidden_failure is not None:
                raise self._hidden_failure
            if requests.owes:
                self._owing.add(driver.group)
            else:
                self._owing.discard(driver.group)
            if driver.applying is not None and (requests.owes or driver.replicator.watchers or driver.group == 0):
                self._applier.hurry(driver.applying)
            self._peers_stale |= outcome.members_changed or bool(outcome.events)
            if outcome.applied_entries:
                self._entries_applied.add(outcome.applied_entries)
                self._bytes_applied.add(outcome.applied_bytes)
            if outcome.refused:
                self._metrics.counter("messages_refused").add(outcome.refused)
        if self._peers_stale and (len(self._requests) <= FEW_GROUPS or self._peers_told != self._ticks):
            self._peers_stale, self._peers_told = False, self._ticks
            self._peers_changed()
        if self.partitions is not None and self.partitions.look():
            self._inbox.put(lambda: None)

    def _leaves_for_later(self, driver: Driver) -> bool:
        """Whether what `driver` could apply is left to the next tick.

        Other threads commit more during each turn: no turn would end, and each entry would cost one.
        A group that sleeps has no next tick.
        """
        if driver.group not in self._caught_up or driver.raft.quiesced:
            self._caught_up.add(driver.group)
            return False
        awaited = self._requests[driver.group].owes or driver.replicator.watchers
        return not awaited and driver.has_little_to_apply

    def _sync(self) -> bool:
        """Begin a sync. Returns whether it is done already."""
        job = SyncJob(self._log, self._unsynced, self._purge, self._tell_log)
        self._tell_log = False
        # Any sync may be the one that hangs. Only a node without peers has nothing better to do meanwhile.
        here = 0 in self._requests and self._requests[0].alone and self._syncer.quick
        here = here and not self._inbox.qsize() and not self._purge and self._log.has_space(FREE_BYTES_MIN)
        self._unsynced, self._purge = [], False
        if here:
            self._syncer.run_here(job)
        else:
            self._syncer.put(job)
        return here

    def _synced(self, job: SyncJob) -> None:
        if self._syncing_ticks >= self._hanging_ticks:
            self._note_disk(hangs=False)
        self._syncing_ticks = 0
        self._purge |= self._log.purges_on
        self._groups.persisted(job.writes)

    def _applied(self, job: MachineJob) -> None:
        if isinstance(job, ApplyJob):
            # After a crash the former members would count again, of whom too few may be left to elect anybody.
            self._tell_log |= bool(job.memberships)
        self._groups.finish_apply(job)

    def _compacted(self, job: CompactJob) -> None:
        self._groups.finish_compaction(job)
        if isinstance(job, ScrubJob):
            self._metrics.counter("files_scrubbed").add(bool(job.name))
            own = self._options.node_id
            for mends, damage in (("fetches a file", job.damage), ("writes a snapshot", job.snapshot_damage)):
                if damage is not None:
                    self._metrics.counter("files_found_damaged").add()
                    _files_log.warning("node %d %s anew: %s", own, mends, damage, extra=fields(node=own))
        if job.error is not None and not self.closing.is_set():
            self._metrics.counter("compactions_failed").add(1)
            _files_log.warning(
                "node %d could not compact files: %s",
                self._options.node_id,
                job.error,
                extra=fields(node=self._options.node_id),
            )

    def _look(self, group: int) -> None:
        self._caught_up.discard(group)
        if group in self._groups:  # It may have ended since.
            self._groups.use(group).replicator.notification_taken()
            if self._requests[group].take_queued(self._clock.monotonic()):
                self._offering.add(group)

    def _offer(self, group: int, offer: Offer) -> None:
        requests = self._requests.get(group)
        if requests is None:
            self.release(offer.proposal.nbytes)
            offer.future.set_exception(ended())
            return
        requests.offer(offer)
        self._offering.add(group)

    def _propose(self, now: float) -> None:
        for group in sorted(self._offering):
            self._groups.use(group)
            if not self._requests[group].propose(now):
                self._offering.discard(group)

    def _receive(self, envelopes: list[Envelope]) -> None:
        for envelope in envelopes:
            try:
                if not self._groups.receive(envelope):
                    self._metrics.counter("messages_misdirected").add(1)
            except ProtocolError as error:
                # A peer's fault, and it changed nothing here.
                self._metrics.counter("messages_refused").add(1)
                _messages_log.warning(
                    "node %d drops a message: %s",
                    self._options.node_id,
                    error,
                    extra=fields(node=self._options.node_id),
                )

    def _abandon(self) -> None:
        """The engine has ended: answer everyone who still waits."""
        while True:
            try:
                # Runs what was posted too late: proposals wait in their group; the rest finds its future answered below.
                self._inbox.get(timeout=0)()
            except queue.Empty:
                break
            except MarbleError:
                continue
        gone = self.gone()
        for requests in self._requests.values():
            requests.abandon(gone)
