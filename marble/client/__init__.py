"""A cluster seen from outside.

`client` has `marble.connect`, reads and writes; `endpoints` knows the nodes, `watchdog` notices silent ones, `admin` is for operators.
"""

from marble.client.client import ClientOptions, ClusterClient, connect

__all__ = ["ClientOptions", "ClusterClient", "connect"]
