"""How a node begins the groups of its partitions: a few at a time, and none waits for good."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field, replace
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pyarrow as pa
import pytest
from calm_cluster import Calm

from marble.lsm.machine import TableMachine
from marble.model.partitioning import Partitioning, group_of
from marble.model.schema import TableInfo
from marble.node.options import NodeOptions
from marble.node.partition_groups import (
    BEGIN_MAX,
    CAMPAIGN_TICKS,
    STAY_TICKS,
    GroupHost,
    PartitionGroups,
    attempt_ticks,
)
from marble.placement.plan import place
from marble.testing.disk import SimulatedFiles
from marble.testing.loop import SECOND
from marble.types import NO_NODE, Members, Role

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False)])
VOTERS = place("t", 5 * BEGIN_MAX, 3, (1, 2, 3))
TABLE = TableInfo(1, "t", SCHEMA, ("k",), partitioning=Partitioning(("k",), VOTERS, VOTERS, 3))


@dataclass
class Core:
    """A group as its node sees it, for which others vote when the test says so."""

    id: int = 2
    leader: int = NO_NODE
    role: Role = Role.FOLLOWER
    quiesced: bool = False
    campaigns: int = 0
    applied_index: int = 1
    last_index: int = 1
    silent_ticks: int = 0
    members: Members = field(default_factory=lambda: Members((1, 2, 3)))

    def campaign(self) -> None:
        self.campaigns += 1

    def heard_nobody(self, ticks: int) -> None:
        self.silent_ticks = ticks

    def rest(self) -> None:
        self.quiesced = True


class Host:
    """What `PartitionGroups` asks of a node, as far as beginning goes."""

    def __init__(self) -> None:
        self.cores = {0: Core(leader=1)}
        self.calls: set[int] = set()

    def open_group(self, group: int, machine: TableMachine, genesis: Members, options: NodeOptions) -> None:
        self.cores[group] = Core()

    def core(self, group: int) -> Core:
        return self.cores[group]

    def use(self, group: int) -> Core:
        return self.cores[group]

    def take_calls(self) -> set[int]:
        calls, self.calls = self.calls, set()
        return calls

    def take_asked(self) -> list[Any]:
        return []

    def tell(self, proposal: object) -> None:
        """There is nobody else."""

    def leads(self, group: int) -> bool:
        return False

    @property
    def awake(self) -> frozenset[int]:
        return frozenset(group for group, core in self.cores.items() if not core.quiesced)

    @property
    def waiting(self) -> list[int]:
        return [group for group, core in self.cores.items() if core.leader == NO_NODE]


@pytest.fixture
def host() -> Host:
    return Host()


@pytest.fixture
def groups(host: Host) -> PartitionGroups:
    catalog = SimpleNamespace(by_id={1: TABLE}, next_id=2)

    def make(group: int) -> TableMachine:
        # As after a restart: its table is there.
        return cast(TableMachine, SimpleNamespace(outcomes=SimpleNamespace(), is_blank=False))

    return PartitionGroups(
        cast(GroupHost, host),
        cast(TableMachine, SimpleNamespace(catalog=catalog, applied_index=1)),
        make,
        NodeOptions("test", 2, {1: "a:1", 2: "b:1", 3: "c:1"}),
        SimulatedFiles(Random(1)),
        {},
    )


def test_few_begin_at_a_time(host: Host, groups: PartitionGroups) -> None:
    groups.look()
    for rounds in range(5):
        assert len(host.cores) == 1 + BEGIN_MAX * (rounds + 1)
        assert len(host.waiting) == BEGIN_MAX
        groups.look()
        groups.tick()
        assert len(host.waiting) == BEGIN_MAX
        for group in host.waiting:
            host.cores[group].leader = 1
        groups.look()
    assert host.waiting == []


def test_those_that_get_no_leader_do_not_hold_up_the_others(host: Host, groups: PartitionGroups) -> None:
    groups.look()
    for _ in range(STAY_TICKS + 2):
        groups.tick()
    assert len(host.waiting) == 2 * BEGIN_MAX


def test_a_new_table_does_not_wait_for_all_of_those(host: Host, groups: PartitionGroups) -> None:
    groups.look()
    groups._catalog.catalog = SimpleNamespace(by_id={1: TABLE, 2: replace(TABLE, id=2, name="new")}, next_id=3)
    groups.look()
    for _ in range(STAY_TICKS + 2):
        groups.tick()
    assert group_of(2, 0) in host.cores


def test_one_in_which_a_vote_is_wanted_begins_at_once(host: Host, groups: PartitionGroups) -> None:
    groups.look()
    last = group_of(1, 5 * BEGIN_MAX - 1)
    assert last not in host.cores
    host.calls = {last}
    groups.tick()
    assert last in host.cores


def test_the_first_of_its_nodes_stands_first(host: Host, groups: PartitionGroups) -> None:
    groups.look()
    ranks = {group_of(1, number): voters.index(2) for number, voters in enumerate(VOTERS)}
    stood: dict[int, int] = {}
    for tick in range(6):
        for group in host.waiting:
            if host.cores[group].campaigns and group not in stood:
                stood[group] = tick
        groups.tick()
    assert {(ranks[group], tick) for group, tick in stood.items()} == {(0, 0), (1, 2), (2, 4)}


@pytest.mark.slow
def test_the_first_leaders_of_a_new_table_are_those_of_its_plan() -> None:
    """The leader of group 0 knows of the table before the others."""
    for cluster in map(Calm, range(12)):
        cluster.loop.run_for(10 * SECOND + cluster.seed * 17_000)
        assert cluster.partitions.create("t", 6, 3)
        cluster.loop.run_for(3 * SECOND)
        voters = place("t", 6, 3, [*cluster.nodes])
        leaders = [cluster.leader(group_of(1, number)) for number in range(len(voters))]
        assert [each and each.id for each in leaders] == [each[0] for each in voters], cluster.seed


def test_those_who_stand_for_the_lead_give_one_another_ever_more_time() -> None:
    attempts = sorted((attempt_ticks(attempt, place, 3), place) for attempt in range(6) for place in range(3))
    assert [place for _, place in attempts] == [0, 1, 2] * 6
    ticks = [when for when, _ in attempts]
    gaps = [after - before for before, after in itertools.pairwise(ticks)]
    assert gaps[:4] == [CAMPAIGN_TICKS, CAMPAIGN_TICKS, CAMPAIGN_TICKS, 2 * CAMPAIGN_TICKS]
    # Whatever a message takes, some round is long enough for it.
    assert gaps == sorted(gaps)
    assert gaps[-1] == 32 * CAMPAIGN_TICKS
