"""Placement of partitions on nodes.

`plan` assigns replicas and leaders, using the write rates from `loads`. `health` and `watch` report unavailable and under-replicated
partitions. `range_splits` splits key ranges that have grown. `marble.node.partition_groups` carries out the plan on each node.
"""
