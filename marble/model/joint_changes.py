"""Transactions whose rows are in several groups: all of these make their parts, or none does.

Each group but one, which decides, first *holds* the keys of its part. The one that decides makes its own part with the decision, in one
entry of its log, and after that the others make theirs. Whoever carries a transaction out may be gone after each step: then the leaders of
the groups that hold something ask the one that decides, and finish it (`marble.node.joint_changes`).

Invariants:
- a transaction has one outcome. It is made if its DECIDE took effect, and given up if an ASK did so before that, or it came too late;
- from a HOLD until the outcome is carried out nobody else changes what is held, nor reads it as present;
- the group that decides is there as long as one that holds a part (`needs_catalog`);
- by the times of the groups' logs no HOLD is later than the DECIDE, and no MAKE earlier. So each moment has all of it or nothing.

Rule 1: who waits for what another transaction holds has nothing held in a group that comes later (`order_of`). So none waits for itself.
"""

from __future__ import annotations

import enum
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa

from marble.errors import ForbiddenError, MarbleError, OutcomeUnknownError, UnauthenticatedError, UnavailableError
from marble.model.partitioning import partition_of

CATALOG_GROUP: Final = 0
"""The group of all tables without partitions."""

DECIDE_US: Final = 30_000_000
"""How long after its first HOLD a transaction may still be decided. After that it is known to be given up, without a note."""

HELD_MAX: Final = 4096
"""Transactions that one group has something held for: more than its clients have under way."""

GROUPS_MAX: Final = 1024
"""That one transaction may concern: as many as a table has partitions."""


class StepKind(enum.IntEnum):
    """What a JOINT entry does. The numbers are on disk and on the wire: never reuse one."""

    HOLD = 1
    """Hold the keys of a part, whose conditions must be true. Answers the entry's time."""
    DECIDE = 2
    """Make the part of this group, and with that decide that all others make theirs. Answers the entry's time; 0: it was given up."""
    MAKE = 3
    """Make a part that is held."""
    DROP = 4
    """Let go of a part."""
    ASK = 5
    """Answers when it was decided that the transaction is made, or 0: from here on it is given up."""
    FORGET = 6
    """All groups have done what was decided on these transactions."""
    TELL = 7
    """From here on between leaders, no entry. What an ASK has answered."""
    CHECK = 8
    """For which of these transactions is nothing held any more?"""
    DONE = 9
    """For these."""


@dataclass(frozen=True, slots=True)
class JointStep:
    """One step.

    - ``transaction``: a number that its caller draws; not 0.
    - ``group``: HOLD: the one that decides. Between leaders: whom it is for.
    - ``times``: DECIDE: those of the first and the last HOLD. MAKE, TELL: that of the decision.
    - ``numbers``: DECIDE: the groups that hold something. FORGET, CHECK, DONE: transactions.
    - ``sender``: between leaders: the group that says so.
    """

    kind: StepKind
    transaction: int = 0
    group: int = 0
    times: tuple[int, ...] = ()
    numbers: tuple[int, ...] = ()
    sender: int = 0


@dataclass(frozen=True, slots=True)
class Keys:
    """Some keys of one table, encoded, and ranges of them: ``lower <= key < upper``; None is no bound."""

    single: frozenset[bytes] = frozenset()
    ranges: tuple[tuple[bytes, bytes | None], ...] = ()

    def __or__(self, other: Keys) -> Keys:
        return Keys(self.single | other.single, self.ranges + other.ranges)

    def meets(self, other: Keys) -> bool:
        """Whether some key may be in both."""
        return (
            not self.single.isdisjoint(other.single)
            or any(_within(key, each) for each in self.ranges for key in other.single)
            or any(_within(key, each) for each in other.ranges for key in self.single)
            or any(_overlap(one, another) for one in self.ranges for another in other.ranges)
        )


ALL_KEYS: Final = Keys(ranges=((b"", None),))


def _within(key: bytes, keys: tuple[bytes, bytes | None]) -> bool:
    return key >= keys[0] and (keys[1] is None or key < keys[1])


def _overlap(one: tuple[bytes, bytes | None], another: tuple[bytes, bytes | None]) -> bool:
    return (one[1] is None or another[0] < one[1]) and (another[1] is None or one[0] < another[1])


@dataclass(frozen=True, slots=True)
class HeldPart:
    """What a transaction holds in one group.

    - ``decides``: the group that decides.
    - ``time_us``: that of the HOLD.
    - ``part``: its payload.
    - ``keys``: by the first ids of their tables.
    """

    transaction: int
    decides: int
    time_us: int
    part: pa.Buffer = field(repr=False)
    keys: Mapping[int, Keys] = field(default_factory=dict, repr=False)


def holders(held: Iterable[HeldPart], table: int, keys: Keys) -> list[int]:
    """The transactions of `held` that hold some of `keys`."""
    return [each.transaction for each in held if table in each.keys and each.keys[table].meets(keys)]


def order_of(group: int) -> tuple[bool, int]:
    """Orders groups as transactions go through them. Group 0, which all share, is the last, which decides: nothing is ever held there."""
    return group == CATALOG_GROUP, group


def needs_catalog(groups: Iterable[int]) -> bool:
    """Whether group 0 must decide for these `groups`, if only with an empty part: some can be dropped while others stay."""
    return len({partition_of(group)[0] for group in groups}) > 1


Answer = int | MarbleError
Steps = Sequence[tuple[int, JointStep]]
"""Groups, and what each is to do."""


def carried_out(transaction: int, groups: Iterable[int]) -> Generator[Steps, Sequence[Answer], bool]:
    """The steps that carry out a transaction with parts in these `groups`: what is to be done at the same time, and then heard of.

    Returns whether it has been made; else it was given up, since it took too long, and may begin anew.

    Raises
    ------
    MarbleError
        What one of them answered: nothing is made.
    OutcomeUnknownError
        Whether it is made is not known.
    """
    *holding, decides = sorted(groups, key=order_of)
    held: list[int] = []
    times: list[int] = []
    try:
        for group in holding:
            held.append(group)
            [answer] = yield [(group, JointStep(StepKind.HOLD, transaction, decides))]
            times.append(_time(answer))
        [answer] = yield [
            (decides, JointStep(StepKind.DECIDE, transaction, times=(min(times), max(times)), numbers=tuple(held)))
        ]
        decided = _time(answer)
    except MarbleError as error:
        if isinstance(error, OutcomeUnknownError) and len(times) == len(holding):
            raise
        yield [(group, JointStep(StepKind.DROP, transaction)) for group in held]
        if isinstance(error, OutcomeUnknownError):
            if isinstance(error.__cause__, ForbiddenError | UnauthenticatedError):
                raise error.__cause__ from None  # No repeat would help.
            raise UnavailableError(
                f"nothing was done: a group that takes part did not answer ({error}); retry later"
            ) from error
        raise
    if not decided:
        yield [(group, JointStep(StepKind.DROP, transaction)) for group in held]
        return False
    # Those that cannot be reached will hear of it.
    yield [(group, JointStep(StepKind.MAKE, transaction, times=(decided,))) for group in held]
    return True


def _time(answer: Answer) -> int:
    if isinstance(answer, MarbleError):
        raise answer
    return answer
