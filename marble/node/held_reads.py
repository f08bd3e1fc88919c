"""Reads of rows that a transaction over several groups holds: they wait until it has ended, and see all of it or nothing."""

from __future__ import annotations

import time
from collections.abc import Collection

import pyarrow as pa

from marble.lsm.held_keys import encoded_keys, held
from marble.lsm.machine import TableMachine
from marble.lsm.moments import Moment
from marble.lsm.view import TableView
from marble.model.joint_changes import ALL_KEYS, holders
from marble.model.schema import TableInfo
from marble.node.node import Node


def holding(info: TableInfo, keys: pa.RecordBatch | None) -> list[int]:
    """The transactions that hold some of `keys`, or any."""
    if not info.held:
        return []
    return holders(info.held, info.origin, ALL_KEYS if keys is None else encoded_keys(keys, info))


def await_end(node: Node, group: int, machine: TableMachine, transactions: Collection[int], table: str) -> None:
    """Wait until nothing is held for these `transactions`. Raises UnavailableError if that takes too long."""
    deadline = time.monotonic() + node.options.read_timeout_s
    with node.attentive(group):
        while not machine.joint.held.keys().isdisjoint(transactions):
            left_s = deadline - time.monotonic()
            if left_s <= 0 or machine.outcomes.ended:
                raise held(table)
            machine.outcomes.wait(machine.outcomes.last, left_s, lambda: False)


def read_settled(
    node: Node, group: int, machine: TableMachine, table: str | int, keys: pa.RecordBatch | None = None
) -> TableView:
    """The state of a table when the transactions have ended that now hold some of `keys`, or any. Raises as `TableMachine.read`."""
    view = machine.read(table)
    if wait := holding(view.info, keys):
        await_end(node, group, machine, wait, view.info.name)
        view = machine.read(table)
    return view


def at_moment(node: Node, group: int, machine: TableMachine, table: int | str, moment: Moment) -> TableView:
    """The table as it was at `moment`, with all that was decided by then. Raises as `TableMachine.read_moment`."""
    view = machine.read_moment(table, moment)
    if not view.info.held:
        return view
    await_end(node, group, machine, [part.transaction for part in view.info.held], view.info.name)
    return machine.read_moment(table, moment, machine.joint.made_by(moment.time_us, view.info.held))
