"""Waiting for a lease, without a node."""

from __future__ import annotations

import contextlib
import queue
import threading
from types import SimpleNamespace
from typing import Any

import pytest
from server.cluster import eventually
from server.test_without_threads import lacking

from marble.database import Lease, lease
from marble.errors import OutcomeUnknownError, UnavailableError, UsageError
from marble.model.leases import LeaseAction, LeaseRequest
from marble.runtime.errands import Errands


class Silent:
    """The holder has died, and the lease is free after 50 ms; a question is answered long before."""

    def __init__(self) -> None:
        self.asked = 0

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        self.asked += request.action is LeaseAction.TAKE
        return -50_000 if self.asked == 1 else 7

    def await_lease(self, name: str, free_s: float, timeout_s: float, waited_s: float) -> bool:
        return free_s == 0 or threading.Event().wait(0.005)


class Deaf:
    """Grants a lease, and then answers nothing."""

    def __init__(self) -> None:
        self.waits: list[float] = []
        self.asked = threading.Event()

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        if request.action is LeaseAction.TAKE:
            return 7
        assert timeout_s is not None
        self.waits.append(timeout_s)
        self.asked.set()
        raise UnavailableError("no node answers")


class Faulty:
    """Grants a lease, and fails as nobody thought of when it is to be renewed."""

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        return 7 if request.action is LeaseAction.TAKE else {}[request.name]


class Absent:
    """Leaves so many questions without an answer for their whole time, and grants what is asked after that."""

    def __init__(self, *errors: type[Exception]) -> None:
        self.errors = [*errors]
        self.unanswered: list[LeaseRequest] = []
        self.answered: queue.Queue[LeaseRequest] = queue.Queue()

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        if self.errors:
            self.unanswered.append(request)
            threading.Event().wait(timeout_s)
            raise self.errors.pop(0)("no answer in time")
        self.answered.put(request)
        return 7


@pytest.fixture
def brief(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in (("AGAIN_S", 0.01), ("ONCE_S", 0.02), ("ANSWER_S", 0.03)):
        monkeypatch.setattr(lease, name, seconds)


@pytest.mark.usefixtures("brief")
def test_a_lease_is_asked_for_during_all_of_its_timeout() -> None:
    backend: Any = Absent(UnavailableError, OutcomeUnknownError, UnavailableError)
    with Lease(backend, "a", 60.0, 60.0, None):
        assert backend.unanswered == [backend.answered.get_nowait()] * 3


@pytest.mark.usefixtures("brief")
def test_a_question_that_may_have_arrived_is_not_forgotten_over_one_that_was_refused() -> None:
    backend: Any = Absent(OutcomeUnknownError, UsageError)
    with pytest.raises(OutcomeUnknownError):
        Lease(backend, "a", 60.0, 60.0, None).__enter__()
    assert backend.answered.get_nowait().action is LeaseAction.RELEASE


@pytest.mark.usefixtures("brief")
def test_what_was_perhaps_granted_is_given_back_later_and_what_was_granted_since_is_not() -> None:
    backend: Any = Absent(*[OutcomeUnknownError] * 4)
    wanted = Lease(backend, "a", 60.0, 0, None)
    with pytest.raises(OutcomeUnknownError):
        wanted.__enter__()
    release = backend.answered.get(timeout=30)
    assert (release.action, release.holder) == (LeaseAction.RELEASE, backend.unanswered[0].holder)
    with wanted:
        assert backend.answered.get_nowait().holder != release.holder


def test_a_lease_that_was_granted_late_is_renewed_before_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    now, renewals = [0.0], []

    def grant(request: LeaseRequest, timeout_s: float | None) -> int:
        now[0] += 24
        if now[0] == 24:
            raise UnavailableError("no answer in time")
        return 7

    monkeypatch.setattr(lease, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(lease, "_yielded", {})
    monkeypatch.setattr(lease, "later", SimpleNamespace(call=lambda _, after_s, surely: renewals.append(after_s)))
    Lease(SimpleNamespace(lease=grant), "a", 30.0, 600.0, None).__enter__()
    assert (now, renewals) == ([48.0], [2.0])


@pytest.mark.parametrize(
    ("held_s", "name", "timeout_s", "pauses"),
    [(0.1, "a", None, [0.005]), (9, "a", 5, [0.01]), (0.001, "a", None, []), (9, "b", None, []), (9, "a", 0, [])],
)
def test_who_gave_it_back_lets_others_ask_first(
    monkeypatch: pytest.MonkeyPatch, held_s: float, name: str, timeout_s: float | None, pauses: list[float]
) -> None:
    now, waited = [1.0], []
    monkeypatch.setattr(lease, "time", SimpleNamespace(monotonic=lambda: now[0]))
    monkeypatch.setattr(lease, "_yielded", {})
    with Lease(Absent(), "a", 600.0, None, None):
        now[0] += held_s
    again = Lease(Absent(), name, 600.0, timeout_s, None)
    again._stop.wait = waited.append
    with again:
        assert waited == pytest.approx(pauses)


def test_a_holder_hears_of_the_loss_whatever_kept_it_from_renewing() -> None:
    backend: Any = Faulty()
    lost = threading.Event()
    with Lease(backend, "held", 1.0, None, lost.set) as lease:
        assert lost.wait(30)
        assert lease.lost.is_set()
        assert not lease.is_held


@pytest.mark.parametrize("times", [("10", None), (10.0, "5"), (10.0, float("nan")), (float("inf"), None), (True, None)])
def test_times_that_are_none_are_refused_at_once(times: Any) -> None:
    backend: Any = Deaf()
    with pytest.raises(UsageError, match=r"lease 'a': (ttl|timeout)_s must be a number of seconds"):
        Lease(backend, "a", *times, None)


def test_giving_back_a_long_lease_does_not_wait_for_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "RENEWALS", 1e6)
    backend: Any = Deaf()
    with Lease(backend, "held", 3600.0, None, None):
        assert backend.asked.wait(30)
    assert len(backend.waits) > 1
    assert max(backend.waits) <= lease.ANSWER_S


def test_a_lease_whose_time_is_longer_than_a_question_waits_becomes_free() -> None:
    backend: Any = Silent()
    with Lease(backend, "held", 60.0, 10.0, None) as lease:
        assert lease.token == 7
    assert backend.asked == 2


class Renewing:
    """Grants all, and notes what it has renewed. Renewals hang until ``awake`` is set."""

    def __init__(self) -> None:
        self.awake, self.asked = threading.Event(), threading.Event()
        self.renewed: list[str] = []

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        if request.action is LeaseAction.RENEW:
            self.asked.set()
            self.awake.wait(60)
            self.renewed.append(request.name)
        return 7


def test_leases_that_are_held_have_no_thread_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "RENEWALS", 1000)
    backend: Any = Renewing()
    backend.awake.set()
    before = threading.active_count()
    with contextlib.ExitStack() as held:
        for number in range(200):
            held.enter_context(Lease(backend, str(number), 600.0, None, None))
        eventually(lambda: len({*backend.renewed}) == 200 and len(backend.renewed) > 400, "all are renewed, and again")
        assert threading.active_count() < before + 100


def test_renewals_that_hang_delay_neither_word_of_a_loss_nor_other_keepers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "RENEWALS", 1000)
    monkeypatch.setattr("marble.runtime.errands.WIDTH", 1)
    hanging, other, lost = Renewing(), Renewing(), threading.Event()
    other.awake.set()
    with Lease(hanging, "long", 600.0, None, None) as long:
        assert hanging.asked.wait(30)
        with Lease(hanging, "short", 1.0, None, lost.set), Lease(other, "other", 600.0, None, None):
            assert lost.wait(30)
            assert other.asked.wait(30)
    assert not hanging.renewed
    assert not long.lost.is_set()
    hanging.awake.set()


def test_a_lease_is_renewed_while_no_thread_can_begin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "RENEWALS", 3000)
    monkeypatch.setattr(lease, "_errands", errands := Errands("renewing"))
    backend = Renewing()
    backend.awake.set()
    with Lease(backend, "held", 600.0, None, None):
        assert backend.asked.wait(30)
        with lacking("renewing"):
            before = len(backend.renewed)
            eventually(lambda: len(backend.renewed) > before + 2, "further renewals")
    eventually(lambda: not errands._working, "the thread to end")


def test_who_is_told_of_one_loss_may_give_back_all_his_leases() -> None:
    backend: Any = Deaf()
    both, done = threading.Barrier(2), threading.Semaphore(0)

    def give_up() -> None:
        both.wait(30)
        for each in held:
            each.release()
        done.release()

    held = [Lease(backend, name, 1.0, None, give_up).__enter__() for name in "ab"]
    assert all(done.acquire(timeout=30) for _ in held)
