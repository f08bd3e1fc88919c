"""What is to carry all streams of a test's cluster: one between nodes, or from a client to a node, has several ways to go."""

from __future__ import annotations

from dataclasses import dataclass

from marble.commands.ways import CARRIERS


@dataclass(frozen=True)
class Link:
    """One of these ways.

    - ``carrier``: its name (`marble._core.net.way_to`).
    - ``settings``: what ``[cluster.transport]`` says for it.
    - ``ucx``: what UCX takes (``UCX_TLS``), in nodes and clients; empty: there is none.
    - ``together``: whether all run on one machine, and not each on its own.
    """

    carrier: str
    settings: str = ""
    ucx: str = ""
    together: bool = False

    @property
    def shown(self) -> str:
        """How `marble status` begins to name it."""
        return CARRIERS[self.carrier]

    def command(self, words: list[str]) -> list[str]:
        """What runs these words, a program of the cluster, so that it may go this way."""
        return ["env", f"UCX_TLS={self.ucx},self", *words] if self.ucx else words


TCP = Link("tcp")
LINKS = {
    "unix": Link("unix", together=True),
    "tcp": TCP,
    "grpc": Link("grpc", 'sockets = "off"'),
    "ucx-tcp": Link("ucx", 'ucx = "on"', ucx="tcp"),
    "ucx-memory": Link("ucx", 'ucx = "on"', ucx="posix", together=True),
}
