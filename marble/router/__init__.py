"""Routes a caller's requests: from keys to Raft groups, and from a group to the node that serves it.

It is the same for a database in this process, a client of a cluster, and a worker that is both.
"""
