"""Which cluster a client means. Addresses go to other nodes, where its sessions and ids of tables would be those of others.

Invariant: a client goes from a cluster to another one only if that was restored more often, and so gives out no number again; never back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from marble.errors import Reason, UnavailableError, UsageError
from marble.types import RESTORE_GAP

NODES_KNOWN_MAX: Final = 128
"""Of so many nodes, those heard of last, a call says which they were. Headers are limited to 8 KiB."""


class KnownCluster(NamedTuple):
    """What a client has heard first.

    - ``incarnations``: which directories the nodes have, by their ids.
    - ``name``: the ``cluster_id``; empty until a node that has applied an entry has answered.
    - ``restores``: how many have led to this cluster.
    """

    incarnations: Mapping[str, str] = {}
    name: str = ""
    restores: int = 0

    def after(self, status: Mapping[str, Any]) -> KnownCluster:
        """With what a node that took this client says of itself."""
        restores = status.get("restores")
        if restores is None or restores < self.restores:
            return self  # An empty node, which is of no cluster yet, or a late answer of the cluster before.
        known = self if restores == self.restores else KnownCluster(restores=restores)
        nodes = {**status.get("incarnations", {}), **known.incarnations}
        name = known.name or status["cluster_id"]
        return KnownCluster(dict([*nodes.items()][:NODES_KNOWN_MAX]), name, known.restores)

    def text(self) -> str:
        """For a header."""
        whole = {"cluster": self.name, "restores": str(self.restores)} if self.name else {}
        return ",".join(map("=".join, {**self.incarnations, **whole}.items()))


def check_meant(text: str, cluster: str, node: int, incarnation: str, applied: int) -> None:
    """Raise unless a caller whose `KnownCluster.text` this is may go on at this node, which has `applied` so much of group 0."""
    known = dict(each.partition("=")[::2] for each in text.split(","))
    told = known.get("restores", "")[:9]
    ahead = applied // RESTORE_GAP - (int(told) if told.isdecimal() else 0)
    if ahead > 0:
        return
    # Unavailable, since the caller's own cluster may still be at its other addresses.
    if applied and ahead < 0:
        raise UnavailableError(
            f"node {node} is not of the restored cluster that this connection has reached: stop it, or connect again"
        )
    elsewhere = "in another cluster than this connection was made to: connect again"
    if known.get(str(node), incarnation) != incarnation:
        if not applied:
            raise UnavailableError(f"the data directory of node {node} was replaced by an empty one: ask another node")
        raise UsageError(f"node {node} has restarted with another directory, {elsewhere}").because(Reason.OTHER_CLUSTER)
    if known.get("cluster", cluster) != cluster:
        raise UnavailableError(f"node {node} is {elsewhere}")
