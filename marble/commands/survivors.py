"""``marble backup URL TARGET --survivors``: what is left of a cluster that has lost a majority, as a backup to go on from.

Each group comes from the node whose copy goes furthest; `marble.backup.survivors` says which, and what it may lack.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from marble.backup.cluster_backup import Place, back_up_cluster
from marble.backup.directories import Progress
from marble.backup.operations import PING_TIMEOUT_S, RemoteShare, tell_nobody
from marble.backup.survivors import Copy, Remains, agree, copy_of, disowns, has_keys, remains_of
from marble.backup.survivors_backup import fit_together
from marble.backup.verify import Verified
from marble.client.client import ClientOptions, ClusterClient
from marble.config import parse_url
from marble.errors import UnavailableError, UsageError
from marble.model.partitioning import partition_of
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.runtime.env import Files, SystemFiles
from marble.transport.security.credentials import credentials_for
from marble.transport.wire.json_values import encode_json
from marble.transport.wire.tables import decode_tables
from marble.types import NO_NODE

_Answer = tuple[Mapping[str, Any], Mapping[str, Any]]
"""A node's status, and what it says of its groups."""


def back_up_survivors(
    url: str, target: str | os.PathLike[str], progress: Progress | None = None, *, without_lost: bool = False
) -> tuple[Verified, list[Remains]]:
    """Make a backup of what the nodes have that still answer, though no majority of them can confirm it.

    Parameters
    ----------
    url
        ``grpc://host:port,host:port,…``: one or more of them. They name the others.
    target, progress
        As of `marble.backup.operations.backup`.
    without_lost
        Let partitions be empty of which no node has a copy.

    Returns
    -------
    tuple
        What the backup holds, and where each group comes from.

    Raises
    ------
    UsageError
        Nothing is lost, so that a backup as ever has everything; or no node has a copy of some partition, which is named.
    UnavailableError
        No node answers.
    """
    endpoints, place = parse_url(url), Path(target).absolute()
    with contextlib.closing(ClusterClient(endpoints, ClientOptions(credentials=credentials_for(url)))) as backend:
        found = _Survivors(backend, endpoints)
        remains = found.remains
        lost = {group for group, each in remains.items() if each.copy is None}
        if not found.leaderless:
            raise UsageError("every group has a leader, so nothing is lost: make a backup without --survivors")
        if remains[GROUP].copy is None:
            raise UsageError("none of the nodes that answer has the list of tables: they have just been made")

        def give_up(groups: Collection[int]) -> None:
            remains.update({group: remains_of(found.name_of(group), ()) for group in groups})
            if groups and not without_lost:
                raise UsageError(
                    f"no node that answers has a copy of {_enumerated(map(found.name_of, sorted(groups)))}. Bring back a node that "
                    "has, or its disk; or let them be empty: --without-lost"
                )

        def mend(backup: Files, tables: Sequence[TableInfo]) -> None:
            found.learn(tables)
            give_up(fit_together(backup, tables, lost))

        give_up(lost)
        made = back_up_cluster(found, SystemFiles(place.parent), place.name, progress or tell_nobody, mend)
    return made, list(remains.values())


def _enumerated(names: Any, shown: int = 5) -> str:
    known = list(names)
    more = f" and {len(known) - shown} more" if len(known) > shown else ""
    return ", ".join(known[:shown]) + more


class _Survivors:
    """See `marble.backup.cluster_backup.Cluster`."""

    def __init__(self, backend: ClusterClient, endpoints: Sequence[str]) -> None:
        self._backend = backend
        self._nodes: dict[int, str] = {}
        standings = self._ask(endpoints)
        copies = [
            (int(group), copy_of(node, standing))
            for node, groups in standings.items()
            for group, standing in groups.items()
            # Who has given a partition away keeps its log, and none of its rows.
            if int(group) == GROUP or not standing.get("lacks_files")
        ]
        tables = decode_tables(
            backend.ask_bytes(self._nodes[_best(copies, GROUP)], "tables", encode_json({"consistency": "local"}))
        )
        self._names: dict[int, dict[str, None]] = {}
        self.learn(tables)
        held: dict[int, list[Copy]] = {}
        for group, copy in copies:
            held.setdefault(group, []).append(copy)
        self.remains = {GROUP: remains_of("the tables without partitions", held.get(GROUP, ()))}
        for table in tables:
            for number in range(0 if table.partitioning is None else table.partitioning.count):
                group = table.group(number)
                if group in held or has_keys(table, number):
                    self.remains[group] = remains_of(self.name_of(group), held.get(group, ()))
        led = {
            int(group)
            for node, groups in standings.items()
            for group, standing in groups.items()
            if standing["leader_id"] == node
        }
        self.leaderless = self.remains.keys() - led

    def learn(self, tables: Sequence[TableInfo]) -> None:
        """Note what they are called."""
        for table in tables:
            self._names.setdefault(table.home, {})[repr(table.name)] = None

    def name_of(self, group: int) -> str:
        """A partition, with all tables that lie in it."""
        home, number = partition_of(group)
        return f"partition {number} of table {' and '.join(self._names[home])}"

    def _ask(self, endpoints: Sequence[str]) -> dict[int, Mapping[str, Mapping[str, Any]]]:
        """What each survivor has of each group."""
        answers = self._answers(endpoints)
        statuses = [status for status, _ in answers.values()]
        kept = {at: each for at, each in answers.items() if not any(disowns(status, each[0]) for status in statuses)}
        if not kept or not agree(status for status, _ in kept.values()):
            raise UsageError(f"{_enumerated(answers)} are not of one cluster: name only nodes that have your rows")
        reached = {at: status["node_id"] for at, (status, _) in kept.items()}
        for status, _ in kept.values():
            self._nodes |= {int(node): endpoint for node, endpoint in status["nodes"].items()}
        # Without a majority nobody can be told that a node has moved.
        self._nodes |= {node: at for at, node in reached.items() if reached.get(self._nodes.get(node, "")) != node}
        return {status["node_id"]: groups["groups"] for status, groups in kept.values()}

    def _answers(self, endpoints: Sequence[str]) -> dict[str, _Answer]:
        """Of the nodes at `endpoints`, and of those that they name, if these are who they are said to be."""
        found: dict[str, _Answer] = {}
        asked: set[str] = set()
        why: list[str] = []

        def ask(endpoint: str) -> _Answer:
            self._backend.ask_one(endpoint, "ping", b"", PING_TIMEOUT_S)
            return self._backend.ask_one(endpoint, "status", b""), self._backend.ask_one(endpoint, "groups", b"")

        left = [*endpoints]
        while left:
            asked.update(left)
            witnesses = [status for status, _ in found.values()]
            with ThreadPoolExecutor(len(left), "marble-survivors") as threads:
                answers = {endpoint: threads.submit(ask, endpoint) for endpoint in dict.fromkeys(left)}
            for address, answer in answers.items():
                try:
                    status, groups = answer.result()
                except UnavailableError as error:
                    why.append(str(error))
                    continue
                if not any(disowns(witness, status) for witness in witnesses):
                    found[address] = status, groups
            left = [each for status, _ in found.values() for each in status["nodes"].values() if each not in asked]
        if not found:
            raise UnavailableError("; ".join(why))
        return found

    def partitions(self) -> Mapping[int, Place]:
        return {
            group: Place(remains.name, (remains.copy.node,))
            for group, remains in self.remains.items()
            if group != GROUP and remains.copy is not None
        }

    def everywhere(self) -> Place:
        copy = self.remains[GROUP].copy
        return Place(self.remains[GROUP].name, () if copy is None else (copy.node,))

    def share(self, node: int, groups: Sequence[int]) -> RemoteShare:
        return RemoteShare(self._backend, self._nodes[node], groups, confirmed=False)

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        """Nothing splits on without a majority of all."""
        return {}

    def now_us(self) -> None:
        """All that is left is wanted."""

    def wait(self, seconds: float) -> None:
        raise UnavailableError("Try again; if it stays so, stop that node, and the next best copy is taken")


def _best(copies: Sequence[tuple[int, Copy]], group: int) -> int:
    best = remains_of("", [copy for each, copy in copies if each == group]).copy
    return NO_NODE if best is None else best.node
