"""What a change of the members would do to the cluster, found out by its leader before it is proposed.

Invariants, the last one unless who asks insists:
- nobody gets a vote of whom nothing is heard where he is to be, if the others are no majority without him;
- no member that answers where it is gets an address at which it does not;
- nobody loses his place on whom a partition depends: one that has others who can go on, or who is there and could hand it over first.

Rule 1: who takes part in a partition its own nodes say, not the plan: that may name others already.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from marble.backup.survivors import copy_of, has_keys, remains_of
from marble.config import addresses_of
from marble.errors import MarbleError, ProtocolError, UnavailableError, UsageError
from marble.lsm.machine import TableMachine
from marble.model.partitioning import FIRST_GROUP, partition_of
from marble.model.schema import TableInfo
from marble.node.node import GROUP, Node
from marble.placement.health import is_majority, judge
from marble.server.membership import check_endpoints
from marble.transport.wire.errors import TurnedAwayError
from marble.types import Change, ChangeKind, Members

AskStandings = Callable[[str], Mapping[str, Any]]
"""The answer of the node at an endpoint to the action "groups"."""

Standings = Mapping[int, Mapping[int, Mapping[str, Any]]]
"""By group, what each node says of it."""

NAMED_MAX: Final = 10
"""Partitions that an error names."""


def check_change(
    node: Node, changes: Sequence[Change], endpoints: Mapping[int, str], ask: AskStandings, *, force: bool = False
) -> list[str]:
    """Raise UsageError if these `changes` would harm the cluster that `node` leads.

    Returns
    -------
    list of str
        The partitions that they give up for good: none, unless `force` is set.
    """
    check_endpoints(changes, endpoints, node.endpoints)
    answers = _who_answers(node, endpoints)
    silent = {other: why for other, why in answers.items() if why}
    for other in sorted(silent.keys() & endpoints.keys() & node.endpoints.keys()):
        if not why_silent(node, other):
            raise UsageError(
                f"node {other} runs at {node.endpoints[other]}, and {silent[other]}. To move it, stop it first; a new node needs an "
                "id that none has had"
            )
    _check_majority(node, changes, silent)
    leaving = {change.node for change in changes if change.kind is ChangeKind.REMOVE}
    _check_empty(node, leaving)
    if not changes:  # The end of a transition: more may have failed since it began.
        members = node.members(GROUP)
        leaving = (silent.keys() & members.outgoing) - {*members.voters, *members.learners_next}
    if not leaving or not _divided(node):
        return []
    there = answers.keys() - silent.keys()
    standings, all_told = _standings(node, there, ask)
    lost = _given_up(node, leaving, there, standings, all_told)
    if lost and not force:
        names = [*lost]
        more = f" and {len(names) - NAMED_MAX} more" if names[NAMED_MAX:] else ""
        holders = frozenset[int]().union(*lost.values())
        if running := sorted(holders - silent.keys()):
            away = f", which may need node {', '.join(map(str, sorted(silent)))} to be started again" if silent else ""
            raise UsageError(
                f"node {running[0]} is still needed for {', '.join(names[:NAMED_MAX])}{more}: wait until "
                f"`marble members URL --drain {running[0]}` has ended{away}"
            )
        missing = ", ".join(map(str, sorted(holders)))
        raise UsageError(
            f"{', '.join(names[:NAMED_MAX])}{more} would never have a leader again: too many of the nodes that hold them are gone. "
            f"Start node {missing} again, and they move by themselves. If that cannot be, `marble backup URL TARGET --survivors` "
            "saves what is left of them, and --force gives them up"
        )
    if not force:
        _check_drained(node, leaving & there, standings)
    return [*lost]


def _who_answers(node: Node, endpoints: Mapping[int, str]) -> dict[int, str]:
    """Why each node does not answer where it is, or is to be; "" of those that do.

    Raises UsageError if somebody else is there, or if a node that is to come refuses this one or has lost the data directory that it had.
    """
    known = node.endpoints
    # Also those to which a stream is open: it stays so for a while when a machine has gone.
    places, own = {**known, **endpoints}, node.options.node_id
    if endpoints.get(own) in (None, known.get(own)):
        places.pop(own, None)  # Else the others must find it where it is to be.
    with ThreadPoolExecutor(max(1, len(places)), "marble-admission") as threads:
        asked = {other: threads.submit(_identify, node, place) for other, place in places.items()}
    found: dict[int, str] = {}
    for other, answer in asked.items():
        try:
            there = answer.result()
        except (UnavailableError, ProtocolError) as error:
            if other in endpoints and isinstance(error, TurnedAwayError | ProtocolError):
                raise UsageError(str(error)) from None
            found[other] = str(error)
        else:
            if there != other and other in endpoints:
                raise UsageError(f"at {endpoints[other]} is node {there}, not {other}")
            found[other] = "" if there == other else f"node {there} is in its place"
    return {own: ""} | found


def why_silent(node: Node, member: int) -> str:
    """Why `member` does not answer where it is known to be; "" if it does."""
    try:
        there = _identify(node, node.endpoints[member])
    except (UnavailableError, ProtocolError) as error:
        return str(error)
    return "" if there == member else f"node {there} is in its place"


def _identify(node: Node, place: str) -> int:
    """Who answers at the first of these addresses that is reached."""
    *first, last = addresses_of(place)
    for address in first:
        with contextlib.suppress(UnavailableError):
            return node.identify(address)
    return node.identify(last)


def _check_majority(node: Node, changes: Sequence[Change], silent: Mapping[int, str]) -> None:
    """Raise UsageError if the voters that answer would be no majority afterwards."""
    coming = {change.node for change in changes if change.kind is ChangeKind.ADD_VOTER}
    gone = {change.node for change in changes} - coming
    voters = frozenset({*node.members(GROUP).voters, *coming} - gone)
    if voters and not is_majority(voters, voters - silent.keys()):
        for other in sorted(coming & silent.keys()):
            raise UsageError(
                f"node {other} does not answer, and without it there would be no majority: {silent[other]}. "
                "Start it first, or add it without a vote: --learner"
            )
        away = ", ".join(map(str, sorted(voters & silent.keys())))
        raise UsageError(
            f"the cluster would stop: those left of its voters are no majority without node {away}, from which there is no answer. "
            "Start or remove those first"
        )


def _given_up(
    node: Node, leaving: set[int], there: set[int], standings: Standings, all_told: bool
) -> dict[str, set[int]]:
    """The partitions that could never decide anything without `leaving`, and who of these holds them."""
    divided = _divided(node)
    plans = {table.home: table.partitioning for table in divided if table.partitioning is not None}
    best = {group: remains_of("", [copy_of(*each) for each in said.items()]).copy for group, said in standings.items()}
    members = {partition_of(group): copy.members for group, copy in best.items() if copy is not None}
    if all_told and (away := tuple(sorted(leaving - there))):
        # What is planned for nodes that are there, and none of them has, is still where it was to go from.
        for home, plan in plans.items():
            for number, voters in enumerate(plan.voters):
                if there.issuperset(voters):
                    members.setdefault((home, number), Members(away))
    return {
        f"partition {number} of table {table.name!r}": leaving.intersection(fault.away)
        for fault in judge(plans, there - leaving, members).faults
        if fault.offline and leaving.intersection(fault.away)
        for table in divided
        if table.home == fault.table
        for number in fault.partitions
        if has_keys(table, number)
    }


def _divided(node: Node) -> list[TableInfo]:
    """The tables with partitions."""
    tables = node.machine.tables() if isinstance(node.machine, TableMachine) else []
    return [table for table in tables if table.partitioning is not None]


def _standings(node: Node, there: set[int], ask: AskStandings) -> tuple[Standings, bool]:
    """What the nodes say of the partitions, and whether all of them answered."""
    own = node.options.node_id
    found = {own: node.standings()}
    others = [other for other in there if other != own and other in node.endpoints]  # Who is to come has nothing.
    with ThreadPoolExecutor(max(1, len(others)), "marble-admission") as threads:
        asked = {other: threads.submit(ask, node.endpoints[other]) for other in others}
    for other, answer in asked.items():
        if not isinstance(answer.exception(), MarbleError):
            found[other] = {int(group): each for group, each in answer.result()["groups"].items()}
    by_group: dict[int, dict[int, Mapping[str, Any]]] = {}
    for other, standings in found.items():
        for group, standing in standings.items():
            if group >= FIRST_GROUP:
                by_group.setdefault(group, {})[other] = standing
    return by_group, found.keys() >= set(others)


def _check_drained(node: Node, leaving: set[int], standings: Standings) -> None:
    """Raise UsageError if one of `leaving` still votes in partitions that are planned elsewhere. One replica that denies it is enough:
    others may not have applied the last step yet.
    """
    homes = {table.home for table in _divided(node)}
    voters = [
        [each["members"] for each in said.values() if each["leader_id"] and each["members"]]
        for group, said in standings.items()
        if partition_of(group)[0] in homes
    ]
    for other in sorted(leaving):
        if held := sum(all(other in each for each in said) for said in voters if said):
            raise UsageError(
                f"node {other} still holds {held} partitions: wait until `marble members URL --drain {other}` has ended"
            )


def _check_empty(node: Node, leaving: set[int]) -> None:
    """Raise UsageError if a node that is to go is there and has partitions: it would take them with it before others have them."""
    for other in sorted(leaving):
        plans = (table.partitioning for table in _divided(node))
        held = sum(other in voters for plan in plans if plan is not None for voters in plan.voters)
        if held and node.is_there(other):
            raise UsageError(
                f"node {other} holds {held} partitions: empty it first (`marble members URL --drain {other}`), or stop it "
                "if it is gone for good"
            )
