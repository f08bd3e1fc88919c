"""Transactions on a loop."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from operator import attrgetter
from types import TracebackType
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from marble import database
from marble.aio.calls import Calls, subject_of
from marble.aio.forgotten import AsyncOnly, awaited
from marble.aio.lease import Lease
from marble.aio.table import Scan, Table
from marble.database.workspace import Workspace
from marble.errors import ConditionError, UsageError
from marble.model.schema import TableInfo, nearest
from marble.sql.calls import Stop
from marble.sql.statements import is_query


async def committed(calls: Calls, work: Workspace) -> int | None:
    """As `Workspace.run`."""
    await after_previous(calls, work)
    calls = calls.about(subject_of(work.tables))
    try:
        index = await calls.send(work.finish, work.nbytes)
    except ConditionError as failed:
        raise work.explained(failed) from None
    return None if work.commit is None else index


async def after_previous(calls: Calls, work: Workspace) -> None:
    """As `Workspace.await_previous`."""
    if work.previous is not None and work.previous.commit is not None:
        await calls.here.done(work.previous.commit, lambda _: None)
        work.await_previous()


class Transaction(AsyncOnly):
    """As `marble.database.Transaction`, entered with ``async with``. Its reads are awaited; its changes only collect, and are not.

    Calls on tables belong to it if the task of the block makes them. Other tasks, such as those of `asyncio.gather`, use its methods.
    """

    def __init__(self, plain: database.Database, calls: Calls, *, wait: bool = True) -> None:
        self._plain = plain
        self._calls = calls
        self._waits = wait
        self._tables: Sequence[TableInfo] = ()
        self._collected = database.Transaction(plain._router, self._find, plain._sql, plain._pipelines, wait=wait)

    @property
    def index(self) -> int | None:
        """The index at which all is committed, durable on a majority, and visible; None before, and if there was nothing to do."""
        return self._collected.index

    async def get(self, table: Table | str, key: object, *, validate: bool = True) -> dict[str, Any] | None:
        """The row with this key, or None, as `Table.get` gives it inside the block."""
        return await self._table(table).get(key, validate=validate)

    async def get_many(
        self, table: Table | str, keys: object, columns: Sequence[str] | None = None, *, validate: bool = True
    ) -> pa.RecordBatch:
        """The rows with these keys, as `Table.get_many` gives them inside the block."""
        return await self._table(table).get_many(keys, columns, validate=validate)

    async def scan_many(
        self,
        table: Table | str,
        prefixes: object,
        columns: Sequence[str] | None = None,
        *,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        validate: bool = True,
    ) -> pa.RecordBatch:
        """The rows under each of many key prefixes, as `Table.scan_many` gives them inside the block."""
        found = self._table(table)
        return await found.scan_many(
            prefixes, columns, between=between, reverse=reverse, limit=limit, validate=validate
        )

    def scan(
        self,
        table: Table | str,
        columns: Sequence[str] | None = None,
        filter: pc.Expression | None = None,  # noqa: A002
        *,
        prefix: object = None,
        between: object = None,
        reverse: bool = False,
        limit: int | None = None,
        validate: bool = True,
    ) -> Scan:
        """Rows in key order, as `Table.scan` gives them. Read them before the block ends."""
        return self._table(table).scan(
            columns, filter, prefix=prefix, between=between, reverse=reverse, limit=limit, validate=validate
        )

    async def sql(
        self, query: str, parameters: Sequence[object] | Mapping[str, object] | None = None, *, validate: bool = True
    ) -> pa.Table:
        """Run one statement, as `Database.sql` does inside the block."""
        return await run_sql(self._plain, self._calls, self._collected._open, query, parameters, validate)

    def require(
        self,
        table: Table | str | Lease,
        key: object = None,
        *,
        absent: bool = False,
        equals: object = None,
        at_least: object = None,
        at_most: object = None,
        unchanged_since: int | None = None,
    ) -> None:
        """Take effect only if this holds; see `marble.database.Transaction.require`."""
        known = table._plain if isinstance(table, Lease) else _plain(table)
        self._collected.require(
            known,
            key,
            absent=absent,
            equals=equals,
            at_least=at_least,
            at_most=at_most,
            unchanged_since=unchanged_since,
        )

    def write(self, table: Table | str, data: object, *, if_absent: bool = False) -> None:
        """Upsert rows, as `Table.write` does."""
        self._collected.write(_plain(table), awaited(data), if_absent=if_absent)

    def update(self, table: Table | str, data: object) -> None:
        """Set some columns of rows, as `Table.update` does."""
        self._collected.update(_plain(table), awaited(data))

    def advance_watermark(self, table: Table | str, time: object) -> None:
        """Let rows expire at the commit; see `marble.database.Transaction.advance_watermark`."""
        self._collected.advance_watermark(_plain(table), time)

    def add(self, table: Table | str, key: object, numbers: Mapping[str, object]) -> None:
        """Add to numbers of a row as it is by then; see `marble.database.Transaction.add`."""
        self._collected.add(_plain(table), key, numbers)

    def delete(self, table: Table | str, keys: object) -> None:
        """Delete rows by their keys, as `Table.delete` does."""
        self._collected.delete(_plain(table), keys)

    def delete_range(self, table: Table | str, *, prefix: object = None, between: object = None) -> None:
        """Delete a range of keys, as `Table.delete_range` does."""
        self._collected.delete_range(_plain(table), prefix=prefix, between=between)

    def delete_ranges(self, table: Table | str, prefixes: object, *, between: object = None) -> None:
        """Delete the rows under each of many prefixes, as `Table.delete_ranges` does."""
        self._collected.delete_ranges(_plain(table), prefixes, between=between)

    async def result(self) -> int | None:
        """Wait for the commit of a block with ``wait=False``; see `marble.database.Transaction.result`."""
        work = self._collected._work
        if work is not None and work.commit is not None:
            await self._calls.here.done(work.commit, lambda _: None)
        return self._collected.result()

    def _table(self, table: Table | str) -> Table:
        return Table(self._collected._table(_plain(table))._within(self._collected._open), self._calls)

    def _find(self, name: str) -> database.Table:
        place = bisect_left(self._tables, name, key=attrgetter("name"))
        if place < len(self._tables) and self._tables[place].name == name:
            return self._plain._table_of(self._tables[place])
        raise UsageError(f"there is no table {name!r}{nearest(str(name), [info.name for info in self._tables])}")

    async def _begin(self, work: Workspace | None = None) -> None:
        """Names mean the tables that there are now: looking them up later would make the loop wait."""
        self._tables = await self._calls.run_for_all(self._plain._router.tables)
        self._collected._begin(work)

    async def __aenter__(self) -> Transaction:
        await self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        collected = self._collected
        collected._leave()
        if (work := collected._work) is None:
            return
        try:
            if error is None and self._waits:
                collected.index = await committed(self._calls, work)
            elif error is None:
                await after_previous(self._calls, work)
                if (commit := work.finish(is_shared=False)) is not None:
                    self._calls.start(commit)
                    collected._submitted(work, commit)
        except BaseException as failure:
            error = failure
            raise
        finally:
            collected._end(work, error)


async def run_sql(
    plain: database.Database,
    calls: Calls,
    work: Workspace | None,
    query: str,
    parameters: Sequence[object] | Mapping[str, object] | None,
    validate: bool,
) -> pa.Table:
    """Run a statement on a thread, as a part of `work` if there is one."""
    stop, statement = Stop(), calls.queued(plain._sql, work, query, parameters, validate)
    if calls.has_cancelled and not (isinstance(query, str) and await calls.run(is_query, query)):
        await calls.after_cancelled()
    return await calls.about("sql").run_long(stop.stop, stop.run, statement)


def _plain(table: Table | str) -> database.Table | str:
    return table._plain if isinstance(table, Table) else awaited(table)
