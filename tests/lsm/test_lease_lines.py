"""Who of those who wait for a lease is told, and when."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator

import pytest

from marble.errors import UnavailableError
from marble.lsm import lease_lines

WAIT_S = 30.0


class Place:
    """One lease, which has `left_s` yet, and what its waiters were told."""

    def __init__(self) -> None:
        self.left_s = 600.0
        self.lines = lease_lines.LeaseLines(lambda name: self.left_s)
        self.told = queue.Queue[tuple[str, bool]]()
        self.ends: list[Callable[[], None]] = []

    def join(self, who: str, waited_s: float | None = 0, free_s: float = 600, timeout_s: float = 600) -> None:
        self.ends.append(self.lines.join("it", free_s, timeout_s, waited_s, lambda free: self.told.put((who, free))))

    def entry(self, left_s: float) -> list[tuple[str, bool]]:
        """Apply one, and give what was told by then."""
        self.left_s = left_s
        self.lines.note("it")
        self.lines.tell()
        return [self.told.get() for _ in range(self.told.qsize())]


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    monkeypatch.setattr(lease_lines, "HEAD_START_S", 600)
    yield (made := Place())
    for end in made.ends:
        end()
    assert (made.lines._lines, made.lines._ends) == ({}, {})


def test_one_is_told_each_time_and_who_has_waited_before_keeps_his_place(place: Place) -> None:
    place.join("second", 100)
    place.join("third")
    place.join("first", 200)
    assert place.entry(600) == []
    assert [place.entry(0) for _ in range(3)] == [[(who, True)] for who in ("first", "second", "third")]


def test_nobody_depends_on_who_was_told_before_him(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_lines, "HEAD_START_S", 0.01)
    place.join("first", 100)
    place.join("second", free_s=0.05)
    assert [place.told.get(timeout=WAIT_S) for _ in range(2)] == [("first", True), ("second", True)]


def test_a_renewal_that_was_seen_counts_for_who_knows_nothing_of_it(place: Place) -> None:
    place.join("first")
    place.entry(600)
    place.join("second", free_s=0, timeout_s=0.01)
    assert place.told.get(timeout=WAIT_S) == ("second", False)


def test_who_does_not_say_how_long_he_has_waited_is_neither_last_nor_first_for_good(place: Place) -> None:
    firsts = set()
    for _ in range(60):
        place.join("patient", 100)
        place.join("silent", None)
        firsts.update(place.entry(0))
        place.entry(0)
        place.entry(600)
    assert firsts == {("patient", True), ("silent", True)}


def test_after_a_snapshot_somebody_asks(place: Place) -> None:
    place.join("first")
    place.lines.tell_all()
    assert place.told.get_nowait() == ("first", True)


def test_one_too_many_is_refused(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_lines, "WAITERS_MAX", 1)
    place.join("first")
    with pytest.raises(UnavailableError, match="1 wait for leases at this node already"):
        place.join("second")


def test_whose_time_is_up_while_nobody_has_it_may_ask(place: Place) -> None:
    place.join("gone", 100)
    place.join("last", free_s=60)
    assert place.entry(0) == [("gone", True)]
    place.ends[-1]()
    assert place.told.get_nowait() == ("last", True)


@pytest.mark.slow
def test_many_who_have_gone_do_not_get_a_head_start_each(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_lines, "HEAD_START_S", 0.05)
    for _ in range(5000):
        place.join("gone", 100)
    told = threading.Event()
    place.ends.append(place.lines.join("it", 600, 600, 0, lambda free: told.set()))
    place.entry(0)
    assert told.wait(WAIT_S)
