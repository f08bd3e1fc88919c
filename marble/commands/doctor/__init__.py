"""What keeps a client from a cluster, or the cluster from working, in plain words: ``marble doctor``.

An examination goes up in layers, and stops at a place where a layer fails: the name, the connection, what is spoken there, TLS, the
Flight call, who answers. Then it compares what the nodes say. It only ever reads.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from typing import Any, Final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.net import SCHEME, way_to
from marble.client.leader_client import as_object
from marble.commands.doctor.cluster import Probe, check_cluster, check_identity, check_node
from marble.commands.doctor.findings import Finding, FindingCollector, Level, Report
from marble.commands.doctor.reach import Address, PortProtocol, connect, detect_protocol, find_addresses
from marble.commands.doctor.tls import ClientCredentials, check_tls, speaks_tls
from marble.config import addresses_of, canonical_endpoint, format_endpoint, parse_endpoint
from marble.errors import MarbleError, ProtocolError, UsageError
from marble.runtime import forks
from marble.transport.security.files import DIRECT
from marble.transport.wire.errors import cause_of, from_flight_error, is_of_proxy, is_refusal

__all__ = ["Finding", "Level", "ClientCredentials", "Report", "examine"]

ENDPOINTS_MAX: Final = 64
"""More are not visited, whatever the nodes say of each other."""

MUCH_BYTES: Final = (1 << 20) + 1
"""Of a request: web servers take a megabyte by default."""

NO_MOMENTS: Final = b'{"after": 1e12}'
"""Asks for a node's picture without its past."""

PROXIES: Final = "docs/deploy/proxies.md says what proxies, ingresses and meshes in front of nodes need"

_ERRORS: Final = (fl.FlightError, pa.ArrowException, OSError)


def examine(
    endpoints: Sequence[str],
    credentials: ClientCredentials | None = None,
    *,
    tls: bool | None = None,
    cluster_id: str | None = None,
    others: bool = True,
    timeout_s: float = 3.0,
) -> Report:
    """Examine the nodes at `endpoints`.

    Parameters
    ----------
    endpoints
        ``host:port`` of each.
    credentials
        With TLS: what to trust and to show; with tokens: which.
    tls
        Whether the nodes are expected to speak TLS; None: either is right.
    cluster_id
        What their cluster should be called, if it is known.
    others
        Whether the nodes that they name are visited, too.
    timeout_s
        How long each single check may take, in seconds.

    Raises
    ------
    UsageError
        If an endpoint or a file of `credentials` is not what it should be.
    """
    credentials = credentials or ClientCredentials()
    if credentials.ca is not None or credentials.certificate is not None:
        tls = True
    waiting: dict[str, int | None] = {format_endpoint(*parse_endpoint(each)): None for each in endpoints}
    if not waiting:
        raise UsageError("which node? give host:port")
    findings: list[Finding] = []
    probes: dict[str, Probe] = {}
    seen: set[int] = set()
    own_names: dict[str, None] = {}
    while waiting:
        endpoint = next(iter(waiting))
        expected = waiting.pop(endpoint)
        if expected in seen:
            own_names[endpoint] = None  # It was visited under another one.
            continue
        collector = FindingCollector(endpoint)
        probe = probes[endpoint] = _probe(collector, endpoint, credentials, tls, timeout_s)
        if probe.status is not None:
            check_identity(collector, probe, cluster_id, expected)
            check_node(collector, probe)
            node = probe.status.get("node_id")
            if isinstance(node, int):
                seen.add(node)
            if others and cluster_id in (None, probe.status.get("cluster_id")):
                _remember(waiting, probes, probe.status)
        findings += collector.findings
    for endpoint in own_names if tls else ():
        findings += _check_own_name(endpoint, credentials, timeout_s)
    return Report((*findings, *check_cluster(list(probes.values()))))


def _check_own_name(endpoint: str, credentials: ClientCredentials, timeout_s: float) -> list[Finding]:
    """What is wrong with a node's certificate for the address by which the others call it. That need not be reached from here."""
    collector = FindingCollector(endpoint)
    host, port = parse_endpoint(endpoint)
    for address in connect(collector, find_addresses(collector, host, port, timeout_s), timeout_s)[:1]:
        check_tls(collector, address, host, credentials, timeout_s)
    return [each for each in collector.findings if each.check == "tls-name"]


def _remember(waiting: dict[str, int | None], probes: dict[str, Probe], status: Any) -> None:
    """Add the nodes that `status` names to those that are to be visited."""
    nodes = status.get("nodes")
    for node, endpoint in nodes.items() if isinstance(nodes, dict) else ():
        if len(waiting) + len(probes) >= ENDPOINTS_MAX:
            return
        # A stranger's words: what is no endpoint is left alone.
        with contextlib.suppress(UsageError, ValueError):
            for address in addresses_of(canonical_endpoint(endpoint)):
                if address not in probes:
                    waiting[address] = int(node)


def _probe(
    collector: FindingCollector, endpoint: str, credentials: ClientCredentials, tls: bool | None, timeout_s: float
) -> Probe:
    """Go up the layers at `endpoint` as far as they carry."""
    host, port = parse_endpoint(endpoint)
    addresses = connect(collector, find_addresses(collector, host, port, timeout_s), timeout_s)
    if not addresses:
        return Probe(endpoint)
    encrypted = _find_protocol(collector, addresses[0], timeout_s)
    if encrypted is None:
        return Probe(endpoint)
    if tls is not None and encrypted is not tls:
        _explain_mismatch(collector, encrypted)
        return Probe(endpoint)
    if encrypted and not check_tls(collector, addresses[0], host, credentials, timeout_s):
        return Probe(endpoint)
    return _ask_status(collector, endpoint, encrypted, credentials, timeout_s)


def _find_protocol(collector: FindingCollector, address: Address, timeout_s: float) -> bool | None:
    """Whether the port speaks TLS; None, with the reason noted, if it is no node's."""
    before = len(collector.findings)
    protocol = detect_protocol(collector, address, timeout_s)
    if len(collector.findings) > before:
        return None
    if protocol is PortProtocol.PLAIN:
        return False
    if protocol is PortProtocol.TLS or speaks_tls(address, timeout_s):
        return True
    if protocol is None:
        collector.problem(
            "speech",
            f"it accepts the connection and then says nothing for {timeout_s:g} s: the process hangs or is stopped, or a firewall or "
            "proxy accepts in its place",
            "look at the process on that machine (state T or D in `ps`), its disk, and at proxies on the way",
        )
    else:
        collector.problem(
            "speech",
            "it closes the connection without a word of HTTP/2 or TLS: another program, or a proxy without a node behind it",
            "check the port; `ss -ltnp` on that machine says which program has it",
        )
    return None


def _explain_mismatch(collector: FindingCollector, encrypted: bool) -> None:
    if encrypted:
        collector.problem(
            "tls", "the node speaks TLS, and you ask without", "use grpc+tls://host:port, with the cluster's CA (--ca)"
        )
    else:
        collector.problem(
            "tls",
            "the node speaks without TLS: what is sent could be read and changed on the way",
            "turn TLS on at the node ([node.tls]), or ask without it: grpc://host:port, and no --ca or --cert",
        )


def _ask_status(
    collector: FindingCollector, endpoint: str, encrypted: bool, credentials: ClientCredentials, timeout_s: float
) -> Probe:
    """Ask for the status over Flight, as any client does."""
    headers = []
    if (token := credentials.token()) is not None:
        headers.append((b"authorization", b"Bearer " + token.encode()))
    options = fl.FlightCallOptions(timeout=timeout_s, headers=headers)
    asked_us = _wall_us()
    try:
        with _client(endpoint, encrypted, credentials) as client:
            status = _act(client, "status", options)
            answered_us = _wall_us()
            health = _ask_more(client, "health", options)
            picture = _ask_more(client, "picture", options, NO_MOMENTS)
            _send_much(collector, client, options)
            _see_streams(collector, client, endpoint, fl.FlightCallOptions(headers=headers))
        if not isinstance(status.get("cluster_id"), str) or not isinstance(status.get("node_id"), int):
            raise ProtocolError("its answer names no cluster")
    except (MarbleError, *_ERRORS) as error:
        _explain(collector, error, credentials, timeout_s)
        return Probe(endpoint)
    return Probe(endpoint, status, asked_us, answered_us, health, picture)


def _send_much(collector: FindingCollector, client: fl.FlightClient, options: fl.FlightCallOptions) -> None:
    """See whether a request arrives that is longer than web servers take by default."""
    try:
        _act(client, "ping", options, bytes(MUCH_BYTES))
    except fl.FlightTimedOutError:
        pass  # The way may be slow.
    except (MarbleError, *_ERRORS) as error:
        if not is_refusal(error):
            collector.problem(
                "proxy",
                f"short requests arrive, and one of {MUCH_BYTES:,} bytes does not ({cause_of(error)}): a proxy on the way limits them, so "
                "larger writes fail",
                f"let it take requests of any length (nginx: client_max_body_size 0); {PROXIES}",
            )


def _see_streams(
    collector: FindingCollector, client: fl.FlightClient, endpoint: str, options: fl.FlightCallOptions
) -> None:
    """Say what carries a client's streams from here."""
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""), options)
    reader.cancel()
    with contextlib.suppress(*_ERRORS):  # It was cancelled.
        writer.close()
    way, why = way_to(*parse_endpoint(endpoint))
    words = {"unix": "a Unix socket", "tcp": "a plain TCP socket", "ucx": "UCX"}.get(way, "gRPC")
    reason = why and {"ucx": " ({})", "unix": ", not by UCX: {}"}.get(way, ", the slower way: {}").format(why)
    collector.good("streams", f"streams from here go by {words}{reason}")


def _act(client: fl.FlightClient, name: str, options: fl.FlightCallOptions, body: bytes = b"") -> dict[str, Any]:
    answers = list(client.do_action(fl.Action(name, body), options))
    if len(answers) != 1:
        raise ProtocolError(f"it answers {len(answers)} times")
    return as_object(bytes(answers[0].body.to_pybytes()))


def _ask_more(
    client: fl.FlightClient, name: str, options: fl.FlightCallOptions, body: bytes = b""
) -> dict[str, Any] | None:
    """What the node says beside its status; None from a version that does not, or from one that has gone meanwhile."""
    try:
        return _act(client, name, options, body)
    except (MarbleError, *_ERRORS):
        return None


def _client(endpoint: str, encrypted: bool, credentials: ClientCredentials) -> fl.FlightClient:
    forks.use_grpc()
    if not encrypted:
        return fl.FlightClient(f"{SCHEME}://{endpoint}", generic_options=[DIRECT])
    files = {"tls_root_certs": credentials.ca, "cert_chain": credentials.certificate, "private_key": credentials.key}
    known: dict[str, Any] = {name: path.read_bytes() for name, path in files.items() if path is not None}
    if credentials.server_name is not None:
        known["override_hostname"] = credentials.server_name
    return fl.FlightClient(f"{SCHEME}+tls://{endpoint}", generic_options=[DIRECT], **known)


def _explain(collector: FindingCollector, error: Exception, credentials: ClientCredentials, timeout_s: float) -> None:
    if isinstance(error, fl.FlightError) and not getattr(error, "extra_info", b"") and is_of_proxy(error):
        collector.problem("proxy", f"no node answers, but something before it: {cause_of(error)}", PROXIES)
    elif isinstance(error, fl.FlightUnauthenticatedError):
        if credentials.token_file is None:
            words, advice = "the node wants a token of its clients", "give the file of one with --token-file"
        else:
            words = f"the node does not know the token in {credentials.token_file}"
            advice = "compare it with the node's token file: it may have been changed in rotation"
        collector.problem("token", words, advice)
    elif isinstance(error, fl.FlightUnauthorizedError):
        collector.problem("token", "the token may not read the status", "use one with the role read, write or admin")
    elif isinstance(error, fl.FlightTimedOutError):
        collector.problem(
            "call",
            f"the port speaks HTTP/2, but the call has no answer within {timeout_s:g} s: the engine of the node hangs, most likely on "
            "its disk",
            "look at the node's log, at `iostat` and `dmesg` on that machine; if its disk is dead, stop it: the others go on",
        )
    elif isinstance(error, pa.ArrowNotImplementedError | ProtocolError):
        collector.problem(
            "call",
            f"a gRPC server, but not a marble node: it does not answer the action 'status' ({_short(error)})",
            "check the port: another Flight or gRPC service has it",
        )
    else:
        told = from_flight_error(error)
        collector.problem("call", f"the node refuses the call: {_short(told)}", "look in the node's log")


def _short(error: Exception) -> str:
    text = str(error).split(". gRPC client debug context", 1)[0].strip()
    return text if len(text) <= 200 else f"{text[:199]}…"


def _wall_us() -> int:
    return time.time_ns() // 1000
