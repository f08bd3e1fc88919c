"""Named consumers on a loop."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable

from marble import database
from marble.aio.calls import Calls
from marble.aio.forgotten import AsyncOnly
from marble.aio.table import Table
from marble.aio.transaction import Transaction
from marble.database.consumer import DOUBTS


class ConsumerBatch:
    """As `marble.database.ConsumerBatch`, whose transaction is entered with ``async with``."""

    def __init__(self, plain: database.ConsumerBatch, consumer: Consumer) -> None:
        self.partition, self.rows = plain.partition, plain.rows
        self._plain, self._consumer = plain, consumer

    @property
    def is_committed(self) -> bool:
        """Whether `transaction` is known to have committed."""
        return self._plain.is_committed

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[Transaction]:
        """A transaction that also advances the consumer past this batch."""
        try:
            async with self._consumer._transaction() as t:
                self._plain._advance(t._collected)
                yield t
            self._plain.is_committed = True
        except DOUBTS as error:
            await self._consumer._calls.run(self._plain._check_doubt, error)


class Consumer(AsyncOnly):
    """As `marble.database.Consumer`, read with ``async for``."""

    def __init__(self, plain: database.Consumer, calls: Calls, transaction: Callable[[], Transaction]) -> None:
        self.name, self.positions = plain.name, Table(plain.positions, calls)
        self._plain, self._calls, self._transaction = plain, calls, transaction

    def __aiter__(self) -> Consumer:
        self._plain._restart()
        return self

    async def __anext__(self) -> ConsumerBatch:
        if (batch := await self._calls.run(self._plain._next_batch) or await self._await_batch()) is None:
            raise StopAsyncIteration
        return ConsumerBatch(batch, self)

    async def drop(self) -> None:
        """Delete its positions; see `marble.database.Consumer.drop`."""
        await self._calls.change(self._plain.drop)

    async def _await_batch(self) -> database.ConsumerBatch | None:
        plain = self._plain
        if plain._timeout_s == 0:
            return None
        followed = Table(await self._calls.run(lambda: plain._followed), self._calls)
        async with followed.changes(timeout_s=plain._timeout_s) as changes:
            while not (batch := await self._calls.run(plain._next_batch)) and await anext(changes, None) is not None:
                continue
        return batch
