"""A whole cluster in one thread, on virtual time: production's groups, partitions, log and tables on a simulated network, disks and clocks.

Rule 1: a history is what a plan and a seed make it, to the byte. Nothing here reads a clock, starts a thread, or draws chance that is not
        seeded.
Rule 2: a history has three parts: faults and load for a number of steps; then all faults end, and within a bound the cluster must have done
        all that was asked of it, and have begun with it soon (progress); then the clients' history is checked (linearizability), and
        the replicas must agree.

After each event the invariants that it may have broken are checked: see `marble.testing.invariants`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from marble.errors import MarbleError
from marble.model import sessions
from marble.replica.futures import promise
from marble.testing.backups import Backups
from marble.testing.bulk import Bulk
from marble.testing.changes import READERS, ChangeReader, ChangesWitness
from marble.testing.clients import OPEN_SESSION, Client, Workload
from marble.testing.cluster_backups import ClusterBackups
from marble.testing.context import SimulationContext
from marble.testing.disk import SimulatedFiles
from marble.testing.history import History, check
from marble.testing.leases import LeaseTraffic, LeaseWitness
from marble.testing.ledger import Violation
from marble.testing.linearize import Answer
from marble.testing.loop import SECOND, Loop, collector_paused
from marble.testing.model import Model
from marble.testing.network import Network
from marble.testing.node import SimulatedNode
from marble.testing.operator import Operator
from marble.testing.operator_state import OperatorState
from marble.testing.partitioned_tables import PartitionedTables
from marble.testing.partitions import PartitionView
from marble.testing.payments import Payments
from marble.testing.plan import Plan, SessionLimits, TableFiles, plan_for
from marble.testing.report import Report
from marble.testing.routed_writes import KEYS, RoutedWriter
from marble.testing.stock import StockTraffic
from marble.testing.transactions import Transactions
from marble.testing.write_lines import LineWriter
from marble.transport.wire.codec import Envelope
from marble.types import Role

STEPS: Final = 10_000
"""How many events the faulty part of a history has, unless somebody says otherwise."""

HISTORY_STATES_MAX: Final = 200_000
"""Configurations that the history checker may look at for one key."""


class Simulation:
    """One history of one cluster.

    Parameters
    ----------
    plan, seed
        What happens.
    record
        Keep the whole transcript instead of its end.
    restored
        Node -> its disk, for a cluster that starts from a backup.
    """

    def __init__(
        self, plan: Plan, seed: int, *, record: bool = False, restored: Mapping[int, SimulatedFiles] | None = None
    ) -> None:
        self.seed = seed
        self.plan = plan
        self.loop = Loop(seed, record=record)
        self.context = context = SimulationContext(self.loop, plan, restored is not None)
        self.network = Network(self.loop, plan.network, self._deliver, self._tell, context.injected)
        context.send, context.reaches = self.network.send, self._reaches
        disks = restored or dict.fromkeys(range(1, plan.nodes + 1))
        self.nodes = {number: SimulatedNode(context, number, [*disks], files) for number, files in disks.items()}
        for node in self.nodes.values():
            self.loop.after(self.loop.between(0, 5 * SECOND if restored else 50_000), node.start)
        self.partitions = PartitionView(context, self.nodes)
        self.operator = Operator(context, self.nodes, self.partitions)
        self._back_us = self._level_us = 0
        for group in () if restored else context.shared_groups:
            self._watch(group)
        self._start_workloads()
        self._plan_faults()

    def _watch(self, group: int) -> None:
        """Give a shared group its ledger, its checkers and its subscribers."""
        context = self.context
        context.ledger(group)
        if self.plan.tables is not None:
            context.models[group] = Model()
        changes = ChangesWitness(context.models.get(group))
        context.witnesses[group] = (LeaseWitness(), changes)
        for number in range(1, READERS + 1):
            ChangeReader(context, self.nodes, group, changes, f"reader {number} of group {group}, seed {self.seed}")

    def _start_workloads(self) -> None:
        """Each workload schedules its own events, as far as the plan has any for it."""
        context, nodes, load = self.context, self.nodes, self.plan.load
        self.workload = workload = Workload(History(), {})
        self.clients = [Client(context, number, nodes, workload) for number in range(1, load.clients + 1)]
        for client in self.clients:
            client.start()
        self.bulk = Bulk(context, nodes, self.seed)
        self.leases = LeaseTraffic(context, nodes)
        self.stock = StockTraffic(context, nodes)
        self.operator_state = OperatorState(context, nodes)
        self.lines = [LineWriter(context, load.keys + number, nodes, workload) for number in range(load.lines)]
        first_key = load.keys + load.lines
        self.routed = [RoutedWriter(context, first_key + KEYS * at, nodes, workload) for at in range(load.routed)]
        self.backups = Backups(context)
        self.partitioned = PartitionedTables(self.partitions, workload, self.seed)
        self.payments = Payments(self.partitions, workload)
        self.transactions = Transactions(self.partitions)
        self.cluster_backups = ClusterBackups(self.partitions, self.partitioned, self._start_restored)

    def _start_restored(self, disks: Mapping[int, SimulatedFiles]) -> PartitionView:
        """Run another cluster on these disks, without faults or clients, until its partitions are in place."""
        plan = self.plan.healed()
        restored = Simulation(replace(plan, load=replace(plan.load, clients=0)), self.loop.steps, restored=disks)
        restored.loop.run_for(5 * SECOND)
        restored.heal()
        restored.partitions.check_catalogs()
        return restored.partitions

    # -- what goes wrong ---------------------------------------------------------------------------------------------

    def _plan_faults(self) -> None:
        plan = self.plan
        tables, limits = plan.tables or TableFiles(), plan.sessions or SessionLimits(crowds=0, jumps=0)
        faults: Sequence[tuple[float, Callable[[], None]]] = (
            (plan.network.cuts, lambda: self.network.cut(list(self.nodes), self._leaders(), plan.company)),
            (plan.network.lags, lambda: self.network.lag(list(self.nodes), self._leaders())),
            (plan.process.blackouts, self._blackout),
            (plan.operations.changes, self.operator.change),
            (plan.operations.joins, self.operator.join),
            (plan.operations.drains, self.operator.drain),
            (plan.operations.stops, self.operator.stop),
            (plan.operations.transfers, self._transfer),
            (plan.operations.wipes * plan.nodes, self._at_some_node(self.operator.wipe)),
            (plan.clocks.astray, self._lead_astray),
            (limits.jumps, self._jump_together),
            (limits.crowds, lambda: self._crowd(self.loop.between(1, 2 * limits.sessions))),
            *(
                (rate, self._at_some_node(action))
                for rate, action in (
                    (plan.process.crashes * plan.nodes, self._crash),
                    (plan.process.kills * plan.nodes, self._kill),
                    (plan.process.elections * plan.nodes, self._election),
                    (plan.clocks.pauses * plan.nodes, self._pause),
                    (plan.clocks.jumps * plan.nodes, self._jump),
                    (plan.disk.failed_syncs * plan.nodes, self._fail_sync),
                    (plan.disk.full * plan.nodes, self._fill),
                    (plan.disk.flips * plan.nodes, self._flip),
                    (tables.flips * plan.nodes, lambda node: self._harm(node, lose=False)),
                    (tables.losses * plan.nodes, lambda node: self._harm(node, lose=True)),
                    (tables.read_errors * plan.nodes, self._fail_read),
                    (tables.backups, self.backups.take),
                )
            ),
        )
        for rate, action in faults:
            self.context.repeat(rate, action)

    def _at_some_node(self, action: Callable[[SimulatedNode], None]) -> Callable[[], None]:
        def act() -> None:
            numbers = self._leaders() or [node.id for node in self.nodes.values() if node.alive]
            if numbers:
                action(self.nodes[numbers[int(self.loop.random.random() * len(numbers))]])

        return act

    def _some_group(self) -> int:
        return self.loop.random.choice([*self.context.shared_groups, *self.partitions.groups()])

    def _leaders(self) -> list[int]:
        """Those who take themselves for leaders, whether or not they still are, if the plan wants them hit now; else nobody."""
        if not self.loop.chance(self.plan.at_leaders):
            return []
        cores = self.context.cores[self._some_group()]
        return sorted(number for number, core in cores.items() if core.role is Role.LEADER)

    def _down(self, node: SimulatedNode, longest: int) -> None:
        self.loop.after(self.loop.between(0, longest), node.start)

    def _crash(self, node: SimulatedNode) -> None:
        """Now, or in the middle of whatever the node does to its disk next."""
        self.context.injected["power losses"] += 1
        if self.loop.chance(0.4):
            node.crash()
            self._down(node, self.plan.process.down_us)
        else:
            node.files.lose_power_at = node.files.operations + self.loop.between(1, 6)

    def _kill(self, node: SimulatedNode) -> None:
        self.context.injected["kills"] += 1
        node.kill()
        self._down(node, self.plan.process.down_us)

    def _blackout(self) -> None:
        self.context.injected["blackouts"] += 1
        for node in self.nodes.values():
            if node.alive:
                node.crash()
                self._down(node, self.plan.process.down_us)

    def _election(self, node: SimulatedNode) -> None:
        self.context.injected["elections out of turn"] += 1
        force = self.loop.chance(0.5)
        node.act(self._some_group(), lambda driver: driver.raft.campaign(force))

    def _transfer(self) -> None:
        self.operator.transfer(self._some_group())

    def _pause(self, node: SimulatedNode) -> None:
        self.context.injected["pauses"] += 1
        self.loop.note(node.id, "stands still")
        node.pause(self.loop.now + self.loop.between(1000, self.plan.clocks.pause_us))

    def _jump(self, node: SimulatedNode) -> None:
        self.context.injected["clock jumps"] += 1
        node.clock.jump(self.loop.between(-3600 * SECOND, 3600 * SECOND))

    def _lead_astray(self) -> None:
        self.context.injected["clock jumps"] += 1
        year_us = 365 * 24 * 3600 * SECOND
        self.nodes[1].clock.jump(self.loop.between(-year_us, year_us))

    def _jump_together(self, by_us: int = 0) -> None:
        if not by_us:
            self.context.injected["jumps of all clocks"] += 1
            by_us = self.loop.between(1, 2 * sessions.SESSION_TTL_US)
            if self.loop.chance(0.5):
                soon_us = self.loop.random.choice((SECOND // 50, SECOND // 2))
                self.loop.after(self.loop.between(0, soon_us), self._jump_together, -by_us)
        self.loop.note(0, "all clocks jump by {} s", by_us // SECOND)
        for node in self.nodes.values():
            node.clock.jump(by_us)

    def _crowd(self, count: int) -> None:
        for core in list(self.context.cores[0].values()):
            if core.role is Role.LEADER:
                self.nodes[core.id].propose(0, OPEN_SESSION, promise())
        if count > 1:
            self.loop.after(self.loop.between(0, 8000), self._crowd, count - 1)
        else:
            self.context.injected["crowds of sessions"] += 1

    def _fail_sync(self, node: SimulatedNode) -> None:
        self.context.injected["failed disk operations"] += 1
        node.files.fail_at = node.files.operations + self.loop.between(1, 3)

    def _fill(self, node: SimulatedNode) -> None:
        self.context.injected["full disks"] += 1
        self.loop.note(node.id, "has a full disk")
        node.files.full = True
        self.loop.after(self.loop.between(0, 5 * SECOND), self._empty, node)

    def _empty(self, node: SimulatedNode) -> None:
        node.files.full = False

    def _flip(self, node: SimulatedNode) -> None:
        """Damage one log, if the cluster can do without that node."""
        if self.operator.can_lose(node) and node.flip_a_bit():
            self.context.injected["flipped bits"] += 1

    def _harm(self, node: SimulatedNode, lose: bool) -> None:
        """Damage one file of a table, or take it away, if the cluster can do without that node."""
        if self.operator.can_lose(node) and node.tables.harm(node.replicas, lose):
            self.context.injected["lost files" if lose else "damaged files"] += 1

    def _fail_read(self, node: SimulatedNode) -> None:
        self.context.injected["failed reads"] += 1
        node.files.fail_read_at = node.files.reads + self.loop.between(1, 20)

    # -- what happens ------------------------------------------------------------------------------------------------

    def _deliver(self, to: int, envelopes: Sequence[Envelope]) -> None:
        self.nodes[to].receive(envelopes)

    def _reaches(self, sender: int, to: int) -> bool:
        return to in self.nodes and self.nodes[to].alive and self.network.connects(sender, to)

    def _tell(self, sender: int, to: int, another: bool) -> None:
        """A stream of `sender` to another node broke; it may have another way."""
        node = self.nodes[sender]
        for group in list(node.replicas):
            if another:
                node.act(group, lambda driver: driver.raft.report_way_lost(to))
            else:
                node.act(group, lambda driver: driver.raft.report_unreachable(to))

    @collector_paused()
    def run(self, steps: int = STEPS) -> Report:
        """Play the whole history.

        Raises
        ------
        Violation
            A property does not hold. The error's notes say how to repeat it, and end with the transcript.
        """
        try:
            with _limited(self.plan.sessions):
                while self.loop.steps < steps:
                    self.loop.step()
                self.heal()
                return self.check()
        except (MarbleError, AssertionError, LookupError, TypeError, ValueError) as error:
            error.add_note(f"plan {self.plan.name}, seed {self.seed}, step {self.loop.steps}")
            error.add_note("\n".join(self.loop.transcript()))
            raise

    def heal(self) -> None:
        """End all faults and demand progress: every client gets an answer, and all replicas have applied the same."""
        loop, context = self.loop, self.context
        loop.note(0, "all faults end")
        context.plan, context.healed = self.plan.healed(), True
        self.network.faults = context.plan.network
        self.network.heal()
        for node in self.nodes.values():
            node.files.lose_power_at = node.files.fail_at = node.files.fail_read_at = None
            node.files.full = False
            node.resume()
            node.start()
        self.operator.settle()
        for client in self.clients:
            client.finish()
        begun = loop.now
        before = {group: len(context.ledgers[group].committed) for group in self._watched}
        while loop.now < begun + self.plan.heal_us:
            for _ in range(64):
                loop.step()
                self._note_progress(begun, before)
            self._check_progress(loop.now - begun)
            if self._is_done():
                return
        raise Violation(
            f"no progress within {self.plan.heal_us / SECOND:g} s after all faults ended: {self._what_lacks()}"
        )

    @property
    def _watched(self) -> Sequence[int]:
        """The shared groups, if they have ledgers."""
        return () if self.context.restored else self.context.shared_groups

    def _note_progress(self, begun: int, before: Mapping[int, int]) -> None:
        """Keep when all that was committed in each group `before` was left behind: by somebody, by all its members."""
        if not self._back_us:
            if all(len(self.context.ledgers[group].committed) > index for group, index in before.items()):
                self._back_us = self.loop.now - begun
        elif not self._level_us and all(
            number in self.context.cores[group] and self.context.cores[group][number].applied_index > index
            for group, index in before.items()
            for number in self.operator.members(group).all
        ):
            self._level_us = self.loop.now - begun

    def _check_progress(self, since: int) -> None:
        """Something that is proposed anywhere is committed soon, and soon everybody has it: no cluster disturbs itself."""
        bound = self.plan.back_timeouts
        late = since > bound * self.plan.election_ticks * self.plan.tick_us
        if bound and late and not self._level_us:
            what = "applied by all members" if self._back_us else "committed"
            raise Violation(
                f"nothing was {what} within {bound} election timeouts after all faults ended: {self._what_lacks()}"
            )

    def _is_done(self) -> bool:
        if any(client.operation is not None for client in self.clients) or not all(
            client.finished for client in self.clients
        ):
            return False
        if any(line.waiting for line in self.lines) or not all(each.is_idle for each in self.routed):
            return False
        return all(map(self._agree, self._watched)) and self.partitions.what_lacks() is None

    def _agree(self, group: int) -> bool:
        """Whether all members are well and have applied everything."""
        members, ledger = self.operator.members(group), self.context.ledgers[group]
        if members.joint or not members.voters:
            return False
        for number in members.all:
            node = self.nodes[number]
            if node.broken is not None:
                return False
            core = self.context.cores[group].get(number)
            if core is None or core.applied_index != len(ledger.committed) or core.members != members:
                return False
            if not node.tables.is_well(node.replicas[group]):
                return False
        return True

    def _what_lacks(self) -> str:
        waiting = [client.number for client in self.clients if client.operation is not None]
        cores = [
            f"node {node}: {core.role.value} of term {core.term}, applied {core.applied_index} of {core.last_index}"
            for group in self.context.shared_groups
            for node, core in self.context.cores[group].items()
        ]
        return "; ".join(filter(None, [self.partitions.what_lacks(), f"clients {waiting} wait", *cores]))

    # -- what must hold at the end -----------------------------------------------------------------------------------

    def check(self) -> Report:
        """Replicas agree, nothing is there that nobody wrote, and one order explains all that the clients were told."""
        for group in self.context.shared_groups:
            self._check_replicas(group)
        self.partitions.check_catalogs()
        self.partitioned.check()
        self.payments.check()
        self.transactions.check()
        for node in self.nodes.values():
            self.stock.look(node)
        for line in self.lines:
            line.check()
        for writer in self.routed:
            writer.check()
        verdict = check(self.workload.history, explored_max=HISTORY_STATES_MAX)
        if verdict.answer is Answer.VIOLATED:
            raise Violation(str(verdict))
        report = Report(self.seed, self.plan.name)
        report.steps, report.simulated_us = self.loop.steps, self.loop.now
        report.injected = dict(self.context.injected)
        report.acknowledged, report.lost = self.workload.acknowledged, self.workload.lost
        report.back_us, report.level_us = self._back_us, self._level_us
        report.undecided = int(verdict.answer is Answer.UNDECIDED)
        for ledger in self.context.ledgers.values():
            report.reads += ledger.reads_answered
            report.elections += len(ledger.leaders)
            report.committed += len(ledger.committed)
        return report

    def _check_replicas(self, group: int) -> None:
        """All replicas that have applied the same entries hold the same rows (state machine safety, Raft §5.4.3)."""
        tables = self.workload.tables
        if group not in tables:
            return
        pictures = {
            number: _rows(self.nodes[number].replicas[group].machine.read(tables[group]))
            for number in self.operator.members(group).all
        }
        first = min(pictures)
        for node, rows in pictures.items():
            if rows != pictures[first]:
                raise Violation(f"group {group}: nodes {first} and {node} hold different rows")


@contextlib.contextmanager
def _limited(limits: SessionLimits | None) -> Iterator[None]:
    """For the whole process. They are no options of a node: replicas with different ones would not agree."""
    if limits is None:
        yield
        return
    with patch.multiple(sessions, SESSIONS_MAX=limits.sessions, SESSION_ANSWERS_MAX=limits.answers):
        yield


def _rows(view: Any) -> list[dict[str, int]]:
    rows: list[dict[str, int]] = view.scan(None, None).read_all().to_pylist()
    return rows


def simulate(plan: str | Plan, seed: int, steps: int = STEPS, *, nodes: int = 0) -> Report:
    """Play one history; see `Simulation.run`.

    Parameters
    ----------
    plan
        A plan, or the name of one.
    seed
        Draws all that the plan leaves open.
    steps
        How many events its faulty part has.
    nodes
        How many voters, if not as many as the plan says.
    """
    chosen = plan_for(plan, seed, nodes) if isinstance(plan, str) else plan
    return Simulation(chosen, seed).run(steps)
