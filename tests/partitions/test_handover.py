"""A node that stops as planned hands over first, group 0 and partitions, asleep or not: nobody waits for an election."""

from __future__ import annotations

import pytest
from calm_cluster import cluster
from raft.test_backlog import BACKLOG_MIN

from marble._core.raft import Proposal
from marble.lsm.payload import encode_command
from marble.node.node import GROUP
from marble.replica.futures import promise
from marble.testing.loop import SECOND
from marble.transport.wire.codec import Envelope
from marble.types import NO_NODE, EntryKind, Role

GAP_US = SECOND // 10
"""For how long a group may have nobody who takes writes, on simulated time. Elections begin after a second."""


@pytest.mark.long(sample=2)
@pytest.mark.parametrize("seed", range(1, 9))
def test_a_rolling_restart_leaves_no_group_without_a_leader(seed: int) -> None:
    calm = cluster(seed)
    calm.begin_watch()
    for node in calm.nodes.values():
        node.stop()
        while node.alive:
            calm.step()
        calm.until(f"node {node.id} is back")
    assert 0 < calm.longest_us <= GAP_US


def test_who_has_no_majority_stops_at_once() -> None:
    calm = cluster(1)
    last, *others = sorted(calm.nodes.values(), key=lambda node: node is not calm.leader(GROUP))
    for node in others:
        node.kill()
    assert last.process.hosted.core(GROUP).role is Role.LEADER
    before = calm.loop.now
    last.stop()
    while last.alive:
        calm.loop.step()
    assert calm.loop.now == before


def test_all_may_stop_at_once() -> None:
    calm = cluster(2)
    before = calm.loop.now
    for node in calm.nodes.values():
        node.stop()
    while any(node.life == 1 for node in calm.nodes.values()):
        calm.loop.step()
    assert calm.loop.now - before < SECOND
    calm.until("all are back")


@pytest.mark.slow
@pytest.mark.parametrize("planned_is", ["slow", "stuck"])
def test_a_partition_that_is_written_all_the_time_gets_to_its_planned_leader_if_that_gets_on(planned_is: str) -> None:
    calm = cluster(1)
    process = next(iter(calm.nodes.values())).process
    group, place = next((group, place) for group, place in process.partitions._places.items() if len(place.voters) > 2)
    planned, other = place.voters[:2]
    deliver, end = calm.network.deliver, calm.loop.now + 20 * SECOND

    def hinder(to: int, envelopes: list[Envelope]) -> None:
        if to == planned and planned_is == "stuck":  # As with a disk that hangs: it answers heartbeats.
            envelopes = [each for each in envelopes if each.group != group or each.batch is None]
        calm.loop.after(50_000 * (to == planned), deliver, to, envelopes)

    def trickle() -> None:
        if (leader := calm.leader(group)) is not None:
            leader.propose(group, Proposal(EntryKind.COMMAND, 0, encode_command(b"")), promise())
        calm.loop.after(25_000 if planned_is == "slow" else 2 * SECOND, trickle)  # Its lag stays small.

    calm.network.deliver = hinder
    calm.leader(group).act(group, lambda driver: driver.raft.transfer_leadership(other))
    calm.loop.after(500_000, trickle)
    states = set()
    while calm.loop.now < end:
        calm.loop.step()
        if (leader := calm.leader(group)) is not None:
            states.add((leader.id, leader.replicas[group].raft.transferee))
    assert (other, NO_NODE) in states
    assert ((other, planned) in states) == (planned_is == "slow"), "writes wait for it"
    assert calm.leader(group).id == (planned if planned_is == "slow" else other)


def test_no_write_waits_for_a_planned_leader_whose_entries_have_yet_to_be_read() -> None:
    calm = cluster(1)
    process = next(iter(calm.nodes.values())).process
    group, place = next((group, place) for group, place in process.partitions._places.items() if len(place.voters) > 2)
    planned, other = place.voters[:2]
    deliver, leader = calm.network.deliver, calm.nodes[other]
    raft = leader.process.hosted.core(group)
    raft.limit_catch_up(lambda first, end, idle: first + idle)

    def hinder(to: int, envelopes: list[Envelope]) -> None:
        if to != planned:
            deliver(to, envelopes)
        else:
            passing = [each for each in envelopes if each.group != group or each.batch is None or calm.loop.now > back]
            calm.loop.after(50_000, deliver, to, passing)

    back, calm.network.deliver = calm.loop.now + 10 * SECOND, hinder
    calm.leader(group).act(group, lambda driver: driver.raft.transfer_leadership(other))
    for _ in range(25):
        calm.loop.after(SECOND, leader.propose, group, Proposal(EntryKind.COMMAND, 0, encode_command(b"")), promise())
    while raft.transferee != planned:
        assert calm.loop.now < back + 10 * SECOND
        calm.loop.step()
    assert calm.loop.now > back
    assert raft.last_index - raft.progress[planned].match_index <= 1


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("then", ["it applies them", "the leader stops"])
def test_no_call_waits_for_a_planned_leader_whose_entries_have_yet_to_be_applied(then: str) -> None:
    calm = cluster(1)
    process = next(iter(calm.nodes.values())).process
    group, place = next((group, place) for group, place in process.partitions._places.items() if len(place.voters) > 2)
    planned, other, third = place.voters
    driver, leader = calm.nodes[planned].replicas[group].driver, calm.nodes[other]

    def leaders_within(seconds: int) -> list[int]:
        end, seen = calm.loop.now + seconds * SECOND, {}
        while calm.loop.now < end:
            calm.loop.step()
            if (now := calm.leader(group)) is not None:
                seen[now.id] = None
        return [*seen]

    driver.take_apply = lambda: None
    calm.leader(group).act(group, lambda driver: driver.raft.transfer_leadership(other))
    for _ in range(BACKLOG_MIN):
        calm.loop.after(SECOND, leader.propose, group, Proposal(EntryKind.COMMAND, 0, encode_command(b"")), promise())
    leaders_within(1)
    assert leaders_within(20) == [other]
    if then == "it applies them":
        del driver.take_apply
    else:
        calm.nodes[other].stop()
    assert leaders_within(2)[-1] == (planned if then == "it applies them" else third)
