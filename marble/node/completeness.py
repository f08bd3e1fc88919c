"""Whether one node has all that a copy of the cluster's tables needs."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Final

from marble.errors import UsageError
from marble.model.schema import TableInfo
from marble.node.node import Node
from marble.runtime.threads import Event

BEGIN_WAIT_S: Final = 0.01
"""Between looks whether a node has begun the groups of a new table."""


def partitions_here(node: Node, tables: Sequence[TableInfo]) -> list[int]:
    """The groups of the partitions of `tables`. Raises UsageError unless `node` has a vote in each, and is to keep it."""
    own, deadline = node.options.node_id, time.monotonic() + node.options.read_timeout_s
    groups = []
    for table, number, planned in _places(tables):
        group = table.group(number)
        while own in planned and not _votes(node, group) and time.monotonic() < deadline:
            Event().wait(BEGIN_WAIT_S)
        if own not in planned or not _votes(node, group):
            raise UsageError(
                f"node {own} does not hold partition {number} of table {table.name!r}, and a checkpoint has what one node holds: "
                "`marble backup grpc://...` copies the whole cluster"
            )
        groups.append(group)
    return groups


def _places(tables: Sequence[TableInfo]) -> Iterator[tuple[TableInfo, int, Sequence[int]]]:
    for table in tables:
        for number, planned in enumerate(() if table.partitioning is None else table.partitioning.voters):
            yield table, number, planned


def _votes(node: Node, group: int) -> bool:
    return group in node.machines and node.options.node_id in node.members(group).voters
