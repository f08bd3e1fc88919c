"""Partitions that are offline or lack replicas, and what brings them back.

Rule 1: pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from marble.commands.doctor.findings import FindingCollector
from marble.web.partitions import fault_words, faults_of, most_informed, nodes_away

LINES_MAX: Final = 20


def check_partitions(collector: FindingCollector, statuses: Sequence[Mapping[str, Any]]) -> None:
    """Whether each partition has a majority and its replicas."""
    status = most_informed(statuses)
    faults = faults_of(status)
    if not faults:
        if status.get("partitions_by_replicas"):
            collector.good("partitions", "each partition has a majority and all of its replicas")
        return
    offline = [fault for fault in faults if fault.get("offline")]
    if offline:
        away = _nodes(offline)
        if away:
            advice = (
                f"start node {away} again, whichever can be had first: a partition works when a majority of its nodes is there. If that "
                "cannot be, marble backup URL TARGET --survivors saves what is left of them"
            )
        elif any(fault.get("live") == 0 for fault in offline):
            advice = "start the nodes that were to give it away, as by a drain: it moves when they are back"
        else:
            advice = "its nodes reach this machine but elect no leader: look in their logs for 'lost node'"
        collector.problem("partitions", "; ".join(fault_words(offline, LINES_MAX)), advice)
    lacking = [fault for fault in faults if not fault.get("offline")]
    if lacking:
        words, members = "; ".join(fault_words(lacking, LINES_MAX)), status.get("members")
        # The places of those without a vote are being taken already.
        if away := _nodes(lacking, members if isinstance(members, list) else None):
            advice = f"start node {away} again; one that is gone for good: marble members URL --remove ID, and others take its place"
            collector.warn("partitions", words, advice)
        else:
            collector.note("partitions", words)


def _nodes(faults: Sequence[Mapping[str, Any]], among: Sequence[object] | None = None) -> str:
    away = {node for fault in faults for node in nodes_away(fault)}
    return " or ".join(str(node) for node in sorted(away) if among is None or node in among)
