"""The command ``marble init``: writes everything that a secured cluster needs."""

from __future__ import annotations

import argparse
import ipaddress
import json
import shlex
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from marble.commands.certs import DAYS, PRIVATE, PUBLIC, certificate_files, new_token, write_new
from marble.config import DEFAULT_PORT, RaftClusterConfig, addresses_of, format_endpoint, parse_config, parse_endpoint
from marble.errors import UsageError
from marble.transport.security.tokens import Access

ADMIN_TOKEN: Final = "admin.token"
SHARED_FILES: Final = ("ca.pem", "cluster.secret", "tokens.toml")
"""What every node needs beside its config, certificate and key."""

CONFIG: Final = """\
[node]
id = {id}
data_dir = {data_dir}
{listen}secret_file = "cluster.secret"

[node.tls]
certificate = "{host}.pem"
key = "{host}.key"
ca = "ca.pem"

[node.tokens]
file = "tokens.toml"
{http}
[cluster]
cluster_id = "{cluster_id}"
enable_ssl = true
node_endpoints = {endpoints}
"""


@dataclass(frozen=True, slots=True)
class _Node:
    """One node. The first of its `hosts` names the files of its certificate."""

    id: int
    hosts: tuple[str, ...]
    port: int

    @property
    def config(self) -> str:
        return f"node-{self.id}.toml"

    @property
    def is_local(self) -> bool:
        address = _address(self.hosts[0])
        return self.hosts[0] == "localhost" or (address is not None and address.is_loopback)

    @property
    def listen_host(self) -> str:
        # On its own machine a name may stand for a loopback address, or for one that is translated.
        is_exact = len(self.hosts) == 1 and (self.is_local or _address(self.hosts[0]) is not None)
        return self.hosts[0] if is_exact else "0.0.0.0"


def add_init_command(commands: Any) -> None:
    """Add ``init`` to `commands`."""
    init = commands.add_parser(
        "init",
        help="write the files of a new, secured cluster",
        description="Write a config and a certificate for each node, a CA, the cluster's secret, a tokens file and an admin token into "
        "DIR, and print the commands that start the cluster. A CA or a secret that DIR already has is used. Nothing is overwritten.",
    )
    init.add_argument("directory", type=Path, metavar="DIR", help="where to write; created if missing")
    init.add_argument(
        "hosts",
        nargs="+",
        metavar="HOST",
        help=f"HOST or HOST:PORT at which other nodes and clients reach a node (default port: {DEFAULT_PORT}); commas separate several "
        "addresses of one node",
    )
    init.add_argument(
        "--cluster-id", default="marble", metavar="NAME", help="the cluster's name (default: %(default)s)"
    )
    init.add_argument(
        "--data-dir",
        default="data",
        metavar="DIR",
        help="each node keeps its data in DIR/node-ID, relative to its config (default: %(default)s)",
    )
    init.add_argument(
        "--listen",
        metavar="HOST",
        help="the address that nodes bind, such as 0.0.0.0 in containers (default: a node's IP address, or 0.0.0.0 for a host name)",
    )
    init.add_argument(
        "--http-port",
        type=int,
        metavar="PORT",
        help="serve health, metrics and the status page there; further nodes on one host take the next ports",
    )
    init.add_argument(
        "--days", type=int, default=DAYS, metavar="N", help="how long the certificates are valid (default: %(default)s)"
    )
    init.set_defaults(command=_init)


def _init(options: argparse.Namespace) -> int:
    directory: Path = options.directory
    cluster = RaftClusterConfig(options.cluster_id, [_with_ports(each) for each in options.hosts])
    nodes = [_node(number, endpoint) for number, endpoint in cluster.endpoints.items()]
    names: dict[str, list[str]] = {}  # Nodes on one host share a certificate.
    for node in nodes:
        names[node.hosts[0]] = list(dict.fromkeys([*names.get(node.hosts[0], []), *node.hosts]))
    token, entry = new_token("admin", Access.ADMIN)
    files = {directory / name: (text.encode(), PUBLIC) for name, text in _configs(cluster, nodes, options).items()}
    files[directory / "tokens.toml"] = entry.encode(), PRIVATE
    files[directory / ADMIN_TOKEN] = f"{token}\n".encode(), PRIVATE
    wanted = [(hosts, True) for hosts in names.values()]
    write_new(files | certificate_files(directory, wanted, options.days, "marble CA"))
    _print_next_steps(directory, cluster, nodes)
    return 0


def _with_ports(text: str) -> str:
    """`text` with the default port behind each of its addresses that has none."""
    addresses = []
    for each in (part.strip() for part in text.split(",")):
        host = each.removeprefix("[").removesuffix("]")
        is_bare = ":" not in each or _address(host) is not None
        addresses.append(format_endpoint(host, DEFAULT_PORT) if is_bare else each)
    return ",".join(addresses)


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _node(number: int, endpoint: str) -> _Node:
    hosts, ports = zip(*map(parse_endpoint, addresses_of(endpoint)), strict=True)
    if len(set(ports)) > 1:
        raise UsageError(f"{endpoint}: a node listens on one port, so give all its addresses the same")
    if any(address is not None and address.is_unspecified for address in map(_address, hosts)):
        raise UsageError(f"{endpoint} is no address at which others can reach a node: name its host, and use --listen")
    return _Node(number, hosts, ports[0])


def _configs(cluster: RaftClusterConfig, nodes: list[_Node], options: argparse.Namespace) -> dict[str, str]:
    """The text of each node's config, by the name of its file."""
    configs: dict[str, str] = {}
    earlier: Counter[str] = Counter()
    for node in nodes:
        host = options.listen.strip("[]") if options.listen else node.listen_host
        listen, http = format_endpoint(host, node.port), ""
        if options.http_port is not None:
            port = options.http_port + earlier[node.hosts[0]]
            if any((other.hosts[0], other.port) == (node.hosts[0], port) for other in nodes):
                raise UsageError(f"--http-port: {port} is the port of a node on {node.hosts[0]}: choose another")
            http = f"\n[node.http]\nendpoint = {_quoted(format_endpoint(host, port))}\n"
        earlier[node.hosts[0]] += 1
        configs[node.config] = CONFIG.format(
            id=node.id,
            data_dir=_quoted(str(Path(options.data_dir, f"node-{node.id}"))),
            listen="" if listen == cluster.endpoints[node.id] else f"listen = {_quoted(listen)}\n",
            host=node.hosts[0],
            http=http,
            cluster_id=cluster.cluster_id,
            endpoints=json.dumps(list(cluster.endpoints.values())),
        )
        parse_config(configs[node.config], options.directory)  # Write nothing that a node would refuse.
    return configs


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _print_next_steps(directory: Path, cluster: RaftClusterConfig, nodes: list[_Node]) -> None:
    def path(name: str) -> str:
        return shlex.quote(str(directory / name))

    print(f"Wrote the files of cluster {cluster.cluster_id!r} to {directory}.")
    print("Keep ca.key and admin.token private: the nodes need neither.")
    for node in nodes:
        host = node.hosts[0]
        if node.is_local:
            print(f"\nStart node {node.id}:\n  marble serve --config {path(node.config)}")
            continue
        remote = f"[{host}]" if ":" in host else host
        files = " ".join(map(path, (node.config, f"{host}.pem", f"{host}.key", *SHARED_FILES)))
        print(f"\nCopy the files of node {node.id} to {host}, and start it there:")
        print(f"  ssh {host} mkdir -p marble\n  scp -p {files} {shlex.quote(remote + ':marble/')}")
        print(f"  ssh {host} marble serve --config marble/{node.config}")
    url = "grpc+tls://" + ",".join(addresses_of(endpoint)[0] for endpoint in cluster.endpoints.values())
    print("\nWhen all nodes run, check the cluster:")
    print(f"  marble status {shlex.quote(url)} --ca {path('ca.pem')} --token-file {path(ADMIN_TOKEN)}")
    print("\nMake a token for each client, and give all nodes the new tokens.toml:")
    print(f"  marble token {path('tokens.toml')} NAME --access write")
