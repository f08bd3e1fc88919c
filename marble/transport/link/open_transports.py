"""Which transport this process's open streams to a node use. Each stream keeps the one that it found when it opened."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from marble._core.net import open_ways
from marble.config.endpoints import parse_endpoint

_RANKS: Final = {"grpc": 1, "tcp": 2, "unix": 3, "ucx": 4, "": 0}


def slowest_transport(addresses: Iterable[str]) -> tuple[str, str]:
    """The slowest transport in use to a node at `addresses`, and why it is not a faster one. Empty without streams."""
    ways = [way for address in addresses for way in open_ways(*parse_endpoint(address))]
    transport, why = min(ways, key=lambda way: _RANKS[way[0]], default=("", ""))
    slow = sum(way[0] == transport for way in ways)
    if slow < len(ways):
        why = f"{slow} of {len(ways)} streams{why and ': '}{why}"
    return transport, why
