"""One node of a cluster in this process, under the names that users of MarbleDB know, in Python spelling.

Rule 1: this is a face. It checks the order of calls and hands them to the parts (`marble.server.running`); it decides nothing.
Rule 2: every change ends in a result, or in an error that says whether something was changed.

::

    transport = create_arrow_flight_transport("127.0.0.1:5001")
    with create_raft_server(transport, data_dir="data/1") as server:
        server.initialize(RaftClusterConfig("c", ["127.0.0.1:5001", "127.0.0.1:5002", "127.0.0.1:5003"]))
        server.start()
        server.wait_for_leader(10)
        server.database.table("flights").scan(consistency="local")
"""

from __future__ import annotations

import contextlib
import enum
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import Any

import pyarrow as pa

from marble._core.raft import Proposal
from marble.config import HttpConfig, NodeConfig, RaftClusterConfig, SecurityConfig, SqlConfig, canonical_endpoint
from marble.config.values import check_written_out
from marble.database import Database
from marble.errors import OutcomeUnknownError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.node.checkpointing import place_as_it_is, place_whole
from marble.node.local_replica import LocalReplica
from marble.node.options import NodeOptions, options_of
from marble.replica.futures import IndexFuture
from marble.router.tasks import is_calling_back
from marble.runtime.main_thread import ctrl_c_put_off
from marble.runtime.threads import set_aside
from marble.server.running import STOP_GRACE_S, RunningServer
from marble.transport.arrow_flight import ArrowFlightTransport, create_arrow_flight_transport
from marble.types import Change, ChangeKind, EntryKind, Members, Role, Transition
from marble.web.health import Check


def create_raft_server(
    transport: ArrowFlightTransport | None = None,
    *,
    data_dir: str | os.PathLike[str],
    machine: TableMachine | None = None,
    node_id: int | None = None,
    priority: int = 0,
    join: str | None = None,
    security: SecurityConfig | None = None,
    http: str | HttpConfig | None = None,
    sql: SqlConfig | None = None,
    memory_bytes_max: int | None = None,
) -> RaftServer:
    """Make a server, to be initialized and started.

    Parameters
    ----------
    transport
        Where to listen. None: at the node's endpoint in the cluster's config.
    data_dir
        The node's own directory, made when the server starts.
    machine
        An empty state machine: pass ``TableMachine(on_command=...)`` to be called with every operation that
        `RaftServer.propose_operation` replicates.
    node_id
        Which node of the cluster this is. None: the one whose endpoint is that of `transport`, or the only one.
    priority
        Among nodes that could lead, the one with the highest is preferred; 0 to 65,535.
    join
        ``host:port`` where others will find this node, if it is to be added to a cluster that runs already. It then needs a
        `node_id` that no node of the cluster has ever had, starts without members, and waits for `RaftServer.add_node` on
        another one.
    security
        Certificates, tokens and the cluster's secret. None: every caller may do anything, so the node listens beyond loopback only
        if the cluster's config has ``trusted_network=True``.
    http
        ``host:port`` for health, metrics and a page in a browser; port 0 takes any free one. None: no such port.
    sql
        The limits of Flight SQL queries. None: Flight SQL is off.
    memory_bytes_max
        The limit for memtables and caches together. None: a quarter of the machine's memory, or of the container's, 1 GiB at most.
    """
    shown = HttpConfig(http) if isinstance(http, str) else http
    return RaftServer(
        transport, data_dir, machine or TableMachine(), node_id, priority, join, security, shown, sql, memory_bytes_max
    )


def server_from_config(config: NodeConfig) -> RaftServer:
    """An initialized server, to be started."""
    server = create_raft_server(
        create_arrow_flight_transport(config.listen_endpoint),
        data_dir=config.data_dir,
        machine=TableMachine(retention=config.retention),
        node_id=config.id,
        priority=config.priority,
        join=config.endpoint if config.join else None,
        security=config.security,
        http=config.http,
        sql=config.sql,
        memory_bytes_max=config.memory_bytes_max,
    )
    server.initialize(config.cluster)
    return server


class _Phase(enum.Enum):
    """How far a server has come. It only goes forward."""

    MADE = "initialize"
    INITIALIZED = "start"
    STARTED = ""
    STOPPED = "create_raft_server"


class ServerDatabase(Database):
    """One that all users of a server share."""

    def close(self) -> None:
        """It ends with the server."""


class RaftServer:
    """A node that takes part in a cluster. A context manager: leaving it stops the server.

    Made by `create_raft_server`. `initialize`, `start` and `stop` belong to one caller; the rest is thread-safe.
    """

    def __init__(
        self,
        transport: ArrowFlightTransport | None,
        data_dir: str | os.PathLike[str],
        machine: TableMachine,
        node_id: int | None,
        priority: int = 0,
        join: str | None = None,
        security: SecurityConfig | None = None,
        http: HttpConfig | None = None,
        sql: SqlConfig | None = None,
        memory_bytes_max: int | None = None,
    ) -> None:
        check_written_out("data_dir", os.fspath(data_dir))
        self._listen = transport
        self._data_dir = data_dir
        self._machine = machine
        self._node_id = node_id
        self._priority = priority
        self._join = join
        self._security = security or SecurityConfig()
        self._http = http
        self._sql = sql
        self._memory_bytes_max = memory_bytes_max
        self._timeout_s = 0.0
        """That of a worker which runs this node."""
        self._endpoint = ""
        self._phase = _Phase.MADE
        self._config: RaftClusterConfig | None = None
        self._options: NodeOptions | None = None
        self._running: RunningServer | None = None
        self._databases: dict[bool, ServerDatabase] = {}

    # -- life --------------------------------------------------------------------------------------------------------

    def initialize(self, config: RaftClusterConfig) -> None:
        """Say which cluster this server is of. Opens nothing.

        Raises
        ------
        UsageError
            If it is initialized already, or the cluster has no node at the transport's endpoint.
        """
        if self._phase is not _Phase.MADE:
            raise UsageError("initialize was called before: a server belongs to one cluster")
        if not isinstance(config, RaftClusterConfig):
            raise UsageError(f"initialize takes a RaftClusterConfig, not a {type(config).__name__}")
        config.check_security(self._security)
        node_id, self._endpoint = self._find_node(config)
        endpoints = config.endpoints if self._join is None else {**config.endpoints, node_id: self._endpoint}
        self._options = options_of(
            config,
            node_id,
            endpoints,
            priority=self._priority,
            join=self._join is not None,
            memory_bytes_max=self._memory_bytes_max,
            timeout_s=self._timeout_s,
        )
        self._config, self._phase = config, _Phase.INITIALIZED

    def _find_node(self, config: RaftClusterConfig) -> tuple[int, str]:
        """Which node this is, and where others find it."""
        if self._join is not None:
            if self._node_id is None:
                raise UsageError("pass a node_id to join with: one that no node of the cluster has ever had")
            # The checks are those of a config file.
            found = NodeConfig(
                self._node_id,
                Path(self._data_dir),
                config,
                listen=None if self._listen is None else self._listen.endpoint,
                priority=self._priority,
                join=True,
                joining_endpoint=self._join,
                security=self._security,
            )
            return found.id, found.endpoint
        node = self._node_id
        if node is None and self._listen is not None:
            node = config.find_node(self._listen.endpoint)
        elif node is None and len(config.endpoints) == 1:
            node = config.voters[0]
        if node is None:
            raise UsageError("pass a transport or a node_id to create_raft_server: which node of the cluster is this?")
        if node not in config.endpoints:
            raise UsageError(f"node_id is {node}, but the cluster's nodes are {list(config.voters)}")
        return node, config.endpoints[node]

    def start(self) -> None:
        """Recover the log, listen, and take part in the cluster. Does not wait for a leader.

        Raises
        ------
        UsageError
            If `initialize` is missing, the server was started before, the directory belongs to another node, or other machines could
            reach a port that is not secured.
        UnavailableError
            If the directory or the port is in use.
        CorruptionError
            If the log is corrupt.
        """
        if self._phase is not _Phase.INITIALIZED:
            raise self._out_of_order("start")
        assert self._options is not None
        assert self._config is not None
        self._phase = _Phase.STOPPED  # It stays so if starting fails.
        with contextlib.ExitStack() as stack:
            running = RunningServer.start(
                self._config,
                self._options,
                self._data_dir,
                self._machine,
                listen=self._listen.endpoint if self._listen is not None else self._endpoint,
                advertised=self._endpoint,
                security=self._security,
                http=self._http,
                sql=self._sql,
            )
            stack.callback(running.stop, STOP_GRACE_S)
            if self._listen is not None:
                self._listen.attach(running.flight)
            stack.pop_all()
        self._running = running
        self._phase = _Phase.STARTED

    def reload(self) -> None:
        """Look at the files of certificates, tokens and the secret now, not at the next interval. Returns at once."""
        if self._running is not None:
            self._running.flight.reload()

    def stop(self, timeout_s: float = 10.0) -> None:
        """End all calls and streams, leave the cluster's traffic, close the log. Idempotent.

        Pending writes end in OutcomeUnknownError. In a callback it returns at once, and a
        thread of its own stops the node. Ctrl-C takes effect when it has ended.

        Parameters
        ----------
        timeout_s
            Within how many seconds.

        Raises
        ------
        UnavailableError
            If something did not end in time (a disk that hangs). The data directory then stays locked.
        """
        if is_calling_back():
            set_aside("marble-stop", lambda: self.stop(timeout_s))
            return
        with ctrl_c_put_off():
            started, self._phase = self._phase is _Phase.STARTED, _Phase.STOPPED
            if started and self._running is not None:
                self._running.stop(timeout_s)

    def __enter__(self) -> RaftServer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def is_running(self) -> bool:
        """True from `start` to `stop`, unless the engine had to give up: then `failure` says why."""
        return self._phase is _Phase.STARTED and self._running is not None and self._running.node.is_running

    @property
    def failure(self) -> BaseException | None:
        """What made the engine give up, if it did: a failed disk, or an error of marble's."""
        return None if self._running is None else self._running.node.failure

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the engine has ended, by `stop` or by a failure. False after `timeout_s` seconds."""
        return self._started("wait").node.stopped.wait(timeout_s)

    # -- the cluster -------------------------------------------------------------------------------------------------

    @property
    def endpoint(self) -> str:
        """``host:port`` where others find this node."""
        if self._options is None:
            raise self._out_of_order("endpoint")
        return self._endpoint

    @property
    def node_id(self) -> int:
        """Which node of the cluster this is."""
        if self._options is None:
            raise self._out_of_order("node_id")
        return self._options.node_id

    def get_role(self) -> Role:
        """This node's Raft role."""
        return self._started("get_role").node.role

    def get_leader_endpoint(self) -> str | None:
        """``host:port`` of the leader as far as this node knows."""
        return self._started("get_leader_endpoint").node.leader_endpoint

    def wait_for_leader(self, timeout_s: float = 10.0) -> str:
        """Wait until this node knows a leader; its endpoint. Raises UnavailableError after `timeout_s` seconds."""
        node = self._started("wait_for_leader").node
        leader = node.wait_for_leader(timeout_s)
        # It may be gone again by now, or be a node that has joined and of which only the id is known yet.
        return node.endpoints.get(leader, f"node {leader}")

    def trigger_election(self) -> None:
        """Start an election at this node. A healthy leader is not disturbed, if pre-votes are on."""
        self._started("trigger_election").node.campaign()

    def get_cluster_status(self) -> dict[str, Any]:
        """What this node knows of itself and of the cluster, as values for JSON."""
        return self._started("get_cluster_status").node.status()

    def get_members(self) -> Members:
        """The cluster's members, as this node has applied them. `get_cluster_status` has their addresses."""
        return self._started("get_members").node.members()

    def propose_operation(
        self, operation: bytes | bytearray | memoryview | pa.Buffer | Proposal, timeout_s: float = 10.0
    ) -> int:
        """Replicate `operation` and return the index at which it is committed, durable and applied here.

        Parameters
        ----------
        operation
            Bytes, which every replica hands to its machine's ``on_command``; or a Proposal of any kind.
        timeout_s
            How long to wait, in seconds.

        Raises
        ------
        NotLeaderError
            If this node does not lead; it names the leader. Nothing was replicated.
        UnavailableError
            If the node accepts no more writes now. Nothing was replicated.
        OutcomeUnknownError
            If it was not decided in time.
        UsageError
            If `operation` is too large.
        """
        node = self._started("propose_operation").node
        if not isinstance(operation, Proposal):
            if not isinstance(operation, bytes | bytearray | memoryview | pa.Buffer):
                raise UsageError(f"an operation must be bytes or a Proposal, not a {type(operation).__name__}")
            operation = Proposal(EntryKind.COMMAND, 0, payload.encode_command(bytes(operation)))
        return int(wait_for(node.propose(operation, future=IndexFuture()), timeout_s, "the operation"))

    @property
    def database(self) -> Database:
        """The database for this process. Reads use this node, and changes go to the leader in the order of the calls.

        Tables of this node alone (``create_table(..., replicated=False)``) need no leader.
        """
        return self._database_of(forwards=True)

    @property
    def leader_database(self) -> Database:
        """As `database`, but tables without partitions are changed only while this node leads: else NotLeaderError, and nothing is done."""
        return self._database_of(forwards=False)

    def _database_of(self, *, forwards: bool) -> Database:
        running, known = self._started("database"), self._databases.get(forwards)
        return known or self._databases.setdefault(forwards, ServerDatabase(running.open_router(forwards=forwards)))

    @property
    def backend(self) -> LocalReplica:
        """Group 0 at this node."""
        return self._started("database").catalog

    # -- operating it ------------------------------------------------------------------------------------------------

    def add_node(self, node_id: int, endpoint: str, *, learner: bool = False, timeout_s: float = 10.0) -> int:
        """Add a node that was started with ``join``; like `change_membership`. A learner gets the log and has no vote."""
        kind = ChangeKind.ADD_LEARNER if learner else ChangeKind.ADD_VOTER
        return self.change_membership([Change(kind, node_id)], {node_id: endpoint}, timeout_s=timeout_s)

    def remove_node(self, node_id: int, *, timeout_s: float = 10.0, force: bool = False) -> int:
        """Remove a node, this one included; like `change_membership`."""
        return self.change_membership([Change(ChangeKind.REMOVE, node_id)], timeout_s=timeout_s, force=force)

    def change_membership(
        self,
        changes: Sequence[Change],
        endpoints: Mapping[int, str] | None = None,
        *,
        transition: Transition = Transition.AUTO,
        timeout_s: float = 10.0,
        force: bool = False,
    ) -> int:
        """Apply membership changes in one step; return the index at which that is committed.

        If several voters change, those that leave are needed for as long as `get_members` are ``joint``.

        Parameters
        ----------
        changes
            What to change. None at all: leave a joint group that waits for it.
        endpoints
            ``host:port`` of each node that is new.
        transition
            Whether, and for how long, two majorities decide (Raft §6).
        timeout_s
            How long to wait, in seconds.
        force
            Also if partitions would then never have a leader again. Else that is a UsageError, which names them.

        Raises
        ------
        NotLeaderError
            If this node does not lead; it names the leader. Nothing was changed.
        UnavailableError
            If another change is pending, or this leader was just elected. Nothing was changed: retry.
        OutcomeUnknownError
            If it was not decided in time: look at `get_members`.
        UsageError
            If the changes are invalid, or a node that is to get a vote does not answer and the others are no majority without it.
        """
        running = self._started("change_membership")
        node = running.node
        places = {each: canonical_endpoint(where) for each, where in (endpoints or {}).items()}
        if node.role is Role.LEADER:  # Else `node` says who does.
            running.check_change(changes, places, force=force)
        return wait_for(node.change_membership(changes, places, transition), timeout_s, "the change").index

    def transfer_leadership(self, to: int, timeout_s: float = 10.0) -> None:
        """Let voter `to` lead; returns when it does.

        Raises
        ------
        NotLeaderError
            If this node does not lead; it names the leader.
        UsageError
            If `to` is no voter.
        UnavailableError
            If `to` did not take over within an election timeout; this node leads on.
        """
        wait_for(self._started("transfer_leadership").node.transfer_leadership(to), timeout_s, "the transfer")

    def forget_leader(self) -> None:
        """Let this follower vote at once, if you know before its election timeout that its leader is down."""
        wait_for(self._started("forget_leader").node.forget_leader(), 10.0, "forgetting the leader")

    def take_snapshot(self, timeout_s: float = 600.0) -> int:
        """Write a snapshot of each group on this node, and purge the log that they cover.

        Returns the index that the one of the tables without partitions covers. Raises UnavailableError if one could not be written now.
        """
        return self._started("take_snapshot").node.shorten_log(timeout_s)

    def checkpoint(self, path: str | os.PathLike[str]) -> int:
        """Hard-link this node's files into a checkpoint while it runs; returns the bytes in the copy.

        It first catches up with all that was acknowledged. Without a majority it gives that up after some seconds, and copies what it has.
        `path` is a new directory on the file system of the data directory. ``marble restore`` makes a node of a new cluster
        of it. Raises UsageError if it exists or cannot be made, or if other nodes have partitions that this one does not hold.
        """
        node = self._started("checkpoint").node
        try:
            return place_whole(node, self._machine, self.backend.confirm, path)
        except UnavailableError:
            return place_as_it_is(node, self._machine, path)

    # -- watching it -------------------------------------------------------------------------------------------------

    def get_health_status(self) -> dict[str, bool]:
        """Each component of this node, and whether it is healthy: engine, leader, log, disk, ``transport/2``, ..."""
        return {name: check.healthy for name, check in self.get_health_details().items()}

    def get_health_details(self) -> dict[str, Check]:
        """The same with what was seen, in words, and whether the node is live and ready without it."""
        return self._started("get_health_details").monitoring.health()

    def get_metrics_text(self) -> str:
        """All metrics of this node in Prometheus' text format."""
        return self._started("get_metrics_text").monitoring.metrics_text()

    @property
    def page_url(self) -> str | None:
        """Where this node's page is, if it was given an HTTP port."""
        return self._started("page_url").monitoring.url

    def _started(self, what: str) -> RunningServer:
        if self._phase is not _Phase.STARTED or self._running is None:
            raise self._out_of_order(what)
        return self._running

    def _out_of_order(self, what: str) -> UsageError:
        if self._phase is _Phase.STOPPED:
            return UsageError(f"{what}: the server was stopped; make another one with create_raft_server")
        if self._phase is _Phase.STARTED:
            return UsageError(f"{what}: the server was started before")
        return UsageError(f"{what}: call {self._phase.value}() first")


def wait_for[T](future: Future[T], timeout_s: float, what: str) -> T:
    """The result of `future`. Raises OutcomeUnknownError if `what` has none after `timeout_s` seconds."""
    try:
        return future.result(timeout_s)
    except TimeoutError:
        raise OutcomeUnknownError(f"{what} was not decided in {timeout_s} s: it may still be") from None
