"""Which nodes of a restored cluster hold which partitions, and what group 0 has of the old ones, made to say so.

Invariant: in the directories that are restored from one backup for one list of nodes, each partition has exactly one set of members. It is
the same in the catalog (founders and voters), in the snapshot of the partition's group, and in which directories that group is. A node
that is not among them cannot begin the group anew, since only founders do, and no node of the old cluster is named anywhere.

Rule 1: who they are follows from the table, its number of partitions and replicas, and the ids of the new nodes, by `founders`. That never
changes: the directories of one cluster may be made by different versions of marble.
Rule 2: what became of an entry stays as it was. Only the nodes in it change, on which no result depends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.raft import Proposal, build_entries, concat_entries, entry_heads, group_of_entries, payload_at
from marble.config.members import decode_members
from marble.logstore.log import Log
from marble.logstore.replay import GroupState
from marble.logstore.snapshot_directory import snapshot_path
from marble.logstore.snapshot_file import FileReader, SnapshotInfo
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.machine import TableMachine
from marble.model.machine import FILES, SNAPSHOT_SCHEMA
from marble.model.partitioning import FIRST_GROUP, Partitioning, partition_of
from marble.model.schema import TableInfo
from marble.replica.recovery import newest
from marble.runtime.env import Files
from marble.types import EntryKind

_CREATIONS: Final = frozenset({EntryKind.CREATE_PARTITIONED, EntryKind.CREATE_RANGED})

DIVIDED: Final = "partitions"
"""The section of a snapshot that says how a table is divided."""

PREFERRED: Final = "preferred"
"""The one that says which nodes want to lead: those of the old cluster."""

_OF_CONTENTS: Final = [FILES, "rows", "written", "deleted", "commands"]
"""The sections that are large and have no bearing on a table's definition. Any other may have, and is read."""

_OF_OLD_NODES: Final = (EntryKind.MOVE_PARTITIONS, EntryKind.PREFER_PARTITIONS)
"""Entries that mean nothing to new nodes."""


def founders(home: int, partitions: int, replicas: int, nodes: Sequence[int]) -> tuple[tuple[int, ...], ...]:
    """Who holds each partition of the tables with this home; the first one leads. See Rule 1.

    Each node gets as many replicas as any other, or one more.
    """
    known = sorted(nodes)
    held, led = dict.fromkeys(known, 0), dict.fromkeys(known, 0)
    found = []
    for number in range(partitions):
        # Those who share one partition are to share others with others: what a lost node did falls to all.
        shift = home + number + number // len(known)
        turn = {node: (place - shift) % len(known) for place, node in enumerate(known)}
        voters = sorted(known, key=lambda node: (held[node], led[node], turn[node]))[:replicas]
        voters.sort(key=lambda node: led[node])
        for node in voters:
            held[node] += 1
        led[voters[0]] += 1
        found.append(tuple(voters))
    return tuple(found)


@dataclass(frozen=True, slots=True)
class Refounding:
    """What has to be known of group 0 to give its partitions to other nodes.

    - ``catalog``: its tables after the last entry.
    - ``homes``: that of each table of its snapshot, by the id that it has there.
    - ``created``: the ids of tables that entries behind the snapshot made, by the indexes of these.
    - ``nodes``: the new ones.
    """

    catalog: Catalog
    homes: Mapping[int, int]
    created: Mapping[int, int]
    nodes: tuple[int, ...]

    def voters(self) -> dict[int, tuple[int, ...]]:
        """Who holds each partition's group from now on. Those of tables that are gone are not among them."""
        return {
            info.group(number): voters
            for info in self.catalog.tables()
            if (old := info.partitioning) is not None
            for number, voters in enumerate(founders(info.home, old.count, old.replicas, self.nodes))
        }

    def begins_closed(self, group: int) -> bool:
        """Whether the group of a partition gets its keys from another one: see `TableMachine.begins_closed`."""
        division = self.division(group) if group >= FIRST_GROUP else None
        return division is not None and division.ranges is not None and partition_of(group)[1] > 0

    def division(self, group: int) -> Partitioning | None:
        """How the tables are divided of which this is a partition's group; None if they are gone."""
        home, number = partition_of(group)
        info = next((each for each in self.catalog.by_id.values() if each.home == home), None)
        found = None if info is None else info.partitioning
        return None if found is None or number >= found.count else found

    def rows(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """The rows of group 0's snapshot (`SNAPSHOT_SCHEMA`), with the new nodes."""
        for batch in batches:
            if not {DIVIDED, PREFERRED} & {*batch.column("section").to_pylist()}:
                yield batch
                continue
            for row in batch.to_pylist():
                if row["section"] == PREFERRED:
                    continue
                if row["section"] == DIVIDED:
                    data = self._refounded(pa.py_buffer(row["payload"]), self.homes[row["table"]])
                    row["payload"] = data.to_pybytes()
                yield pa.RecordBatch.from_pylist([row], SNAPSHOT_SCHEMA)

    def entries(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Entries of group 0, with the new nodes: these are there from the beginning, so nothing has moved."""

        def refounded(row: int) -> Proposal:
            index, kind, session, sequence, _, table = heads[row]
            if kind in _OF_OLD_NODES:
                return Proposal(EntryKind.NOOP, 0, None)
            data = self._refounded(payload_at(batch, row), self.created[index])
            return Proposal(kind, table, data, session, sequence)

        heads = entry_heads(batch)
        concerned = [row for row, head in enumerate(heads) if head[1] in _OF_OLD_NODES or head[0] in self.created]
        return with_others(batch, concerned, refounded)

    def _refounded(self, data: pa.Buffer, table: int) -> pa.Buffer:
        name, schema, key, options, old = payload.decode_partitioned(data)
        nodes = founders(table, old.count, old.replicas, self.nodes)
        definition = payload.encode_create_table(name, schema, key, options)
        return payload.encode_partitioned(definition, replace(old, founders=nodes, voters=nodes))


def read_refounding(
    files: Files, log: Log, infos: Sequence[SnapshotInfo], nodes: Sequence[int] = ()
) -> Refounding | None:
    """Read group 0 of a directory, whose sound snapshots are `infos`; None if none of its tables has partitions."""
    state, info = log.groups.get(0), start_of(log.groups.get(0), infos)
    after = 0 if info is None else info.index
    end = after + 1 if state is None else max(after, state.last_index) + 1
    rows = () if info is None else FileReader(files, snapshot_path(info)).rows()
    told = (batch.filter(pc.invert(pc.is_in(batch.column("section"), pa.array(_OF_CONTENTS)))) for batch in rows)
    kept = [batch for batch in told if batch.num_rows]
    if not any(DIVIDED in batch.column("section").to_pylist() for batch in kept) and not any(
        _divides(head) for batch in log.replay(0, after + 1, end) for head in entry_heads(batch)
    ):
        return None
    machine = TableMachine()
    if kept:
        machine.restore(after, kept)
    homes = {info.id: info.home for info in machine.tables()}
    created: dict[int, int] = {}
    for batch in log.replay(0, after + 1, end):
        for head, result in zip(entry_heads(batch), machine.apply(batch), strict=True):
            if _divides(head) and result.error_code is None:
                created[head[0]] = result.value
    return Refounding(machine.catalog, homes, created, tuple(sorted(nodes)))


def _divides(head: tuple[int, int, int, int, int, int]) -> bool:
    """Whether an entry with this head (`entry_heads`) makes a table with partitions."""
    return (head[5] if head[1] == EntryKind.CREATE_KEEPING else head[1]) in _CREATIONS


def start_of(state: GroupState | None, infos: Sequence[SnapshotInfo]) -> SnapshotInfo | None:
    """The snapshot that the log of a group goes on from, if there is one."""
    if state is None:
        return infos[-1] if infos else None  # A log without the group: nothing came behind the snapshot.
    return newest(infos, state.term_index)


def partition_lacking(
    tables: Iterable[TableInfo], node: int, log: Log, snapshots: Mapping[int, Sequence[SnapshotInfo]]
) -> str | None:
    """What the directory of `node` does not have for itself, if there is anything: a partition of which it is no voter.

    Who is one has of a partition what it has of group 0: all that was acknowledged, or all up to some entry.
    """
    for info in tables:
        if info.partitioning is None:
            continue
        for number, voters in enumerate(info.partitioning.voters):
            group = info.group(number)
            state, start = log.groups.get(group), start_of(log.groups.get(group), snapshots.get(group, []))
            members = info.partitioning.founders[number] if start is None else start.members.voters
            if state is not None and state.changes:
                last = log.read(group, state.changes[-1], state.changes[-1] + 1)
                members = decode_members(payload_at(last, 0))[0].voters
            begun = start is not None or (state is not None and state.last_index > 0)
            if not begun or node not in voters or node not in members:
                return f"partition {number} of table {info.name!r}"
    return None


def with_others(batch: pa.RecordBatch, rows: Sequence[int], other: Callable[[int], Proposal]) -> pa.RecordBatch:
    """`batch` with other entries in the places of `rows`, which ascend: of the same index, term and time."""
    if not rows:
        return batch
    group, parts, done = group_of_entries(batch), [], 0
    for row in rows:
        if row > done:
            parts.append(batch.slice(done, row - done))
        index, term, time_us = (batch.column(name)[row].as_py() for name in ("index", "term", "time_us"))
        parts.append(build_entries(group, index, term, [other(row)], time_us))
        done = row + 1
    if done < batch.num_rows:
        parts.append(batch.slice(done))
    return concat_entries(parts)
