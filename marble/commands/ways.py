"""What carries the streams between nodes, in the words of ``marble status`` and ``marble doctor``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

CARRIERS: Final = {"unix": "Unix sockets", "tcp": "TCP sockets", "ucx": "UCX", "grpc": "gRPC"}


def peers_of(picture: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """What a node says of all nodes, itself included."""
    found = picture.get("peers")
    return [peer for peer in found if isinstance(peer, Mapping)] if isinstance(found, list) else []


def way_lines(pictures: Iterable[tuple[object, Mapping[str, Any]]]) -> list[str]:
    """A line for each way, with why it is not the quickest. `pictures`: each with the id of its node."""
    pairs: dict[str, list[str]] = {}
    for node, picture in pictures:
        for peer in peers_of(picture):
            if peer.get("way"):
                carrier, colon, why = str(peer["way"]).partition(":")
                pairs.setdefault(CARRIERS.get(carrier, carrier) + colon + why, []).append(f"{node}-{peer.get('node')}")
    return [
        f"streams between nodes: {way}" + ("" if len(pairs) == 1 else f" (nodes {', '.join(who)})")
        for way, who in sorted(pairs.items())
    ]
