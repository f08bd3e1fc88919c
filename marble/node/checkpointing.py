"""A checkpoint of one node of a cluster, which is of use only with all partitions of the tables that its log tells of."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from marble.errors import UnavailableError, UsageError
from marble.lsm.machine import TableMachine
from marble.node.node import GROUP, Node
from marble.runtime.engine_thread import is_engine_thread
from marble.runtime.env import SystemClock
from marble.runtime.threads import Event

BEGIN_WAIT_S: Final = 0.01
"""Between looks whether a node has begun the groups of a new table."""

TRIES_MAX: Final = 10

Places = Mapping[int, tuple[str, Sequence[int]]]
"""By the group of each partition: what it is called, and who is to hold it."""


class _PlacesChangedError(Exception):
    pass


def place_whole(node: Node, catalog: TableMachine, confirm: Callable[[int], None], path: str | os.PathLike[str]) -> int:
    """Make one at `path` with all that was acknowledged, for which `confirm` waits in each group. Returns its bytes.

    Raises UsageError if other nodes have partitions that this one does not hold, UnavailableError without a majority.
    """
    if is_engine_thread():
        return place_as_it_is(node, catalog, path)  # It would wait for its own thread.
    for _ in range(TRIES_MAX):
        until_us = SystemClock().wall_us()
        confirm(GROUP)
        places = _places(catalog)
        _check_held(node, places)
        for group in places:
            confirm(group)
        try:
            return node.checkpoints.place(path, partial(_check_unchanged, node, catalog, places), until_us)
        except _PlacesChangedError:
            continue
    raise UnavailableError("partitions come about or move all the time")


def place_as_it_is(node: Node, catalog: TableMachine, path: str | os.PathLike[str]) -> int:
    """The same with what this node has, whatever others have."""
    _check_held(node, _places(catalog))
    return node.checkpoints.place(path, until_us=0)


def _places(catalog: TableMachine) -> Places:
    return {
        table.group(number): (f"partition {number} of table {table.name!r}", sorted(voters))
        for table in catalog.tables()
        if table.partitioning is not None
        for number, voters in enumerate(table.partitioning.voters)
    }


def _check_held(node: Node, places: Places) -> None:
    own, deadline = node.options.node_id, time.monotonic() + node.options.read_timeout_s
    for group, (name, voters) in places.items():
        while own in voters and not _votes(node, group) and time.monotonic() < deadline:
            Event().wait(BEGIN_WAIT_S)
        if own not in voters or not _votes(node, group):
            raise UsageError(
                f"node {own} does not hold {name}, and a checkpoint has what one node holds: `marble backup grpc://...` copies the "
                "whole cluster"
            )


def _votes(node: Node, group: int) -> bool:
    return group in node.machines and node.options.node_id in node.members(group).voters


def _check_unchanged(node: Node, catalog: TableMachine, places: Places) -> None:
    """A restore goes by all entries of the copy, also by those that were not applied yet."""
    node.catch_up_with_log(GROUP)
    if not all(places.get(group) == place for group, place in _places(catalog).items()):
        raise _PlacesChangedError
