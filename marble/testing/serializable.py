"""Checks that transactions are strictly serializable.

There must be one order of the committed transactions in which each reads what those before it left, and which keeps one that ended
before another began ahead of that. The search tries each transaction that may come next, and remembers its dead ends.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from marble.testing.ledger import Violation

STATES_MAX: Final = 200_000

type Rows = dict[int, int]


class Step(NamedTuple):
    """One call in a transaction, about the keys in ``keys``.

    A read has found the ``rows``; a write sets them; an addition adds them to rows that exist; and a requirement demands that rows are
    no smaller.
    """

    kind: Literal["read", "write", "delete", "add", "require"]
    keys: Sequence[int]
    rows: Rows


@dataclass(slots=True, eq=False)
class Transaction:
    """``ended``: when its caller learned of the commit. ``previous``: the one after which it was pipelined."""

    name: str
    begun: int
    previous: Transaction | None = None
    ended: float = math.inf
    steps: list[Step] = field(default_factory=list)

    def __str__(self) -> str:
        steps = "; ".join(f"{kind} {[*keys]} {rows}" for kind, keys, rows in self.steps)
        return f"{self.name} [{self.begun}, {self.ended}]: {steps}"

    def applied_to(self, before: Rows) -> Rows | None:
        """The rows that it leaves; None if it cannot have run on these."""
        state = dict(before)
        for kind, keys, rows in self.steps:
            found = {key: state[key] for key in keys if key in state}
            if kind == "read" and found != rows:
                return None
            if kind in ("add", "require") and len(found) < len(keys):
                return None
            if kind == "require" and any(found[key] < least for key, least in rows.items()):
                return None
            if kind == "delete":
                state = {key: value for key, value in state.items() if key not in found}
            elif kind == "write":
                state |= rows
            elif kind == "add":
                state |= {key: found[key] + more for key, more in rows.items()}
        return state


def check_serializable(committed: Sequence[Transaction]) -> bool:
    """Raise Violation unless there is such an order, from empty tables on. Returns False if the search was given up."""
    for each in committed:
        if each.previous is not None and each.previous not in committed:
            raise Violation(f"{each} has committed, although the one before it has not: {each.previous}")
    stack: list[tuple[tuple[Transaction, ...], Rows]] = [(tuple(sorted(committed, key=lambda each: each.begun)), {})]
    furthest = stack[0]
    seen: set[object] = set()
    while stack:
        left, state = stack.pop()
        if not left:
            return True
        if len(seen) > STATES_MAX:
            return False
        furthest = min(furthest, (left, state), key=lambda each: len(each[0]))
        first_end = min(each.ended for each in left)
        for each in reversed([each for each in left if each.begun <= first_end and each.previous not in left]):
            if (after := each.applied_to(state)) is not None:
                rest = tuple(other for other in left if other is not each)
                if (known := (rest, frozenset(after.items()))) not in seen:
                    seen.add(known)
                    stack.append((rest, after))
    left, state = furthest
    candidates = "\n".join(f"  {each}" for each in left[:6])
    raise Violation(f"no serial order explains the transactions. None of these can follow {state}:\n{candidates}")
