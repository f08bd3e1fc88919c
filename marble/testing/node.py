"""A node of the simulation: a disk, a clock, and one process after the other (`marble.testing.process`).

Rule 1: what a crash takes, it takes: everything but disk and clock is made anew by `start`. Events of an earlier life find nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Final

from marble._core.raft import Proposal
from marble.backup.checkpoint import Checkpoints
from marble.errors import CorruptionError, InvariantError, UnavailableError
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.logstore.segment import DIRECTORY as LOG_DIRECTORY
from marble.logstore.segment import segment_numbers, segment_path
from marble.replica.driver import Driver
from marble.replica.futures import Committed
from marble.replica.identity import bind
from marble.runtime.env import SystemRandom
from marble.testing.clocks import SimulatedClock
from marble.testing.context import SimulationContext
from marble.testing.disk import DiskCrash, SimulatedFiles
from marble.testing.ledger import Violation
from marble.testing.loop import SECOND
from marble.testing.observed import GroupReplica
from marble.testing.process import SimulatedProcess
from marble.testing.tables import NodeTables
from marble.transport.wire.codec import Envelope
from marble.types import Members

SEGMENT_BYTES_MAX: Final = 32 * 1024
"""Small, so that histories roll over many segments."""

HANDOVER_US: Final = 3 * SECOND
"""How long a planned stop waits for other nodes to take over."""

HELD_UP: Final = 0.05
"""Chance that a call waits in its stream, perhaps until its repeat has passed it."""

_LOG_OPTIONS: Final = LogOptions(
    segment_bytes_max=SEGMENT_BYTES_MAX, cache_bytes_max=1 << 20, rest_bytes=12 * 1024, pause_s=0
)
"""Logs rest often, and not always: what they keep to be written over comes and goes."""


class SimulatedNode:
    """One node. Its disk and clock survive a crash, the rest does not.

    Attributes
    ----------
    life
        Counts its lives; an event of another one does nothing.
    broken
        Why it cannot start any more: its disk is damaged. None: it can.
    """

    def __init__(
        self, context: SimulationContext, number: int, voters: Sequence[int], files: SimulatedFiles | None = None
    ) -> None:
        clocks = context.plan.clocks
        self.id = number
        self.files = files or SimulatedFiles(context.loop.random)
        self.tables = NodeTables(context, number, self.files)
        self.clock = context.clocks[number] = SimulatedClock(context.loop, clocks.drift, clocks.skew_us)
        self.life = 0
        self.broken: str | None = None
        self.damaged = False
        """A bit was flipped, so the disk may be found corrupt."""
        self.checkpoints: Checkpoints | None = None
        self._voters = list(voters)
        self._context = context
        self._loop = context.loop
        self._process: SimulatedProcess | None = None
        self._paused_until = 0
        self._wakes: set[int] = set()

    @property
    def alive(self) -> bool:
        """Whether its process runs."""
        return self._process is not None

    @property
    def is_lost(self) -> bool:
        """Whether it will never run again, or may not."""
        return self.broken is not None or self.damaged

    @property
    def replicas(self) -> dict[int, GroupReplica]:
        """Group -> what runs there; empty while the node is down."""
        return {} if self._process is None else self._process.replicas

    @property
    def process(self) -> SimulatedProcess:
        """It must run."""
        assert self._process is not None
        return self._process

    @property
    def log(self) -> Log:
        """That of its process."""
        return self.process.log

    # -- its life ----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the log and begin another life, unless the disk does not let it."""
        if self.alive or self.broken:
            return
        self.life += 1
        self._loop.note(self.id, "starts life {}", self.life)
        self._do(self._start)

    def _start(self) -> None:
        self.files.make_directory("")
        # Every node here has one disk in all its lives, so its number may be its directory's.
        genesis = Members(
            bind(self.files, self._context.cluster_id, self.id, self._voters, SystemRandom(self.id)).voters
        )
        try:
            log = Log.open(self.files, _LOG_OPTIONS)
        except CorruptionError as error:
            if not self.damaged:
                raise
            # That is what it is for: damage is found before it is believed. Without another disk the node stays away.
            self._break(error)
            return
        if log.report.lost_durable_bytes:
            if not self.damaged:
                raise Violation(f"node {self.id}: {log.report.lost_durable_bytes} bytes that were durable are gone")
            self._break(CorruptionError("the log's end is lost"))
            return
        try:
            self._process = process = SimulatedProcess(
                self._context, self.id, self.life, self.files, self.tables, log, genesis, self._if_alive, self._kernel
            )
        except CorruptionError as error:
            if not self.damaged:
                raise
            self._end()
            self._break(error)
            return
        self.checkpoints = Checkpoints(self.files, log, process.hosted.stores)
        self._loop.after(self._tick_us(), self._tick, self.life)
        process.pump()

    def _break(self, error: CorruptionError) -> None:
        self._context.injected["disks found damaged"] += 1
        self.broken = str(error)
        self._loop.note(self.id, "stays away: {}", error)

    def crash(self) -> None:
        """The power goes: what no sync covered is lost, in part or whole."""
        self._loop.note(self.id, "loses power")
        self._end()
        self.files.crash()

    def kill(self) -> None:
        """The process ends; what the kernel has seen stays seen."""
        self._loop.note(self.id, "is killed")
        self._end()

    def stop(self) -> None:
        """Stop as for an upgrade: hand over all leaderships, end, and start again."""
        if self._process is not None:
            self._loop.note(self.id, "is to stop")
            self._loop.after(HANDOVER_US, self._if_alive, self.life, self._stopped)
            self._when_awake(self._process.hand_over, self._stopped)

    def _stopped(self) -> None:
        self._loop.note(self.id, "has stopped")
        self._end()
        self._restart_later()

    def retire(self, why: str) -> None:
        """End for good."""
        self._loop.note(self.id, "ends for good: {}", why)
        self._end()
        self.broken = why

    def _end(self) -> None:
        self.life += 1
        self._process = None
        for ledger in self._context.ledgers.values():
            ledger.forget_life(self.id)
        for cores in self._context.cores.values():
            cores.pop(self.id, None)

    def flip_a_bit(self) -> bool:
        """Let the medium lose one bit of the log, under the running node or for its next life. False if there is no log yet."""
        paths = [path for number in segment_numbers(self.files) if self.files.size(path := segment_path(number))]
        if not paths:
            return False
        path = paths[self._loop.between(0, len(paths) - 1)]
        bit = self._loop.between(0, self.files.size(path) * 8 - 1)
        self._loop.note(self.id, "loses bit {} of {}", bit, path)
        self.files.flip_bit(path, bit)
        self.damaged = True
        return True

    def pause(self, until: int) -> None:
        """The process stands still; what is for it waits."""
        self._paused_until = until
        self._wakes.add(until)

    def resume(self) -> None:
        """It goes on now, whatever was said before, with what has waited."""
        self._paused_until = 0
        self._loop.hasten(self._wakes, (self._if_alive, self._tick))

    def _do(self, action: Callable[..., None], *arguments: Any) -> None:
        """Let the node act, and let it end as a node does when its disk fails it."""
        try:
            action(*arguments)
        except DiskCrash:
            self.crash()
            self._restart_later()
        except (InvariantError, CorruptionError, OSError) as error:
            if isinstance(error, InvariantError) and not isinstance(error.__cause__, OSError):
                raise
            if isinstance(error, CorruptionError) and not self.excuses(error):
                raise
            self._loop.note(self.id, "stops: {}", error)
            full = self.files.full
            self.kill()
            if isinstance(error, CorruptionError) and not self.tables.excuses(error):
                # Found before it was believed, as at a start: without another disk the node stays away.
                self._break(error)
                return
            if not full:
                # What a failed sync has left behind is in doubt for every program: the machine is restarted, too.
                self.files.crash()
            self._restart_later()

    def excuses(self, error: CorruptionError) -> bool:
        """Whether `error` is about what was damaged indeed: a file of a table, or the log, which is read in use, too."""
        log = error.path is not None and error.path.startswith(f"simulated:{LOG_DIRECTORY}/")
        return (log and self.damaged) or self.tables.excuses(error)

    def _restart_later(self) -> None:
        self._loop.after(self._loop.between(0, self._context.plan.process.down_us), self.start)

    # -- what comes in -----------------------------------------------------------------------------------------------

    def receive(self, envelopes: Sequence[Envelope]) -> None:
        """Take a packet from the network."""
        if self._process is not None:
            self._when_awake(self._process.receive, envelopes)

    def propose(self, group: int, proposal: Proposal, future: Future[Committed]) -> None:
        """Take a client's write."""
        assert self._process is not None
        plan = self._context.plan
        arguments = self._process.propose, group, proposal, future
        if plan.all_calls and proposal.session and self._loop.chance(HELD_UP):
            self._loop.after(self._loop.between(0, 2 * plan.load.timeout_us), self._if_alive, self.life, *arguments)
        else:
            self._when_awake(*arguments)

    def read_index(self, group: int, future: Future[int], lease: bool) -> None:
        """Take a client's read."""
        assert self._process is not None
        self._when_awake(self._process.read_index, group, future, lease)

    def act(self, group: int, action: Callable[[Driver], object]) -> None:
        """Let an operator do something with the driver of `group`, if the node can hear."""
        if self._process is not None and self._paused_until <= self._loop.now:
            self._do(self._process.act, group, action)

    def catch_up(self) -> None:
        """See `SimulatedProcess.catch_up`."""
        if self._process is not None:
            self._when_awake(self._process.catch_up)

    def run[T](self, action: Callable[[], T]) -> T:
        """Run `action`, which uses the disk, as another thread of the process. Raises UnavailableError if the node fails by it."""
        results: list[T] = []
        self._do(lambda: results.append(action()))
        if not results:
            raise UnavailableError(f"node {self.id} has failed")
        return results[0]

    def _when_awake(self, action: Callable[..., None], *arguments: Any) -> None:
        if self._paused_until > self._loop.now:
            self._loop.after(self._paused_until - self._loop.now, self._if_alive, self.life, action, *arguments)
        else:
            self._do(action, *arguments)

    def _if_alive(self, life: int, action: Callable[..., None], *arguments: Any) -> None:
        if life == self.life:
            self._when_awake(action, *arguments)

    def _kernel(self, life: int, action: Callable[..., None], *arguments: Any) -> None:
        """Let the kernel finish what that life asked of it, also while the process is paused."""
        if life == self.life:
            self._do(action, *arguments)

    def _tick_us(self) -> int:
        return self.clock.lasts(self._context.plan.tick_us)

    def _tick(self, life: int) -> None:
        if life != self.life or self._process is None:
            return
        if self._paused_until > self._loop.now:
            # A process that was paused does not make up for the ticks that it missed.
            self._loop.after(self._paused_until - self._loop.now, self._tick, life)
            return
        self._loop.after(self._tick_us(), self._tick, life)
        self._do(self._process.tick)
