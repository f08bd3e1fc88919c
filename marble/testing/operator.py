"""The operator of the simulated cluster: adds, promotes, demotes and removes nodes, hands the lead over, replaces what is broken.

Rule 1: whatever the operator asks for may be refused, and an answer is not waited for: it looks at a leader, asks, and looks again later.
Rule 2: it never takes a cluster below what can go on. It touches nothing else while a member is broken, and breaks no disk
        unless the others can do without it. A node that lost its disk never comes back under its old number.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from marble.errors import NotLeaderError, UnavailableError, UsageError
from marble.node.node import GROUP
from marble.replica.driver import Driver
from marble.testing.context import SimulationContext
from marble.testing.node import SimulatedNode
from marble.testing.partitions import PartitionView
from marble.testing.process import endpoint
from marble.types import Change, ChangeKind, Members, Transition

VOTERS_MAX: Final = 5
NODES_MAX: Final = 12
"""In one history, those included that are gone."""


class Operator:
    """See the head of this module.

    Parameters
    ----------
    nodes
        All nodes, by number. New ones are added here.
    """

    def __init__(self, context: SimulationContext, nodes: dict[int, SimulatedNode], partitions: PartitionView) -> None:
        self._context = context
        self._loop = context.loop
        self._nodes = nodes
        self._partitions = partitions

    # -- what it looks at --------------------------------------------------------------------------------------------

    def members(self, group: int) -> Members:
        """Who takes part: what the node says that has applied most. All that run must be asked, since nobody else knows."""
        cores = self._context.cores[group].values()
        best = max(cores, key=lambda core: (core.applied_index, core.id), default=None)
        return Members() if best is None else best.members

    def settled(self, group: int) -> bool:
        """Whether no change of the membership is under way, nor could be: all members run and agree."""
        members = self.members(group)
        cores = self._context.cores[group]
        if members.joint or not members.voters:
            return False
        for node in members.all:
            core = cores.get(node)
            if (
                core is None
                or core.members != members
                or (core.log.changes and core.log.changes[-1] > core.applied_index)
            ):
                return False
        return True

    def can_lose(self, node: SimulatedNode) -> bool:
        """Whether every group goes on without `node`, for good."""
        groups = [*self._context.shared_groups, *self._partitions.groups()]
        if self._loop.now < self._context.creating_until_us:
            return False
        if any(self._nodes[number].is_lost for group in groups for number in self.members(group).all):
            return False
        # A node that lacks a file may find it at this node alone.
        others = [each for each in self._nodes.values() if each is not node and each.broken is None]
        if any(each.tables.is_harmed(each.replicas) for each in others):
            return False
        if any(replica.driver.lacks_files for each in others for replica in each.replicas.values()):
            return False
        for group in groups:
            members = self.members(group)
            if not self.settled(group) or (node.id in members.voters and len(members.voters) < 3):
                return False
            # A partition with learners is moving, and changes its voters by itself.
            if members.learners and group not in self._context.shared_groups:
                return False
        return True

    # -- what it does ------------------------------------------------------------------------------------------------

    def change(self) -> None:
        """Change the membership of some shared group in some way, or repair it."""
        transition = self._loop.random.choice((Transition.AUTO, Transition.AUTO, Transition.JOINT, Transition.EXPLICIT))
        self._change(self._loop.random.choice(self._context.shared_groups), self._draw, transition)

    def join(self) -> None:
        """Add a new node as a voter of group 0."""
        self._change(GROUP, lambda members: [Change(ChangeKind.ADD_VOTER, new)] if (new := self._new_node()) else [])

    def drain(self) -> None:
        """Empty a node, as `marble members --drain` does, and remove it from the cluster when nothing is left there."""
        self._change(GROUP, self._draining)

    def settle(self) -> None:
        """The faults are over: leave joint configurations and replace broken nodes, until that is done."""
        for group in self._context.shared_groups:
            self._change(group, lambda members: [])
        self._loop.after(500_000, self.settle)

    def transfer(self, group: int) -> None:
        """Hand the lead of `group` to another voter, or to nobody in particular."""
        if (node := self._partitions.leader(group)) is None:
            return
        voters = node.replicas[group].raft.members.voters
        target = voters[self._loop.between(0, len(voters) - 1)] if voters else node.id
        self._context.injected["transfers"] += 1
        self._loop.note(node.id, "is to hand the lead of group {} to {}", group, target)
        self._ask(node, group, lambda driver: driver.raft.transfer_leadership(target))

    def stop(self) -> None:
        """Stop one node as planned, or all of them."""
        self._context.injected["planned stops"] += 1
        nodes = [*self._nodes.values()]
        for node in nodes if self._loop.chance(0.1) else [self._loop.random.choice(nodes)]:
            node.stop()

    def wipe(self, node: SimulatedNode) -> None:
        """Take a node's disk away, if the others can do without it."""
        if self.can_lose(node):
            self._context.injected["wiped disks"] += 1
            node.retire("its disk is gone")

    def _change(
        self, group: int, choose: Callable[[Members], list[Change]], transition: Transition = Transition.AUTO
    ) -> None:
        """Ask for what `choose` gives, unless a joint configuration is to be left or a broken member to be replaced first."""
        if (node := self._partitions.leader(group)) is None:
            return
        members = node.replicas[group].raft.members
        if members.joint:
            if not members.auto_leave:
                self._propose(node, group, [], Transition.AUTO)
        elif changes := self._repairs(group, members) or choose(members):
            self._propose(node, group, changes, transition)

    def _draining(self, members: Members) -> list[Change]:
        holders = {number for group in self._partitions.groups() for number in self.members(group).all or members.all}
        if empty := [number for number in members.learners if number not in holders]:
            self._context.injected["removed nodes"] += 1
            return [Change(ChangeKind.REMOVE, empty[0])]
        if len(members.voters) <= 3:
            return []
        self._context.injected["drained nodes"] += 1
        return [Change(ChangeKind.ADD_LEARNER, self._loop.random.choice(members.voters))]

    def _repairs(self, group: int, members: Members) -> list[Change]:
        """Replace each broken member by a new node, in one step."""
        changes: list[Change] = []
        for number in members.all:
            if self._nodes[number].is_lost:
                kind = ChangeKind.ADD_VOTER if number in members.voters else ChangeKind.ADD_LEARNER
                changes.append(Change(ChangeKind.REMOVE, number))
                if new := self._newcomer(group):
                    changes.append(Change(kind, new))
        return changes

    def _draw(self, members: Members) -> list[Change]:
        """Something between one small step and another membership altogether."""
        loop = self._loop
        voters, learners = list(members.voters), list(members.learners)
        changes: dict[int, Change] = {}
        for _ in range(loop.random.choice((1, 1, 1, 2, 3))):
            draw = loop.random.random()
            if draw < 0.35 and len(voters) < VOTERS_MAX:
                number = self._outsider(members, changes)
                if number:
                    kind = ChangeKind.ADD_VOTER if loop.chance(0.5) else ChangeKind.ADD_LEARNER
                    changes[number] = Change(kind, number)
                    voters += [number] * (kind is ChangeKind.ADD_VOTER)
            elif draw < 0.5 and learners:
                number = learners.pop()
                if number not in changes and len(voters) < VOTERS_MAX:
                    changes[number] = Change(ChangeKind.ADD_VOTER, number)
                    voters.append(number)
            elif draw < 0.6 and len(voters) > 2:
                number = voters[loop.between(0, len(voters) - 1)]
                if number not in changes:
                    changes[number] = Change(ChangeKind.ADD_LEARNER, number)
                    voters.remove(number)
            elif len(voters) > 2 or learners:
                pool = voters + learners if len(voters) > 2 else learners
                number = pool[loop.between(0, len(pool) - 1)]
                if number not in changes:
                    changes[number] = Change(ChangeKind.REMOVE, number)
                    (voters if number in voters else learners).remove(number)
        return list(changes.values())

    def _outsider(self, members: Members, changes: dict[int, Change]) -> int:
        """A node that is not in the group: one that was once, or a new one; 0 if there are too many already."""
        idle = [
            number
            for number, node in self._nodes.items()
            if number not in members.all and number not in changes and not node.is_lost
        ]
        if idle and self._loop.chance(0.6):
            return idle[self._loop.between(0, len(idle) - 1)]
        return self._new_node()

    def _newcomer(self, group: int) -> int:
        """A node for the place of a broken one: preferably one that runs and has nothing to do here."""
        members = self.members(group).all
        for number, node in self._nodes.items():
            if number not in members and not node.is_lost and number > self._context.plan.nodes:
                return number
        return self._new_node()

    def _new_node(self) -> int:
        if len(self._nodes) >= NODES_MAX:
            return 0
        number = max(self._nodes) + 1
        self._context.injected["new nodes"] += 1
        self._nodes[number] = node = SimulatedNode(self._context, number, ())
        node.start()
        return number

    def _propose(self, node: SimulatedNode, group: int, changes: list[Change], transition: Transition) -> None:
        self._context.injected["membership changes asked for"] += 1
        self._loop.note(node.id, "is asked for {} in group {}, {}", changes, group, transition)
        endpoints = {change.node: endpoint(change.node) for change in changes if change.kind is not ChangeKind.REMOVE}
        self._ask(node, group, lambda driver: driver.propose_membership(changes, endpoints, transition))

    def _ask(self, node: SimulatedNode, group: int, action: Callable[[Driver], object]) -> None:
        def ask(driver: Driver) -> None:
            try:
                action(driver)
            except (NotLeaderError, UnavailableError, UsageError) as error:
                self._loop.note(node.id, "refuses: {}", error)

        node.act(group, ask)
