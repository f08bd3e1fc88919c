"""Two-phase commit, for transactions over several groups and for those that exceed one log entry.

Each group but one, the decider, first prepares its part (HOLD), which locks its keys. The decider commits its own part together with
the decision (DECIDE), and then the others commit theirs (MAKE). The caller may die after any step. The leaders of prepared groups then
ask the decider, and finish the transaction (`marble.node.joint_changes`).

A staged transaction locks whole tables in all its groups (BEGIN), sends its changes in any number of entries (STAGE), and then
prepares each group (SEAL). The rest is the same, but DECIDE and MAKE carry no rows. Until it is sealed, a group may abort it alone.

Invariants:
- A transaction has one outcome. It commits if its DECIDE took effect, and aborts if an ASK came before that, or the DECIDE too late.
- From its lock until its outcome nothing else changes a key. From HOLD or SEAL on, linearizable reads of the key wait.
- The decider exists as long as any prepared group (`needs_catalog`).
- By the timestamps of the logs, no group prepares after the DECIDE or commits before it. So each timestamp has all of it or nothing.
- Transactions lock groups in a fixed order (`order_of`), so they cannot deadlock.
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
    """Abort a part. With a time, only a staged part that is not sealed and has taken no step since then."""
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
    BEGIN = 10
    """An entry again: lock the tables of a staged transaction. Its parts are conditions. Answers the entry's time."""
    STAGE = 11
    """Execute some parts of a staged transaction; none to keep it alive. Answers the entry's time; 0: it was aborted."""
    SEAL = 12
    """Prepare a staged transaction. Answers as STAGE."""


LOCKING: Final = (StepKind.HOLD, StepKind.BEGIN)

STAGED_IDLE_S: Final = 5.0
"""A staged transaction that takes no step for so long is aborted: its caller is taken to be dead."""


@dataclass(frozen=True, slots=True)
class JointStep:
    """One step.

    - ``transaction``: a number that its caller draws; not 0.
    - ``group``: HOLD, BEGIN: the one that decides. Between leaders: whom it is for.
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
    - ``is_open``: it is staged and not sealed, so readers need not wait for it. ``time_us`` is that of its latest step.
    """

    transaction: int
    decides: int
    time_us: int
    part: pa.Buffer = field(repr=False)
    keys: Mapping[int, Keys] = field(default_factory=dict, repr=False)
    is_open: bool = False


def holders(held: Iterable[HeldPart], table: int, keys: Keys) -> list[int]:
    """The transactions of `held` that hold some of `keys`."""
    return [each.transaction for each in held if table in each.keys and each.keys[table].meets(keys)]


def order_of(group: int) -> tuple[bool, int]:
    """Orders groups as transactions go through them. Group 0, which all share, is the last, which decides."""
    return group == CATALOG_GROUP, group


def needs_catalog(groups: Iterable[int]) -> bool:
    """Whether group 0 must decide for these `groups`, if only with an empty part: some can be dropped while others stay."""
    return len({partition_of(group)[0] for group in groups}) > 1


Answer = int | MarbleError
Steps = Sequence[tuple[int, JointStep]]
"""Groups, and what each is to do."""


def carried_out(transaction: int, groups: Iterable[int]) -> Generator[Steps, Sequence[Answer], bool]:
    """The steps of a transaction with parts in `groups`. It yields those to take at the same time, and is sent their answers.

    Returns whether it has committed. Otherwise it was aborted because it took too long, and may be retried.

    Raises
    ------
    OutcomeUnknownError
        It may or may not commit.
    MarbleError
        What a group answered. Nothing has committed.
    """
    *holding, decides = sorted(groups, key=order_of)
    times = yield from locked(transaction, holding, decides, StepKind.HOLD)
    return (yield from _decided(transaction, holding, decides, times))


def locked(
    transaction: int, groups: Sequence[int], decides: int, kind: StepKind
) -> Generator[Steps, Sequence[Answer], list[int]]:
    """The steps that lock `groups`, which are in `order_of`, by HOLD or BEGIN. Returns their times, or raises as `aborted`."""
    times = []
    for count, group in enumerate(groups, 1):
        [answer] = yield [(group, JointStep(kind, transaction, decides))]
        if isinstance(answer, MarbleError):
            yield from aborted(transaction, groups[:count], answer)
        times.append(_time(answer))
    return times


def sealed(transaction: int, groups: Sequence[int], decides: int) -> Generator[Steps, Sequence[Answer], bool]:
    """As `carried_out`, for a staged transaction whose stages have all been acknowledged."""
    answers = yield [(group, JointStep(StepKind.SEAL, transaction)) for group in groups]
    if not (yield from kept(transaction, groups, answers)):
        return False
    return (yield from _decided(transaction, groups, decides, [*map(_time, answers)]))


def kept(
    transaction: int, groups: Sequence[int], answers: Sequence[Answer]
) -> Generator[Steps, Sequence[Answer], bool]:
    """Whether a staged transaction goes on after these `answers` to its steps. Otherwise it is `aborted`."""
    for answer in answers:
        if isinstance(answer, MarbleError) or not answer:
            return (yield from aborted(transaction, groups, answer if isinstance(answer, MarbleError) else None))
    return True


def aborted(
    transaction: int, groups: Sequence[int], error: MarbleError | None = None
) -> Generator[Steps, Sequence[Answer], bool]:
    """The steps that unlock `groups` of a transaction that cannot commit. Raises what `error` means to the caller, or returns False."""
    yield [(group, JointStep(StepKind.DROP, transaction)) for group in groups]
    if isinstance(error, OutcomeUnknownError):
        if isinstance(error.__cause__, ForbiddenError | UnauthenticatedError):
            raise error.__cause__ from None  # No retry would help.
        raise UnavailableError(
            f"nothing was done: a group that takes part did not answer ({error}); retry later"
        ) from error
    if error is not None:
        raise error
    return False


def _decided(
    transaction: int, prepared: Sequence[int], decides: int, times: Sequence[int]
) -> Generator[Steps, Sequence[Answer], bool]:
    decide = JointStep(StepKind.DECIDE, transaction, times=(min(times), max(times)), numbers=tuple(prepared))
    [answer] = yield [(decides, decide)]
    if isinstance(answer, OutcomeUnknownError):
        raise answer
    if isinstance(answer, MarbleError) or not answer:
        return (yield from aborted(transaction, prepared, answer if isinstance(answer, MarbleError) else None))
    # The leaders finish it in groups that cannot be reached now.
    yield [(group, JointStep(StepKind.MAKE, transaction, times=(answer,))) for group in prepared]
    return True


def _time(answer: Answer) -> int:
    if isinstance(answer, MarbleError):
        raise answer
    return answer


class StateIndex(int):
    """The log index of a state that was read, with its `marble.lsm.view.TableView.joint_index`."""

    joint: int


def state_index(index: int, joint: int) -> int:
    """A `StateIndex`, or just `index` in a group that has never had a distributed transaction."""
    if not joint:
        return index
    made = StateIndex(index)
    made.joint = joint
    return made
