"""Lets an entry of a new kind into the log only when nobody would have to apply what it does not know.

Invariant: an entry that needs a `FeatureLevel` stands in the log only if every member, learners too, understands that level, when the entry
is appended and from then on. A node of an older marble cannot apply such an entry, and must not guess.

- The level that the log needs is that of the highest entry applied, kept in snapshots. It never falls.
- A leader proposes the first entry of a level when each member has told it that level, and while no membership is on its way.
- The creation of the first table says `FIRST_TABLE_LEVEL`, if all members have it: what begins with this marble needs no time of
  transition. An older marble does not look at where it stands, the number of a table in an entry that has none.
  In the same way a creation says `FeatureLevel.MANY_TABLES` when there are almost as many tables as an older marble allows.
- Who has less than the log needs does not come in: a change that would add it is refused, and so are its streams.
- A partition may have to move to any node. So it waits for the `others` too, if they are known to be older, and takes none of them in
  before it has told its level.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from marble._core.entry_batch import Proposal
from marble.errors import UnavailableError, UsageError
from marble.model.features import (
    ADVICE,
    FEW_TABLES_MAX,
    FIRST_TABLE_LEVEL,
    LATEST_LEVEL,
    LEVEL_OF,
    NOT_SAID,
    SPARED,
    FeatureLevel,
    named,
    too_old,
)
from marble.model.machine import FeatureMachine, StateMachine
from marble.raft.core import Raft
from marble.types import Change, ChangeKind, EntryKind

CREATIONS_AHEAD: Final = 256
"""So many tables may be in the log and not yet applied, without one of them being refused for a limit that need not hold."""


def same_marble(node: int) -> int | None:
    """For members that can only be of this very marble."""
    return LATEST_LEVEL


class FeatureGate:
    """Of one group at one node. The thread that drives the group owns it; `needed` may be read on any.

    Parameters
    ----------
    level_of
        Which level a node has said that it understands; None: it has said nothing yet.
    """

    def __init__(self, raft: Raft, machine: StateMachine, level_of: Callable[[int], int | None] = same_marble) -> None:
        self._raft = raft
        self._machine = machine if isinstance(machine, FeatureMachine) else None
        self._level_of = level_of
        self.others: Callable[[], Collection[int]] = tuple
        """Of a partition: the nodes of the cluster, members or not."""
        self._proposed = (0, 0)
        """The highest level that this node has let in, and in which term: another leader may have thrown that out of the log."""

    @property
    def needed(self) -> int:
        """The level that a member must have, as far as this node knows."""
        level, term = self._proposed
        applied = 0 if self._machine is None else self._machine.feature_level
        return max(applied, level) if term == self._raft.term else applied

    def admit(self, proposal: Proposal) -> Proposal:
        """What is to be proposed for `proposal`, of a kind in `marble.model.features.GATED`. Raises as `check`."""
        if proposal.kind is not EntryKind.CREATE_TABLE:
            self.check(proposal.kind)
            return proposal
        level = self._level_for_table()
        if not level:
            return proposal
        try:
            self._check(level)
        except UsageError, UnavailableError:
            return proposal
        return Proposal(proposal.kind, level, proposal.payload, proposal.session, proposal.sequence)

    def _level_for_table(self) -> int:
        """What the creation of one more table is to say, if all members have it."""
        machine = self._machine
        if machine is None or machine.feature_level >= FeatureLevel.MANY_TABLES:
            return FeatureLevel.FIRST
        if machine.table_count >= FEW_TABLES_MAX - CREATIONS_AHEAD:
            # Each, until one is applied: the first may be a repeat, which does nothing.
            return FeatureLevel.MANY_TABLES
        return FIRST_TABLE_LEVEL if machine.is_blank and not self.needed else FeatureLevel.FIRST

    def check(self, kind: EntryKind) -> None:
        """Raise unless an entry of `kind` may be proposed now; comes right before that, at the leader.

        Raises
        ------
        UsageError
            A member is too old. The message names it. Of kinds in `SPARED`, also in place of the other error.
        UnavailableError
            A member has not said yet what it understands, or the members are changing.
        """
        try:
            self._check(LEVEL_OF.get(kind, FeatureLevel.FIRST))
        except UnavailableError as error:
            raise UsageError(str(error)) if kind in SPARED else error from None

    def _check(self, level: int) -> None:
        if level <= self.needed:
            return
        raft, what = self._raft, named(level)
        if raft.log.changes and raft.log.changes[-1] > raft.applied_index:
            raise UnavailableError(f"{what} cannot be used while the members change: retry")
        heard = [node for node in self.others() if self._level_of(node) is not None]
        for node in (*raft.members.all, *heard):
            known = level if node == raft.id else self._level_of(node)
            if known is None:
                raise UnavailableError(
                    f"{what} can be used when all members know them, and node {node} {NOT_SAID}: start it, and retry"
                )
            if known < level:
                raise UsageError(
                    f"{what} can be used when all members know them, and node {node} runs an older marble: {ADVICE}"
                )
        self._proposed = level, raft.term

    def check_changes(self, changes: Iterable[Change]) -> None:
        """Raise UsageError if one of `changes` lets in a node that is too old, UnavailableError if it is one of `others` and may be."""
        for change in changes:
            if change.kind is not ChangeKind.REMOVE and change.node not in self._raft.members.all:
                known = self._level_of(change.node)
                if known is None and self.needed and change.node in self.others():
                    raise UnavailableError(f"node {change.node} has not said which marble it runs: start it")
                if known is not None and known < self.needed:
                    raise UsageError(too_old(change.node, self.needed))
