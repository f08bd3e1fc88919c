"""A node behind a port: the tables service and what an operator does.

`server` has `marble.create_raft_server`, `service` answers Flight clients, `actions` has what DoAction can do, `flight_sql` Flight SQL.
"""

from marble.server.server import RaftServer, create_raft_server, server_from_config

__all__ = ["RaftServer", "create_raft_server", "server_from_config"]
