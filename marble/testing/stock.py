"""Shoppers in a simulated cluster, who take items from a stock and put some back without reading what is there.

Rule 1: each entry moves items from one row to another one. So in every state of every replica all rows together have as many as at the
beginning, and none has less than nothing.
Rule 2: they do not wait for answers, and look at whatever node they like.
"""

from __future__ import annotations

from concurrent.futures import Future
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.raft import Proposal
from marble.errors import ConditionError
from marble.lsm import payload
from marble.model.conditions import ConditionKind
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.replica.futures import Committed, promise
from marble.testing.context import SimulationContext
from marble.testing.ledger import Violation
from marble.testing.node import SimulatedNode
from marble.types import EntryKind, Role

STOCK: Final = "stock"
SCHEMA: Final = pa.schema([pa.field("k", pa.int64(), nullable=False), pa.field("count", pa.int64())])
BASKETS: Final = 3
ITEMS: Final = 12
"""Few, so that the stock is empty now and then."""
MOST: Final = 4
"""Items that move at a time."""


class StockTraffic:
    """Of the first group."""

    def __init__(self, context: SimulationContext, nodes: dict[int, SimulatedNode]) -> None:
        self._context = context
        self._loop = context.loop
        self._nodes = nodes
        self._table: TableInfo | None = None
        self._filled = False
        context.repeat(context.plan.load.purchases, self._act)

    def _act(self) -> None:
        self.look(self._loop.random.choice(list(self._nodes.values())))
        leaders = [core.id for core in self._context.cores[0].values() if core.role is Role.LEADER]
        if not leaders:
            return
        done: Future[Committed] = promise()
        if self._table is None:
            done.add_done_callback(self._created)
            body = payload.encode_create_table(STOCK, SCHEMA, ["k"])
            proposal = Proposal(EntryKind.CREATE_TABLE, 0, body)
        elif not self._filled:
            done.add_done_callback(self._begun)
            proposal = _beginning(self._table)
        elif self._loop.chance(0.05):
            proposal = self._index(self._table)
        else:
            done.add_done_callback(self._moved)
            proposal = self._move(self._table)
        self._nodes[self._loop.random.choice(leaders)].propose(0, proposal, done)

    def _created(self, done: Future[Committed]) -> None:
        if done.exception() is None:
            self._table = TableInfo(done.result().value, STOCK, SCHEMA, ("k",))

    def _begun(self, done: Future[Committed]) -> None:
        self._filled |= done.exception() is None or isinstance(done.exception(), ConditionError)

    def _index(self, table: TableInfo) -> Proposal:
        """Have rows found by their number of items, or not any more."""
        body = payload.encode_index(["count"], dropped=self._loop.chance(0.3))
        return Proposal(EntryKind.INDEX_TABLE, table.id, body)

    def _moved(self, done: Future[Committed]) -> None:
        if done.exception() is None:
            self._context.injected["items moved"] += 1
        elif isinstance(done.exception(), ConditionError):
            self._context.injected["too few items"] += 1

    def _move(self, table: TableInfo) -> Proposal:
        """From the stock, row 0, into a basket, or back."""
        loop = self._loop
        rows, count = [0, loop.between(1, BASKETS)], loop.between(1, MOST)
        if loop.chance(0.4):
            rows.reverse()
        enough = TableCondition(ConditionKind.AT_LEAST, table, _rows([rows[0]], [count]))
        changes = [
            TableChange(EntryKind.ADD, table, _rows([row], [n])) for row, n in zip(rows, (-count, count), strict=True)
        ]
        return Proposal(*payload.encode_changes(changes, [enough]))

    def look(self, node: SimulatedNode) -> None:
        """Raise Violation if what `node` holds now cannot be."""
        replica = node.replicas.get(0)
        if not node.alive or replica is None or STOCK not in [info.name for info in replica.machine.tables()]:
            return
        view = replica.machine.read(STOCK)
        counts = view.scan(["count"]).read_all().column(0).to_pylist()
        if counts and (sum(counts) != ITEMS or min(counts) < 0):
            raise Violation(f"node {node.id} has {counts} items after entry {view.index}, which were {ITEMS}")
        for count in set(counts) if view.keys_for is not None else ():
            found = view.scan(["count"], pc.field("count") == count).read_all().num_rows
            if found != counts.count(count):
                raise Violation(f"node {node.id} finds {found} rows by {count} items, and has {counts}")


def _rows(keys: list[int], counts: list[int]) -> pa.RecordBatch:
    return pa.record_batch([pa.array(keys, pa.int64()), pa.array(counts, pa.int64())], schema=SCHEMA)


def _beginning(table: TableInfo) -> Proposal:
    """Everything is in the stock, if nobody has said so yet."""
    rows = _rows([*range(BASKETS + 1)], [ITEMS, *(0 for _ in range(BASKETS))])
    nobody = TableCondition(ConditionKind.ABSENT, table, rows.select(["k"]))
    return Proposal(*payload.encode_changes([TableChange(EntryKind.WRITE, table, rows)], [nobody]))
