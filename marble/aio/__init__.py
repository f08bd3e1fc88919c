"""marble for programs on an asyncio loop: the databases, tables and arguments of `marble`, awaited.

::

    async with marble.aio.connect("grpc://127.0.0.1:5001") as db:
        orders = await db.table("orders")
        await orders.write(batch)
        async for batch in orders.scan(["city"]):
            ...

The event loop never waits for a disk, a node or a long-held lock. Concurrent small writes are sent from the loop's thread, and blocking
calls run on a small thread pool. A cancelled change may or may not take effect, as after a lost response, and later calls work. A cancelled
read ends.

A database may be used on any loop, also when the one in which it was opened has ended.
"""

from __future__ import annotations

import importlib as _importlib
import inspect as _inspect
import re as _re
from typing import TYPE_CHECKING as _TYPE_CHECKING
from typing import Any as _Any

from marble import database as _database
from marble.aio.changes import Changes, TablesChanges
from marble.aio.consumer import Consumer, ConsumerBatch
from marble.aio.database import Database
from marble.aio.lease import Lease
from marble.aio.opening import Opening, connect
from marble.aio.table import Rows, Scan, Table
from marble.aio.transaction import Transaction

if _TYPE_CHECKING:
    from marble.aio.embedded import open  # noqa: A004
    from marble.aio.serving import serve
else:
    _HOMES = {"open": "marble.aio.embedded", "serve": "marble.aio.serving"}

    def __getattr__(name: str) -> _Any:
        if name in _HOMES:
            found = globals()[name] = getattr(_importlib.import_module(_HOMES[name]), name)
            return found
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


_ELSEWHERE = _re.compile(r"; see `marble\.database\.(\w+)\.(\w+)`")


def _describe() -> None:
    """Let `help` tell what the sources tell in one place."""
    for ours in (Database, Table, Scan, Transaction):
        for method in vars(ours).values():
            found = _ELSEWHERE.search(method.__doc__ or "") if _inspect.isfunction(method) else None
            if found is not None:
                said = _inspect.getdoc(getattr(getattr(_database, found[1]), found[2]))
                own = (method.__doc__ or "")[found.end() :].lstrip(". ,\n")
                ours_alone = "On a loop it is awaited, or entered by ``async with``. " + " ".join(own.split())
                method.__doc__ = f"{said}\n\n{ours_alone.strip()}"


_describe()

__all__ = [
    "Changes",
    "Consumer",
    "ConsumerBatch",
    "Database",
    "Lease",
    "Opening",
    "Rows",
    "Scan",
    "Table",
    "TablesChanges",
    "Transaction",
    "connect",
    "open",
    "serve",
]
