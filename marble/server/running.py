"""The parts of a started server: put together in order, and ended in order.

Rule 1: what fails to start leaves nothing running, and nothing locked.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Self

from marble._core.lsm import BlockCache
from marble.client.client import ClientOptions, ClusterClient
from marble.config import HttpConfig, RaftClusterConfig, SecurityConfig, SqlConfig
from marble.config.cluster import ENTRY_BYTES_MAX
from marble.errors import UnavailableError
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.memory import FreedMemory
from marble.model.partitioning import LOCAL_GROUP
from marble.node.host import NodeHost
from marble.node.local_replica import LocalReplica
from marble.node.node import GROUP, Node
from marble.node.options import NodeOptions
from marble.node.page_data import PageData
from marble.router.router import Router
from marble.runtime.env import SystemFiles
from marble.runtime.memory_shares import MemoryShares
from marble.runtime.metrics import Metrics
from marble.server.caller_partitions import VIEW_TIMEOUT_S, CallerPartitions
from marble.server.flight_sql import limits_of
from marble.server.group_services import GroupServices
from marble.server.service import TablesService
from marble.sql.processes import QueryProcesses
from marble.transport.link.options import TransportOptions
from marble.transport.link.tuning import options_for
from marble.transport.port.flight import FlightTransport
from marble.transport.port.relay import Authority
from marble.transport.security.credentials import TokenFile
from marble.transport.security.files import BEARER, TOKEN_HEADER, Credentials
from marble.transport.security.reloading import WatchedSecurity
from marble.types import Change
from marble.web.monitoring import Monitoring

STOP_GRACE_S: Final = 1.0
"""How long open calls get to end when a server stops: enough to write the acks that are due. Then they are cancelled."""

HANDOVER_SHARE: Final = 0.3
"""Of the time that a stop may take, how much others get at most to take over what this node leads. Usually it is a moment."""

FINISH_S: Final = 0.5
"""How long writes that are under way get to be answered by the new leaders, through this node. What is not is sent again by its client."""

WRITES_END_S: Final = 1.0
"""How long the pending writes of the program that embeds the node may take then."""

STOP_SHARE: Final = 0.6
"""Of the time that a stop may take, how much is for calls and links."""

MESSAGE_OVERHEAD_BYTES: Final = 1024 * 1024
"""What a message between nodes holds beside entries, generously."""


def _transport_options(config: RaftClusterConfig) -> TransportOptions:
    return options_for(
        config.transport,
        heartbeat_ms=config.heartbeat_interval_ms,
        election_ms=config.election_timeout_ms,
        # The leader may have other limits. The columns beside a payload take at most as much again.
        entry_bytes_max=2 * ENTRY_BYTES_MAX + MESSAGE_OVERHEAD_BYTES,
    )


def _storage(files: SystemFiles, memory: MemoryShares | None) -> tuple[TableFiles, StorePolicy]:
    """How the tables of group 0 are kept, within what the node may have of memory."""
    if memory is None:
        return TableFiles(files, GROUP), StorePolicy()
    return TableFiles(files, GROUP, BlockCache(memory.block_bytes)), StorePolicy(memory=FreedMemory(memory.total_bytes))


def _machine_maker(files: SystemFiles, machine: TableMachine) -> Callable[[int], TableMachine]:
    """Makes the machines of other groups, which share the blocks in memory with `machine`."""
    cache = None if machine.store is None else machine.store.files.cache
    policy = None if machine.store is None else machine.store.policy

    def make(group: int) -> TableMachine:
        # The first to be kept there settles the directory.
        files_of = TableFiles(files, group, cache, settled=group != LOCAL_GROUP)
        return TableMachine(files=files_of, policy=policy, retention=machine.retention if group != LOCAL_GROUP else 0)

    return make


def _monitor(
    node: Node,
    data_dir: str | os.PathLike[str],
    flight: FlightTransport,
    watched: WatchedSecurity,
    http: HttpConfig | None,
) -> Monitoring:
    """What watches the node, and tells those who may know."""
    # Sources are asked each second, beside the engine.
    node.metrics.add_source(lambda: node.checkpoints.expire(time.monotonic()))
    node.metrics.add_source(lambda: node.held_views.expire(time.monotonic()))
    return Monitoring(
        node,
        node.options.node_id,
        data_dir,
        flight,
        http=http,
        security=watched.current,
        trusted_network=flight.exposure.trusted_network,
        flight_port=flight.exposure,
        certificates=lambda: watched.validity,
    )


def _with_token(watched: WatchedSecurity, token: Callable[[], str] | None) -> Credentials:
    return replace(watched.relay_credentials(), token=token)


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A node, its port and what watches it. Made by `start`.

    Attributes
    ----------
    service, groups
        Answers for group 0; for all of them.
    catalog
        Group 0, with the tables that are this node's alone.
    credentials
        What this process brings to other nodes.
    callers
        The routers of those that ask this node in SQL, and of those that look at its page.
    token
        Gives the token that this process brings to other nodes, if it has one.
    """

    node: Node
    flight: FlightTransport
    service: TablesService
    groups: GroupServices
    monitoring: Monitoring
    catalog: LocalReplica
    credentials: Callable[[], Credentials]
    callers: tuple[CallerPartitions, ...]
    token: Callable[[], str] | None
    _routers: list[Router] = field(default_factory=list)

    @classmethod
    def start(
        cls,
        config: RaftClusterConfig,
        options: NodeOptions,
        data_dir: str | os.PathLike[str],
        machine: TableMachine,
        *,
        listen: str,
        advertised: str,
        security: SecurityConfig,
        http: HttpConfig | None,
        sql: SqlConfig | None,
    ) -> Self:
        """Recover the log, listen at `listen`, and take part in the cluster. Raises as `marble.server.RaftServer.start`."""
        metrics = Metrics()
        token = None if security.token_file is None else TokenFile(security.token_file).token
        watched = WatchedSecurity(security, options.node_id, metrics)
        with contextlib.ExitStack() as stack:
            flight = FlightTransport(
                listen,
                options.cluster_id,
                options.node_id,
                advertised=advertised,
                options=_transport_options(config),
                metrics=metrics,
                security=watched,
                trusted_network=config.trusted_network,
            )
            stack.callback(flight.stop, STOP_GRACE_S)
            files = SystemFiles(data_dir)
            if machine.store is None:
                machine.keep_in(*_storage(files, options.memory))
            make = _machine_maker(files, machine)
            local_tables = make(LOCAL_GROUP)
            machine.outcomes.durable = local_tables.outcomes.durable = True
            machines = {GROUP: machine, LOCAL_GROUP: local_tables}
            node = Node(options, files, machines, flight, metrics=metrics, alone=(LOCAL_GROUP,), partitions=make)
            stack.callback(node.stop)
            monitoring = _monitor(node, data_dir, flight, watched, http)
            stack.callback(monitoring.stop)
            backend = LocalReplica(node, machine, lease_reads=config.lease_reads)

            queries = None if sql is None else QueryProcesses(limits_of(sql))
            asking_s = VIEW_TIMEOUT_S if queries is None else queries.limits.timeout_s
            callers = stack.enter_context(CallerPartitions(backend, watched.relay_credentials, asking_s))
            viewers = stack.enter_context(CallerPartitions(backend, watched.relay_credentials, VIEW_TIMEOUT_S))
            groups = GroupServices(backend, monitoring, watched.relay_credentials, queries, callers)
            watched.rights_lost = groups.end_streams
            monitoring.show(PageData(backend, viewers.of, queries))

            node.start()
            flight.take_replication(node.replication.serve, node.replication.break_stuck)
            flight.start(
                node.receive,
                groups,
                unreachable=groups.peer_lost,
                way_lost=groups.way_lost,
                failed=node.fail,
                incarnations=node.incarnations,
            )
            monitoring.start()
            stack.pop_all()
        catalog = LocalReplica(node, machine, local_tables, lease_reads=config.lease_reads)
        credentials = partial(_with_token, watched, token)
        return cls(node, flight, groups.main, groups, monitoring, catalog, credentials, (callers, viewers), token)

    def open_router(self, *, forwards: bool) -> Router:
        """For the program that embeds the node. It ends with the server. `forwards`: see `Router`."""
        node, options = self.node, ClientOptions()
        own = node.endpoints.get(node.options.node_id)
        others = [each for each in node.endpoints.values() if each != own] or [*node.endpoints.values()]
        cluster = ClusterClient(others, options, self.credentials, lambda: node.endpoints.values())
        self._routers.append(router := Router(NodeHost(self.catalog), cluster, options.timeout_s, forwards=forwards))
        return router

    @property
    def _authority(self) -> Authority:
        """The rights that this process has at other nodes."""
        return [] if self.token is None else [(TOKEN_HEADER.encode(), (BEARER + self.token()).encode())]

    def check_change(self, changes: Sequence[Change], endpoints: Mapping[int, str], *, force: bool) -> None:
        """See `marble.server.admission.check_change`."""
        self.service.check_change(changes, endpoints, self._authority, force=force)

    def stop(self, timeout_s: float) -> None:
        """End everything within `timeout_s` seconds. Raises as `marble.server.RaftServer.stop`."""
        deadline = time.monotonic() + timeout_s
        self.node.hand_over(timeout_s * HANDOVER_SHARE)
        self.groups.finish(min(FINISH_S, timeout_s / 10))
        self.node.give_up_space()
        self.groups.stop()
        for router in self._routers:
            router.close(lambda: UnavailableError("the server has stopped"), WRITES_END_S)
        for callers in self.callers:
            callers.stop()
        self.monitoring.stop()
        # On a busy machine also what was cancelled takes its time; the log is closed in what is left.
        ended = self.flight.stop(timeout_s * STOP_SHARE, min(STOP_GRACE_S, timeout_s / 4))
        self.node.held_views.expire(math.inf)
        self.node.stop(max(0.1, deadline - time.monotonic()))
        if not ended:
            raise UnavailableError(
                f"a call at node {self.node.options.node_id} did not end in time; its thread is left behind"
            )
