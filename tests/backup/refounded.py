"""What must hold for the data directories that were restored from one backup, whatever it was of: see `marble.backup.refounding`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from marble.logstore.log import Log
from marble.logstore.snapshots import SnapshotStore
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.model.partitioning import FIRST_GROUP, group_of
from marble.replica.recovery import recover
from marble.runtime.env import Files
from marble.types import HardState, Members

Rows = dict[str, list[dict[str, Any]]]


def opened(files: Files, log: Log, group: int, genesis: Members) -> tuple[TableMachine, Members]:
    """A group as the node that opens this directory comes to have it, and its members."""
    machine, state = TableMachine(files=TableFiles(files, group)), log.groups.get(group)
    found = recover(group, state, SnapshotStore(files, group), genesis, machine).state
    last = found.applied_index if state is None else state.last_index
    if last > found.applied_index:
        machine.apply(log.read(group, found.applied_index + 1, last + 1))
    assert not found.changes
    if state is not None:
        assert state.hard_state == HardState(state.term_index.term_at(last), 0, last)
    return machine, found.members


def check_refounded(directories: Mapping[int, Files]) -> Rows:
    """Check the invariant for the directories of all nodes. The rows of all tables, by their names."""
    logs = {node: Log.open(files) for node, files in directories.items()}
    everybody = Members(tuple(sorted(directories)))
    catalogs, rows = [], Rows()
    held: dict[int, set[int]] = {}
    for node, files in directories.items():
        machine, members = opened(files, logs[node], 0, everybody)
        assert members == everybody
        catalogs.append([(info, info.partitioning) for info in machine.tables()])
        for info, division in catalogs[-1]:
            found = [] if division is not None else machine.read(info.id).scan().read_all().to_pylist()
            assert rows.setdefault(info.name, found) == found
        for group in {*logs[node].groups, *(int(name[:8], 16) for name in files.list("snapshots"))}:
            if group >= FIRST_GROUP:
                held.setdefault(group, set()).add(node)
    assert all(catalog == catalogs[0] for catalog in catalogs)
    expected: dict[int, tuple[int, ...]] = {}
    for info, division in catalogs[0]:
        if division is None:
            continue
        assert division.founders == division.voters
        for number, voters in enumerate(division.voters):
            assert len(set(voters)) == min(division.replicas, len(directories))
            group = group_of(info.origin, number)
            expected[group] = voters
            found = []
            for node in sorted(voters):
                machine, members = opened(directories[node], logs[node], group, Members(tuple(sorted(voters))))
                assert members == Members(tuple(sorted(voters)))
                found.append([machine.read(each.id).scan().read_all().to_pylist() for each in machine.tables()])
            assert all(each == found[0] for each in found)
            rows[info.name] += [row for table in found[0] for row in table]
    assert held.keys() <= expected.keys()
    assert all(nodes == set(expected[group]) for group, nodes in held.items())
    for log in logs.values():
        log.close()
    return rows
