"""A database for each worker of a service, together with a node of the cluster, in one call."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from marble.client.client import ClientOptions, ClusterClient
from marble.config import HttpConfig, RaftClusterConfig, SecurityConfig, SqlConfig
from marble.config.endpoints import addresses_of
from marble.config.values import check_written_out
from marble.database import Database
from marble.errors import UsageError
from marble.node.host import NodeHost
from marble.node.node import GROUP
from marble.router.router import Router
from marble.runtime.deadlines import check_timeout
from marble.runtime.memory_shares import ENTRIES_MIN, MEMORY_BYTES_MIN, default_bytes
from marble.runtime.metrics import Metrics
from marble.server.server import RaftServer, create_raft_server
from marble.server.worker_node import WorkerNode, check_own, nodes_here
from marble.transport.security.credentials import TokenFile
from marble.transport.security.files import Credentials
from marble.transport.security.reloading import WatchedSecurity

STOP_S: Final = 10.0
"""How long closing may take."""


def serve(
    config: RaftClusterConfig,
    data_dir: str | os.PathLike[str] = "data",
    *,
    node: int | None = None,
    first: int | None = None,
    timeout_s: float = 30.0,
    security: SecurityConfig | None = None,
    http: str | HttpConfig | None = None,
    sql: SqlConfig | None = None,
    memory_bytes_max: int | None = None,
) -> Database:
    """Run a node of a cluster in this worker, and use the cluster's tables through it.

    ::

        with marble.serve(RaftClusterConfig("shop", ["127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003"])) as db:
            ...

    All workers call it alike, on all machines. Each takes a node whose address is one of its machine's and that no other worker runs; it
    starts the cluster, or joins it if it runs without that node. A worker for which none is free is a client, and takes the next that
    becomes free.

    Parameters
    ----------
    config
        The cluster, the same for all. All its nodes must run for the first start, unless `first` is given, and later a majority.
    data_dir
        Has the directory of each node of this machine: ``node-1``, ...
    node
        Which of the nodes this worker is to run, for workers that have numbers. None: any that is free.
    first
        The node that starts the cluster, alone; all others join it, whenever they come. For clusters that grow from one node: all workers
        name the same. None: the cluster starts when all nodes of the configuration run, and have confirmed that they are empty.
    timeout_s
        How many seconds a call may take, as for `marble.connect`. The first ones wait until a majority of the nodes is there.
    security, http, sql
        As for `create_raft_server`. Workers of one machine need a port each for `http`: port 0 takes any free one.
    memory_bytes_max
        The limit for one node's memtables and caches. None: all nodes of a machine together take what one would take alone.

    Returns
    -------
    Database
        To be closed, or used with ``with``; that hands over what the node leads, and stops it.

    Raises
    ------
    UsageError
        If no node of the cluster is at an address of this machine, or not this one, or it was removed; or `security` does not fit.
    UnavailableError
        If the node's port is in use, or its directory by something else than a worker.
    CorruptionError
        If its log is corrupt.
    """
    if not isinstance(config, RaftClusterConfig):
        raise UsageError(f"serve takes a RaftClusterConfig, which all workers share, not a {type(config).__name__}")
    options = ClientOptions(check_timeout(timeout_s))
    security = security or SecurityConfig()
    config.check_security(security)
    check_written_out("data_dir", os.fspath(data_dir))
    here = nodes_here(config)
    if node is not None:
        check_own(node, here, config, Path(data_dir))
    if first is not None and (type(first) is not int or first < 1):  # It may have been removed since.
        raise UsageError(f"first is the number of a node, not {first!r}")
    if memory_bytes_max is None:
        # Each may run in a worker of its own, and they have one memory.
        least = max(MEMORY_BYTES_MIN, ENTRIES_MIN * config.max_entry_size)
        memory_bytes_max = max(least, default_bytes() // len(here))
    watched = WatchedSecurity(security, 0, Metrics())
    token = None if security.token_file is None else TokenFile(security.token_file).token

    def make(node: int, place: Path, join: str | None) -> RaftServer:
        server = create_raft_server(
            data_dir=place,
            node_id=node,
            join=join,
            security=security,
            http=http,
            sql=sql,
            memory_bytes_max=memory_bytes_max,
        )
        server._timeout_s = options.timeout_s
        return server

    host = NodeHost(None, config.max_entry_size, is_guest=True)
    cluster = _client(config, options, host, lambda: replace(watched.relay_credentials(), token=token))
    database = Database(Router(host, cluster, options.timeout_s), config.cluster_id)
    try:
        own = here if node is None else [node]
        worker = WorkerNode(config, own, Path(data_dir), make, cluster, partial(_attach, host, cluster), first=first)
        database._at_close.append(partial(_stop, os.getpid(), watched, worker))
        watched.start(lambda before, after: None)
        worker.start()
    except BaseException:
        database.close()
        raise
    return database


def _client(
    config: RaftClusterConfig, options: ClientOptions, host: NodeHost, credentials: Callable[[], Credentials]
) -> ClusterClient:
    places = [address for place in config.endpoints.values() for address in addresses_of(place)]
    return ClusterClient(places, options, credentials, partial(_members, host))


def _members(host: NodeHost) -> Iterable[str]:
    """The nodes that the own one knows: the configuration may name no other, and it may be removed."""
    return () if host.catalog is None else host.catalog.node.endpoints.values()


def _attach(host: NodeHost, cluster: ClusterClient, server: RaftServer | None) -> None:
    """The node of this process runs, or does no longer."""
    cluster.hear_of(_members(host))
    host.take(None if server is None else server.backend.replica_of(GROUP))


def _stop(process: int, watched: WatchedSecurity, worker: WorkerNode) -> None:
    if os.getpid() == process:
        watched.stop()
        worker.stop(STOP_S)
