"""What ``marble doctor`` makes of what nodes say of themselves and of each other."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from marble.commands.doctor.cluster import Probe, check_cluster, check_identity, check_node
from marble.commands.doctor.findings import Finding, FindingCollector, Level


def node(number: int, **more: Any) -> Probe:
    status = {
        "cluster_id": "c",
        "node_id": number,
        "role": "leader" if number == 1 else "follower",
        "term": 4,
        "leader_id": 1,
        "members": [1, 2, 3],
        "outgoing": [],
        "last_index": 50_000,
        "commit_index": 50_000,
        "applied_index": 50_000,
        "nodes": {"1": "a:1", "2": "b:1", "3": "c:1"},
        "version": "1.0",
    }
    return Probe(f"{'abc'[number - 1]}:1", status | more, 1_000_000_000, 1_000_500_000)


def well(probe: Probe, *but: str) -> Probe:
    """`probe` of a node that finds itself well, `but` for these components."""
    names = ("engine", "leader", "disk", "transport", "transport/1", "transport/3")
    health = {"components": {name: {"healthy": name not in but, "detail": f"{name} seen"} for name in names}}
    return dataclasses.replace(probe, health=health)


def told(findings: list[Finding]) -> list[tuple[str, Level]]:
    return [(finding.check, finding.level) for finding in findings if finding.level is not Level.GOOD]


ACTIVE = {"match_index": 50_000, "state": "replicate", "active": True}
FAULT = {"name": "t", "partitions": [0], "live": 2, "planned": 3, "away": [4]}


@pytest.mark.parametrize(
    ("probes", "expected", "words"),
    [
        ([node(1), node(2), node(3)], [], "node 1 leads"),
        (
            [node(1), node(2)],
            [("quorum", Level.WARNING)],
            "node 3 of 3 voters did not answer here: the cluster can lose 0",
        ),
        ([node(1), node(2), node(3, version="2.0")], [("version", Level.WARNING)], "1.0 at node 1, 2; 2.0 at node 3"),
        (
            [node(1, max_entry_size=9), node(2), node(3, max_entry_size=5)],
            [("config", Level.WARNING)],
            "5 at node 3; 9 at node 1",
        ),
        (
            [node(1), node(2, incarnations={"1": "a"}), node(3, incarnations={"1": "b"})],
            [("directories", Level.PROBLEM)],
            "know node 1 by different data directories: a at node 2; b at node 3",
        ),
        # One that was replaced, and is refused by all, has done no harm.
        ([node(each, incarnations={"1": "ab"[each == 1]}) for each in (1, 2, 3)], [], "node 1 leads"),
        (
            [node(1, outgoing=[1, 2]), node(2), node(3)],
            [("transition", Level.WARNING)],
            "a majority of nodes 1, 2 and one of nodes 1, 2, 3",
        ),
        (
            [node(each, leader_id=0, outgoing=[1, 4, 5]) for each in (1, 2, 3)],
            [("transition", Level.WARNING), ("leader", Level.PROBLEM)],
            "of 3 voters 1 answer, and 2 are needed",
        ),
        ([node(each, members=[1, 2]) for each in (1, 2, 3)], [("membership", Level.WARNING)], "node 3 runs, and is no"),
        ([node(each, members=[1, 2], learners=[3]) for each in (1, 2, 3)], [], "node 1 leads"),
        (
            [node(1, partition_faults=[FAULT | {"live": 1, "planned": 1, "offline": True}]), node(2), node(3)],
            [("partitions", Level.PROBLEM)],
            "offline, 1 of 2 replicas, node 4 is away",
        ),
        ([node(1, partition_faults=[FAULT]), node(2), node(3)], [("partitions", Level.NOTE)], "2 of 3 replicas"),
        ([node(1), node(2, cluster_id="d")], [("cluster", Level.PROBLEM)], "2 clusters: 'c', 'd'"),
        (
            [node(each, leader_id=0, role="follower") for each in (1, 2, 3)],
            [("leader", Level.PROBLEM)],
            "although 3 of 3 voters answer",
        ),
        ([node(4 - 1, leader_id=0, members=[])], [("leader", Level.PROBLEM)], "has not been added"),
        ([node(2), node(3)], [("leader", Level.WARNING), ("quorum", Level.WARNING)], "node 1 is said to lead"),
        ([node(1), node(2), node(3, leader_id=2)], [("leader", Level.NOTE)], "different leaders (nodes 1, 2)"),
        (
            [node(1, peers={"2": ACTIVE, "3": ACTIVE | {"active": False}}), node(2), node(3)],
            [("links", Level.PROBLEM)],
            "node 1 has no connection to node 3 at c:1",
        ),
        (
            [node(1), well(node(2), "transport", "transport/3"), well(node(3), "disk")],
            [("links", Level.PROBLEM)],
            "node 2 has no connection to node 3 at c:1",
        ),
        (
            [node(1, peers={"2": ACTIVE | {"match_index": 7}, "3": ACTIVE | {"state": "snapshot"}}), node(2), node(3)],
            [("lag", Level.WARNING), ("lag", Level.NOTE)],
            "node 2 lacks 49,993 entries",
        ),
    ],
)
def test_what_nodes_say_of_each_other(probes: list[Probe], expected: list[tuple[str, Level]], words: str) -> None:
    findings = check_cluster(probes)
    assert told(findings) == expected
    assert any(words in finding.words for finding in findings)
    assert all(bool(finding.advice) == (finding.level in (Level.WARNING, Level.PROBLEM)) for finding in findings)


@pytest.mark.parametrize(
    ("more", "expected", "words"),
    [
        ({"wall_us": 1_000_200_000}, [], ""),
        ({"wall_us": 999_500_000}, [], ""),
        ({"wall_us": 990_000_000}, [("clock", Level.WARNING)], "10.0 s behind"),
        ({"wall_us": 1_004_500_000}, [("clock", Level.WARNING)], "4.0 s ahead of"),
    ],
)
def test_a_clock_that_differs(more: dict[str, Any], expected: list[tuple[str, Level]], words: str) -> None:
    collector = FindingCollector("a:1")
    check_node(collector, node(1, **more))
    assert told(collector.findings) == expected
    assert words in "".join(finding.words for finding in collector.findings)


@pytest.mark.parametrize(
    ("clocks_s", "words"),
    [
        ([1000, 1000, 1000.5], ""),
        ([1000, 1000, 1090], "the clock of node 3 is 90.0 s ahead of those of the other nodes"),
        # This machine's own clock, at which the nodes were asked, is the one that is off.
        ([5000, 4000, 5000], "the clock of node 2 is 1000.0 s behind those of the other nodes"),
        ([1000, 9000], ""),
    ],
)
def test_the_node_whose_clock_is_off_is_named(clocks_s: list[float], words: str) -> None:
    probes = [node(number, wall_us=round(clock * 1e6)) for number, clock in enumerate(clocks_s, start=1)]
    found = [finding.words for finding in check_cluster(probes) if finding.check == "clock"]
    assert found == ([words] if words else [])


def test_another_node_than_the_expected_one() -> None:
    collector = FindingCollector("b:1")
    check_identity(collector, node(2), None, 3)
    assert told(collector.findings) == [("identity", Level.PROBLEM)]


def test_components_that_a_node_finds_wanting() -> None:
    collector = FindingCollector("a:1")
    # What needs the others' word to be judged is left to `check_cluster`.
    check_node(collector, well(node(1), "disk", "leader", "transport", "transport/3"))
    (found,) = collector.findings
    assert (found.check, found.level, found.words) == ("health-disk", Level.PROBLEM, "disk: disk seen")
    assert "free space" in found.advice


@pytest.mark.parametrize("health", [{}, {"components": 7}, {"components": {"disk": None, "log": {"healthy": "no"}}}])
def test_health_in_a_form_that_is_not_known_is_not_judged(health: dict[str, Any]) -> None:
    collector = FindingCollector("a:1")
    probe = dataclasses.replace(node(1), health=health)
    check_node(collector, probe)
    assert collector.findings == []
    assert told(check_cluster([probe, node(2), node(3)])) == []


def test_a_learner_is_called_so() -> None:
    collector = FindingCollector("c:1")
    check_identity(collector, node(3, members=[1, 2], learners=[3]), "c", 3)
    assert [finding.words for finding in collector.findings] == ["node 3 of cluster 'c': learner in term 4"]
