"""The simulator: whole clusters in one thread on virtual time, with faults, and the checks that they must stand.

`cluster.simulate` plays a history, `plan` chooses its workloads, faults and sizes, `invariants` must hold after each step, and `history`
looks for one order that explains all answers.
"""
