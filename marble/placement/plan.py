"""Which nodes hold and lead which partitions: what a leader proposes when tables, or nodes, come and go.

Invariants:
- a partition has as many voters as it should, or all hosts if there are fewer, and all of them are hosts;
- a host that asked last to lead a partition leads it (`Partitioning.preferred`);
- a host that is away gets no replica that another could take, but of a new partition that has a majority without it;
- else no host has two replicas more than another that is there and could take one;
- nor could a voter lead a partition so that less is written into what the busier one of the two leads. Partitions at rest count alike;
- who gets a part of a range is where that is, but for hosts that are away, until it has it (`marble.model.key_ranges`);
- what is already so stays: no more replicas move than that takes, and none when the plan has been carried out.

Rule 1: pure, and no part of the state machine: the log says what came of it.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Final

from marble.model.partitioning import Partitioning
from marble.types import NO_NODE

Place = tuple[int, int]
"""Id of a table and number of a partition."""

STEPS_MAX: Final = 100_000
"""Far more than any plan has: one that would not end is a mistake."""


def place(
    name: str,
    partitions: int,
    replicas: int,
    hosts: Sequence[int],
    tables: Mapping[int, Partitioning] | None = None,
    away: Set[int] = frozenset(),
) -> tuple[tuple[int, ...], ...]:
    """The voters of each partition of a new table `name`, beside `tables`, which stay where they are.

    Those that one host leads have their other replicas on all others alike: when it goes, what it did falls to all of them.
    """
    known = sorted(hosts)
    first = zlib.crc32(name.encode())  # So that small tables do not all begin at the same node.
    held: dict[Place, list[int]] = {}
    for partition in range(partitions):
        turn, leader = divmod(partition, len(known))
        leader = (leader + first) % len(known)
        others = known[leader + 1 :] + known[:leader]
        start = turn % len(others) if others else 0
        held[0, partition] = [known[leader], *(others[start:] + others[:start])[: replicas - 1]]
    settled = [voters for table in (tables or {}).values() for voters in table.voters]
    load = _load([*held.values(), *settled], known)
    for voters in held.values():
        _give_majority(voters, load, away)
    _even_out(held, load, {}, away)
    _share_leads(held, _leads([*held.values(), *settled], known), {}, {})
    return tuple(tuple(voters) for voters in held.values())


def moves(
    tables: Mapping[int, Partitioning],
    hosts: Sequence[int],
    away: Set[int] = frozenset(),
    awaited: Set[tuple[Place, int]] = frozenset(),
) -> dict[Place, tuple[int, ...]]:
    """What is to change of where partitions are, now that `hosts` can hold them: the new voters of each that moves.

    `tables` by id. Nothing, if there are no hosts. `awaited`: replicas that are planned at hosts which are away, and were never
    made there. Others take these, if any can.
    """
    if not hosts:
        return {}
    old = {(table, number): voters for table, each in tables.items() for number, voters in enumerate(each.voters)}
    splits = {table: each.ranges.split for table, each in tables.items() if each.ranges and each.ranges.split}
    with_source = {(table, split.target): (table, split.source) for table, split in splits.items()}
    held = {at: [node for node in voters if node in hosts] for at, voters in old.items() if at not in with_source}
    there = {*hosts} - away
    for at, node in sorted(awaited):
        voters = held.get(at, [])
        if node in voters and node != _preferred(tables, at) and len(there.union(voters)) > tables[at[0]].replicas:
            voters.remove(node)
    load = _load(held.values(), hosts)
    preferred = {at: node for at in held if (node := _preferred(tables, at)) in hosts}
    for (table, number), node in preferred.items():
        voters = held[table, number]
        if node in voters:
            voters.remove(node)
        else:
            load[node] += 1
            if len(voters) >= min(tables[table].replicas, len(hosts)):
                gone = max(reversed(voters), key=lambda host: (host in away, load[host]))
                voters.remove(gone)
                load[gone] -= 1
        voters.insert(0, node)
    for (table, number), voters in held.items():
        while len(voters) < min(tables[table].replicas, len(hosts)):
            node = min(
                (host for host in load if host not in voters),
                key=lambda host: (host in away, load[host], (host + number) % len(load)),
            )
            voters.append(node)
            load[node] += 1
    _even_out(held, load, preferred, away)
    weights = {at: _weight(tables, at) for at in held}
    leads = dict.fromkeys(sorted(hosts), 0)
    for at, voters in held.items():
        leads[voters[0]] += weights[at]
    _share_leads(held, leads, preferred, weights)
    held.update({target: _beside(held[source], old[target], load, away) for target, source in with_source.items()})
    return {at: tuple(voters) for at, voters in held.items() if set(voters) != set(old[at]) or voters[0] != old[at][0]}


def _beside(source: Sequence[int], old: Sequence[int], load: Mapping[int, int], away: Set[int]) -> list[int]:
    """The voters of a split's target, which were `old`: those of its `source`, and others in the place of who is away."""
    others = sorted(load.keys() - {*source} - away, key=lambda host: (host not in old, load[host], host))
    return sorted([*source, *others], key=away.__contains__)[: len(source)]


def _preferred(tables: Mapping[int, Partitioning], at: Place) -> int:
    """Who wants to lead a partition."""
    table, number = at
    return tables[table].preferred[number] if tables[table].preferred else NO_NODE


def _weight(tables: Mapping[int, Partitioning], at: Place) -> int:
    """For how many partitions at rest this one counts when it is led."""
    table, number = at
    return 1 << tables[table].loads[number] if tables[table].loads else 1


def _load(places: Iterable[Sequence[int]], hosts: Sequence[int]) -> dict[int, int]:
    """How many replicas each host has."""
    found = Counter(node for voters in places for node in voters)
    return {host: found[host] for host in sorted(hosts)}


def _leads(places: Iterable[Sequence[int]], hosts: Sequence[int]) -> dict[int, int]:
    """How many partitions each host leads."""
    found = Counter(voters[0] for voters in places if voters)
    return {host: found[host] for host in sorted(hosts)}


def _give_majority(voters: list[int], load: dict[int, int], away: Set[int]) -> None:
    """Put hosts that are there in the place of others, until a new partition can begin."""
    for host in sorted(load, key=load.__getitem__):
        missing = [node for node in voters if node in away]
        if host not in away and host not in voters and 2 * len(missing) >= len(voters):
            _replace(voters, max(missing, key=load.__getitem__), host, load)


def _replace(voters: list[int], old: int, new: int, load: dict[int, int]) -> None:
    voters[voters.index(old)] = new
    load[old] -= 1
    load[new] += 1


def _even_out(
    held: Mapping[Place, list[int]], load: dict[int, int], preferred: Mapping[Place, int], away: Set[int]
) -> None:
    """Move replicas from who has many to who has few."""
    for _ in range(STEPS_MAX):
        hosts = sorted(load, key=load.__getitem__)
        found = next(
            (
                (voters, many, few)
                for few in hosts
                if few not in away
                for many in reversed(hosts)
                if load[many] > load[few] + 1
                for at, voters in held.items()
                if many in voters and few not in voters and preferred.get(at) != many
            ),
            None,
        )
        if found is None:
            return
        _replace(*found, load)


def _share_leads(
    held: Mapping[Place, list[int]],
    leads: dict[int, int],
    preferred: Mapping[Place, int],
    weights: Mapping[Place, int],
) -> None:
    """Let those lead who lead little, among the voters of each partition. One without a weight counts for one."""
    for _ in range(STEPS_MAX):
        found = next(
            (
                (voters, node, weights.get(at, 1))
                for at, voters in held.items()
                if at not in preferred
                for node in voters[1:]
                if leads[node] + weights.get(at, 1) < leads[voters[0]]
            ),
            None,
        )
        if found is None:
            return
        voters, node, weight = found
        leads[voters[0]] -= weight
        leads[node] += weight
        voters.remove(node)
        voters.insert(0, node)
