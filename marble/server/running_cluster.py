"""Whether a cluster runs already, as a new node must know before it starts one.

Rule 1: who refuses the question may be a cluster. Only silence, and nodes that wait to be added themselves, mean that there is none.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from marble.client.client import ClusterClient
from marble.config.endpoints import addresses_of, parse_endpoint
from marble.errors import ForbiddenError, MarbleError, UnauthenticatedError, UsageError
from marble.transport.link.probes import answers_tls, takes_connections
from marble.transport.security.tls_errors import is_closed_at_once, is_mismatch
from marble.transport.wire.json_values import encode_json

ANSWER_S: Final = 1.0
"""How long another node may take to say who takes part."""

BUSY_ANSWER_S: Final = 10.0
"""The same if none has said it, for those whose ports are open."""


def running_members(client: ClusterClient, endpoints: Mapping[int, str], asking: int) -> Mapping[str, Any] | None:
    """The members according to another node: one whose cluster lacks `asking`, if there is one. If none answers, a refusal is raised."""
    refusals: list[MarbleError] = []
    unclear: dict[int, str] = {}

    def ask(node: int, timeout_s: float, wants_tls: bool = False) -> Mapping[str, Any] | None:
        failed = f"new node {asking} cannot ask node {node} for the members"
        try:
            found = client.ask_one(endpoints[node], "members", encode_json({"consistency": "local"}), timeout_s)
            return found if found["voters"] else None
        except (UnauthenticatedError, ForbiddenError) as error:
            refusals.append(type(error)(f"{failed}; see security.token_file: {error}"))
        except MarbleError as error:
            if is_mismatch(str(error)) or (wants_tls and is_closed_at_once(str(error))):
                refusals.append(UsageError(f"{failed}; see security.tls: {error}"))
            else:
                unclear[node] = str(error)
        return None

    # A node that waits to bootstrap names all configured nodes, whatever cluster runs elsewhere.
    answers = [found for node in endpoints if node != asking and (found := ask(node, ANSWER_S))]
    if answers:
        return min(answers, key=lambda found: str(asking) in found["endpoints"])
    for node, failure in [*unclear.items()]:
        if _listens(endpoints[node]):
            # A proxy before a node that does not run yet closes connections, too.
            wants_tls = _speaks_tls(endpoints[node], BUSY_ANSWER_S if is_closed_at_once(failure) else ANSWER_S)
            client.reconnect(endpoints[node])
            if found := ask(node, BUSY_ANSWER_S, wants_tls):
                return found
    if refusals:
        raise refusals[0]
    return None


def _listens(endpoint: str) -> bool:
    return any(takes_connections(address, ANSWER_S) for address in addresses_of(endpoint))


def _speaks_tls(endpoint: str, timeout_s: float) -> bool:
    places = map(parse_endpoint, addresses_of(endpoint))
    return any(answers_tls(partial(socket.create_connection, place, timeout_s)) for place in places)
