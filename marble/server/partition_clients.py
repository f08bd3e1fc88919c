"""How the process of a node reaches partitions: see `marble.server.node_client`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from functools import partial
from typing import Final

from marble.client.call_streams import CallStreams
from marble.client.client import ClientOptions, RemotePartition
from marble.client.endpoints import EndpointTracker, Presence
from marble.client.watchdog import StreamWatchdog
from marble.database.backend import AskedKeys
from marble.errors import UnavailableError
from marble.model.schema import TableInfo
from marble.node.node import GROUP
from marble.runtime.threads import Event
from marble.server.node_client import NodeClient, Replicas
from marble.transport.link.pool import ClientPool, GroupClients
from marble.transport.security.files import Credentials

END_S: Final = 1.0
"""How long what is being written may take when the server stops."""


class NodePartition(NodeClient, RemotePartition):
    """One partition, or the tables without any, for the process of a node. All its databases share it, and it ends with the server.

    Parameters
    ----------
    replicas
        What the node has.
    group
        The partition's.
    endpoints
        Where nodes are.
    presence
        What is known of the nodes elsewhere, too.
    clients
        The connections to them.
    options
        Deadlines.
    ended
        Called when the partition is dropped with its last table.
    """

    def __init__(
        self,
        replicas: Replicas,
        group: int,
        endpoints: Collection[str],
        presence: Presence,
        clients: ClientPool,
        options: ClientOptions,
        ended: Callable[[], object] = lambda: None,
    ) -> None:
        self._group = group
        self._ended = ended
        super().__init__(replicas, [*endpoints], options, None, presence, GroupClients(clients, group))

    def drop_table(self, table: TableInfo) -> int:
        client = super().drop_table
        try:
            return self._change(lambda leader: leader.drop_table(table), lambda: client(table))
        finally:
            if self._group != GROUP and not self._is_followed:
                # It stays open for whoever still has it, and is to hear what has become of the table.
                self._ended()
                self._watchdog.join()

    def ask_each(self, table: TableInfo, keys: list[tuple[object, ...]], consistency: str) -> AskedKeys:
        """The rows may be here."""
        return []

    # -- its end -------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """It ends with the server."""

    def retire(self) -> None:
        """So it does if its table is dropped while somebody follows it."""

    def stop(self, deadline: float) -> None:
        """Close it by `deadline` (``time.monotonic()``)."""
        self._stop_writes(max(0.0, deadline - time.monotonic()))
        self.close_within(max(0.0, deadline - time.monotonic()))


class PartitionClients:
    """Those of one process, which all its databases share. Thread-safe.

    Parameters
    ----------
    replicas
        What the node has.
    endpoints
        Where the nodes of the cluster are now.
    credentials
        What this process brings to other nodes.
    options
        Deadlines.
    """

    def __init__(
        self,
        replicas: Replicas,
        endpoints: Callable[[], Collection[str]],
        credentials: Callable[[], Credentials],
        options: ClientOptions,
    ) -> None:
        self._options = options
        self.timeout_s = options.timeout_s
        self.replicas = replicas
        self._endpoints = endpoints
        self._lock = threading.Lock()
        self._partitions: dict[int, NodePartition] | None = {}
        self._presence = Presence(endpoints)
        self._clients = ClientPool(credentials)
        self._stopped = Event()
        nodes, tracker = GroupClients(self._clients, GROUP), EndpointTracker((), presence=self._presence)
        self._streams = CallStreams(nodes.get, self._watch)
        self._watchdog = StreamWatchdog(tracker, nodes, self._stopped, tuple, None, self._streams.silent, lambda: False)
        """Of the streams, which belong to no partition."""

    def _watch(self) -> None:
        with self._lock:
            self._watchdog.start()

    def get(self, group: int) -> NodePartition:
        """A partition's group. Raises UnavailableError after `stop`."""
        with self._lock:
            if self._partitions is None:
                raise UnavailableError("the server has stopped")
            found = self._partitions.get(group)
            if found is None:
                ended = partial(self._forget, group)
                found = self._partitions[group] = NodePartition(
                    self.replicas, group, self._others(), self._presence, self._clients, self._options, ended
                )
                found.share(self._streams, group)
            return found

    def _forget(self, group: int) -> None:
        with self._lock:
            if self._partitions is not None:
                self._partitions.pop(group, None)

    def _others(self) -> Collection[str]:
        """The nodes elsewhere, if there are any."""
        backend, every = self.replicas.backend, self._endpoints()
        own = None if backend is None else backend.node.endpoints.get(backend.node.options.node_id)
        return [each for each in every if each != own] or every

    def together(self, table: TableInfo) -> AbstractContextManager[None]:
        """See `marble.database.backend.JoiningBackend`."""
        return self._streams.together()

    def stop(self) -> None:
        """Close all. Idempotent."""
        with self._lock:
            partitions, self._partitions = self._partitions or {}, None
        deadline = time.monotonic() + END_S
        for partition in partitions.values():
            partition.stop(deadline)
        self._streams.close()
        self._stopped.set()
        self._watchdog.join()
        self._clients.close()
