"""How the partitions of a cluster are, as one node can tell: the plan of group 0, who is there, and what members of the groups know better.

Rule 1: groups that sleep are not looked at. They have a leader and the members that are planned, or they were woken; whether their nodes
are there is asked when somebody wants to know.
Rule 2: what only members can know they tell the other nodes again and again while it is so, so that all say the same. While all is well
nobody says anything.
Rule 3: a node that waits to be taken into a group of which no member says anything says so: all of them may be away, which the plan does
not tell.

The engine thread owns it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from typing import Any, Final, NamedTuple

from marble.model.partitioning import Partitioning, partition_of
from marble.model.schema import TableInfo
from marble.placement.health import PartitionHealth, judge
from marble.raft.core import Raft
from marble.types import NO_NODE, Members, Role

LEADERLESS_TIMEOUTS: Final = 3
"""After so many election timeouts without a leader a partition is offline: the first attempt may fail, and the next one is due by then."""

FAULTS_MAX: Final = 100
"""Of more than so many groups of partitions a status tells the worst; its counts are of all."""


TOLD_TICKS: Final = 50
"""For how long the word of another node counts. It is said again in a fifth of that."""


class _State(NamedTuple):
    """What only members of a group know."""

    members: Members
    leaderless: bool
    """For so long that it is offline."""


class PartitionWatch:
    """See the head of this module.

    Parameters
    ----------
    core
        Gives the Raft core of a group that runs here, to be looked at.
    election_ticks
        An election timeout.
    """

    def __init__(self, core: Callable[[int], Raft], election_ticks: int) -> None:
        self._core = core
        self._patience_ticks = LEADERLESS_TIMEOUTS * election_ticks
        self._leaderless: dict[int, int] = {}
        """Groups without a leader, and since which tick."""
        self._members: dict[int, Members] = {}
        """Who takes part in these, and in groups where it is not who is to."""
        self._waiting: set[int] = set()
        """Groups that are to have this node and have not taken it in: it knows no more of them than anybody."""
        self._told: dict[int, tuple[int, dict[int, _State]]] = {}
        """What each other node has said last, and in which tick."""
        self._ticks = 0
        self._judged: tuple[object, PartitionHealth] = None, PartitionHealth()
        """What was last asked, and the answer: while nothing happens it is asked again each second."""

    def look(self, ticks: int, awake: Mapping[int, Collection[int]]) -> None:
        """Note how the groups are that run here and do not sleep; each with its planned voters."""
        before, self._leaderless, self._members, self._ticks = self._leaderless, {}, {}, ticks
        self._waiting.clear()
        for group, planned in awake.items():
            raft = self._core(group)
            members = raft.members
            if raft.id not in members.voters and raft.id not in members.outgoing:
                self._waiting.add(group)
                if raft.id in planned and raft.leader == NO_NODE and not self._has_spokesman(group):
                    self._leaderless[group], self._members[group] = before.get(group, ticks), Members(())
                continue
            if raft.leader == NO_NODE:
                self._leaderless[group] = before.get(group, ticks)
            if raft.leader == NO_NODE or members.outgoing or set(members.voters) != set(planned):
                self._members[group] = members

    def _has_spokesman(self, group: int) -> bool:
        """Whether a member has lately told of `group`."""
        told = (states.get(group) for ticks, states in self._told.values() if self._ticks - ticks <= TOLD_TICKS)
        return any(state is not None and state.members.voters for state in told)

    def news(self) -> bytes | None:
        """What the other nodes are to hear of this one (see `hear`); None if there is nothing."""
        told = [
            (group, state.members.voters, state.members.outgoing, state.leaderless)
            for group, state in self._known().items()
            # Of a group that has a leader this one speaks.
            if state.leaderless or self._core(group).role is Role.LEADER
        ]
        return json.dumps({"node": self._core(0).id, "groups": told}, separators=(",", ":")).encode() if told else None

    def hear(self, news: bytes) -> None:
        """Take what another node has told. What cannot be read is a peer's fault, and changes nothing."""
        try:
            told = json.loads(news)
            states = {
                int(group): _State(Members(tuple(map(int, voters)), tuple(map(int, outgoing))), bool(leaderless))
                for group, voters, outgoing, leaderless in told["groups"]
            }
            self._told[int(told["node"])] = self._ticks, states
        except ValueError, TypeError, KeyError:
            return

    def health(self, tables: Mapping[int, Partitioning], live: Set[int], running: Collection[int]) -> PartitionHealth:
        """How the partitions of `tables` (by their homes) are, while the nodes in `live` are there.

        `running`: the groups that run here.
        """
        taking_part = set(running) - self._waiting
        heard = {group: state for group, state in self._heard(live).items() if group not in taking_part}
        known = heard | self._known()
        members = {partition_of(group): state.members for group, state in known.items()}
        leaderless = {partition_of(group) for group, state in known.items() if state.leaderless}
        asked = dict(tables), set(live), members, leaderless
        if self._judged[0] != asked:
            self._judged = asked, judge(*asked)
        return self._judged[1]

    def voters(self, live: Set[int]) -> dict[int, Collection[int]]:
        """Those of the groups that have a leader, and are not as planned."""
        known = self._heard(live) | self._known()
        return {group: state.members.voters for group, state in known.items() if not state.leaderless}

    def _heard(self, live: Set[int]) -> dict[int, _State]:
        """What other nodes say of groups: the leader, or, that there is none, all voters that are there. One alone may be cut off."""
        found: dict[int, _State] = {}
        leaderless: dict[int, set[int]] = {}
        for node, (ticks, states) in self._told.items():
            for group, state in states.items() if self._ticks - ticks <= TOLD_TICKS else ():
                if not state.members.voters:
                    found.setdefault(group, state)
                    continue
                if state.leaderless:
                    leaderless.setdefault(group, set()).add(node)
                if not state.leaderless or live & set(state.members.voters) <= leaderless[group]:
                    found[group] = state
        return found

    def _known(self) -> dict[int, _State]:
        """What this node knows of groups that are not as planned."""
        known = {
            group: _State(members, self._ticks - self._leaderless.get(group, self._ticks) > self._patience_ticks)
            for group, members in self._members.items()
        }
        return {group: state for group, state in known.items() if state.members.voters or state.leaderless}


def health_as_json(health: PartitionHealth, tables: Iterable[TableInfo], names: bool) -> dict[str, Any]:
    """`health` for a node's status. Without `names`, tables are told by their ids alone: not everybody may know what they are called."""
    together: dict[int, list[TableInfo]] = {}
    for info in tables:
        together.setdefault(info.home, []).append(info)
    return {
        "partitions_offline": health.offline,
        "partitions_under_replicated": health.under_replicated,
        "partitions_by_replicas": {str(replicas): count for replicas, count in health.by_replicas.items()},
        "partition_faults": [
            {
                "table": together[fault.table][0].id,
                **({"name": ", ".join(info.name for info in together[fault.table])} if names else {}),
                "partitions": list(fault.partitions),
                "live": fault.live,
                "away": list(fault.away),
                "planned": fault.planned,
                "offline": fault.offline,
            }
            for fault in health.faults[:FAULTS_MAX]
        ],
    }
