"""Where partitions are put, and how few of them move when nodes come and go."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest

from marble.errors import UsageError
from marble.model.key_ranges import KeyRanges
from marble.model.partitioning import (
    LOAD_MAX,
    PARTITIONS_MAX,
    TABLE_ID_MAX,
    Division,
    Partitioning,
    check_division,
    check_partitioning,
    group_of,
    partition_of,
)
from marble.placement.loads import LOAD_MIN, SAMPLE_S, PartitionLoads, load_of
from marble.placement.plan import moves, place


def made(name: str, partitions: int, replicas: int, hosts: Sequence[int]) -> Partitioning:
    voters = place(name, partitions, replicas, hosts)
    return Partitioning(("k",), voters, voters, replicas)


def check(tables: dict[int, Partitioning], hosts: Sequence[int]) -> None:
    """What must hold once nothing is left to move."""
    places = [voters for table in tables.values() for voters in table.voters]
    for table in tables.values():
        for voters in table.voters:
            assert len(set(voters)) == len(voters) == min(table.replicas, len(hosts))
            assert set(voters) <= set(hosts)
    load = Counter(node for voters in places for node in voters)
    weights = [1 << load for table in tables.values() for load in table.loads or (0,) * table.count]
    leads = Counter[int]()
    for weight, voters in zip(weights, places, strict=True):
        leads[voters[0]] += weight
    wishes = [
        node if node in hosts else 0 for table in tables.values() for node in table.preferred or (0,) * table.count
    ]
    assert all(wish in (0, voters[0]) for wish, voters in zip(wishes, places, strict=True))
    if not any(wishes) and all(table.replicas < len(hosts) for table in tables.values()):
        assert max(load[host] for host in hosts) - min(load[host] for host in hosts) <= 1
    for wish, weight, voters in zip(wishes, weights, places, strict=True):
        free = set(hosts) - set(voters)
        assert all(load[other] + 1 >= load[node] for node in voters if node != wish for other in free)
        assert wish or all(leads[other] + weight >= leads[voters[0]] for other in voters)


@pytest.mark.parametrize("hosts", [1, 2, 3, 5, 10])
@pytest.mark.parametrize("partitions", [1, 7, 64])
def test_a_new_table_is_spread_evenly(hosts: int, partitions: int) -> None:
    nodes = range(1, hosts + 1)
    table = made("orders", partitions, 3, nodes)
    check({1: table}, nodes)
    assert moves({1: table}, nodes) == {}


def test_what_a_node_led_falls_to_all_others() -> None:
    table = made("orders", 64, 3, range(1, 6))
    heirs = Counter(voters[1] for voters in table.voters if voters[0] == 2)
    assert len(heirs) == 4
    assert max(heirs.values()) - min(heirs.values()) <= 1


def test_nodes_come_and_go() -> None:
    for seed in range(40):
        random_ = random.Random(seed)
        hosts = list(range(1, random_.randrange(1, 7) + 1))
        tables = {
            number: made(f"t{number}", random_.randrange(1, 40), random_.randrange(1, 4), hosts) for number in (1, 2, 3)
        }
        for _ in range(8):
            chance = random_.random()
            if chance < 0.4:
                table = random_.choice([*tables])
                count = tables[table].count
                wanted = random_.sample(range(count), random_.randrange(count + 1))
                tables[table] = tables[table].wished(random_.choice([*hosts, max(hosts) + 1]), wanted)
            elif chance < 0.55:
                table = random_.choice([*tables])
                loads = {number: random_.choice([0, 0, 1, 5, 9]) for number in range(tables[table].count)}
                tables[table] = tables[table].loaded(loads)
            elif len(hosts) > 1 and chance < 0.75:
                hosts.remove(random_.choice(hosts))
            else:
                hosts.append(max(hosts) + 1)
            carry_out(tables, moves(tables, hosts))
            check(tables, hosts)
            assert moves(tables, hosts) == {}


def carry_out(tables: dict[int, Partitioning], planned: dict[tuple[int, int], tuple[int, ...]]) -> None:
    for (table, number), voters in planned.items():
        tables[table] = tables[table].moved({number: voters})


def test_nothing_is_planned_that_waits_for_nodes_that_are_away() -> None:
    for seed in range(200):
        random_ = random.Random(seed)
        hosts = list(range(1, random_.randint(3, 9) + 1))
        away = set(random_.sample(hosts, random_.randint(1, (len(hosts) - 1) // 2)))
        tables = {1: made("old", random_.randint(1, 30), random_.randint(1, 5), hosts)}
        replicas = random_.randint(1, 5)
        founders = place("new", random_.randint(1, 30), replicas, hosts, tables, away)
        assert all(2 * len(set(each) - away) > len(each) == min(replicas, len(hosts)) for each in founders)
        tables[2] = Partitioning(("k",), founders, founders, replicas)
        hosts.remove(random_.choice(hosts))
        planned = moves(tables, hosts, away)
        for (table, number), voters in planned.items():
            waits_for = away & set(voters) - set(tables[table].voters[number])
            assert not waits_for or set(hosts) - away <= set(voters)
        carry_out(tables, planned)
        assert moves(tables, hosts, away) == {}
        carry_out(tables, moves(tables, hosts))
        check(tables, hosts)


def test_a_node_that_joins_gets_its_share_and_no_more_moves() -> None:
    table = made("orders", 60, 3, range(1, 6))
    planned = moves({1: table}, range(1, 7))
    new = sum(len(set(voters) - set(table.voters[number])) for (_, number), voters in planned.items())
    assert new == 60 * 3 // 6


def test_who_asked_last_leads_and_the_others_share_the_rest() -> None:
    nodes = range(1, 6)
    table = made("orders", 20, 3, nodes).wished(2, range(10)).wished(4, [9, 10])
    planned = moves({1: table}, nodes)
    after = table.moved({number: voters for (_, number), voters in planned.items()})
    check({1: after}, nodes)
    assert [voters[0] for voters in after.voters[:11]] == [2] * 9 + [4] * 2
    leads = Counter(voters[0] for voters in after.voters)
    assert sorted(leads[node] for node in (1, 3, 4, 5)) == [2, 3, 3, 3]
    content = after.wished(2, []).wished(4, [])
    assert content == replace(after, preferred=())
    planned = moves({1: content}, nodes)
    check({1: content.moved({number: voters for (_, number), voters in planned.items()})}, nodes)


def test_a_wish_moves_no_more_than_it_takes() -> None:
    table = made("orders", 30, 3, range(1, 6))
    [number] = [next(number for number, voters in enumerate(table.voters) if 5 not in voters)]
    planned = moves({1: table.wished(5, [number])}, range(1, 6))
    new = {at: set(voters) - set(table.voters[at[1]]) for at, voters in planned.items()}
    assert new[1, number] == {5}
    assert sum(map(len, new.values())) <= 2


def test_partitions_that_are_written_most_are_led_by_different_nodes() -> None:
    table = made("orders", 12, 3, range(1, 4))
    busy = [number for number, voters in enumerate(table.voters) if voters[0] == 2][:3]
    planned = moves({1: table.loaded(dict.fromkeys(busy, 6))}, range(1, 4))
    assert all(set(voters) == set(table.voters[number]) for (_, number), voters in planned.items()), (
        "no rows move for it"
    )
    after = table.moved({number: voters for (_, number), voters in planned.items()})
    assert {after.voters[number][0] for number in busy} == {1, 2, 3}


def test_a_load_is_told_when_it_is_clearly_another_one_for_a_while() -> None:
    known, told, taken, rates = 0, list[int](), 0, PartitionLoads()
    heavy, edge = LOAD_MIN * 20, LOAD_MIN * 16
    for rate in [0, *[heavy] * 5, *[edge * 1.3, edge * 0.8] * 20, heavy, 0, 0, heavy, *[0] * 6]:
        taken += int(rate * SAMPLE_S)
        found = rates.sample({7: taken}, {7: known})
        if found:
            known = found[7]
            told.append(known)
    assert told == [5, 0]
    assert rates.sample({7: 0}, {7: known}) == {}, "a node that has started again counts anew"
    assert [load_of(LOAD_MIN * factor, 0) for factor in (1, 2, 3, 4, 1e9)] == [0, 2, 2, 3, LOAD_MAX]


def test_there_is_nothing_to_plan_without_hosts() -> None:
    assert moves({1: made("orders", 4, 3, [1])}, []) == {}


def test_the_number_of_a_group_is_that_of_one_partition() -> None:
    assert partition_of(group_of(TABLE_ID_MAX, PARTITIONS_MAX - 1)) == (TABLE_ID_MAX, PARTITIONS_MAX - 1)
    assert group_of(TABLE_ID_MAX, PARTITIONS_MAX - 1) == 2**32 - 1
    assert len({group_of(table, number) for table in range(1, 9) for number in range(PARTITIONS_MAX)}) == 8 * 1024


@pytest.mark.parametrize(
    ("division", "told"),
    [
        (Division(0, ("k",)), "1 to 1,024 partitions"),
        (Division(1025, ("k",)), "1 to 1,024 partitions"),
        (Division(4, ()), "at least one column of the key"),
        (Division(4, ("k", "k")), "each once"),
        (Division(4, ("v",)), "'v' is none of them"),
        (Division(4, ("k",), 0), "1 to 15 replicas"),
        (Division(True, ("k",)), "1 to 1,024 partitions"),
    ],
)
def test_what_cannot_be_is_refused(division: Division, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        check_division("t", ["k"], division)


@pytest.mark.parametrize("voters", [((),), ((1, 1),), ((0,),), ((1, None),)])
def test_a_partition_is_on_real_nodes(voters: tuple[tuple[int, ...], ...]) -> None:
    with pytest.raises(UsageError, match="a partition is on"):
        check_partitioning("t", ["k"], Partitioning(("k",), voters, voters))


def test_a_new_table_moves_no_rows_of_others() -> None:
    tables: dict[int, Partitioning] = {}
    for number in range(1, 9):
        name = f"t{number}"
        voters = place(name, 3 + 5 * number % 7, 2, range(1, 6), tables)
        tables[number] = Partitioning(("k",), voters, voters, 2)
        for (table, partition), planned in moves(tables, range(1, 6)).items():
            assert set(planned) == set(tables[table].voters[partition])


@pytest.mark.parametrize(("hosts", "target"), [([1, 2, 3], (2, 3, 1)), ([1, 2, 3, 4, 5], (2, 3, 4))])
def test_a_splits_target_waits_for_nobody_whose_place_another_can_take(hosts: list[int], target: tuple[int]) -> None:
    voters = ((1, 2, 3),) * 2
    table = Partitioning(("k",), voters, voters, 3, ranges=KeyRanges().begun(2, 1, 0, b"k"))
    assert moves({1: table}, hosts, {1}) == {(1, 1): target}
    assert moves({1: table.moved({1: target})}, hosts, {1}) == {}


def test_who_asks_to_lead_takes_the_place_of_who_is_away() -> None:
    table = Partitioning(("k",), ((1, 2, 3),), ((1, 2, 3),), 3, preferred=(4,))
    assert moves({1: table}, [1, 2, 3, 4], {2}) == {(1, 0): (4, 1, 3)}
