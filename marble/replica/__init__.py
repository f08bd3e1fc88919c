"""One Raft group on this node.

`driver` carries out what the core decides, in the order that makes it safe, and `groups` does so for all groups of a node. `snapshots`,
`log_purger` and `repair` look after what is stored, `recovery` is where a start begins.
"""
