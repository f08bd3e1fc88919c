"""A planned stop: others take over what this node leads before it goes, so that nobody has to find out that a leader is missing.

Invariants:
- whoever is to lead can be reached, lacks little, and has a majority to vote for it. Where there is nobody, nothing is done: such a group
  would not go on without this node, whoever led it;
- a group that somebody has taken over is not handed over again. It may come back from a node that is about to stop, too.

Pure: the engine thread owns it and calls `step` when something may have happened.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from marble.raft.core import Raft
from marble.raft.quorum import VoteResult, joint_vote
from marble.types import NO_NODE, Role

AT_ONCE_MAX: Final = 16
"""Groups that are handed over at a time. Their votes share syncs; of more, each would take longer."""

TRIES_MAX: Final = 2
"""For each group, until somebody takes it over."""

LAG_MAX: Final = 10_000
"""Who lacks more entries is not waited for: nothing is written into the group meanwhile."""


class LeadingHost(Protocol):
    """What runs the groups: `marble.node.hosted_groups.HostedGroups`."""

    def core(self, group: int) -> Raft:
        """To be looked at."""
        ...

    def use(self, group: int) -> Raft:
        """To be given something."""
        ...

    def leads(self, group: int) -> bool: ...


class Handover:
    """See the head of this module.

    Parameters
    ----------
    host
        Runs the groups.
    groups
        Gives the numbers of those that there are.
    reaches
        Whether another node is there.
    """

    def __init__(self, host: LeadingHost, groups: Callable[[], Iterable[int]], reaches: Callable[[int], bool]) -> None:
        self._host = host
        self._groups = groups
        self._reaches = reaches
        self._under_way: set[int] = set()
        self._tries: Counter[int] = Counter()
        self._given: Counter[int] = Counter()
        """How many groups each node has got: they are to share them."""

    def step(self) -> bool:
        """Hand over what is next. Whether there is nothing left to do, or to wait for."""
        self._under_way = {group for group in self._under_way if self._is_under_way(group)}
        for group in sorted(self._groups()):
            if len(self._under_way) >= AT_ONCE_MAX:
                break
            if group not in self._under_way and self._host.leads(group) and self._tries[group] < TRIES_MAX:
                self._begin(group)
        return not self._under_way

    def _is_under_way(self, group: int) -> bool:
        if group not in self._groups():
            return False
        raft = self._host.core(group)
        if raft.role is not Role.LEADER:
            self._tries[group] = TRIES_MAX
            # Until it is known here who leads, clients would not be told.
            return raft.leader == NO_NODE and bool(self._there(raft))
        if raft.transferee != NO_NODE and not self._reaches(raft.transferee):
            self._host.use(group).transfer_leadership(raft.id)  # It is over.
        return raft.transferee != NO_NODE

    def _begin(self, group: int) -> None:
        self._tries[group] += 1
        raft = self._host.use(group)  # What was written without the core is known to it from here on.
        heir = self._heir(raft)
        if heir == NO_NODE:
            return
        self._given[heir] += 1
        self._under_way.add(group)
        raft.transfer_leadership(heir)

    def _heir(self, raft: Raft) -> int:
        """Who is to lead; `NO_NODE` if nobody can."""
        able = [
            node
            for node in raft.members.voters
            if node in self._there(raft) and raft.progress[node].match_index + LAG_MAX >= raft.last_index
        ]

        def rank(node: int) -> tuple[int, ...]:
            peer = raft.progress[node]
            lacks = peer.match_index < raft.last_index
            return peer.catches_up(raft.commit_index), peer.backlog, lacks, self._given[node], node

        return min(able, key=rank, default=NO_NODE)

    def _there(self, raft: Raft) -> set[int]:
        """The other voters that can be reached; none if they and this node are no majority."""
        there = {node for node in raft.voters if node != raft.id and self._reaches(node)}
        votes = dict.fromkeys((raft.id, *there), True)
        elects = joint_vote(raft.members.voters, raft.members.outgoing, votes) is VoteResult.WON
        return there if elects else set()
