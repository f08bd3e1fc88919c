"""What all nodes of a cluster agree on: the table ``[cluster]``."""

from __future__ import annotations

import re
import types
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final

from marble.config.endpoints import addresses_of, canonical_endpoint, endpoints_of
from marble.config.security import SecurityConfig
from marble.config.transport import TransportConfig
from marble.config.values import check_bool, check_int, check_keys, read_table, shown
from marble.errors import UsageError
from marble.model.partitioning import RANGE_BYTES_MAX, REPLICAS, REPLICAS_MAX
from marble.types import NODE_ID_MAX

NODES_MAX: Final = 31
"""Every write waits for a majority, every heartbeat goes to all: many voters only make a cluster slower."""

ENTRY_BYTES_MAX: Final = 60 * 2**20
"""An entry must fit a frame of the log (`marble.logstore.options.LogOptions`), which never grows beyond 64 MiB."""

HEARTBEAT_TICKS: Final = 3
"""Ticks between two heartbeats. Finer ticks spread the randomised election timeouts of the nodes further apart."""

_MIB: Final = 2**20
_CLUSTER_ID = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")


@dataclass(frozen=True, slots=True)
class RaftClusterConfig:
    """What all nodes of a cluster agree on. Every node must be given the same values.

    Invariants: every field is valid; `endpoints` holds 1 to `NODES_MAX` distinct ``host:port``;
    ``heartbeat_ticks < election_ticks``; every limit admits at least one entry of ``max_entry_size``.
    ``docs/reference/configuration.md`` has the bounds of each value, and is generated from the docstrings below.

    Parameters
    ----------
    cluster_id
        Name of the cluster: 1 to 128 letters, digits, ``_``, ``.``, ``-``. Nodes of different clusters refuse each other.
    node_endpoints
        Addresses of the initial voters, at most 31: a list of ``host:port``, which get the ids 1, 2, ... in order, or a
        table from node id to ``host:port``. A node on several networks has up to 4 comma-separated addresses
        (``"10.0.0.1:5001,10.1.0.1:5001"``). Defines the membership only while the data directory is new.
    election_timeout_ms
        A follower starts an election after 1 to 1.5 times this long without a message from a leader. Use at least ten
        round trips, and more than two heartbeat intervals.
    heartbeat_interval_ms
        How often a leader sends heartbeats.
    snapshot_distance
        Log entries between two snapshots. A snapshot is also taken when the log has grown by 256 MiB.
    changes_bytes_max
        Size of the log retained for change feeds after a snapshot. 0: only the last ``snapshot_distance`` entries,
        which are retained for peers; a single node then retains none.
    changes_age_max_s
        Changes older than this are purged at the next snapshot. 0: no age limit.
    max_log_size
        Log size above which a node refuses writes until a snapshot frees space. Allow at least two snapshot distances
        of data. Default: no limit. A larger log may lose all retained changes, so let subscribers catch up before you
        lower it.
    max_entry_size
        Maximum payload of one log entry, and so of one written batch.
    enable_pre_vote
        Run a pre-vote before each election, so that an isolated node cannot disrupt the cluster.
    enable_ssl
        Use TLS for all node and client connections. Each node then needs ``[node.tls]``.
    trusted_network
        Let nodes listen beyond loopback without TLS and authentication. Set it only if everything that can reach them may read and
        drop all data.
    lease_reads
        Let a leader serve linearizable reads without contacting a quorum while it holds a leader lease. Safe only if
        every node's monotonic clock is within 1 % of real time.
    replicas
        Default number of replicas per partition. In a smaller cluster, every voter has one.
    range_bytes_max
        Size at which a range partition splits in half.
    scrub_interval_s
        Approximate interval at which each table file is verified. Corrupt files are fetched from peers. 0: never.
    append_bytes_max
        Maximum payload of one AppendEntries message, unless a single entry is larger.
    inflight_messages_max
        Maximum number of unacknowledged AppendEntries messages per follower.
    inflight_bytes_max
        Maximum unacknowledged payload per follower. Capped at `transport.queue_bytes_max` minus two appends.
    uncommitted_bytes_max
        Uncommitted payload above which a leader refuses writes. Small writes may briefly exceed it.
    segment_bytes_max
        Size at which the log starts a new segment file.
    cache_bytes_max
        Size of the in-memory cache of recent log entries.
    transport
        Limits of the connections between nodes: ``[cluster.transport]``.

    Raises
    ------
    UsageError
        If a value is of the wrong type, out of bounds, contradicts another, or asks for something that is not built.
    """

    cluster_id: str
    node_endpoints: Sequence[str] | Mapping[int, str]
    election_timeout_ms: int = 1500
    heartbeat_interval_ms: int = 300
    snapshot_distance: int = 10_000
    max_log_size: int | None = None
    max_entry_size: int = 16 * _MIB
    enable_pre_vote: bool = True
    enable_ssl: bool = False
    lease_reads: bool = False
    scrub_interval_s: int = 7 * 86_400
    append_bytes_max: int = 4 * _MIB
    inflight_messages_max: int = 256
    inflight_bytes_max: int = 64 * _MIB
    uncommitted_bytes_max: int = 256 * _MIB
    segment_bytes_max: int = 64 * _MIB
    cache_bytes_max: int = 64 * _MIB
    transport: TransportConfig = field(default_factory=TransportConfig)
    changes_bytes_max: int = 0
    changes_age_max_s: int = 0
    replicas: int = REPLICAS
    range_bytes_max: int = RANGE_BYTES_MAX
    trusted_network: bool = False
    endpoints: Mapping[int, str] = field(init=False, repr=False, compare=False)
    """Node id to canonical ``host:port``, in ascending id; read only."""

    def __post_init__(self) -> None:
        if not isinstance(self.cluster_id, str) or _CLUSTER_ID.fullmatch(self.cluster_id) is None:
            raise UsageError(
                f"cluster_id must be 1 to 128 letters, digits, '_', '.' or '-' and not start with '.' or '-', "
                f"not {shown(self.cluster_id)}"
            )
        endpoints = _number_endpoints(self.node_endpoints)
        # A list or dict of the caller's could be changed under us after the check.
        given = self.node_endpoints
        copied = types.MappingProxyType(dict(endpoints)) if isinstance(given, Mapping) else tuple(endpoints.values())
        object.__setattr__(self, "node_endpoints", copied)
        object.__setattr__(self, "endpoints", types.MappingProxyType(endpoints))
        if not isinstance(self.transport, TransportConfig):
            raise UsageError(f"transport must be a TransportConfig, not {shown(self.transport)}")
        self._check_times()
        self._check_limits()
        self._check_switches()

    def _check_times(self) -> None:
        check_int("heartbeat_interval_ms", self.heartbeat_interval_ms, 10, 60_000)
        check_int("election_timeout_ms", self.election_timeout_ms, 20, 600_000)
        check_int("scrub_interval_s", self.scrub_interval_s, 0, 366 * 86_400)
        if self.election_timeout_ms <= 2 * self.heartbeat_interval_ms:
            raise UsageError(
                f"election_timeout_ms {self.election_timeout_ms} must be above twice heartbeat_interval_ms "
                f"{self.heartbeat_interval_ms}, or one late heartbeat would start an election: "
                f"make it {5 * self.heartbeat_interval_ms} or more"
            )

    def _check_limits(self) -> None:
        check_int("max_entry_size", self.max_entry_size, 4096, ENTRY_BYTES_MAX)
        check_int("append_bytes_max", self.append_bytes_max, 1, ENTRY_BYTES_MAX)
        check_int("inflight_messages_max", self.inflight_messages_max, 1, 65_536)
        check_int("inflight_bytes_max", self.inflight_bytes_max, 1, 2**40)
        check_int("uncommitted_bytes_max", self.uncommitted_bytes_max, 1, 2**40)
        check_int("segment_bytes_max", self.segment_bytes_max, 4096, 2**40)
        check_int("cache_bytes_max", self.cache_bytes_max, 0, 2**40)
        check_int("replicas", self.replicas, 1, REPLICAS_MAX)
        check_int("range_bytes_max", self.range_bytes_max, 1024, 2**40)
        check_int("snapshot_distance", self.snapshot_distance, 1, 2**62)
        check_int("changes_bytes_max", self.changes_bytes_max, 0, 2**40)
        check_int("changes_age_max_s", self.changes_age_max_s, 0, 366 * 86_400)
        if self.max_log_size is not None:
            check_int("max_log_size", self.max_log_size, 1, 2**62)
            self._check_at_least("max_log_size", "max_entry_size")
        self._check_at_least("inflight_bytes_max", "append_bytes_max")
        self._check_at_least("uncommitted_bytes_max", "max_entry_size")

    def _check_at_least(self, name: str, least: str) -> None:
        if getattr(self, name) < getattr(self, least):
            raise UsageError(f"{name} {getattr(self, name)} must not be below {least} {getattr(self, least)}")

    def _check_switches(self) -> None:
        for name in ("enable_pre_vote", "enable_ssl", "lease_reads", "trusted_network"):
            check_bool(name, getattr(self, name))

    def check_security(self, security: SecurityConfig) -> None:
        """Raise UsageError if a node with `security` cannot take part in this cluster."""
        if self.enable_ssl and security.tls is None:
            raise UsageError("[cluster] enable_ssl = true needs [node.tls]: certificate, key and ca (try marble init)")
        if security.tls is not None and not self.enable_ssl:
            raise UsageError("[node.tls] is given, but not [cluster] enable_ssl = true: all nodes encrypt, or none")

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any], where: str = "cluster") -> RaftClusterConfig:
        """Make a config from the keys and values of a file's table `where`.

        Raises
        ------
        UsageError
            For an unknown or missing key, or as the class itself.
        """
        names = [item.name for item in fields(cls) if item.init]
        check_keys(values, names, required=("cluster_id", "node_endpoints"), where=where)
        arguments = dict(values)
        if "transport" in arguments:
            arguments["transport"] = read_table(TransportConfig, arguments["transport"], f"{where}.transport")
        return cls(**arguments)

    @property
    def voters(self) -> tuple[int, ...]:
        """Ids of the nodes, ascending."""
        return tuple(self.endpoints)

    @property
    def tick_ms(self) -> float:
        """Milliseconds between two ticks of the core."""
        return self.heartbeat_interval_ms / HEARTBEAT_TICKS

    @property
    def heartbeat_ticks(self) -> int:
        """Ticks between two heartbeats."""
        return HEARTBEAT_TICKS

    @property
    def election_ticks(self) -> int:
        """Ticks in the shortest election timeout; above ``2 * heartbeat_ticks``."""
        return -(-self.election_timeout_ms * HEARTBEAT_TICKS // self.heartbeat_interval_ms)

    @property
    def message_bytes_max(self) -> int:
        """Payload bytes in the largest message of a peer: an AppendEntries that is full or holds one large entry."""
        return max(self.append_bytes_max, self.max_entry_size)

    def find_node(self, endpoint: str) -> int:
        """The id of the node at `endpoint`.

        Raises
        ------
        UsageError
            If no node of the cluster has it.
        """
        canonical = canonical_endpoint(endpoint)
        for node, other in self.endpoints.items():
            if canonical == other or canonical in addresses_of(other):
                return node
        nodes = ", ".join(self.endpoints.values())
        raise UsageError(f"no node of the cluster has the endpoint {canonical!r}: it has {nodes}")


def _node_id(key: object) -> int:
    if isinstance(key, str) and key.isascii() and key.isdigit() and len(key) <= 10:
        key = int(key)
    return check_int("node id in node_endpoints", key, 1, NODE_ID_MAX)


def _number_endpoints(given: object) -> dict[int, str]:
    if isinstance(given, Mapping):
        # Keys of a TOML table are strings.
        places = {_node_id(key): place for key, place in given.items()}
        if len(places) < len(given):
            raise UsageError(f"node_endpoints names a node twice: {shown([*given])}")
        ids = sorted(places)
        endpoints = dict(zip(ids, endpoints_of((places[node] for node in ids), "node_endpoints: number"), strict=True))
    elif isinstance(given, Sequence) and not isinstance(given, str | bytes):
        endpoints = dict(enumerate(endpoints_of(given, "node_endpoints: number"), start=1))
    else:
        raise UsageError(
            f'node_endpoints must be a list of "host:port" or a mapping of node id to it, not {shown(given)}'
        )
    if not 1 <= len(endpoints) <= NODES_MAX:
        raise UsageError(f"node_endpoints names {len(endpoints)} nodes: it must be 1 to {NODES_MAX}")
    return endpoints
