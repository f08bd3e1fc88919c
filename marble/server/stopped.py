"""What clients are told by a node that has stopped by itself."""

from __future__ import annotations

from marble.errors import UnavailableError
from marble.node.engine import NodeStoppedError


def abroad[E: BaseException](error: E) -> E | UnavailableError:
    """`error` as a client gets it. Other nodes may still serve the call."""
    return UnavailableError(f"{error}: ask another node") if isinstance(error, NodeStoppedError) else error
