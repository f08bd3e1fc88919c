"""Reads of many replicas of this node at once: one message asks for all of their groups, and one call of a kernel looks keys up.

Rule 1: each is as linearizable as it would be alone.
Rule 2: none waits for long, or says what is wrong. That is left to the read of its partition alone, which may go to another node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress

import pyarrow as pa

from marble.errors import MarbleError
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.node.held_reads import holding
from marble.node.node import Node
from marble.runtime.engine_thread import is_engine_thread


def views_of(
    node: Node, asked: Mapping[int, tuple[TableMachine, int, pa.RecordBatch | None]], linearizable: bool, lease: bool
) -> dict[int, TableView]:
    """Those of the groups that can answer now. `asked` has of each the machine, a table's id, and the keys that are read; None: any."""
    views = {}
    with suppress(MarbleError):
        for group in _ready(node, asked.keys(), linearizable, lease):
            machine, table, keys = asked[group]
            view = machine.read(table)
            if not (linearizable and holding(view.info, keys)):
                views[group] = view
    return views


def look_up(
    node: Node, asked: Mapping[int, tuple[TableMachine, int, pa.RecordBatch]], linearizable: bool, lease: bool
) -> dict[int, tuple[pa.RecordBatch, int]]:
    """The rows with these keys and the log index of their state, of those groups that `views_of` gives."""
    views = views_of(node, asked, linearizable, lease)
    try:
        found = TableView.get_each([(view, asked[group][2]) for group, view in views.items()])
    except MarbleError:
        return {}
    return {group: (rows, view.state_index) for (group, view), rows in zip(views.items(), found, strict=True)}


def _ready(node: Node, groups: Collection[int], linearizable: bool, lease: bool) -> list[int]:
    """Those of `groups` that have applied what a read must see."""
    if is_engine_thread():
        return []
    ready = {group for group in groups if not linearizable or node.decides_alone(group)}
    return [*ready, *node.confirm_each([group for group in groups if group not in ready], lease)]
