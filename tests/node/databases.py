"""A database on a node that a test has set up itself."""

from __future__ import annotations

from marble import Database
from marble.lsm.machine import TableMachine
from marble.node.host import NodeHost
from marble.node.local_replica import LocalReplica
from marble.node.node import Node
from marble.router.router import Router


def database_on(node: Node, machine: TableMachine) -> Database:
    """Its thread ends when the node is stopped."""
    host, stop = NodeHost(LocalReplica(node, machine)), node.stop

    def stop_both(*timeout_s: float) -> None:
        stop(*timeout_s)
        host.close()

    node.stop = stop_both
    return Database(Router(host, None))
