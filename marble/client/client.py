"""A cluster seen from outside: `marble.connect`, and the client that all groups of a router share."""

from __future__ import annotations

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from marble._core.threads import acquired
from marble.client.call_streams import CallStreams
from marble.client.endpoints import Presence
from marble.client.group_nodes import ClientOptions as ClientOptions
from marble.client.leader_client import (
    as_object,
)
from marble.client.remote_group import RemoteGroup, RemotePartition
from marble.client.watchdog import REFRESH_S
from marble.config import parse_url
from marble.database import Database
from marble.database.entries import USUAL_BYTES_MAX
from marble.errors import (
    MarbleError,
)
from marble.model.schema import TableInfo
from marble.router.router import Router
from marble.runtime import forks
from marble.runtime.deadlines import check_timeout, in_time, within
from marble.transport.link.pool import ClientPool, GroupClients
from marble.transport.security.credentials import credentials_for
from marble.transport.security.files import Credentials
from marble.transport.wire.tables import (
    CatalogDecoder,
)


class ClusterClient(RemoteGroup):
    """A `marble.router.connections.Cluster`, which also sends the actions of operators' commands. Thread-safe.

    Parameters
    ----------
    endpoints
        ``host:port`` of some or all nodes. Others are learned from them, for writes and linearizable reads.
    credentials
        Gives the present ones, in place of those of `options`.
    members
        In a process that has a node: gives the endpoints that this knows.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        options: ClientOptions,
        credentials: Callable[[], Credentials] | None = None,
        members: Callable[[], Iterable[str]] | None = None,
    ) -> None:
        forks.check_grpc()
        credentials = credentials or options.credentials.current
        streams = CallStreams(self._client, credentials, self._start_watch)
        clients = GroupClients(ClientPool(credentials), 0)
        super().__init__(0, endpoints, options, Presence(self._all_nodes), clients, streams)
        self._members = members
        self._endpoints: Mapping[str, str] = {}
        """By the ids of their nodes, as a node said last."""
        self._catalog_known: tuple[object, list[TableInfo]] = None, []
        """The last list of all tables, with its mark: each SQL statement and each transaction of a task asks."""
        self._catalog_decoder = CatalogDecoder()
        self._refreshed = -REFRESH_S
        self._refreshing = threading.Lock()
        _live.add(self)

    @property
    def entry_bytes_max(self) -> int:
        return self._entry_bytes_max or USUAL_BYTES_MAX

    def group(self, number: int, voters: Sequence[int]) -> RemotePartition:
        known = self._endpoints
        endpoints = [known[str(node)] for node in voters if str(node) in known] or self._candidates()
        clients = GroupClients(self._clients.pool, number)
        return RemotePartition(number, endpoints, self._options, self._tracker.presence, clients, self._call_streams)

    def together(self) -> contextlib.AbstractContextManager[None]:
        return self._call_streams.together()

    @in_time
    def tables(self) -> Sequence[TableInfo]:
        token = self._options.credentials.token
        mark: tuple[bytes | None, object] = None, None

        def kept() -> list[TableInfo] | None:
            nonlocal mark
            # First: the list is then that of this mark, or the mark has changed for good.
            mark = self._small_reads.catalog_mark(), token and token()
            known_mark, tables = self._catalog_known
            return None if mark[0] is None or mark != known_mark else tables

        def fetch() -> list[TableInfo]:
            text = self._call(lambda endpoint, left: self._action(endpoint, "tables", b"", left))
            tables = self._catalog_decoder.decode(text)
            self._catalog_known = mark, tables
            self._learn_limit()
            return tables

        return [*self._small_reads.or_else(kept, fetch)]

    def find(self, name: str) -> TableInfo | None:
        self._start_watch()  # A client that does nothing else must learn of new nodes, too.
        with within(self._options.timeout_s):
            found = super().find(name)
            self._learn_limit()
        return found

    def _learn_limit(self) -> None:
        """A caller that has a table may write next, and must cut its rows by the size of an entry."""
        if not self._entry_bytes_max:
            self._refresh()

    # -- actions -------------------------------------------------------------------------------------------------------

    def ask(self, name: str, body: bytes) -> dict[str, Any]:
        """The answer of any node to an action that changes nothing."""
        return as_object(self._call(lambda endpoint, left: self._action(endpoint, name, body, left)))

    def ask_one(self, endpoint: str, name: str, body: bytes, timeout_s: float | None = None) -> dict[str, Any]:
        """The answer of the node at `endpoint`, however long it takes within `timeout_s`, or this client's deadline."""
        return as_object(self._action(endpoint, name, body, timeout_s or self._options.timeout_s))

    def ask_bytes(self, endpoint: str, name: str, body: bytes) -> bytes:
        """As `ask_one`, of an answer that is no JSON."""
        return self._action(endpoint, name, body, self._options.timeout_s)

    def hear_of(self, endpoints: Iterable[str]) -> None:
        """There are nodes here, too."""
        self._tracker.learn_more(endpoints)

    def reconnect(self, endpoint: str) -> None:
        """Let the next call there have a new connection: gRPC repeats the failure of the last one for a while."""
        self._clients.renew(endpoint)

    # -- nodes ---------------------------------------------------------------------------------------------------------

    def _learn(self, status: dict[str, Any]) -> None:
        super()._learn(status)
        self._endpoints = status["nodes"]

    def _candidates(self) -> list[str]:
        if self._members is not None:
            self.hear_of(self._members())
        return self._tracker.candidates()

    def _all_nodes(self) -> list[str]:
        """For hundreds of partitions that want to know it from time to time: one of them asks for all, and not for long."""
        if self._members is None:
            with acquired(self._refreshing, 0) as held:
                if held and time.monotonic() > self._refreshed + REFRESH_S / 2:
                    self._refresh()
                    self._refreshed = time.monotonic()
            self._look_around()
        return self._candidates()

    def _look_around(self) -> None:
        self._candidates()
        super()._look_around()

    def _replicas(self, consistency: str) -> tuple[str, ...] | None:
        """A process with a node asks any other: all that it began with may be gone."""
        return super()._replicas(consistency) if self._members is None else None

    # -- the end -------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        if self._call_streams.is_inherited or self._closed.is_set():
            return
        with contextlib.suppress(MarbleError):  # It also expires by itself.
            self.close_session(self._leader_client.session)
        self._feed.close()
        self._call_streams.close()
        super().close()
        self._clients.pool.close()

    def leave(self) -> None:
        """In a forked child. gRPC's threads are not here, so every destructor would hang."""
        self._call_streams.is_inherited = True
        forks.keep_for_ever(self)


def connect(
    url: str,
    *,
    timeout_s: float = 30.0,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
    tls_cert: str | os.PathLike[str] | None = None,
    tls_key: str | os.PathLike[str] | None = None,
) -> Database:
    """Connect to a cluster.

    Parameters
    ----------
    url, timeout_s
        ``grpc://host:port,…`` or, if its nodes encrypt, ``grpc+tls://…``; how many seconds a call may take.
    token, token_file
        The bearer token, or a file with it, which is read again when it changes. None: the file that MARBLE_TOKEN_FILE names.
    tls_ca, tls_cert, tls_key
        PEM files: who signs the nodes' certificates (None: MARBLE_CA, or else whom this machine trusts), and the client's own
        certificate and key, where the cluster wants one (None: MARBLE_CERT and MARBLE_KEY).

    Returns
    -------
    Database
        To be closed, or used with ``with``. Nothing is sent before the first call.

    Raises
    ------
    UsageError
        If `url` is not of that form, or `timeout_s` or a file is not what it should be.
    """
    options = ClientOptions(
        check_timeout(timeout_s), credentials_for(url, token, token_file, tls_ca, tls_cert, tls_key)
    )
    return Database(Router(None, ClusterClient(parse_url(url), options), options.timeout_s))


_live: weakref.WeakSet[ClusterClient] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for client in list(_live):
        client.leave()


os.register_at_fork(after_in_child=_after_fork_in_child)
