"""How look-ups that have gathered on a loop are asked for.

Rule 1: what a node has refused stays together: one by one on threads, a burst that met an election or an altered table would miss its time.
Rule 2: keys of different partitions share no thread: one of these may be away.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from marble import database
from marble.aio.answers import Ways
from marble.aio.calls import Calls
from marble.database import Consistency
from marble.router.connections import AskedKeys


def ways_to_rows(table: database.Table, calls: Calls, consistency: Consistency) -> Ways:
    """Without a thread at other nodes, and else with one thread for all."""

    def ask(keys: list[tuple[object, ...]], _: float) -> AskedKeys:
        return table._route.ask_each(keys, consistency)

    def ask_on_a_thread(keys: list[tuple[object, ...]], came: float) -> AskedKeys:
        # In a list, values of several types may become others than each would alone.
        if len(keys) == 1 or len({tuple(map(type, key)) for key in keys}) > 1:
            return []
        deadline = came + calls.patience.timeout_s
        return [(range(len(keys)), calls.submit_look_up(partial(_get_each, table, keys, consistency), deadline))]

    return ask, ask_on_a_thread


def _get_each(table: database.Table, keys: list[tuple[object, ...]], consistency: Consistency) -> list[Any]:
    rows = table.get_many(keys, consistency=consistency)
    return [table._row_in(rows.slice(at, 1)) for at in range(len(keys))]
