"""What only members of a partition's group know reaches the other nodes, counts while it is said again, and no longer."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, cast

import pytest

from marble.model.partitioning import Partitioning, group_of
from marble.placement.health import PartitionHealth
from marble.placement.watch import LEADERLESS_TIMEOUTS, TOLD_TICKS, PartitionWatch
from marble.types import NO_NODE, Members, Role

ELECTION_TICKS = 5
PATIENCE = LEADERLESS_TIMEOUTS * ELECTION_TICKS
PLAN = {7: Partitioning(("k",), ((1, 2, 3),) * 2, ((1, 2, 3),) * 2)}
FIRST, SECOND = group_of(7, 0), group_of(7, 1)
ALL = {1, 2, 3, 4}


@dataclass
class Core:
    """A group as its node sees it."""

    id: int
    leader: int = 1
    members: Members = field(default_factory=lambda: Members((1, 2, 3)))

    @property
    def role(self) -> Role:
        return Role.LEADER if self.leader == self.id else Role.FOLLOWER


class Seen:
    """A node that runs some groups, and what it says of all partitions."""

    def __init__(self, node: int, groups: tuple[int, ...] = ()) -> None:
        self.cores = {group: Core(node) for group in (0, *groups)}
        self.groups = groups
        self.watch = PartitionWatch(lambda group: cast(Any, self.cores[group]), ELECTION_TICKS)

    def look(self, ticks: int) -> None:
        self.watch.look(ticks, dict.fromkeys(self.groups, (1, 2, 3)))

    def health(self) -> PartitionHealth:
        return self.watch.health(PLAN, ALL, self.groups)


def test_while_all_is_well_nothing_is_said() -> None:
    node = Seen(1, (FIRST, SECOND))
    node.look(10)
    assert node.watch.news() is None
    assert node.health().faults == ()


def lose_leader(*members: Seen) -> list[bytes]:
    """What these say when they have known no leader of the first partition for long."""
    for node in members:
        node.cores[FIRST].leader = NO_NODE
        node.look(10)
        node.look(11 + PATIENCE)
    return [news for node in members if (news := node.watch.news()) is not None]


def test_a_group_without_a_leader_is_offline_when_the_next_election_brought_none() -> None:
    node = Seen(2, (FIRST, SECOND))
    node.cores[FIRST].leader = NO_NODE
    node.look(10)
    node.look(10 + PATIENCE)
    assert (node.watch.news(), node.health().offline) == (None, 0)
    node.look(11 + PATIENCE)
    assert [fault.partitions for fault in node.health().faults if fault.offline] == [(0,)]


def test_others_believe_it_when_all_members_that_are_there_say_so_and_while_they_do() -> None:
    members, other = [Seen(node, (FIRST, SECOND)) for node in (1, 2, 3)], Seen(4)
    other.look(500)
    for news in lose_leader(*members):
        assert other.health().offline == 0, "one that is cut off knows of no leader either"
        other.watch.hear(news)
    assert {node.health().faults for node in (*members, other)} == {other.health().faults}
    assert other.health().offline == 1
    other.look(500 + TOLD_TICKS)
    assert other.health().offline == 1
    other.look(501 + TOLD_TICKS)
    assert other.health().offline == 0


def test_of_members_that_are_not_the_planned_ones_the_leader_speaks() -> None:
    leader, follower, other = Seen(1, (FIRST,)), Seen(2, (FIRST,)), Seen(4)
    for node in (leader, follower):
        node.cores[FIRST].members = Members((1, 2), learners=(3,))
        node.look(10)
    assert follower.watch.news() is None
    news = leader.watch.news()
    assert news is not None
    other.watch.hear(news)
    assert leader.health() == follower.health() == other.health()
    assert (other.health().offline, other.health().under_replicated) == (0, 1)


def test_who_takes_part_knows_better_than_what_it_hears_and_who_waits_does_not() -> None:
    member, waiting = Seen(2, (FIRST,)), Seen(4, (FIRST,))
    waiting.cores[FIRST].leader = NO_NODE
    for node in (member, waiting):
        node.look(10)
        for news in lose_leader(*(Seen(each, (FIRST,)) for each in (1, 2, 3))):
            node.watch.hear(news)
    assert member.health().offline == 0, "it hears a leader"
    assert waiting.health().offline == 1


@pytest.mark.parametrize("nonsense", [b"", b"{", b"[]", b"7", b'{"node": 1}', b'{"node": 1, "groups": [[1]]}', b"\xff"])
def test_what_cannot_be_read_changes_nothing(nonsense: bytes) -> None:
    node = Seen(1)
    node.watch.hear(nonsense)
    assert node.health().faults == ()
