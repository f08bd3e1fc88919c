"""Routers for the callers that ask a node in SQL, or look at its page.

Invariant: a node lends its rights to no caller. It reads its own replicas for those that have shown that they may. All
other reads, and all writes, go to other nodes with the caller's own token, and are authorized there again.
"""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Final, Self

from marble.client.client import ClientOptions, ClusterClient
from marble.errors import UnavailableError
from marble.node.host import NodeHost
from marble.node.local_replica import LocalReplica
from marble.router.router import Router
from marble.transport.security.files import TOKEN_HEADER, Credentials

CALLERS_MAX: Final = 32
"""So many callers' connections are kept for their next calls."""

TIMEOUT_S: Final = 30.0
"""How long a partition may take to answer, if a query may take so long."""

VIEW_TIMEOUT_S: Final = 3.0
"""The same for the page, whose requests end soon."""


def _stops() -> UnavailableError:
    return UnavailableError("the node stops")


class CallerPartitions:
    """Those of one node. Thread-safe.

    Parameters
    ----------
    catalog
        Group 0 at the node.
    credentials
        What this process brings to other nodes, besides the caller's token.
    timeout_s
        How long a call may take; `TIMEOUT_S` counts as well.
    """

    def __init__(self, catalog: LocalReplica, credentials: Callable[[], Credentials], timeout_s: float) -> None:
        self._catalog = catalog
        self._credentials = credentials
        self._timeout_s = min(TIMEOUT_S, timeout_s)
        self._lock = threading.Lock()
        self._routers: dict[str | None, Router] | None = {}
        """By authorization header, in the order of their last calls."""
        self._calls: Counter[str | None] = Counter()

    @contextlib.contextmanager
    def of(self, authorization: str | None) -> Iterator[Router]:
        """The router of the caller that brought this header, for one call. The caller's rights have been checked."""
        with self._lock:
            if (routers := self._routers) is None:
                raise _stops()
            router = routers.pop(authorization) if authorization in routers else self._open(authorization)
            routers[authorization] = router
            self._calls[authorization] += 1
        try:
            yield router
        finally:
            with self._lock:
                self._calls -= Counter([authorization])
                idle = [each for each in routers if each not in self._calls]
                unused = [routers.pop(each) for each in idle[: max(0, len(routers) - CALLERS_MAX)]]
            _close(unused)

    def _open(self, authorization: str | None) -> Router:
        node, headers = self._catalog.node, () if authorization is None else ((TOKEN_HEADER, authorization),)
        cluster = ClusterClient(
            [*node.endpoints.values()],
            ClientOptions(self._timeout_s),
            lambda: replace(self._credentials(), headers=headers),
            lambda: node.endpoints.values(),
        )
        router = Router(NodeHost(self._catalog, writes=False), cluster, self._timeout_s)
        router.ready_s = (
            self._timeout_s / 2
        )  # A new partition is waited for, but an unreachable one is not asked twice.
        return router

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """End everything. Idempotent."""
        with self._lock:
            routers, self._routers = [*(self._routers or {}).values()], None
        _close(routers)


def _close(routers: Iterable[Router]) -> None:
    for router in routers:
        router.close(_stops, 0.0)
