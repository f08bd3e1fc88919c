"""Small writes at the speed of disk and wire: while nothing changes, nodes replicate in native threads, without Python's lock.

`marble.replica.lending` says when; ``marble/_core/raft/fast_path.hpp`` has the arithmetic, ``replicator.hpp`` the threads, and
`marble.fast_path.replication` the streams between nodes.
"""
