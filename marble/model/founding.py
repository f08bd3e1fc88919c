"""How a data directory began, as its incarnation tells the other nodes.

Invariant: logs that began apart never meet. The same index and term would mean other entries at each (Raft §5.3).

An incarnation is a mark, bits that say more, and random ones. That of a node that joins, or of an older version, is all random.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

RANDOM_BITS: Final = 28

RESTORED: Final = 0xB0CE
STATE_BITS: Final = 20
"""Behind that mark they name the state that several nodes were restored to."""

FOUNDER: Final = 0xF0D5E0 >> 1
VOTER_BITS: Final = 13
"""Behind that mark each first voter sets one, by the remainder of its id. A prime, so that ids such as 10, 20, 30 differ."""


def marked(random: int, voters: Collection[int], state: int | None = None) -> int:
    """The incarnation of a directory with these first voters. `state`: a hash of what they were restored to together."""
    if not voters:
        return random
    mark = (
        FOUNDER << VOTER_BITS | _bits(voters) if state is None else RESTORED << STATE_BITS | state % (1 << STATE_BITS)
    )
    return mark << RANDOM_BITS | random % (1 << RANDOM_BITS)


def unmarked(incarnation: int) -> int:
    """The incarnation of the same directory after it has stopped waiting to bootstrap, in order to join a cluster."""
    return incarnation % (1 << RANDOM_BITS) or 1


@dataclass(frozen=True, slots=True)
class Founding:
    """Of one directory: its node, its incarnation, its first voters, and those that were restored with it, itself included."""

    node: int
    incarnation: int
    voters: Collection[int]
    restored: Collection[int]

    def objection(self, node: int, incarnation: int, met: Mapping[int, int], members: Collection[int]) -> str | None:
        """Why `node` may have a log that began apart from this one. `met`: the incarnations of the other nodes so far.

        A node that began otherwise does no harm while it needs a vote of this cluster: it stays empty until it is sent the entries.
        """
        mark = incarnation >> RANDOM_BITS
        if node in self.restored:
            if mark == self.incarnation >> RANDOM_BITS:
                return None
            if mark >> STATE_BITS == RESTORED:
                return (
                    f"node {node} was restored from another backup than the node that refuses it: restore all from the same "
                    "one (`marble restore --backup NAME`), into new directories"
                )
            strangers = len({*self.restored} - {*met, self.node})
            if 2 * strangers > len(self.restored):
                return (
                    f"node {node} begins another cluster than the node that refuses it, which was restored: restore it from the "
                    f"same backup, by the same marble (`marble restore --as {node}`), and see that data_dir names that directory"
                )
        elif self._is_foreign(node, mark, met, members):
            return (
                f"node {node} begins another cluster than the node that refuses it, under the same name: stop all nodes that are "
                "new, start them with empty directories and join = true, and add them by `marble members`"
            )
        return None

    def third_parties(self, node: int, known: Mapping[int, int]) -> dict[int, int]:
        """Of `known` incarnations, those by which this first voter and `node`, if that is one, can tell whether they began together."""
        others = {*self.voters} - {self.node, node} if node in self.voters else set()
        return {each: known[each] for each in sorted(others) if known.get(each)}

    def disagreement(
        self, node: int, theirs: Mapping[int, int], met: Mapping[int, int], compared: Collection[int]
    ) -> str | None:
        """As `objection`, if each may have had a majority without the other: these have a voter in common, with two directories.

        `theirs`: the first voters that `node` talks to; `compared`: those that this one does.
        """
        theirs = self.third_parties(node, theirs)
        double = {voter for voter, incarnation in theirs.items() if met.get(voter, incarnation) != incarnation}
        sides = {self.node, *compared} - {*theirs}, {node, *theirs} - {*compared}
        if not double or any(2 * len(side | double) <= len(self.voters) for side in sides):
            return None
        return (
            f"nodes {self.node} and {node} know node {min(double)} by different data directories, so they may have begun two "
            "clusters: leave only the side running that has your rows, and restore its `marble backup --survivors` as a new cluster"
        )

    def _is_foreign(self, node: int, mark: int, met: Mapping[int, int], members: Collection[int]) -> bool:
        if node in self.voters or not _is_mark(mark):
            return False
        first = _bits(self.voters)
        if not first:  # Who has joined knows the beginning by those whom he has met.
            marks = {*filter(_is_mark, (each >> RANDOM_BITS for each in met.values()))}
            for each in marks:
                first |= _voters_of(each)
            # The mark of a restore does not name the first voters, of whom some may have begun empty.
            may_be_first = first & _bits([node]) if first else not members or node in members
            if not marks or mark in marks or may_be_first:
                return False
        theirs = _voters_of(mark)
        strangers = theirs & ~(first | _bits(each for each in members if each in met or each == self.node))
        return mark >> STATE_BITS == RESTORED or 2 * strangers.bit_count() > theirs.bit_count()


def _is_mark(mark: int) -> bool:
    return mark >> VOTER_BITS == FOUNDER or mark >> STATE_BITS == RESTORED


def _voters_of(mark: int) -> int:
    return mark % (1 << VOTER_BITS) if mark >> VOTER_BITS == FOUNDER else 0


def _bits(nodes: Iterable[int]) -> int:
    return sum({1 << node % VOTER_BITS for node in nodes})
