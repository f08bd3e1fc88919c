"""What the nodes of a cluster say of themselves and of each other, compared.

Rule 1: pure. Who asked the nodes, and when, is in the `Probe`.
Rule 2: a node may be of another version: what its status lacks, or holds in another form, is not judged.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from marble.commands.doctor.findings import Finding, FindingCollector
from marble.commands.doctor.partitions import check_partitions
from marble.commands.doctor.refusals import check_refusals
from marble.commands.roles import role_of
from marble.commands.ways import way_lines
from marble.model.refusals import not_confirmed
from marble.transport.security.validity import RENEW

SKEW_S_MAX: Final = 1.0
"""Clocks that differ by more make log lines of nodes hard to compare, and times to live and certificates end early or late."""

LAG_ENTRIES_MAX: Final = 10_000
"""A peer that lacks more entries is catching up, or cannot keep up."""


_ADVICE: Final = {
    "engine": "look in its log for why; `py-spy dump --pid` on that machine shows what hangs; restart it",
    "log": "if a sync hangs, look at the disk (iostat, dmesg); if the log stays full, raise max_log_size",
    "apply": "if it does not catch up by itself: look at its disk and at what else runs on that machine",
    "storage": "write less for a while, or give it a faster disk; corrupt files are fetched from other nodes: test the disk",
    "disk": "free space or enlarge the volume: while it is full the node takes no writes, and may be unable to start",
    "replication": "a peer that is away catches up when it is back. If it is there and the numbers do not fall, "
    "its disk or network is slower than what is written",
    "clock": "run an NTP client (chrony, systemd-timesyncd) on all nodes",
    "certificates": RENEW,
    "descriptors": "raise its limit on open files: `ulimit -n`, LimitNOFILE of systemd, `docker run --ulimit nofile=65536`",
    "pace": "look at its disk (iostat) and at what else runs on that machine. Until it is quick again, let others do its work: "
    "marble transfer URL --to ID, marble members URL --drain ID",
}
"""What to do about a component that a node itself finds wanting (`marble.web.health`)."""

_WARNINGS: Final = ("certificates", "descriptors", "pace")
"""Components that are not well, and work."""

_COMPARED: Final = ("leader", "membership", "partitions")
"""Components that are judged from what all nodes say together."""


@dataclass(frozen=True, slots=True)
class Probe:
    """What came of asking one endpoint for its status.

    - ``status``: None if it could not be asked.
    - ``health``, ``picture``: what it says of its components, and what its page shows; None: it does not say.
    - ``asked_us``, ``answered_us``: wall clock of this machine around the question, in microseconds since 1970.
    """

    endpoint: str
    status: Mapping[str, Any] | None = None
    asked_us: int = 0
    answered_us: int = 0
    health: Mapping[str, Any] | None = None
    picture: Mapping[str, Any] | None = None


def check_identity(collector: FindingCollector, probe: Probe, cluster_id: str | None, expected: int | None) -> None:
    """Whether the node is of the right cluster, and the one that others expect there."""
    status = probe.status or {}
    found, node = status.get("cluster_id"), status.get("node_id")
    if cluster_id is not None and found != cluster_id:
        collector.problem(
            "cluster",
            f"node {node} belongs to cluster {found!r}, not to {cluster_id!r}",
            "check the address; or [cluster] cluster_id in the node's config, which must be the same at all nodes",
        )
    elif expected is not None and node != expected:
        collector.problem(
            "identity",
            f"node {node} answers here, where the others expect node {expected}",
            "check the addresses in node_endpoints: two nodes have been mixed up",
        )
    else:
        lag = _number(status, "commit_index") - _number(status, "applied_index")
        behind = f", {lag:,.0f} entries behind in applying" if lag > LAG_ENTRIES_MAX else ""
        collector.good(
            "node", f"node {node} of cluster {found!r}: {role_of(status, status)} in term {status.get('term')}{behind}"
        )


def check_node(collector: FindingCollector, probe: Probe) -> None:
    """What one node says of itself: its security, its clock, and its components."""
    _check_open_ports(collector, probe)
    status = probe.status or {}
    wall_us = status.get("wall_us")
    if isinstance(wall_us, int):
        # It was read at some moment between question and answer.
        early, late = (probe.asked_us - wall_us) / 1e6, (wall_us - probe.answered_us) / 1e6
        if max(early, late) > SKEW_S_MAX:
            way = f"{early:.1f} s behind" if early > late else f"{late:.1f} s ahead of"
            collector.warn(
                "clock",
                f"its clock is {way} the one of this machine",
                "run an NTP client (chrony, systemd-timesyncd) on both. Raft does not rest on the wall clock; times to live, "
                "certificates and reading logs side by side do",
            )
    for name, component in _mapping(probe.health or {}, "components").items():
        if not isinstance(component, Mapping) or component.get("healthy") is not False:
            continue
        if name not in _COMPARED and not str(name).startswith("transport"):
            advice = _ADVICE.get(str(name), "look in its log")
            tell = collector.warn if name in _WARNINGS else collector.problem
            tell(f"health-{name}", f"{name}: {component.get('detail')}", advice)


def _check_open_ports(collector: FindingCollector, probe: Probe) -> None:
    ports = (probe.picture or {}).get("open_ports")
    for port in ports if isinstance(ports, list) else ():
        if not isinstance(port, Mapping) or not isinstance(port.get("missing"), list):
            continue
        words = f"it listens on {port.get('endpoint')} without {', '.join(map(str, port['missing']))}"
        if port.get("loopback") is True:
            collector.note("security", f"{words}; only this machine can connect")
        else:
            collector.warn(
                "security",
                f"{words}: it is open to the network, which its config declares trusted",
                "secure the cluster (`marble init`, docs/guide/security.md), then remove trusted_network",
            )


def check_cluster(probes: Sequence[Probe]) -> list[Finding]:
    """What only shows when the nodes are looked at together."""
    statuses = [probe.status for probe in probes if probe.status is not None]
    collector = FindingCollector("cluster")
    if not statuses:
        return collector.findings
    ids = sorted({str(status.get("cluster_id")) for status in statuses})
    if len(ids) > 1:
        collector.problem(
            "cluster",
            f"the nodes are of {len(ids)} clusters: {', '.join(map(repr, ids))}",
            "ask each cluster by itself; or fix [cluster] cluster_id of those that are wrong",
        )
        return collector.findings
    _check_versions(collector, statuses)
    _check_limits(collector, statuses)
    _check_directories(collector, statuses)
    _check_clocks(collector, probes)
    refused = check_refusals(collector, statuses)
    _check_leader(collector, statuses, bool(refused))
    _check_outsiders(collector, statuses)
    _check_peers(collector, probes, refused)
    for line in way_lines((probe.status.get("node_id"), probe.picture or {}) for probe in probes if probe.status):
        collector.good("ways", line)
    check_partitions(collector, statuses)
    return collector.findings


def _check_clocks(collector: FindingCollector, probes: Sequence[Probe]) -> None:
    """Name the nodes whose clock is not that of the majority, whatever the clock of this machine says."""
    offsets_us = {}
    for probe in probes:
        status = probe.status or {}
        wall_us = status.get("wall_us")
        if isinstance(wall_us, int):
            # It was read at some moment between question and answer.
            offsets_us[str(status.get("node_id"))] = wall_us - probe.answered_us, wall_us - probe.asked_us
    if len(offsets_us) < 3:
        return
    middles = sorted(sum(offset) // 2 for offset in offsets_us.values())
    majority_us = middles[len(middles) // 2]
    for node, (least_us, most_us) in offsets_us.items():
        if max(least_us - majority_us, majority_us - most_us) > SKEW_S_MAX * 1e6:
            ahead_s = ((least_us + most_us) / 2 - majority_us) / 1e6
            way = f"{ahead_s:.1f} s ahead of" if ahead_s > 0 else f"{-ahead_s:.1f} s behind"
            collector.warn("clock", f"the clock of node {node} is {way} those of the other nodes", _ADVICE["clock"])


def _check_versions(collector: FindingCollector, statuses: Sequence[Mapping[str, Any]]) -> None:
    for name, words in (("version", "marble"), ("pyarrow_version", "pyarrow")):
        if shown := _differences(statuses, name):
            collector.warn(
                "version",
                f"the nodes run different versions of {words}: {shown}",
                "right in the middle of an upgrade; else finish it, one node after the other",
            )


def _check_limits(collector: FindingCollector, statuses: Sequence[Mapping[str, Any]]) -> None:
    if shown := _differences(statuses, "max_entry_size"):
        collector.warn(
            "config",
            f"the nodes differ in max_entry_size: {shown}",
            "set the same value on all nodes, or a large write may fail after a change of leader",
        )


def _check_directories(collector: FindingCollector, statuses: Sequence[Mapping[str, Any]]) -> None:
    """Two directories under one id that have each been accepted by others: both may have made a majority."""
    met = [{**_mapping(status, "incarnations"), "node_id": status.get("node_id")} for status in statuses]
    for node in sorted({_peer(name) for each in met for name in each} - {0}):
        if shown := _differences([each for each in met if each["node_id"] != node], str(node)):
            collector.problem(
                "directories",
                f"the nodes know node {node} by different data directories: {shown}",
                "its directory was replaced, or they began as two clusters. Stop the writers and keep all directories. Back up each side "
                "while only it runs, one without a majority by `marble backup --survivors`, and restore the right one as a new cluster",
            )


def _differences(statuses: Sequence[Mapping[str, Any]], name: str) -> str:
    """Which node has which value there; empty if all that have one agree."""
    having: dict[str, list[str]] = {}
    for status in statuses:
        if status.get(name):
            having.setdefault(str(status[name]), []).append(str(status.get("node_id")))
    shown = [f"{value} at node {', '.join(nodes)}" for value, nodes in sorted(having.items())]
    return "; ".join(shown) if len(shown) > 1 else ""


def _check_leader(collector: FindingCollector, statuses: Sequence[Mapping[str, Any]], refused: bool) -> None:
    newest = max(statuses, key=lambda status: _number(status, "term"))
    up = {int(_number(status, "node_id")) for status in statuses}
    voters, outgoing = set(_ids(newest, "members")), set(_ids(newest, "outgoing"))
    if outgoing:
        collector.warn(
            "transition",
            f"the members are changing: a write needs a majority of {_nodes(sorted(outgoing))} and one of {_nodes(sorted(voters))}",
            "if the transition is explicit, end it: marble members URL --leave",
        )
        voters = min(voters, outgoing, key=lambda half: (len(half & up) - len(half) // 2, half <= up))
    missing = sorted(voters - up)
    majority = len(voters) // 2 + 1
    leaders = {int(_number(status, "leader_id")) for status in statuses if _number(status, "leader_id")}
    if not leaders:
        if not voters:
            advice = "a node that joins waits for it: marble members URL --add ID=HOST:PORT, at the cluster"
            collector.problem(
                "leader", "no node knows a leader, nor members: it has not been added to a cluster", advice
            )
        elif missing and all(status.get("unconfirmed") for status in statuses):
            collector.problem("leader", "there is no leader yet", not_confirmed(missing))
        elif len(voters & up) < majority:
            collector.problem(
                "leader",
                f"there is no leader, and cannot be: of {len(voters)} voters {len(voters & up)} answer, and {majority} are needed",
                f"bring back {_nodes(missing)}: what is wrong with each is said above. If they are gone for good, "
                "marble backup URL TARGET --survivors saves what the others have",
            )
        else:
            collector.problem(
                "leader",
                f"there is no leader although {len(voters & up)} of {len(voters)} voters answer here",
                "nodes refuse each other: fix the problems above"
                if refused
                else "within a few election timeouts there should be: if not, the nodes do not reach each other (look at their "
                "logs for 'lost node'), though this machine reaches them",
            )
        return
    leading = [status for status in statuses if status.get("role") == "leader"]
    if len(leaders) > 1:
        collector.note(
            "leader", f"the nodes name different leaders ({_nodes(sorted(leaders))}): one is being elected just now"
        )
    elif leading:
        collector.good("leader", f"node {leading[0].get('node_id')} leads in term {leading[0].get('term')}")
    else:
        collector.warn(
            "leader",
            f"node {next(iter(leaders))} is said to lead, and could not be asked from here",
            "clients of this machine cannot write either, unless another node forwards it: fix the network path to that node",
        )
    if missing and len(voters & up) >= majority:
        spare = len(voters & up) - majority
        collector.warn(
            "quorum",
            f"{_nodes(missing)} of {len(voters)} voters did not answer here: the cluster can lose {spare} more",
            "what is wrong with it is said above. If it is gone for good: marble members URL --remove ID",
        )


def _check_outsiders(collector: FindingCollector, statuses: Sequence[Mapping[str, Any]]) -> None:
    """Nodes that run and are no members, as the leader knows them."""
    leading = [status for status in statuses if status.get("role") == "leader" and _ids(status, "members")]
    if not leading:
        return
    leader = max(leading, key=lambda status: _number(status, "term"))
    members = {node for part in ("members", "outgoing", "learners") for node in _ids(leader, part)}
    for node in sorted({int(_number(status, "node_id")) for status in statuses} - members):
        collector.warn(
            "membership",
            f"node {node} runs, and is no member",
            f"stop it if it was removed; if it is new: marble members URL --add {node}=HOST:PORT",
        )


def _check_peers(collector: FindingCollector, probes: Sequence[Probe], refused: set[tuple[int, int]]) -> None:
    """Whom the nodes themselves do not reach, whatever this machine sees; not those of whom it is known why."""
    up = {int(_number(probe.status, "node_id")) for probe in probes if probe.status is not None}
    silent = {probe.endpoint for probe in probes if probe.status is None}
    for probe in probes:
        status = probe.status or {}
        own, lost = int(_number(status, "node_id")), set()
        for name, component in _mapping(probe.health or {}, "components").items():
            if isinstance(component, Mapping) and component.get("healthy") is False:
                lost.add(_peer(str(name).removeprefix("transport/")))
        if status.get("role") == "leader":
            for name, progress in _mapping(status, "peers").items():
                if _peer(name) != own and isinstance(progress, Mapping):
                    _check_progress(collector, status, _peer(name), progress, lost)
        for peer in sorted(lost - {own, 0}):
            if (own, peer) in refused:
                continue
            place = _mapping(status, "nodes").get(str(peer), "its endpoint")
            if peer not in up and silent.issuperset(str(place).split(",")):
                continue  # That it answers nobody was said above.
            if peer in up:
                advice = f"from here it answers, so look at the way between the two: can the machine of node {own} reach {place}?"
            else:
                advice = f"ask there, too: marble doctor {place}"
            collector.problem("links", f"node {own} has no connection to node {peer} at {place}", advice)


def _check_progress(
    collector: FindingCollector, status: Mapping[str, Any], peer: int, progress: Mapping[str, Any], lost: set[int]
) -> None:
    if progress.get("active") is False:
        lost.add(peer)
        return
    lag = _number(status, "last_index") - _number(progress, "match_index")
    if progress.get("state") == "snapshot":
        collector.note("lag", f"node {peer} is being sent a snapshot")
    elif lag > LAG_ENTRIES_MAX and peer not in lost:
        collector.warn(
            "lag",
            f"node {peer} lacks {lag:,.0f} entries of the leader's log",
            "it catches up by itself if this number falls; else its disk or network is slower than what is written",
        )


def _nodes(ids: Sequence[int]) -> str:
    return ("node " if len(ids) == 1 else "nodes ") + ", ".join(map(str, ids))


def _number(values: Mapping[str, Any], name: str) -> float:
    value = values.get(name)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else 0


def _ids(status: Mapping[str, Any], name: str) -> list[int]:
    value = status.get(name)
    return [each for each in value if isinstance(each, int)] if isinstance(value, list) else []


def _mapping(status: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = status.get(name)
    return value if isinstance(value, Mapping) else {}


def _peer(name: object) -> int:
    return int(name) if isinstance(name, str) and name.isascii() and name.isdigit() else 0
