"""One node's own config, the table ``[node]``, and the file that has it beside the cluster's."""

from __future__ import annotations

import difflib
import tomllib
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Final

from marble.config.cluster import RaftClusterConfig
from marble.config.endpoints import addresses_of, canonical_endpoint, format_endpoint, parse_node_endpoint
from marble.config.http import HttpConfig
from marble.config.security import SecurityConfig
from marble.config.sql import SqlConfig
from marble.config.values import check_bool, check_int, check_keys, check_written_out, read_table, shown
from marble.errors import UsageError
from marble.runtime.logs import check_format, check_level
from marble.runtime.memory_shares import MEMORY_BYTES_MIN, MemoryShares
from marble.types import NODE_ID_MAX

PRIORITY_MAX: Final = 65_535
"""A node's priority travels as uint16."""

_KEYS: Final = (
    "id",
    "endpoint",
    "data_dir",
    "listen",
    "priority",
    "join",
    "tls",
    "tokens",
    "secret_file",
    "token_file",
    "http",
    "sql",
    "retention",
    "memory_bytes_max",
    "log_level",
    "log_format",
)


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """One node: which of the cluster's it is, where it keeps its data, and where it listens.

    Parameters
    ----------
    id
        The node's id. A configuration file may give ``endpoint`` instead.
    data_dir
        The node's data directory; created if missing. A relative path starts at the configuration file. Nodes cannot
        share one.
    cluster
        The settings that all nodes share.
    listen
        ``host:port`` to bind, if it differs from the node's endpoint. Port 0 picks a free port. Required for a node
        with several addresses.
    priority
        Election priority. A node does not vote for a lower-priority candidate unless that candidate's log is more
        recent. A higher priority makes leadership likely, not certain.
    join
        Wait to be added to a running cluster (``marble members URL --learner``) instead of bootstrapping one.
        ``node_endpoints`` then lists the existing nodes.
    joining_endpoint
        The node's advertised ``host:port``. An alternative to ``id``. With ``join``, give both unless
        ``node_endpoints`` lists the node.
    security
        TLS and authentication: ``[node.tls]``, ``[node.tokens]`` and ``secret_file``.
    http
        The HTTP port for health, metrics and the status page: ``[node.http]``. None disables it.
    sql
        Flight SQL on the node's port: ``[node.sql]``. None disables it.
    retention
        How many log entries back ``at_index`` can read. The memory and files of those states are retained.
    memory_bytes_max
        Memory limit for memtables and caches, at least eight times ``max_entry_size``. Default: a quarter of the
        machine's or container's memory, at most 1 GiB.
    log_level
        Log level of ``marble serve``: "DEBUG", "INFO", "WARNING", "ERROR" or "CRITICAL", case-insensitive.
    log_format
        "text", or "json" for one object per line.

    Raises
    ------
    UsageError
        If the cluster has no node `id` and it is not to join, a value is malformed, or only one of ``enable_ssl`` and
        ``[node.tls]`` is there.
    """

    id: int
    data_dir: Path
    cluster: RaftClusterConfig
    listen: str | None = None
    priority: int = 0
    join: bool = False
    joining_endpoint: str | None = None
    security: SecurityConfig = field(default_factory=SecurityConfig)
    http: HttpConfig | None = None
    retention: int = 0
    log_level: str = "INFO"
    log_format: str = "text"
    sql: SqlConfig | None = None
    memory_bytes_max: int | None = None

    def __post_init__(self) -> None:
        check_int("[node] id", self.id, 1, NODE_ID_MAX)
        check_int("[node] priority", self.priority, 0, PRIORITY_MAX)
        check_bool("[node] join", self.join)
        check_int("[node] retention", self.retention, 0, 2**32)
        if self.memory_bytes_max is not None:
            check_int("[node] memory_bytes_max", self.memory_bytes_max, MEMORY_BYTES_MIN, 2**50)
            MemoryShares.of(self.memory_bytes_max, self.cluster.max_entry_size, self.cluster.cache_bytes_max)
        if self.joining_endpoint is not None:
            self._check_joining(self.joining_endpoint)
        elif self.id not in self.cluster.endpoints:
            advice = "[node] endpoint must say where others find it" if self.join else "set [node] join to add another"
            nodes = ", ".join(map(str, self.cluster.voters))
            raise UsageError(f"[node] id is {self.id}, but the cluster's nodes are {nodes}: {advice}")
        if not isinstance(self.data_dir, str | Path) or not str(self.data_dir):
            raise UsageError(f"[node] data_dir must name a directory, not {shown(self.data_dir)}")
        object.__setattr__(self, "data_dir", Path(self.data_dir))
        if self.listen is not None:
            listen = format_endpoint(*parse_node_endpoint(self.listen, what="[node] listen", free_port=True))
            object.__setattr__(self, "listen", listen)
        elif len(addresses_of(self.endpoint)) > 1:
            raise UsageError(
                f"[node] listen is missing: node {self.id} has several addresses, {self.endpoint}, and listens at one, "
                "which may be that of all interfaces, 0.0.0.0 or [::]"
            )
        self.cluster.check_security(self.security)
        check_level(self.log_level, "[node] log_level")
        check_format(self.log_format, "[node] log_format")

    def _check_joining(self, given: str) -> None:
        endpoint = canonical_endpoint(given, what="[node] endpoint")
        if not self.join:
            raise UsageError(f"[node] endpoint {endpoint!r} together with an id is for a node with join = true")
        for node, other in self.cluster.endpoints.items():
            if (node == self.id) != (other == endpoint):
                raise UsageError(
                    f"[node] {self.id} is to join at {endpoint}, but in node_endpoints node {node} is at {other}: "
                    "give it an id and an address of its own. To take the address of a lost node, name only the others "
                    'there, by their ids: {1 = "host:port", ...}'
                )
        object.__setattr__(self, "joining_endpoint", endpoint)

    @property
    def endpoint(self) -> str:
        """Where others find this node."""
        return self.joining_endpoint or self.cluster.endpoints[self.id]

    @property
    def listen_endpoint(self) -> str:
        """Where this node binds."""
        return self.listen if self.listen is not None else self.endpoint


def parse_config(text: str, directory: Path) -> NodeConfig:
    """Read a node's config from TOML. A relative ``data_dir`` starts at `directory`.

    Raises
    ------
    UsageError
        If it is not TOML, or anything in it is unknown, missing or wrong.
    """
    try:
        tables = tomllib.loads(text.removeprefix("\ufeff"))
    except (ValueError, RecursionError) as error:
        # Not only TOMLDecodeError: a number of thousands of digits and lists in lists without end have errors of their own.
        raise UsageError(f"not valid TOML: {str(error)[:200]}") from None
    for key in tables:
        if key not in ("node", "cluster"):
            near = difflib.get_close_matches(key.lower(), ("node", "cluster"), n=1, cutoff=0.0)[0]
            if key in _KEYS:
                near = f"node.{key}" if isinstance(tables[key], dict) else "node"
            raise UsageError(f"unknown key {key!r} outside of [node] and [cluster]: did you mean [{near}]?")
    for key in ("node", "cluster"):
        if key not in tables:
            raise UsageError(f"the table [{key}] is missing")
    for here, there, keys in (
        ("cluster", "node", _KEYS),
        ("node", "cluster", [each.name for each in fields(RaftClusterConfig)]),
    ):
        if isinstance(tables[here], dict) and (astray := [key for key in tables[here] if key in keys]):
            raise UsageError(f"unknown key {astray[0]!r} in [{here}]: it belongs in [{there}]")
    cluster = RaftClusterConfig.from_mapping(tables["cluster"])
    node = tables["node"]
    check_keys(node, _KEYS, required=("data_dir",), where="node")
    join = node.get("join", False)
    if join is True and "id" not in node:
        raise UsageError("[node] needs an 'id' to join with: one that no node of the cluster has ever had")
    if join is not True and ("id" in node) == ("endpoint" in node):
        raise UsageError("[node] needs one of 'id' and 'endpoint': which node of the cluster this is")
    if not isinstance(node["data_dir"], str) or not node["data_dir"]:
        raise UsageError(f"[node] data_dir must name a directory, not {shown(node['data_dir'])}")
    check_written_out("[node] data_dir", node["data_dir"], directory)
    return NodeConfig(
        id=node["id"] if "id" in node else cluster.find_node(node["endpoint"]),
        data_dir=directory / node["data_dir"],
        cluster=cluster,
        listen=node.get("listen"),
        priority=node.get("priority", 0),
        join=join,
        joining_endpoint=node.get("endpoint") if join is True else None,
        security=SecurityConfig.from_mapping(node, directory),
        http=read_table(HttpConfig, node["http"], "node.http") if "http" in node else None,
        sql=read_table(SqlConfig, node["sql"], "node.sql") if "sql" in node else None,
        retention=node.get("retention", 0),
        memory_bytes_max=node.get("memory_bytes_max"),
        log_level=node.get("log_level", "INFO"),
        log_format=node.get("log_format", "text"),
    )


def load_config(path: str | Path) -> NodeConfig:
    """Read a node's config file (TOML). A relative ``data_dir`` starts at the file's directory.

    Raises
    ------
    UsageError
        If the file cannot be read or anything in it is wrong; the message starts with its path.
    """
    path = Path(path)
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise UsageError(f"{path}: cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{path}: not a UTF-8 text file") from None
    try:
        return parse_config(text, path.absolute().parent)
    except UsageError as error:
        raise UsageError(f"{path}: {error}") from None
