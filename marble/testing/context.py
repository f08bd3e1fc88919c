"""The state that all parts of one history share: time, randomness, the plan, the ledgers, and the running Raft cores.

A part of the simulation reaches another only through the context or through its arguments, so each can be read alone.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from marble.raft.core import Raft
from marble.testing.clocks import SimulatedClock
from marble.testing.ledger import Ledger
from marble.testing.loop import SECOND, Loop
from marble.testing.model import Model
from marble.testing.observed import EntryWitness
from marble.testing.plan import Plan
from marble.transport.wire.codec import Envelope


@dataclass(slots=True)
class SimulationContext:
    """See the head of this module.

    Attributes
    ----------
    plan
        Replaced by `Plan.healed` when the faults end.
    restored
        Whether the cluster starts from a backup.
    injected
        Faults so far, by kind.
    clocks
        Node -> its clock.
    cores
        Group -> node -> the core that runs there now.
    witnesses
        Group -> the checkers that see each of its entries.
    models
        Group -> what its tables must hold, if they are in files and have no partitions.
    send
        Puts a packet of messages on the network: (from, to, messages).
    reaches
        Whether the first node has a connection to the second.
    stamps
        Group, session and sequence number of all writes that have reached a node.
    creating_until_us
        Until then a partitioned table may be being created that is in no catalog yet. 0: none was ever proposed.
    """

    loop: Loop
    plan: Plan
    restored: bool = False
    healed: bool = False
    injected: Counter[str] = field(default_factory=Counter)
    clocks: dict[int, SimulatedClock] = field(default_factory=dict)
    ledgers: dict[int, Ledger] = field(default_factory=dict)
    cores: defaultdict[int, dict[int, Raft]] = field(default_factory=lambda: defaultdict(dict))
    witnesses: dict[int, Sequence[EntryWitness]] = field(default_factory=dict)
    models: dict[int, Model] = field(default_factory=dict)
    send: Callable[[int, int, list[Envelope]], bool] = lambda sender, to, envelopes: True
    reaches: Callable[[int, int], bool] = lambda sender, to: True
    creating_until_us: int = 0

    @property
    def cluster_id(self) -> str:
        """The name in the identity files."""
        return "restored" if self.restored else "simulated"

    @property
    def shared_groups(self) -> range:
        """The groups that run on every node. The others belong to partitions."""
        return range(self.plan.groups)

    def ledger(self, group: int) -> Ledger | None:
        """The record of `group`. A restored cluster has none: its logs begin after entries that no ledger has seen."""
        if group not in self.ledgers and not self.restored:
            self.ledgers[group] = Ledger(
                group,
                clock_us=lambda node: self.clocks[node].monotonic_us(),
                latest_us=lambda node: self.clocks[node].latest_us(),
            )
        return self.ledgers.get(group)

    def repeat(self, rate: float, action: Callable[[], object]) -> None:
        """Run `action` `rate` times a second on average, until the faults end."""

        def schedule() -> None:
            self.loop.after(int(self.loop.random.expovariate(rate) * SECOND) + 1, run)

        def run() -> None:
            if not self.healed:
                schedule()
                action()

        if rate > 0:
            schedule()
