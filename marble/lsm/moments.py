"""States of tables at one moment of the log's time, which several groups have alike: for who reads all of them at once.

Whoever wants the state of a moment says so before it has come. When the first entry of a later time is about to be applied, all entries up
to that moment have been, and none behind it. Who cannot wait at all groups at once announces the moment, and comes for its state later.
"""

from __future__ import annotations

import threading
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

from marble._core.apply import TimeGate
from marble.errors import LimitError, Reason, UnavailableError, UsageError
from marble.lsm.history import PublishedState

KEPT_US: Final = 30_000_000
"""For how long the state of an announced moment is kept, with its memory and files, if nobody comes for it."""

ANNOUNCED_MAX: Final = 256
"""So many are kept at a time: each may have a state of its own."""


@dataclass(slots=True)
class Moment:
    """``state``: what there was at ``time_us``, once that is known."""

    time_us: int
    state: Future[PublishedState] = field(default_factory=Future)


class Moments:
    """Those of one machine. `begin` is for its applying thread, all else for any."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._awaited: list[Moment] = []
        self._announced: dict[int, Moment] = {}
        self.gate = TimeGate()
        """Stops the native applier before an entry that ends an awaited moment."""

    def announce(self, time_us: int) -> None:
        """Keep the state at `time_us` for one `wait_for`, which may come after it. Raises as that, or UnavailableError."""
        with self._lock:
            self._expire(time_us)
            if len(self._announced) >= ANNOUNCED_MAX:
                raise LimitError.of(
                    "moments", f"{ANNOUNCED_MAX} read timestamps are kept for scans that have not started: retry"
                )
        moment = self.wait_for(time_us)
        with self._lock:
            self._announced[time_us] = moment

    def wait_for(self, time_us: int) -> Moment:
        """The state at `time_us`, to come. Raises UsageError if that moment is over."""
        moment = Moment(time_us)
        with self._lock:
            if time_us in self._announced:
                return self._announced.pop(time_us)
            if time_us <= (reached_us := self.gate.hold(time_us)):
                over = f"that timestamp has passed: the log's time is {reached_us}, and {time_us} was asked for"
                raise UsageError(over).because(Reason.TIMESTAMP_PASSED)
            self._awaited.append(moment)
        return moment

    def begin(self, time_us: int) -> list[Moment]:
        """Entries are about to be applied, the latest of them of `time_us`: the moments that end before one of them, in their order."""
        with self._lock:
            if self._announced:
                self._expire(time_us)
            if not self._awaited:
                self.gate.advance(time_us, ())
                return []
            ended = sorted((each for each in self._awaited if each.time_us < time_us), key=lambda each: each.time_us)
            self._awaited = [each for each in self._awaited if each.time_us >= time_us]
            self.gate.advance(time_us, [each.time_us for each in self._awaited])
        return ended

    def expire(self, time_us: int) -> None:
        """The log's time is `time_us`: release the announced states that no reader has come for."""
        if self._announced:
            with self._lock:
                self._expire(time_us)

    def _expire(self, time_us: int) -> None:
        for old in [self._announced.pop(each) for each in [*self._announced] if each + KEPT_US < time_us]:
            self._awaited = [each for each in self._awaited if each is not old]

    def forget(self, moments: list[Moment] | None = None) -> None:
        """Nobody will know the states of `moments`, or of any that is awaited."""
        if moments is None:
            with self._lock:
                moments, self._awaited = self._awaited, []
        for moment in moments:
            moment.state.set_exception(
                UnavailableError("the state at that timestamp is not known here: choose a later one")
            )
