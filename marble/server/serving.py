"""A database for each worker of a service, together with a node of the cluster, in one call."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Final

from marble.client.client import ClientOptions, RemotePartition
from marble.config import HttpConfig, RaftClusterConfig, SecurityConfig, SqlConfig
from marble.config.endpoints import addresses_of
from marble.config.values import check_written_out
from marble.database import Consistency, Database
from marble.errors import UnavailableError, UsageError
from marble.model.alteration import Alteration
from marble.model.schema import TableInfo
from marble.runtime.deadlines import check_timeout
from marble.runtime.memory_shares import ENTRIES_MIN, MEMORY_BYTES_MIN, default_bytes
from marble.runtime.metrics import Metrics
from marble.server.node_client import NodeClient, Replicas
from marble.server.partition_clients import END_S, PartitionClients
from marble.server.server import RaftServer, create_raft_server
from marble.server.worker_node import WorkerNode, check_own, nodes_here
from marble.transport.security.credentials import TokenFile
from marble.transport.security.files import Credentials
from marble.transport.security.reloading import WatchedSecurity

STOP_S: Final = 10.0
"""How long closing may take."""


class WorkerTables(NodeClient):
    """The tables of a cluster for a worker that runs a node of it, or waits for one.

    Parameters
    ----------
    config
        The cluster.
    options
        Deadlines of the client.
    credentials
        What this process brings to the nodes.
    """

    def __init__(
        self, config: RaftClusterConfig, options: ClientOptions, credentials: Callable[[], Credentials]
    ) -> None:
        self._config = config
        places = [address for place in config.endpoints.values() for address in addresses_of(place)]
        super().__init__(Replicas(), places, options, credentials)
        self._partitions = PartitionClients(self._near, self._nodes_heard_of, credentials, options)
        self._gather_bytes_max = config.max_entry_size // 2  # No other node may ever be asked.
        self.ending: Callable[[float], object] = lambda timeout_s: None
        """Ends what else there is for this database, within so many seconds."""

    def attach(self, server: RaftServer | None) -> None:
        """The node of this process runs, or does no longer."""
        self._nodes_heard_of()
        self._near.take(None if server is None else server.backend)

    def _nodes_heard_of(self) -> list[str]:
        """Where nodes are, also by what the own one knows: the configuration may name no other, and it may be removed."""
        if (own := self._near.backend) is not None:
            self.hear_of(own.node.endpoints.values())
        return self._tracker.candidates()

    def _replicas(self, consistency: str) -> None:
        """Any: all that the configuration names may be gone."""

    def _look_around(self) -> None:
        self._nodes_heard_of()
        super()._look_around()

    def alter_table(self, table: TableInfo, change: Alteration) -> TableInfo:
        self.settle()
        return super().alter_table(table, change)

    def drop_table(self, table: TableInfo) -> int:
        self.settle()
        index = super().drop_table(table)
        self.forget(table)
        return index

    def is_prompt(self, table: TableInfo, consistency: Consistency) -> bool:
        """See `marble.database.backend.PromptBackend`."""
        here = self._here()
        return here is not None and here.machine.catalog.has(table.id) and here.is_prompt(table, consistency)

    def partition(self, table: TableInfo, number: int) -> RemotePartition:
        return self._partitions.get(table.group(number))

    def together(self, table: TableInfo) -> AbstractContextManager[None]:
        return self._partitions.together(table)

    def prefer(self, table: TableInfo, numbers: Sequence[int]) -> None:
        """See `marble.database.backend.LeadingBackend`."""
        node = self._near.backend
        if node is None:
            raise UnavailableError(
                "other workers run all nodes of this machine that were not removed, so that this one cannot lead partitions"
            )
        try:
            node.prefer(table, numbers)
        except UsageError as error:
            if node.node.options.node_id in node.node.members().voters:
                raise
            # That passes, or the worker gets another node.
            raise UnavailableError(str(error)) from error

    def find_here(self, name: str) -> TableInfo | None:
        """See `marble.database.backend.LeadingBackend`."""
        node = self._near.backend
        return None if node is None else node.find_here(name)

    def leads(self, table: TableInfo, number: int) -> bool:
        """See `marble.database.backend.LeadingBackend`."""
        node = self._near.backend
        return node is not None and node.leads(table, number)

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        here = self._near.backend
        return super().checkpoint(path) if here is None else here.checkpoint(path)

    def close(self) -> None:
        if self._forked:
            return
        with contextlib.ExitStack() as stack:
            stack.callback(self.ending, STOP_S)
            stack.callback(super().close)
            stack.callback(self._partitions.stop)
            stack.callback(self._stop_writes, END_S)
            with contextlib.suppress(UnavailableError):  # Whoever wrote hears of it.
                self._settle_all()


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
    """Run a node of a cluster in this worker, and use the cluster's tables, whoever leads.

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
        What tables in memory and caches of one node may take. None: all nodes of a machine together take what one would take alone.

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
        If its log is damaged.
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

    tables = WorkerTables(config, options, lambda: replace(watched.relay_credentials(), token=token))
    try:
        own = here if node is None else [node]
        worker = WorkerNode(config, own, Path(data_dir), make, tables, tables.attach, first=first)

        def end(timeout_s: float) -> None:
            watched.stop()
            worker.stop(timeout_s)

        tables.ending = end
        watched.start(lambda before, after: None)
        worker.start()
    except BaseException:
        tables.close()
        raise
    return Database(tables, config.cluster_id)
