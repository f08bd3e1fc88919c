"""Whether a cluster runs already, as a new node must know before it starts one.

Rule 1: who refuses the question may be a cluster. Only silence, and nodes that wait to be added themselves, mean that there is none.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from marble.client.client import RemoteBackend
from marble.config.endpoints import addresses_of, parse_endpoint
from marble.errors import ForbiddenError, MarbleError, UnauthenticatedError, UsageError
from marble.transport.link.probes import answers_tls, takes_connections
from marble.transport.security.tls_errors import is_closed_at_once, is_mismatch
from marble.transport.wire.json_values import encode_json

ANSWER_S: Final = 1.0
"""How long another node may take to say who takes part."""

BUSY_ANSWER_S: Final = 10.0
"""The same if none has said it, for those whose ports are open."""


def running_members(client: RemoteBackend, endpoints: Mapping[int, str], asking: int) -> Mapping[str, Any] | None:
    """What the first of the other nodes that answers says of who takes part. If none does, a refusal is raised."""
    others = {node: endpoint for node, endpoint in endpoints.items() if node != asking}
    refusal: MarbleError | None = None
    for timeout_s in (ANSWER_S, BUSY_ANSWER_S):
        for node, endpoint in others.items():
            if timeout_s == BUSY_ANSWER_S and not _listens(endpoint):
                continue
            try:
                found = client.ask_one(endpoint, "members", encode_json({"consistency": "local"}), timeout_s)
            except MarbleError as error:
                refusal = (
                    _refusal(error, endpoint, f"new node {asking} cannot ask node {node} who takes part") or refusal
                )
            else:
                if found["voters"]:
                    return found
    if refusal is not None:
        raise refusal
    return None


def _refusal(error: MarbleError, endpoint: str, failed: str) -> MarbleError | None:
    if isinstance(error, UnauthenticatedError | ForbiddenError):
        return type(error)(f"{failed}; see security.token_file: {error}")
    # A proxy before a node that does not run yet closes connections, too.
    if is_mismatch(str(error)) or (is_closed_at_once(str(error)) and _speaks_tls(endpoint)):
        return UsageError(f"{failed}; see security.tls: {error}")
    return None


def _listens(endpoint: str) -> bool:
    return any(takes_connections(address, ANSWER_S) for address in addresses_of(endpoint))


def _speaks_tls(endpoint: str) -> bool:
    places = map(parse_endpoint, addresses_of(endpoint))
    return any(answers_tls(partial(socket.create_connection, place, BUSY_ANSWER_S)) for place in places)
