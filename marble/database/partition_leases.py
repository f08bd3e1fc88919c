"""The groups that keep leases: group 0, or a partition."""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from marble.errors import UsageError
from marble.model.leases import LeaseRequest
from marble.model.schema import TableInfo
from marble.router.route import GroupRoute
from marble.router.router import Router
from marble.runtime.deadlines import within

FIND_S: Final = 1.0
"""How long it may take to find the table and its partition, however short the time to wait is."""


class CatalogLeases:
    """Those of group 0: a `marble.database.lease.LeaseKeeper`."""

    def __init__(self, router: Router) -> None:
        self.keeper_id = id(router)
        self._router = router

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        self._router.check_open()
        return self._router.catalog.lease(request, timeout_s)

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        self._router.check_open()
        return self._router.catalog.await_lease(name, free_s, timeout_s, waited_s, detached)


class PartitionLeases:
    """Those of one partition: a `marble.database.lease.LeaseKeeper`. Nothing is asked before a lease is.

    Parameters
    ----------
    name, find
        What the table is called, and what gives it. That raises UsageError if there is none.
    number
        Which partition of it.
    """

    def __init__(self, router: Router, name: str, find: Callable[[], TableInfo], number: int) -> None:
        self.keeper_id = id(router), name, repr(number)
        self._router = router
        self._find = find
        self._number = number
        self._known: TableInfo | None = None

    @property
    def _table(self) -> TableInfo:
        if self._known is not None:
            return self._known
        table = self._find()
        count = 0 if table.partitioning is None else table.partitioning.count
        if type(self._number) is not int or not 0 <= self._number < count:
            raise UsageError(
                f"table {table.name!r} has {count or 'no'} partitions, counted from 0, and none of them is {self._number!r}: a lease "
                "for tables without partitions needs neither table nor partition"
            )
        self._known = table
        return table

    @property
    def _part(self) -> GroupRoute:
        self._router.check_open()
        table = self._table
        try:
            return self._router.partitions(table).part(self._number)
        except UsageError:
            # It is the partition's, which stays for the tables that lie there, too.
            self._known = self._router.at_home(table.home)
            return self._router.partitions(self._table).part(self._number)

    @property
    def place(self) -> tuple[int, int]:
        """See `marble.model.requests.TableCondition.place`."""
        return self._table.home, self._number

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        with within(math.inf if timeout_s is None else max(timeout_s, FIND_S)):
            part = self._part
        return part.group.lease(request, timeout_s)

    def await_lease(
        self, name: str, free_s: float, timeout_s: float, waited_s: float = 0.0, detached: bool = False
    ) -> bool | Future[int]:
        return self._part.group.await_lease(name, free_s, timeout_s, waited_s, detached)
