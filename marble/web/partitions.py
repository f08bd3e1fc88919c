"""What a node's status says of partitions that are not as they should be, in words: for health, the page and the commands.

Rule 1: pure, and a status may come from another node, perhaps of another version: what it lacks is not told.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

LINES_MAX: Final = 5
"""So many groups of partitions are told one by one; a screen shows no more, and the rest is like them."""

RUNS_MAX: Final = 8
"""So many numbers of partitions, or ranges of them, stand in a line."""


def count_words(status: Mapping[str, Any]) -> str:
    """How many partitions are offline or lack replicas, without saying which; empty if none is and does."""
    offline, lacking = _whole(status.get("partitions_offline")), _whole(status.get("partitions_under_replicated"))
    parts = []
    if offline:
        parts.append(f"{_partitions(offline)} {'is' if offline == 1 else 'are'} offline")
    if lacking:
        parts.append(
            f"{f'{lacking:,}' if offline else _partitions(lacking)} {'lacks' if lacking == 1 else 'lack'} replicas"
        )
    return ", ".join(parts)


def fault_words(faults: Sequence[Mapping[str, Any]], lines_max: int = LINES_MAX) -> list[str]:
    """`faults` (see `faults_of`), a line for each: the partitions of a table that lack the same nodes."""
    lines = [_words(fault) for fault in faults[:lines_max]]
    more = sum(len(_ids(fault.get("partitions"))) for fault in faults[lines_max:])
    return [*lines, f"and {_partitions(more)} more"] if more else lines


def faults_of(status: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """What is wrong with which partitions, the worst first: the entries of ``partition_faults`` that can be read."""
    faults = status.get("partition_faults")
    found = [fault for fault in faults if isinstance(fault, Mapping)] if isinstance(faults, list) else []
    return [fault for fault in found if _ids(fault.get("partitions"))]


def nodes_away(fault: Mapping[str, Any]) -> list[int]:
    """Which of its nodes are not there."""
    return _ids(fault.get("away"))


def most_informed(statuses: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """The status that knows most of what is wrong with partitions; empty if there is none.

    Who is cut off from the others knows least, and whose disk is full has learnt nothing since.
    """

    def known(status: Mapping[str, Any]) -> tuple[bool, bool, int, int]:
        offline, lacking = status.get("partitions_offline"), status.get("partitions_under_replicated")
        return bool(status.get("leader_id")), not status.get("lacks_space"), _whole(offline), _whole(lacking)

    return max(statuses, key=known, default={})


def without_names(status: Mapping[str, Any]) -> dict[str, Any]:
    """`status` for who may not know what all tables are called."""
    faults = [{name: value for name, value in fault.items() if name != "name"} for fault in faults_of(status)]
    return {**status, "partition_faults": faults}


def _words(fault: Mapping[str, Any]) -> str:
    name = str(fault.get("name") or f"table {fault.get('table')}")
    where = f"{name if name.isprintable() else ascii(name)} {_ranges(_ids(fault.get('partitions')))}"
    live, away = _whole(fault.get("live")), nodes_away(fault)
    # One that is to shrink needs a majority of what it still has.
    planned = max(live + len(away) if fault.get("offline") else live, _whole(fault.get("planned")))
    if fault.get("offline") and 2 * live > planned:
        return f"{where}: offline, no leader though {live} of {planned} replicas are there"
    if fault.get("offline") and not live and not away:
        return f"{where}: offline, the nodes that have the rows are away"
    why = f"{_nodes(away)} {'is' if len(away) == 1 else 'are'} away" if away else "another is being filled"
    return f"{where}: {'offline, ' if fault.get('offline') else ''}{live} of {planned} replicas, {why}"


def _ranges(numbers: Sequence[int]) -> str:
    """``partitions 0-3, 7``; of many the first."""
    runs = list(_runs(sorted(numbers)))
    found = [f"{first}" if first == last else f"{first}-{last}" for first, last in runs[:RUNS_MAX]]
    rest = sum(last - first + 1 for first, last in runs[RUNS_MAX:])
    more = f" and {rest:,} more" if rest else ""
    return f"{'partition' if len(numbers) == 1 else 'partitions'} {', '.join(found)}{more}"


def _runs(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Numbers that follow each other: the first and the last of each run."""
    first = last = numbers[0]
    for number in numbers[1:]:
        if number != last + 1:
            yield first, last
            first = number
        last = number
    yield first, last


def _partitions(count: int) -> str:
    return f"{count:,} partition{'' if count == 1 else 's'}"


def _nodes(ids: Sequence[int]) -> str:
    return f"node{'' if len(ids) == 1 else 's'} {' and '.join(map(str, ids))}"


def _ids(value: object) -> list[int]:
    return [each for each in value if type(each) is int] if isinstance(value, list | tuple) else []


def _whole(value: object) -> int:
    return value if type(value) is int else 0
