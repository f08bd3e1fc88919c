"""Whom a client asks, and how long it waits for whom: nodes that it was given, those that they named, and who of them fell silent.

Rule 1: a node that does not answer costs a moment once. It is asked last from then on, and briefly; more patiently each time, since it may
only be busy. Its first answer ends that.
Rule 2: whether somebody is there is found out by a question that is answered at once (``ping``), not by one that may take its time.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from marble._core.threads import Semaphore, acquired
from marble.errors import UnavailableError

PROBE_TIMEOUT_S: Final = 1.0
"""How long a node may take to answer that it is there, or who leads, before the next one is asked."""

SILENT_TIMEOUT_MIN_S: Final = 0.25
SILENT_TIMEOUT_MAX_S: Final = 2.0
"""The same of one that did not answer the last time; doubling with each time."""

FRESH_S: Final = 1.0
"""Who answered so long ago is taken to be there."""

PATIENT_S: Final = 20.0
"""For so long after a call was cut short to ask whether its node is there, none is: slow answers would all be computed twice."""

SEARCHES_MAX: Final = 8
"""So many partitions of a client look for their leaders at a time. Hundreds would keep each other too busy to hear the answers, take that
for silence, and look further."""


class Presence:
    """Which nodes there are, which do not answer, and who asks them: shared by all partitions that one client knows. Thread-safe.

    - ``nodes`` gives the endpoints of all, without asking for each partition; ``named`` are those that a node spoke of last.
    - ``silent`` has those that did not answer, with how many times in a row, and ``heard`` when the others last did. Both are hints:
      threads may overtake one another here, at the cost of a question.
    """

    def __init__(self, nodes: Callable[[], Iterable[str]] = tuple) -> None:
        self.nodes = nodes
        self.named: tuple[str, ...] = ()
        self.silent: dict[str, int] = {}
        self.heard: dict[str, float] = {}
        self.cut: dict[str, float] = {}
        """When a call to each was last cut short."""
        self._asked: set[str] = set()
        self._partition_searches = Semaphore(SEARCHES_MAX)
        self._catalog_searches = Semaphore(SEARCHES_MAX)
        """Group 0 is not to wait for partitions whose nodes are away."""

    @contextlib.contextmanager
    def searching(self, deadline: float, group: int | None = None) -> Iterator[None]:
        """Look for a leader in here. Raises UnavailableError if `SEARCHES_MAX` others still do so at `deadline` (``time.monotonic()``)."""
        searches = self._catalog_searches if group == 0 else self._partition_searches
        with acquired(searches, deadline - time.monotonic()) as held:
            if not held:
                raise UnavailableError(
                    "many partitions look for their leaders, and this one could not begin to in time"
                )
            yield

    @contextlib.contextmanager
    def asking(self, endpoint: str) -> Iterator[bool]:
        """Whether to ask this node in here: one that fell silent only if nobody else waits for its answer."""
        asks = endpoint not in self.silent or endpoint not in self._asked
        if asks:
            self._asked.add(endpoint)
        try:
            yield asks
        finally:
            if asks:
                self._asked.discard(endpoint)


class EndpointTracker:
    """The nodes that one client knows.

    - ``given`` are the user's endpoints; what asks one replica about itself stays with them. ``learnt`` are the others that nodes named.
    - ``_unwilling`` has those that last answered that they cannot, and when. All are hints, as in `Presence`.

    Parameters
    ----------
    given
        ``host:port`` of some or all nodes.
    clock
        Monotonic seconds.
    presence
        What is known of the nodes elsewhere, too.
    """

    def __init__(
        self, given: Sequence[str], clock: Callable[[], float] = time.monotonic, presence: Presence | None = None
    ) -> None:
        self.given = tuple(given)
        self.learnt: tuple[str, ...] = ()
        self._leader: str | None = None
        self.term = 0
        """In which the last node that was found to lead did so."""
        self._clock = clock
        self.presence = presence or Presence()
        self._silent = self.presence.silent
        self._unwilling: dict[str, float] = {}
        self._heard: dict[str, float] = {}

    @property
    def leader(self) -> str | None:
        """A guess, which every use may find wrong.

        Never a node that fell silent, for whichever partition: that is asked last, so no call would find out that it is gone.
        """
        leader = self._leader
        return None if leader in self._silent else leader

    @leader.setter
    def leader(self, endpoint: str | None) -> None:
        self._leader = endpoint

    def suggest(self, leader: str) -> None:
        """A node has named the `leader`, which is to be asked first whether it is."""
        self._leader = leader
        self._heard.pop(leader, None)

    def candidates(self) -> list[str]:
        """All known nodes, the likely leader first, those last that did not answer."""
        leader = self.leader
        others = [each for each in (*self.given, *self.learnt) if each != leader]
        return self.willing_first(others if leader is None else [leader, *others])

    def willing_first(self, endpoints: Sequence[str]) -> list[str]:
        """These, those last that did not answer or could not help, and of them the latest."""
        return sorted(endpoints, key=lambda each: (each in self._silent, self._unwilling.get(each, -math.inf)))

    def learn(self, status: Mapping[str, Any]) -> None:
        """A node has said which nodes there are."""
        self.presence.named = named = tuple(status["nodes"].values())
        self.learn_all(named)

    def learn_more(self, endpoints: Iterable[str]) -> None:
        """There are nodes here, too."""
        self.learn_all(dict.fromkeys((*self.learnt, *endpoints)))

    def learn_all(self, endpoints: Iterable[str]) -> None:
        """All nodes are here."""
        self.learnt = tuple(each for each in endpoints if each not in self.given)

    def answered(self, endpoint: str) -> None:
        """It is there."""
        self._heard[endpoint] = self.presence.heard[endpoint] = self._clock()
        self._silent.pop(endpoint, None)

    def helped(self, endpoint: str) -> None:
        """It did what was asked of it."""
        self.answered(endpoint)
        self._unwilling.pop(endpoint, None)

    def refused(self, endpoint: str) -> None:
        """It could not do what was asked of it, or did not in time."""
        self._unwilling[endpoint] = self._clock()
        self._heard.pop(endpoint, None)
        self.presence.heard.pop(endpoint, None)
        if self._leader == endpoint:
            self._leader = None

    def fell_silent(self, endpoint: str) -> None:
        """It does not answer."""
        self._silent[endpoint] = self._silent.get(endpoint, 0) + 1
        self.refused(endpoint)

    def is_silent(self, endpoint: str) -> bool:
        """Whether it did not answer the last time."""
        return endpoint in self._silent

    def is_fresh(self, endpoint: str) -> bool:
        """Whether it answered a moment ago."""
        return self._clock() - self._heard.get(endpoint, -FRESH_S) < FRESH_S

    def node_is_fresh(self, endpoint: str) -> bool:
        """The same, also if that was about another partition."""
        return self._clock() - self.presence.heard.get(endpoint, -FRESH_S) < FRESH_S

    def cut_short(self, endpoint: str) -> None:
        """A call was ended to ask whether it is there. Only what it has answered in the meantime says so."""
        now = self.presence.cut[endpoint] = self._clock()
        if now - self.presence.heard.get(endpoint, now) > FRESH_S / 2:
            self.presence.heard.pop(endpoint, None)

    def may_cut(self, endpoint: str) -> bool:
        """Whether that was long enough ago."""
        return self._clock() - self.presence.cut.get(endpoint, -math.inf) >= PATIENT_S

    def patience_s(self, endpoint: str) -> float:
        """How long it may take to say that it is there."""
        times = min(self._silent.get(endpoint, 0), 16)
        if not times:
            return PROBE_TIMEOUT_S
        return min(math.ldexp(SILENT_TIMEOUT_MIN_S, times - 1), SILENT_TIMEOUT_MAX_S)
