"""What is left of a cluster that has lost a majority: which copy of a group goes furthest, what it may lack, and what begins anew.

Invariants:
- of a group that copy is taken whose log a voter would prefer (Raft §5.4.1). It has everything that was acknowledged and that any of the
  survivors knows;
- a node that has begun anew, or is of another cluster, is no survivor: its terms and indexes mean other entries;
- nothing is missing from it if the survivors have a node in each majority: then one of them has each entry that was ever committed;
- in the end one partition answers for each key, and one that lacks rows from before its last entry counts as lost.

Rule 1: pure. Who asks the nodes is `marble.commands.survivors`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from marble._core.raft import Proposal
from marble.errors import ProtocolError
from marble.lsm import payload
from marble.lsm.partition_steps import creation
from marble.model.joint_changes import JointStep, StepKind
from marble.model.key_ranges import CLOSED, RESTORING, KeyRanges, KeySpan
from marble.model.partition_tables import FIRST_ID
from marble.model.schema import TableInfo
from marble.placement.health import is_majority
from marble.types import EntryKind, Members


@dataclass(frozen=True, slots=True)
class Copy:
    """A node's copy of a group: how far its log goes, and who takes part as far as it knows.

    ``entry_time_us`` is the time of the last entry that it has applied.
    """

    node: int
    last_term: int
    last_index: int
    members: Members
    entry_time_us: int


@dataclass(frozen=True, slots=True)
class Remains:
    """What survivors have of a group: ``copy`` is the best one, None if there is none."""

    name: str
    copy: Copy | None
    survivors: frozenset[int]

    @property
    def is_whole(self) -> bool:
        """Whether all that was ever acknowledged is in it, and not only what its node had heard of."""
        if self.copy is None:
            return False
        # What was acknowledged, a majority has: it cannot be the others alone.
        members = self.copy.members
        sets = (voters for voters in (members.voters, members.outgoing) if voters)
        return any(not is_majority(voters, {*voters} - self.survivors) for voters in sets)


def copy_of(node: int, standing: Mapping[str, Any]) -> Copy:
    """What `node` says of a group, see `marble.node.status.standing_of`. Raises ProtocolError if it is not that."""
    try:
        voters, outgoing = (tuple(sorted(map(int, standing[name]))) for name in ("members", "outgoing"))
        term, index, time_us = (int(standing[name]) for name in ("last_term", "last_index", "entry_time_us"))
    except KeyError, TypeError, ValueError:
        raise ProtocolError(f"node {node} does not say how far it is") from None
    return Copy(node, term, index, Members(voters, outgoing), time_us)


def disowns(witness: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    """Whether by their statuses the `other` node is not of the cluster of `witness`, or has another directory than it had there."""
    node = str(other["node_id"])
    has, had = (status.get("incarnations", {}).get(node) for status in (other, witness))
    return witness["cluster_id"] != other["cluster_id"] or (None not in (has, had) and has != had)


def agree(statuses: Iterable[Mapping[str, Any]]) -> bool:
    """Whether these nodes know each node by one directory. Else some have joined a cluster that began anew."""
    known = {each for status in statuses for each in status.get("incarnations", {}).items()}
    return len(known) == len({node for node, _ in known})


def remains_of(name: str, copies: Iterable[Copy]) -> Remains:
    """The best of `copies`, which are those of all survivors. One without entries is none: its node was only about to get some."""
    found = [copy for copy in copies if copy.last_index]
    best = max(found, key=lambda copy: (copy.last_term, copy.last_index, -copy.node), default=None)
    return Remains(name, best, frozenset(copy.node for copy in found))


def has_keys(table: TableInfo, number: int) -> bool:
    """Whether this partition of `table` has, or is about to get, any keys."""
    ranges = None if table.partitioning is None else table.partitioning.ranges
    if ranges is None:
        return True
    return ranges.part_of(number) is not None or (ranges.split is not None and ranges.split.target == number)


def begun_anew(tables: Iterable[TableInfo], lost: Collection[int]) -> dict[int, list[Proposal]]:
    """The first entries of the groups `lost`, of which nobody has a copy: each an empty partition. For ranges of keys see `fitted`."""
    entries: dict[int, list[Proposal]] = {}
    for table in sorted(tables, key=lambda table: table.origin):
        if table.partitioning is not None and table.partitioning.ranges is None:
            for group in {*map(table.group, range(table.partitioning.count))}.intersection(lost):
                # Those that lie together with the first one follow, as do later definitions.
                entries.setdefault(group, [_creation(table)])
    return entries


class RangeCopy(NamedTuple):
    """For which keys the copy of a partition answers, and the transactions that hold some."""

    span: KeySpan
    held: Collection[int] = ()


class Fitting(NamedTuple):
    """What is to follow in groups, and those that get keys whose rows nobody has."""

    entries: dict[int, list[Proposal]]
    emptied: set[int]


def fitted(table: TableInfo, copies: Mapping[int, RangeCopy]) -> Fitting | None:
    """Let the catalog and the `copies` of partitions, by their numbers, agree on ranges, though each has seen another number of splits.

    A split that is under way goes on by itself. None: they know of one, and nobody of the one before it.
    """
    spans = {number: copy.span for number, copy in copies.items()}
    if RESTORING in spans.values():
        return Fitting({}, set())
    if (caught_up := _caught_up(table, spans)) is None:
        return None
    ranges, missed = caught_up
    split, fitting = ranges.split, Fitting({0: missed} if missed else {}, set())
    if split is not None and spans.get(split.source, CLOSED).step > 2 * split.number:
        ranges = ranges.ended(split.number)  # The source has forgotten the rows.
    step = 2 * (ranges.splits - (ranges.split is not None)) + 1
    for number, lower, upper in ranges:
        span, held = copies.get(number, RangeCopy(CLOSED))
        if span.closed:
            fitting.emptied.add(table.group(number))
        elif (span.lower, span.upper) == (lower, upper):
            continue
        fitting.entries[table.group(number)] = [
            *([] if number in copies else [_creation(table)]),
            *(Proposal(EntryKind.JOINT, 0, payload.encode_step(JointStep(StepKind.DROP, each))) for each in held),
            Proposal(EntryKind.SET_SPAN, FIRST_ID, payload.encode_span(KeySpan(step, lower, upper))),
        ]
    return fitting


def _caught_up(table: TableInfo, spans: Mapping[int, KeySpan]) -> tuple[KeyRanges, list[Proposal]] | None:
    """The ranges of `table` with the splits of which only `spans` know, and the entries that tell the catalog."""
    assert table.partitioning is not None
    assert table.partitioning.ranges is not None
    ranges, told = table.partitioning.ranges, []
    keys = {span.step // 2: span.frozen or span.upper for span in spans.values()}
    keys |= {number: span.lower for number, span in spans.items() if not span.closed}
    for number in range(ranges.splits + 1, max(keys, default=0) + 1):
        if (key := keys.get(number)) is None:
            return None
        if ranges.split is not None:
            told.append(payload.encode_split(table.origin, ranges.splits, ranges.split.source, None))
            ranges = ranges.ended(ranges.splits)
        told.append(payload.encode_split(table.origin, number, ranges.owner_of(key), key))
        ranges = ranges.begun(table.partitioning.count, number, ranges.owner_of(key), key)
    return ranges, [Proposal(EntryKind.SPLIT_RANGE, 0, each) for each in told]


def _creation(table: TableInfo) -> Proposal:
    *_, first = table.definitions
    return creation(first, table.home)
