"""Every metric that a node shows: kind, unit and meaning. ``docs/reference/metrics.md`` is made of them.

Rule 1: what `marble.runtime.metrics` counts has its line here under the same name; what is computed when somebody looks (the gauges of
a status, of the process, of the disk) is computed in `marble.web.prometheus` and described here, too.
Rule 2: outside, a name starts with ``marble_``, and a counter's ends with ``_total``.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

PREFIX: Final = "marble_"


class Kind(enum.Enum):
    """What a number does over time."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@dataclass(frozen=True, slots=True)
class MetricDefinition:
    """One metric. ``name`` is that in `marble.runtime.metrics`; ``exported`` the one that others see."""

    name: str
    kind: Kind
    unit: str
    meaning: str
    labels: tuple[str, ...] = ()

    @property
    def exported(self) -> str:
        """Name in Prometheus' text."""
        return PREFIX + self.name + ("_total" if self.kind is Kind.COUNTER else "")


def _counter(name: str, unit: str, meaning: str, *labels: str) -> MetricDefinition:
    return MetricDefinition(name, Kind.COUNTER, unit, meaning, labels)


def _gauge(name: str, unit: str, meaning: str, *labels: str) -> MetricDefinition:
    return MetricDefinition(name, Kind.GAUGE, unit, meaning, labels)


def _histogram(name: str, meaning: str, *labels: str) -> MetricDefinition:
    return MetricDefinition(name, Kind.HISTOGRAM, "seconds", meaning, labels)


_ALL: Final = (
    # Who and where.
    _gauge("node_info", "1", "identity of this node", "cluster_id", "node_id", "version"),
    _gauge(
        "build_info",
        "1",
        "software versions; build distinguishes builds of the same version",
        *("version", "build", "pyarrow_version", "python_version"),
    ),
    _gauge("healthy", "0 or 1", "whether a component is healthy; /healthz has the details", "component"),
    _gauge("ready", "0 or 1", "whether this node can serve clients, as in /readyz"),
    _gauge("role", "0 or 1", "1 for this node's Raft role", "role"),
    _gauge("leads", "0 or 1", "whether this node is the leader"),
    _gauge("leader_id", "node id", "the leader known to this node, or 0"),
    _gauge("term", "terms", "the current term"),
    _gauge("voters", "nodes", "voting members"),
    _counter("leader_changes", "leaders", "leader changes seen by this node"),
    _gauge(
        "backup_last_success_timestamp_seconds",
        "seconds since 1970",
        "time of the last `marble backup` of the cluster, or 0",
    ),
    # Partitions.
    _gauge("partitions", "partitions", "partitions of all tables, by number of available replicas", "replicas"),
    _gauge("partitions_offline", "partitions", "partitions without a quorum or a leader, as seen by this node"),
    _gauge("partitions_under_replicated", "partitions", "partitions with fewer available replicas than configured"),
    _gauge("partitions_held", "partitions", "partitions with a replica on this node"),
    _gauge("partitions_led", "partitions", "partitions that this node leads"),
    _counter("partition_leader_changes", "leaders", "leader changes seen by this node in all its partitions"),
    # Positions of the log.
    _gauge("last_index", "index", "the last entry of this node's log"),
    _gauge("persisted_index", "index", "the last entry that is durable on this node"),
    _gauge("commit_index", "index", "the last entry that this node knows to be committed"),
    _gauge("applied_index", "index", "the last entry applied on this node"),
    _gauge("snapshot_index", "index", "the last entry covered by the newest snapshot"),
    _gauge("purged_index", "index", "the last entry purged from the log"),
    _gauge("apply_lag_entries", "entries", "entries that are committed and not yet applied here"),
    # Writes and reads.
    _counter(
        "writes_committed",
        "writes",
        "committed writes of this node's clients, including failed conditions; counts batches, not rows",
    ),
    _counter("write_bytes_committed", "bytes", "payload of committed writes"),
    _counter(
        "reads_confirmed",
        "reads",
        "confirmed linearizable reads of this node's clients; batched lookups count once",
    ),
    _counter("proposals_refused", "writes", "writes refused by backpressure"),
    _counter("entries_applied", "entries", "entries applied on this node"),
    _counter("bytes_applied", "bytes", "payload of applied entries"),
    _histogram("write_seconds", "write latency, from arrival at this node until applied here"),
    _histogram("commit_seconds", "commit latency, from the log append until a quorum has the entry"),
    _histogram("read_index_seconds", "latency of confirming a linearizable read"),
    _histogram(
        "request_seconds",
        "latency of client calls until the response starts, excluding write streams",
        "method",
    ),
    _counter("requests", "calls", "client calls and streams, by outcome", "method", "outcome"),
    _counter(
        "changes_bytes_given",
        "bytes",
        "changes of tables sent to remote subscribers",
    ),
    # Disk and memory.
    _histogram("log_sync_seconds", "duration of a log sync, including the purge that follows"),
    _histogram("apply_seconds", "duration of applying one run of entries"),
    _histogram("flush_seconds", "duration of a memtable flush and its snapshot"),
    _histogram("compaction_seconds", "duration of a compaction step"),
    _counter("compactions_failed", "steps", "compaction steps that failed and will be retried"),
    _counter("files_scrubbed", "files", "table files verified by the scrub"),
    _counter("files_found_damaged", "files", "table files found corrupt"),
    _gauge("log_bytes", "bytes", "size of the log, excluding segments kept for recycling"),
    _gauge("memory_bytes", "bytes", "size of the memtables"),
    _gauge("memory_used_bytes", "bytes", "memtables and caches, which count toward memory_bytes_max"),
    _gauge("memory_limit_bytes", "bytes", "memory_bytes_max, configured or default"),
    _gauge("backlog_bytes", "bytes", "compaction backlog"),
    _gauge("sessions", "sessions", "open client sessions"),
    _gauge("disk_free_bytes", "bytes", "free space on the file system of the data directory"),
    _gauge("disk_size_bytes", "bytes", "size of the file system of the data directory"),
    _gauge("working_seconds", "seconds", "time that a thread has spent on its current task, or 0 if idle", "thread"),
    _gauge("engine_turn_seconds", "seconds", "response time of the engine at the last health check"),
    _gauge("clock_skew_seconds", "seconds", "how far the latest entry's timestamp is ahead of this node's clock, or 0"),
    # Peers.
    _gauge("peer_connected", "0 or 1", "whether the stream to the peer is open", "peer"),
    _gauge("peer_match_index", "index", "the last entry known to be replicated to the peer; leader only", "peer"),
    _gauge("peer_lag_entries", "entries", "entries that the peer lags behind; leader only", "peer"),
    _gauge(
        "peer_inflight_messages",
        "messages",
        "appends in flight to the peer; leader only",
        "peer",
    ),
    _gauge("peer_inflight_bytes", "bytes", "payload in flight to the peer; leader only", "peer"),
    # Messages between nodes.
    _counter("transport_messages_sent", "messages", "Raft messages sent", "peer"),
    _counter("transport_packets_sent", "messages", "Flight messages that carried Raft messages", "peer"),
    _counter("transport_messages_received", "messages", "valid Raft messages received", "peer"),
    _counter(
        "transport_messages_dropped",
        "messages",
        "Raft messages dropped because a link was full or broken; Raft resends as needed",
        "peer",
    ),
    _counter("transport_streams_opened", "streams", "streams to peers that were opened", "peer"),
    _counter("transport_streams_broken", "streams", "streams to peers that broke", "peer"),
    _histogram("transport_round_trip_seconds", "round-trip time to the peer's process", "peer"),
    _counter("transport_paths_changed", "changes", "changes of the primary network path to a peer"),
    _counter(
        "transport_parts_bytes_sent",
        "bytes",
        "parts of large packets sent on this network path (way 0 is the first address)",
        "peer",
        "way",
    ),
    _counter("transport_parts_sent_again", "parts", "parts resent on another path after a delay or a broken stream"),
    _counter("transport_ways_rested", "times", "times that a network path was suspended because its parts were late"),
    _counter("transport_parts_received", "parts", "parts of large packets received"),
    _counter(
        "transport_parts_dropped",
        "parts",
        "parts dropped as duplicates, or because their stream had ended",
    ),
    _counter("transport_bytes_before_compression", "bytes", "size of compressed payloads before compression"),
    _counter("transport_bytes_after_compression", "bytes", "size of compressed payloads as sent"),
    _counter(
        "transport_incarnations_refused",
        "hellos",
        "handshakes refused because a data directory was replaced or belongs to another cluster",
    ),
    _counter("transport_protocol_errors", "calls", "calls closed because of a protocol violation"),
    _counter("transport_calls_refused", "calls", "calls refused for a wrong cluster or node, or by a limit"),
    _counter("transport_internal_errors", "errors", "internal transport errors, which stop the node"),
    _counter("transport_user_messages_sent", "messages", "application messages sent", "peer"),
    _counter("transport_user_bytes_sent", "bytes", "size of application messages sent", "peer"),
    _counter("transport_user_messages_received", "messages", "application messages received"),
    _counter("transport_user_bytes_received", "bytes", "size of application messages received"),
    _counter(
        "transport_user_messages_missed",
        "messages",
        "application messages lost, detected by sequence gaps",
    ),
    _counter("transport_messages_oversized", "calls", "calls closed because a message exceeded the size limit"),
    _counter("transport_slow_readers_dropped", "calls", "calls closed because the client stopped reading"),
    _counter("transport_unauthenticated", "calls", "calls without valid credentials"),
    _counter("transport_forbidden", "calls", "calls that their token does not allow"),
    _counter("security_reloads", "times", "reloads of changed certificates, tokens or the secret"),
    _counter("security_reload_failures", "times", "failed reloads of certificates, tokens or the secret"),
    _counter("messages_dropped_inbox_full", "messages", "messages dropped because the engine's queue was full"),
    _counter("messages_refused", "messages", "messages refused because they violate the Raft protocol"),
    _counter("messages_misdirected", "messages", "messages for another node or group"),
    _gauge(
        "certificate_end_seconds",
        "seconds",
        "expiry time of the node's certificate, its CA, or the client CA",
        "certificate",
    ),
    # Expiry and queues.
    _counter("rows_expired", "rows", "expired rows that this node deleted as leader"),
    _gauge(
        "queue_quota_used_ratio", "1", "unread bytes over queue_bytes_max, of the fullest queue that this node leads"
    ),
    _counter("queue_overflows", "times", "times that a consumer missed rows because its queue exceeded its quota"),
    # The HTTP port.
    _counter("http_requests", "requests", "requests at the HTTP port", "code"),
    _counter("http_refused", "connections", "HTTP connections closed because too many were open"),
    # The process.
    _gauge("process_threads", "threads", "threads of this process"),
    _gauge("process_open_fds", "files", "open file descriptors of this process"),
    _gauge("process_resident_bytes", "bytes", "resident memory of this process"),
    _gauge("process_cpu_seconds", "seconds", "CPU time used by this process"),
    _gauge("uptime_seconds", "seconds", "time since this node started"),
)

METRIC_DEFINITIONS: Final = {described.name: described for described in _ALL}
"""By the name inside."""
