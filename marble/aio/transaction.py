"""Several changes that take effect together, on a loop."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from types import TracebackType

from marble import database
from marble.aio.calls import Calls, subject_of
from marble.aio.forgotten import AsyncOnly, awaited
from marble.aio.lease import Lease
from marble.aio.table import Table
from marble.database.entries import size_of
from marble.errors import ConditionError, UsageError
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo, nearest
from marble.router.router import Router


class _Collected(database.Transaction):
    """What a block has collected, to be sent without waiting for it."""

    def take(self) -> tuple[Sequence[TableChange], Sequence[TableCondition]]:
        changes, self._operations = self._operations or [], None
        return changes, self._conditions


class Transaction(AsyncOnly):
    """As `marble.database.Transaction`, entered with ``async with``. Its methods only collect, and are not awaited.

    Attributes
    ----------
    index
        The index at which all is committed, durable on a majority, and visible; None before, and if there was nothing to do.
    """

    def __init__(
        self, router: Router, calls: Calls, table_of: Callable[[TableInfo], database.Table] | None = None
    ) -> None:
        self._router = router
        self._calls = calls
        self._tables: Sequence[TableInfo] = ()
        self._table_of = table_of or partial(database.Table, router)
        self._collected = _Collected(router, self._find)
        self.index: int | None = None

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
        """Upsert rows, as `Table.write` does; several batches are joined into one."""
        self._collected.write(_plain(table), awaited(data), if_absent=if_absent)

    def add(self, table: Table | str, key: object, numbers: Mapping[str, object]) -> None:
        """Add to numbers of a row as it is by then; see `marble.database.Transaction.add`."""
        self._collected.add(_plain(table), key, numbers)

    def delete(self, table: Table | str, keys: object) -> None:
        """Delete rows by their keys, as `Table.delete` does."""
        self._collected.delete(_plain(table), keys)

    def delete_range(self, table: Table | str, *, prefix: object = None, between: object = None) -> None:
        """Delete a range of keys, as `Table.delete_range` does."""
        self._collected.delete_range(_plain(table), prefix=prefix, between=between)

    def _find(self, name: str) -> database.Table:
        place = bisect_left(self._tables, name, key=attrgetter("name"))
        if place < len(self._tables) and self._tables[place].name == name:
            return self._table_of(self._tables[place])
        raise UsageError(f"there is no table {name!r}{nearest(str(name), [info.name for info in self._tables])}")

    async def __aenter__(self) -> Transaction:
        """Names mean the tables that there are now: looking them up later would make the loop wait."""
        self._tables = await self._calls.run_for_all(self._router.tables)
        self._collected.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._collected._leave()
        changes, conditions = self._collected.take()
        if error is None and (changes or conditions):
            parts: list[TableChange | TableCondition] = [*changes, *conditions]
            calls = self._calls.about(subject_of(part.table for part in parts))
            nbytes = sum(size_of(part.batch) for part in parts if part.batch is not None)
            try:
                self.index = await calls.send(partial(self._collected._change, changes), nbytes)
            except ConditionError as failed:
                raise self._collected._explained(failed) from None


def _plain(table: Table | str) -> database.Table | str:
    return table._plain if isinstance(table, Table) else awaited(table)
