"""The node of one worker among several that have no numbers: whichever of the cluster's is at this machine and free.

Invariant: one process at a time runs a node. It holds a lock that ends with it, however it ends.
Rule 1: a worker for which none is free takes the next that becomes free. When a service is reloaded, new workers start before old ones end.
Rule 2: a node that the running cluster does not know yet is added to it; it never makes up members of its own beside those.
Rule 3: a node that was removed from the cluster is free for nobody, and its worker takes another one.
Rule 4: a node that waits to bootstrap, and finds that a cluster runs without it, joins that one instead.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from marble.client.client import ClusterClient
from marble.config import RaftClusterConfig
from marble.config.endpoints import addresses_of, parse_endpoint
from marble.errors import (
    ForbiddenError,
    MarbleError,
    OutcomeUnknownError,
    UnavailableError,
    UsageError,
)
from marble.replica.identity import IDENTITY_FILE, unbind_voters
from marble.runtime import forks, paths
from marble.runtime.deadlines import check_wanted
from marble.runtime.disk_space import NoSpaceToStartError
from marble.runtime.env import SystemFiles
from marble.runtime.logs import fields
from marble.server.running_cluster import running_members
from marble.server.server import RaftServer
from marble.transport.wire.json_values import encode_json

_log = logging.getLogger("marble.server")

LOOK_S: Final = 0.5
"""How often a worker without a node looks whether one is free."""

FAILED_LOOK_S: Final = 10.0
"""The same after one could not be started."""

REMOVAL_LOOK_S: Final = 2.0
"""How often a worker looks whether its node still takes part."""

REMOVED_STOP_S: Final = 10.0
"""How long a node may take to end that was removed."""

ADD_ATTEMPTS: Final = 4
"""How often a new node asks to be added. The leader refuses one that it does not hear, and either may have stood still for a moment."""


class WorkerNode:
    """Thread-safe. One thread ("marble-serve") from `start` to `stop`.

    Parameters
    ----------
    config
        The cluster.
    here
        Its nodes at this machine.
    directory
        Where the nodes of this machine have their directories.
    make
        Makes the server of a node: its number, its directory, and, if it is to be added, where others find it.
    client
        Reaches the cluster, whoever runs it.
    first
        The node that starts the cluster alone, so that all others join it. None: those of the configuration start it when all are there.
    attach
        Called with the server when it runs, and with None when it does no longer.
    """

    def __init__(
        self,
        config: RaftClusterConfig,
        here: Sequence[int],
        directory: Path,
        make: Callable[[int, Path, str | None], RaftServer],
        client: ClusterClient,
        attach: Callable[[RaftServer | None], None],
        *,
        first: int | None = None,
    ) -> None:
        self._config = config
        self._directory = directory
        self._make = make
        self._client = client
        self._attach = attach
        self._here = here
        self._first = first
        self._changing = threading.Lock()
        self._server: RaftServer | None = None
        self._ended = threading.Event()
        """Set when that has stopped, by itself or not."""
        self._claim = -1
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="marble-serve", daemon=True)

    def start(self) -> None:
        """Run a node, if one is free. Raises as `RaftServer.start`."""
        try:
            self._take()
        except NoSpaceToStartError as error:
            _log.warning("this worker is a client until its node can start: %s", error)
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Hand over what the node leads, and end it. Raises as `RaftServer.stop`. Idempotent."""
        self._stopping.set()
        try:
            self._leave(timeout_s)
        finally:
            if self._thread.ident is not None:
                self._thread.join(timeout_s)

    def _take(self) -> RaftServer | None:
        """Run the first node that is free."""
        with self._changing:
            for node in () if self._stopping.is_set() else self._here:
                place = self._directory / f"node-{node}"
                if _was_removed(place, self._config):
                    continue
                self._claim = _lock(place.with_suffix(".lock"))
                if self._claim < 0:
                    continue
                try:
                    self._server = self._run(node, place)
                except BaseException:
                    self._give_back()
                    raise
                if self._server is None:
                    self._give_back()
                    continue
                self._ended = self._server.backend.node.stopped
                self._attach(self._server)
                _log.info("node %d runs in this worker", node, extra=fields(node=node))
                return self._server
            return None

    def _run(self, node: int, place: Path) -> RaftServer | None:
        """Start `node`, and add it to the cluster if it is new there. None: it was removed, or nobody can add it now."""
        config, endpoint = self._config, self._config.endpoints[node]
        joins = self._is_to_join(node, place)
        is_new = not paths.exists(place / IDENTITY_FILE)
        may_begin = node == self._first and is_new and not joins
        if may_begin and running_members(self._client, config.endpoints, node) is None:
            config = replace(config, node_endpoints={node: endpoint})
        server = self._make(node, place, endpoint if joins else None)
        server.initialize(config)
        server.start()
        members = server.get_members().all
        if node in members:
            return server
        try:
            if self._is_member(node):
                return server  # It has not heard of it yet.
            if not members:
                self._add(node)
                return server
            self._note_removal(node)
        except (OutcomeUnknownError, UnavailableError) as error:
            _log.warning("node %d takes no part yet, and this worker is a client until it does: %s", node, error)
        except BaseException:
            server.stop()
            raise
        server.stop()
        return None

    def _is_member(self, node: int) -> bool:
        """Whether `node` takes part in the cluster. Raises UnavailableError if the one that answers does not itself."""
        found = self._client.ask("members", b"")
        if not found["voters"]:
            raise UnavailableError("the node that answered takes no part in the cluster yet")
        return str(node) in found["endpoints"]

    def _add(self, node: int) -> None:
        change = {"kind": "add-voter", "node": node, "endpoint": self._config.endpoints[node]}
        for attempt in range(1, ADD_ATTEMPTS + 1):
            check_wanted()  # A voter that stops at once may take the majority with it.
            try:
                self._client.order("change_membership", encode_json({"changes": [change], "transition": "auto"}))
                return
            except ForbiddenError as error:
                raise ForbiddenError(f"this worker may not add its new node {node} to the cluster: {error}") from None
            except UsageError:
                # An attempt without an answer may have taken effect, so that the next one is refused.
                if self._is_member(node):
                    return
                if attempt == ADD_ATTEMPTS:
                    raise

    def _note_removal(self, node: int) -> None:
        place = self._directory / f"node-{node}"
        with _removal(place).open("wb", buffering=0) as note, contextlib.suppress(OSError):  # An empty one counts, too.
            note.write((place / IDENTITY_FILE).read_bytes())
        _log.warning(
            "node %d was removed from the cluster, and no worker runs it any more", node, extra=fields(node=node)
        )

    def _waits_in_vain(self, server: RaftServer) -> bool:
        """Whether the node of `server` waits to bootstrap, although a cluster runs without it."""
        node = server.node_id
        try:
            if not (server.backend.node.is_empty and server.get_members().all):
                return False
            members = running_members(self._client, self._config.endpoints, node)
            return members is not None and str(node) not in members["endpoints"]
        except MarbleError:
            return False

    def _is_removed(self, server: RaftServer) -> bool:
        """Whether the cluster has removed the node of `server`. Nobody may have told the node."""
        node = server.node_id
        try:
            if node in server.get_members().all and (server.backend.node.is_empty or server.get_leader_endpoint()):
                return False
            return not self._is_member(node)
        except MarbleError:
            return False  # Nobody can say that now, or it has stopped.

    def _is_to_join(self, node: int, place: Path) -> bool:
        """Whether the cluster runs already without this node. That is noted beside its directory, for the next start."""
        note = place.with_suffix(".joined")
        if paths.exists(place):
            return paths.exists(note)
        if self._first in (None, node) and not self._began_without(node):
            members = running_members(self._client, self._config.endpoints, node)
            if members is None or str(node) in members["endpoints"]:
                return False
        note.touch()
        return True

    def _began_without(self, node: int) -> bool:
        """Whether a directory beside that of `node` says so. Its own node may be down, and new ones alone would be another cluster."""
        for path in self._directory.glob(f"node-*/{IDENTITY_FILE}"):
            with contextlib.suppress(OSError, ValueError):  # It is just being made.
                first = json.loads(path.read_bytes()).get("voters")
                if first and node not in first:
                    return True
        return False

    def _leave(self, timeout_s: float, *, to_join: bool = False) -> None:
        """Stop the node, and free it for any worker. `to_join`: its next start adds it to the running cluster."""
        with self._changing:
            server, self._server = self._server, None
            if server is not None:
                try:
                    node = server.backend.node
                    server.stop(timeout_s)
                    if to_join and node.is_empty:
                        place = self._directory / f"node-{server.node_id}"
                        unbind_voters(SystemFiles(place))
                        place.with_suffix(".joined").touch()
                finally:
                    self._attach(None)
                    self._give_back()

    def _give_back(self) -> None:
        forks.release(self._claim)
        os.close(self._claim)

    def _watch(self) -> None:
        """Take a node when one is free, and see how it ends."""
        wait_s = LOOK_S
        while True:
            while (server := self._server) is None:
                if self._stopping.wait(wait_s):
                    return
                try:
                    self._take()
                except Exception as error:
                    _log.warning("no node could be started in this worker, which goes on as a client: %s", error)
                    wait_s = FAILED_LOOK_S
            joins = False
            while not (ended := self._ended.wait(REMOVAL_LOOK_S)):
                if (joins := self._waits_in_vain(server)) or self._is_removed(server):
                    break
            if self._stopping.is_set():
                return
            if ended:
                _log.error(
                    "the node of this worker has stopped, and the worker goes on as a client: %s", server.failure
                )
                self._leave(1.0)
                return
            if not joins:
                self._note_removal(server.node_id)
            self._leave(REMOVED_STOP_S, to_join=joins)


def _removal(place: Path) -> Path:
    """The note that the node with the directory `place` was removed from the cluster."""
    return place.with_suffix(".removed")


def _was_removed(place: Path, config: RaftClusterConfig) -> bool:
    """Whether there is such a note. It has the directory's identity, since a restored cluster may use the number again."""
    try:
        noted, present = _removal(place).read_bytes(), place / IDENTITY_FILE
        if json.loads(noted)["cluster_id"] != config.cluster_id:
            return False
        return not paths.exists(present) or present.read_bytes() == noted
    except OSError, ValueError, KeyError, TypeError:
        return paths.exists(_removal(place))


def nodes_here(config: RaftClusterConfig) -> list[int]:
    """The nodes whose address is one of this machine's. Raises UsageError if there are none."""
    found = [node for node, place in config.endpoints.items() if any(map(_is_here, addresses_of(place)))]
    if not found:
        raise UsageError(
            f"none of the cluster's nodes is at an address of this machine: {', '.join(config.endpoints.values())}. To be only a client "
            "use marble.connect; where others reach this machine by another address, use create_raft_server"
        )
    return found


def check_own(node: int, here: Sequence[int], config: RaftClusterConfig, directory: Path) -> None:
    """Raise UsageError unless a worker can run `node`, with the nodes `here` at this machine."""
    if node not in config.endpoints:
        raise UsageError(f"node is {node!r}, but the cluster's nodes are {list(config.endpoints)}")
    if node not in here:
        raise UsageError(f"node {node} is at {config.endpoints[node]}, which is no address of this machine")
    if _was_removed(directory / f"node-{node}", config):
        raise UsageError(
            f"node {node} was removed from the cluster: give this worker a node with a number that none has had"
        )


def _is_here(endpoint: str) -> bool:
    host, _ = parse_endpoint(endpoint)
    try:
        places = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return False
    for family, kind, protocol, _, address in places:
        with socket.socket(family, kind, protocol) as probe:
            try:
                probe.bind(address)
                return True
            except OSError:
                continue
    return False


def _lock(path: Path) -> int:
    """Lock the file for this process alone: its descriptor, or -1 if another one has it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return -1
    except BaseException:
        os.close(descriptor)
        raise
    forks.hold(descriptor)
    return descriptor
