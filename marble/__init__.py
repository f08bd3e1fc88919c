"""marble: replicated Arrow tables inside a Python process.

A write is a ``RecordBatch``; Raft orders it, a majority makes it durable, every replica applies it, and it is read back as Arrow.
`open` embeds a database in this process, `connect` reaches a cluster, `serve` does so in a worker that also runs one of its nodes, and
`create_raft_server` runs a node. `marble.aio` has the first three for asyncio. What a name needs is loaded when it is first used.

Its packages from top to bottom. Imports only run downwards, and never within a line (``tests/test_layering.py``)::

    commands                           the command `marble`
    aio kafka                          asyncio; a Kafka source
    server testing                     a node behind a port; the simulator
    node                               a running node in this process
    backup                             checkpoints, repositories, restore, verify
    placement                          which nodes hold and lead which partitions
    transport replica client web       Flight; one Raft group; the client; HTTP pages
    transport/port                     incoming connections
    transport/link                     the link to a peer
    transport/wire                     message formats
    transport/security                 authentication and access rights
    database                           the table API
    router                             from a call to the Raft groups that serve it
    raft logstore lsm config           elections, log, table files, configuration
    sql                                queries over datasets, by DuckDB
    _core                              native code, in Cython and C++
    model runtime                      tables and rows; files, time, threads and logging
    _core/threads                      native locks and queues
    types errors memory                shared types
"""

import importlib as _importlib
from typing import TYPE_CHECKING as _TYPE_CHECKING
from typing import Any as _Any

from marble.errors import (
    ConditionError,
    CorruptionError,
    ForbiddenError,
    InvariantError,
    LimitError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    ProtocolError,
    SessionExpiredError,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
)

if _TYPE_CHECKING:
    from marble import aio as aio
    from marble import kafka as kafka
    from marble.config import RaftClusterConfig, SecurityConfig, SqlConfig, TlsConfig, TokensConfig
    from marble.database import Changes, Consumer, ConsumerBatch, Database, Lease, Scan, Table, Transaction
    from marble.model.keeping import largest, smallest
    from marble.model.partitioning import explicit, ranges
    from marble.node.connecting import connect
    from marble.node.local import open  # noqa: A004
    from marble.runtime.logs import initialize_logging
    from marble.server import RaftServer, create_raft_server
    from marble.server.serving import serve
    from marble.transport.arrow_flight import create_arrow_flight_transport
    from marble.types import Change, ChangeKind, Members, Transition
else:
    _HOMES = {
        "marble.config": ("RaftClusterConfig", "SecurityConfig", "SqlConfig", "TlsConfig", "TokensConfig"),
        "marble.database": (
            "Changes",
            "Consumer",
            "ConsumerBatch",
            "Database",
            "Lease",
            "Scan",
            "Table",
            "Transaction",
        ),
        "marble.model.keeping": ("largest", "smallest"),
        "marble.model.partitioning": ("explicit", "ranges"),
        "marble.node.connecting": ("connect",),
        "marble.node.local": ("open",),
        "marble.runtime.logs": ("initialize_logging",),
        "marble.server": ("RaftServer", "create_raft_server"),
        "marble.server.serving": ("serve",),
        "marble.transport.arrow_flight": ("create_arrow_flight_transport",),
        "marble.types": ("Change", "ChangeKind", "Members", "Transition"),
    }
    """Where names come from when they are first used: a client loads no server, and a program that only names marble loads nothing."""

    def __getattr__(name: str) -> _Any:
        home = next((module for module, names in _HOMES.items() if name in names), None)
        if home is not None:
            found = globals()[name] = getattr(_importlib.import_module(home), name)
            return found
        if not name.startswith("_"):
            try:
                return _importlib.import_module(f"marble.{name}")
            except ModuleNotFoundError as error:
                if error.name != f"marble.{name}":
                    raise
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__, "aio"})


__version__ = "0.1.0"

__all__ = [
    "Change",
    "ChangeKind",
    "Changes",
    "ConditionError",
    "Consumer",
    "ConsumerBatch",
    "CorruptionError",
    "Database",
    "ForbiddenError",
    "InvariantError",
    "Lease",
    "LimitError",
    "MarbleError",
    "Members",
    "NotLeaderError",
    "OutcomeUnknownError",
    "ProtocolError",
    "RaftClusterConfig",
    "RaftServer",
    "Scan",
    "SecurityConfig",
    "SessionExpiredError",
    "SqlConfig",
    "Table",
    "TlsConfig",
    "TokensConfig",
    "Transaction",
    "Transition",
    "UnauthenticatedError",
    "UnavailableError",
    "UsageError",
    "connect",
    "create_arrow_flight_transport",
    "create_raft_server",
    "explicit",
    "initialize_logging",
    "largest",
    "open",
    "ranges",
    "serve",
    "smallest",
]
