"""Databases on a loop."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import Any, Literal, TypeVar

import pyarrow as pa

from marble import database
from marble.aio.calls import Calls, changed_elsewhere, elsewhere
from marble.aio.changes import TablesChanges
from marble.aio.consumer import Consumer
from marble.aio.forgotten import awaited
from marble.aio.lease import Lease
from marble.aio.table import Table
from marble.aio.transaction import Transaction, committed, run_sql
from marble.database.attempts import Conflicts, raising_conflicts, validation_after
from marble.database.blocks import refuse_in_block, workspace_of
from marble.database.workspace import Workspace
from marble.errors import ConditionError
from marble.model.keeping import Keep
from marble.model.partitioning import Explicit, Ranges

T = TypeVar("T")  # pdoc cannot resolve a method's own type parameter.


class Database:
    """As `marble.database.Database`, which describes the arguments, the results and the errors.

    Made by `marble.aio.open` and `marble.aio.connect`, or around a database that is there already, which it then closes, e.g.
    ``marble.aio.Database(server.database)`` in a process that serves: there closing leaves the server running.
    """

    def __init__(self, plain: database.Database, calls: Calls | None = None) -> None:
        self._plain = plain
        self._calls = Calls() if calls is None else calls
        self._calls.use(plain._router)

    def __repr__(self) -> str:
        return repr(self._plain).replace("marble.Database", "marble.aio.Database", 1)

    async def create_table(
        self,
        name: str,
        schema: pa.Schema,
        key: Sequence[str] | None,
        *,
        exist_ok: bool = False,
        merge: Mapping[str, str] | None = None,
        keep: Literal["first"] | Keep | None = None,
        ttl: float | timedelta | None = None,
        ttl_column: str | None = None,
        ttl_stamped: bool = False,
        ttl_clock: Literal["wall", "watermark"] = "wall",
        compression: str | None = None,
        replicated: bool = True,
        partitions: int | None = None,
        partition_by: Sequence[str] | Ranges | Explicit | None = None,
        replicas: int | None = None,
        index: Sequence[str] | Sequence[Sequence[str]] = (),
        keep_before: bool = False,
        together_with: Table | str | None = None,
        nullable_key: bool | Sequence[str] = False,
        queue_bytes_max: int | None = None,
    ) -> Table:
        """Create a table on all replicas; see `marble.database.Database.create_table`."""
        refuse_in_block(self._plain._router, "Database.create_table")
        return self._table(
            await self._calls.change(
                self._plain.create_table,
                name,
                schema,
                key,
                exist_ok=exist_ok,
                merge=merge,
                keep=keep,
                ttl=ttl,
                ttl_column=ttl_column,
                ttl_stamped=ttl_stamped,
                ttl_clock=ttl_clock,
                nullable_key=nullable_key,
                queue_bytes_max=queue_bytes_max,
                compression=compression,
                replicated=replicated,
                partitions=partitions,
                partition_by=partition_by,
                replicas=replicas,
                index=index,
                keep_before=keep_before,
                together_with=together_with._plain if isinstance(together_with, Table) else together_with,
            )
        )

    async def table(self, name: str) -> Table:
        """The table `name`. Raises UsageError, with the nearest name, if there is none."""
        return self._table(await self._calls.run(self._plain.table, name))

    def _table(self, plain: database.Table) -> Table:
        return Table(plain, self._calls)

    tables = elsewhere(database.Database.tables)
    partitions = elsewhere(database.Database.partitions)
    led_partitions = elsewhere(database.Database.led_partitions)
    drop_table = changed_elsewhere(database.Database.drop_table)
    create_index = changed_elsewhere(database.Database.create_index)
    drop_index = changed_elsewhere(database.Database.drop_index)
    status = elsewhere(database.Database.status)
    checkpoint = elsewhere(database.Database.checkpoint)

    async def sql(
        self, query: str, parameters: Sequence[object] | Mapping[str, object] | None = None, *, validate: bool = True
    ) -> pa.Table:
        """Run one SQL statement over the tables; see `marble.database.Database.sql`. Cancelled while it only reads, it ends at once."""
        return await run_sql(self._plain, self._calls, workspace_of(self._plain._router), query, parameters, validate)

    async def consumer(
        self,
        table: Table | str,
        name: str,
        *,
        partitions: Collection[int] | None = None,
        batch_rows_max: int = 10_000,
        timeout_s: float | None = None,
    ) -> Consumer:
        """Read a table without a key in order, exactly once; see `marble.database.Database.consumer`."""
        refuse_in_block(self._plain._router, "Database.consumer")
        found = table._plain if isinstance(table, Table) else table
        plain = await self._calls.change(
            self._plain.consumer, found, name, partitions=partitions, batch_rows_max=batch_rows_max, timeout_s=timeout_s
        )
        return Consumer(plain, self._calls, self.transaction)

    def transaction(self, *, wait: bool = True) -> Transaction:
        """A serializable transaction, for ``async with``. See `marble.database.Database.transaction`."""
        return Transaction(self._plain, self._calls, wait=wait)

    async def transact(self, function: Callable[[Transaction], Awaitable[T]], *, timeout_s: float | None = None) -> T:
        """Await `function` in a transaction, again after each conflict; see `marble.database.Database.transact`."""
        router = self._plain._router
        if self._plain._pipelines.last() is not None:
            async with self.transaction():  # Its conflict is none of `function`, and must not be retried.
                pass
        conflicts = Conflicts(router.change_s if timeout_s is None else timeout_s)
        while True:
            with contextlib.closing(Workspace(router)) as work:
                try:
                    return await self._attempt(function, work)
                except ConditionError as error:
                    if not error.is_conflict:
                        raise
                    conflict = error
            await asyncio.sleep(conflicts.pause_s(conflict))

    async def _attempt[T](self, function: Callable[[Transaction], Awaitable[T]], work: Workspace) -> T:
        transaction = self.transaction()
        await transaction._begin(work)
        try:
            try:
                result = await function(transaction)
            finally:
                transaction._collected._leave()
            await committed(self._calls, work)
        except Exception as error:
            if (validation := validation_after(work, error)) is not None:
                with raising_conflicts():
                    await committed(self._calls, validation)
            raise
        return result

    def lease(
        self,
        name: str,
        *,
        ttl_s: float = 10.0,
        timeout_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
        table: Table | str | None = None,
        partition: int | None = None,
    ) -> Lease:
        """The right to be the only one; see `marble.database.Database.lease`. `on_lost` is called on the loop."""
        keeper = self._plain._keeper(table._plain if isinstance(table, Table) else table, partition)
        calls = self._calls.about(None if table is None else "leases of partitions")
        return Lease(keeper, calls, name, ttl_s, timeout_s, on_lost)

    def changes(
        self,
        tables: Sequence[Table | str],
        since: int | None = None,
        *,
        until: int | None = None,
        timeout_s: float | None = None,
        snapshot: bool = False,
        before: bool = False,
    ) -> TablesChanges:
        """Follow several tables together, with ``async for``; see `marble.database.Database.changes`."""
        plain: Any = (
            [each._plain if isinstance(each, Table) else awaited(each) for each in tables]
            if _is_list(tables)
            else tables
        )
        begin = functools.partial(
            self._plain.changes, plain, since, until=until, timeout_s=timeout_s, snapshot=snapshot, before=before
        )
        return TablesChanges(self._calls, begin, since)

    async def close(self) -> None:
        """Give everything back, the threads too. Idempotent; later calls on the database and its tables raise UsageError."""
        await self._calls.close(self._plain.close)

    async def __aenter__(self) -> Database:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()


def _is_list(tables: object) -> bool:
    """Whether these are tables, and not one by mistake, which the call itself explains."""
    return isinstance(tables, Sequence) and not isinstance(tables, str)
