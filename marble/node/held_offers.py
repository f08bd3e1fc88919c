"""Offers that wait because a transaction over several groups holds what they want to change.

They are proposed when it has ended, in their order: `marble.lsm.held_keys` would refuse them before that.

Rule 1: what one session offers keeps its order, and so does what comes without any. Steps of transactions pass the others, since somebody
may wait for them here.
Rule 2: nothing is held anew that somebody waits for, or his turn might never come.

The engine thread owns it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from marble._core.raft import Proposal
from marble.lsm import payload
from marble.lsm.held_keys import wanted_by
from marble.lsm.machine import TableMachine
from marble.model.features import LEVEL_OF
from marble.model.joint_changes import LOCKING, HeldPart, Keys, holders
from marble.replica.futures import Offer
from marble.types import EntryKind


@dataclass(slots=True)
class _Wish:
    """What an offer was found to say. Hundreds may wait for one row, and all are looked at whenever that is let go.

    ``holder``: the transaction for which it is to hold rows. ``keys``: those that it wants; empty if they are not known.
    """

    offer: Offer
    holder: int | None
    keys: dict[int, Keys]

    @staticmethod
    def of(offer: Offer) -> _Wish:
        entry = offer.proposal
        step = payload.decode_step(entry.payload) if entry.kind == EntryKind.JOINT else None
        return _Wish(offer, step.transaction if step is not None and step.kind in LOCKING else None, {})


class HeldOffers:
    """Those of one group. `timeout_s`: how long one may wait.

    - ``waiting``: they, in their order.
    - ``looked``: whether the last offers were looked at one by one.
    """

    def __init__(self, machine: object, timeout_s: float) -> None:
        self.waiting: list[Offer] = []
        self.looked = False
        self._machine = machine if isinstance(machine, TableMachine) else None
        self._timeout_s = timeout_s
        self._term = self._unknown = 0
        """In which term this node leads; and up to where its log may hold something that nobody knows yet."""
        self._coming: list[tuple[Proposal, int, HeldPart]] = []
        """What will be held by entries that are on their way, with their indexes; 0: not proposed yet."""
        self._seen: tuple[object, int, bool] | None = None
        """What was held when it was last looked at."""
        self._wishes: dict[int, _Wish] = {}
        """Of those that wait, by their identity. They stay true: no table changes its key or its first id."""

    @property
    def may_go(self) -> bool:
        """Whether something that waits may be proposed by now."""
        seen, now = self._seen, self._now()
        same = seen is now or (seen is not None and now is not None and seen[0] is now[0] and seen[1:] == now[1:])
        return bool(self.waiting) and not same

    @property
    def has_locks(self) -> bool:
        """Whether rows are locked, or will be by entries in flight."""
        return self._now() is not None

    def _now(self) -> tuple[object, int, bool] | None:
        """None: nobody has to wait."""
        machine = self._machine
        if machine is None or not self._term:
            return None
        applied, held = machine.applied_index, machine.joint.held
        coming = sum(1 for _, index, _ in self._coming if index > applied) if self._coming else 0
        return (held, coming, applied < self._unknown) if held or coming or applied < self._unknown else None

    def led(self, term: int, last_index: int) -> None:
        """This node leads in `term`, or not (0), with a log up to `last_index`."""
        if term != self._term:
            self._term, self._coming = term, []
            if self._machine is not None and self._machine.feature_level >= LEVEL_OF[EntryKind.JOINT]:
                self._unknown = last_index

    def take(self, offers: list[Offer], now: float, *, steps: bool) -> tuple[list[Offer], list[Offer]]:
        """Which of `offers`, and of those that wait, may be proposed; and which may wait no longer. `steps`: some may hold something."""
        seen = self._seen = self._now()
        machine = self._machine
        steps = steps and any(offer.proposal.kind == EntryKind.JOINT for offer in offers)
        self.looked = machine is not None and bool(self._term) and (steps or bool(self.waiting) or seen is not None)
        if self.waiting:
            offers, self.waiting = [*self.waiting, *offers], []
        wishes, self._wishes = self._wishes, {}
        if machine is None or not self.looked:
            return offers, []
        self._coming = [each for each in self._coming if each[1] > machine.applied_index]
        held = [*machine.joint.held.values(), *(part for _, _, part in self._coming)]
        free: list[Offer] = []
        late: list[Offer] = []
        stopped: set[int] = set()
        awaited: list[HeldPart] = []
        for offer in offers:
            wish = wishes.get(id(offer)) or _Wish.of(offer)
            entry, holder = offer.proposal, wish.holder
            if holder is not None and any(part.transaction == holder for part in held):
                free.append(offer)  # Its answer was lost.
                continue
            is_step = entry.kind == EntryKind.JOINT
            waits = not is_step and ((seen is not None and seen[2]) or entry.session in stopped)
            if not waits and not wish.keys:
                wish.keys = wanted_by(entry.kind, entry.table, entry.payload, machine.catalog, machine.checked)
            part = HeldPart(holder or 0, 0, 0, entry.payload, {} if waits else wish.keys)
            if not (waits or _meets(part, held) or (holder is not None and _meets(part, awaited))):
                free.append(offer)
                if holder is not None:
                    held.append(part)
                    self._coming.append((entry, 0, part))
            elif self._may_wait(offer, now):
                self.waiting.append(offer)
                self._wishes[id(offer)] = wish
                awaited.append(part)
                if not is_step:
                    stopped.add(entry.session)
            else:
                late.append(offer)
        return free, late

    def _may_wait(self, offer: Offer, now: float) -> bool:
        patient = offer.lane is None or offer.lane.patient
        return patient and (offer.came is None or now <= offer.came + self._timeout_s)

    def proposed(self, first: int, offers: Sequence[Offer]) -> None:
        """`offers` stand in the log from index `first` on."""
        new = {id(entry): part for entry, index, part in self._coming if not index}
        self._coming = [each for each in self._coming if each[1]]
        if new:
            places = [(offer.proposal, index) for index, offer in enumerate(offers, first) if id(offer.proposal) in new]
            self._coming += [(entry, index, new[id(entry)]) for entry, index in places]


def _meets(part: HeldPart, others: Sequence[HeldPart]) -> bool:
    return any(holders(others, table, keys) for table, keys in part.keys.items())
