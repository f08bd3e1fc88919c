"""The picture of a node and its group that callers get as JSON, taken on the engine thread between two turns.

Rule 1: only what can be read at once: no file, no lock that somebody could hold for long.
Rule 2: keys are added and never change their meaning: other versions, and people's scripts, read them.
"""

from __future__ import annotations

import functools
import importlib.metadata
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Any

import pyarrow as pa

from marble._core.replication import Progress
from marble.logstore.log import Log
from marble.lsm.machine import TableMachine, caches_of
from marble.model.machine import StateMachine
from marble.model.partitioning import FIRST_GROUP
from marble.node.options import NodeOptions
from marble.replica.driver import Driver
from marble.types import NO_NODE, Members


def status_of(
    driver: Driver, options: NodeOptions, log: Log, wall_us: int, places: Mapping[int, str]
) -> dict[str, Any]:
    """What the node with `driver` knows of itself and of its group.

    Positions are indexes of the log; ``…_us`` are microseconds since 1970: ``wall_us`` by this node's clock, ``entry_time_us``
    the latest that a leader wrote into an entry applied here. Only a leader knows ``peers``. `places`: where the cluster's nodes are, which
    the groups of partitions are not told when one moves.
    """
    raft, machine, members = driver.raft, driver.machine, driver.raft.members
    endpoints = {node: places.get(node, endpoint) for node, endpoint in driver.endpoints.items()}
    return {
        **versions(),
        "cluster_id": options.cluster_id,
        "node_id": options.node_id,
        "endpoint": endpoints.get(options.node_id, options.endpoints.get(options.node_id, "")),
        "role": raft.role.value,
        "term": raft.term,
        "leader_id": raft.leader,
        "leader_endpoint": endpoints.get(raft.leader),
        "max_entry_size": options.entry_bytes_max,
        "transferee": raft.transferee,
        "members": list(members.voters),
        "outgoing": list(members.outgoing),
        "learners": list(members.learners),
        "learners_next": list(members.learners_next),
        "joint": members.joint,
        "last_index": raft.last_index,
        "persisted_index": raft.persisted_index,
        "commit_index": raft.commit_index,
        "applied_index": raft.applied_index,
        "snapshot_index": 0 if raft.snapshot is None else raft.snapshot.index,
        "purged_index": raft.log.first_index - 1,
        "quiesced": raft.quiesced,
        "sessions": getattr(machine, "session_count", 0),
        "log_bytes": log.nbytes,
        "max_log_size": options.log_bytes_max,
        "lacks_space": log.lacks_space,
        "memory_bytes": getattr(machine, "memory_bytes", 0),
        "scrubbed_files": driver.compactor.scrubbed,
        **files_of([driver]),
        "wall_us": wall_us,
        "entry_time_us": getattr(machine, "time_us", 0),
        "peers": {str(peer): _progress(progress) for peer, progress in sorted(raft.progress.items())},
        "nodes": {str(node): endpoint for node, endpoint in sorted(endpoints.items())},
    }


def files_of(drivers: Iterable[Driver]) -> dict[str, Any]:
    """How the files of these groups' tables are: the longest backlog, since that refuses writes, and all damage."""
    backlog, damaged, stalled = 0, 0, False
    for driver in drivers:
        machine, snapshots = driver.machine, driver.snapshots
        backlog = max(backlog, getattr(machine, "backlog_bytes", 0))
        if driver.group >= FIRST_GROUP and driver.raft.id not in driver.raft.voters:
            continue  # It comes back, and its files were removed when it left.
        damaged += len(machine.damaged()) if isinstance(machine, TableMachine) else 0
        stalled |= snapshots is not None and snapshots.repair.stalled is not None
    return {"backlog_bytes": backlog, "damaged_files": damaged, "stalled": stalled}


def unapplied_of(drivers: Iterable[Driver]) -> int:
    """The entries that this node has fallen behind by, in the groups where it votes and can catch up."""
    going = (each.raft for each in drivers if each.snapshots is None or each.snapshots.repair.stalled is None)
    return sum(raft.backlog for raft in going if raft.leader and raft.id in raft.voters)


def sizes_of(machine: StateMachine) -> dict[str, int]:
    """About how much each table takes. By id: whoever may read some tables only is not told what others are called."""
    return {str(table): nbytes for table, nbytes in getattr(machine, "table_bytes", {}).items()}


def memory_of(machines: Collection[StateMachine], log: Log, options: NodeOptions) -> dict[str, int]:
    """What all groups of a node have in memory: of tables, with caches, and what that may be (0: it has no limit)."""
    tables = sum(getattr(machine, "memory_bytes", 0) for machine in machines)
    return {
        "memory_bytes": tables,
        "memory_used_bytes": tables + sum(cache.nbytes for cache in caches_of(machines)) + log.cached_bytes,
        "memory_limit_bytes": 0 if options.memory is None else options.memory.total_bytes,
    }


@functools.cache
def versions() -> MappingProxyType[str, str]:
    """``version`` (of marble) and ``pyarrow_version``. A source tree that was never installed has no version of its own."""
    try:
        own = importlib.metadata.version("marbledb")
    except importlib.metadata.PackageNotFoundError:
        own = "unknown"
    return MappingProxyType({"version": own, "pyarrow_version": pa.__version__})


def standing_of(driver: Driver) -> dict[str, Any]:
    """Who takes part in a group, and how far this node's copy of it goes: for who compares the copies of several nodes."""
    raft = driver.raft
    found = standing(raft.members, raft.log.last_term, raft.last_index)
    return found | {
        "leader_id": raft.leader,
        "lacks_files": driver.lacks_files,
        "entry_time_us": getattr(driver.machine, "time_us", 0),
    }


def standing(members: Members, last_term: int, last_index: int) -> dict[str, Any]:
    """The same of a group that does not run."""
    return {
        "members": list(members.voters),
        "outgoing": list(members.outgoing),
        "leader_id": NO_NODE,
        "lacks_files": False,
        "last_term": last_term,
        "last_index": last_index,
        "entry_time_us": 0,
    }


def _progress(progress: Progress) -> dict[str, Any]:
    return {
        "match_index": progress.match_index,
        "next_index": progress.next_index,
        "state": progress.state,
        "active": progress.recent_active,
        "inflight_messages": progress.inflight_messages,
        "inflight_bytes": progress.inflight_bytes,
    }
