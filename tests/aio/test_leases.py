"""Hundreds of tasks that hold leases or wait for them: they cost no thread each, and all keep their times."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import Counter
from concurrent.futures import Future
from typing import Any

import pytest
from aio.conftest import Connect
from aio.running import run, standing, wait_until
from server.cluster import WAIT_S

import marble.aio
from marble.aio.calls import Calls
from marble.errors import UnavailableError
from marble.lsm.lease_lines import LeaseLines
from marble.model.leases import LeaseAction, LeaseRequest

TASKS = 150


def lease_threads() -> int:
    return sum(thread.name == "marble-aio-lease" for thread in threading.enumerate())


async def token_of(lease: marble.aio.Lease) -> int:
    async with lease:
        return lease.token


@pytest.fixture
def joined(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How often somebody has begun to wait at a node, by the lease."""
    join, found = LeaseLines.join, Counter[str]()

    def counted(lines: LeaseLines, name: str, *more: Any) -> Any:
        found[name] += 1
        return join(lines, name, *more)

    monkeypatch.setattr(LeaseLines, "join", counted)
    return found


@pytest.mark.slow(sample=1)
def test_who_waits_has_no_thread(connect: Connect, joined: Counter[str]) -> None:
    async def main() -> None:
        async with connect() as db:
            async with contextlib.AsyncExitStack() as stack:
                held = [await stack.enter_async_context(db.lease(f"n{each}", ttl_s=600)) for each in range(TASKS)]
                waiters = asyncio.gather(*(token_of(db.lease(each.name)) for each in held))
                await wait_until(lambda: len(joined) == TASKS and not lease_threads(), "all wait without a thread")
            assert min(await waiters) > held[-1].token

    run(main)


def test_those_who_want_the_same_one_wait_at_their_client(connect: Connect, joined: Counter[str]) -> None:
    async def main() -> None:
        async with connect() as db:
            async with db.lease("same", ttl_s=600):
                tasks = [asyncio.create_task(token_of(db.lease("same", timeout_s=600))) for _ in range(TASKS)]
                await wait_until(lambda: joined and standing(db) == TASKS, "all wait")
                for timeout_s in (0, 0.2):
                    with pytest.raises(UnavailableError, match="held by another"):
                        await token_of(db.lease("same", timeout_s=timeout_s))
                assert joined["same"] < TASKS / 4
                for task in tasks[::2]:
                    task.cancel()
            assert len(set(await asyncio.gather(*tasks[1::2]))) == TASKS / 2
            await wait_until(lambda: not db._calls._endings, "nothing is left to closing")

    run(main)


class Keeper:
    """Answers a TAKE with the next of `answers`, and grants when there is none; each only once ``awake`` is set."""

    def __init__(self, *answers: int | Exception) -> None:
        self.answers = [*answers]
        self.awake = threading.Event()
        self.asked: list[LeaseAction] = []
        self.told: Future[int] = Future()
        self.waits: list[bool] = []
        self.free_s: list[float] = []

    def lease(self, request: LeaseRequest, timeout_s: float | None) -> int:
        self.asked.append(request.action)
        assert self.awake.wait(WAIT_S)
        answer = self.answers.pop(0) if self.answers else 7
        if isinstance(answer, Exception):
            raise answer
        return answer

    def await_lease(self, name: str, free_s: float, timeout_s: float, waited_s: float, detached: bool) -> Any:
        self.waits.append(detached)
        self.free_s.append(free_s)
        return self.told if detached else True

    def want(self, calls: Calls, name: str, timeout_s: float | None) -> asyncio.Task[int]:
        return asyncio.create_task(token_of(marble.aio.Lease(self, calls, name, 600, timeout_s, None)))


@pytest.mark.parametrize("timeout_s", [0, None])
def test_a_timeout_holds_behind_questions_that_hang(timeout_s: float | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.runtime.errands.WIDTH", 1)

    async def main() -> None:
        keeper, calls = Keeper(), Calls()
        calls.patience.timeout_s = 0.3
        first = keeper.want(calls, "first", 600)
        with pytest.raises(UnavailableError, match="'second' was not asked for"):
            await keeper.want(calls, "second", timeout_s)
        keeper.awake.set()
        assert await first == 7
        await calls.close(list)
        assert keeper.asked == [LeaseAction.TAKE, LeaseAction.RELEASE]

    run(main)


def test_a_line_does_not_wait_out_a_silence_one_after_the_other() -> None:
    async def main() -> None:
        keeper, calls = Keeper(*[UnavailableError("no node answers")] * TASKS), Calls()
        calls.patience.timeout_s = 1.0
        tasks = [keeper.want(calls, "same", None) for _ in range(TASKS)]
        await wait_until(lambda: len(keeper.asked) == 2, "the first ones ask")
        asyncio.get_running_loop().call_later(calls.patience.timeout_s, keeper.awake.set)
        assert {type(each) for each in await asyncio.gather(*tasks, return_exceptions=True)} == {UnavailableError}
        await calls.close(list)
        assert len(keeper.asked) == 2

    run(main)


@pytest.mark.parametrize(
    ("error", "waits"),
    [(None, [True, True]), (UnavailableError("gone"), [True, True])],
    ids=["silent", "gone"],
)
def test_who_is_told_nothing_asks_again(
    error: Exception | None, waits: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.aio.lease.LATE_S", 0.05 - marble.aio.lease.WAIT_S)

    async def main() -> None:
        keeper, calls = Keeper(-(10**9), -(10**9)), Calls()
        keeper.awake.set()
        if error is not None:
            keeper.told.set_exception(error)
        assert await keeper.want(calls, "it", None) == 7
        await calls.close(list)
        assert keeper.waits == waits

    run(main)


def test_what_is_granted_after_a_cancel_is_given_back() -> None:
    async def main() -> None:
        keeper, calls = Keeper(), Calls()
        task = keeper.want(calls, "it", None)
        await wait_until(lambda: keeper.asked, "the question")
        task.cancel()
        await asyncio.wait([task])
        keeper.awake.set()
        await wait_until(lambda: not calls._endings, "nothing is left to closing")
        assert keeper.asked == [LeaseAction.TAKE, LeaseAction.RELEASE]
        await calls.close(list)

    run(main)


@pytest.mark.parametrize("answers", [True, False], ids=["in time", "never"])
def test_closing_gives_back_what_a_cancelled_task_is_granted(answers: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.aio.calls.ENDINGS_S", WAIT_S if answers else 0.1)

    async def main() -> None:
        keeper, calls, before_the_end = Keeper(), Calls(), []
        task = keeper.want(calls, "it", None)
        await wait_until(lambda: keeper.asked, "the question")
        task.cancel()
        await asyncio.wait([task])
        if answers:
            asyncio.get_running_loop().call_later(0.1, keeper.awake.set)
        await calls.close(lambda: (before_the_end.extend(keeper.asked), keeper.awake.set()))
        assert before_the_end == [LeaseAction.TAKE, *[LeaseAction.RELEASE] * answers]

    run(main)


def test_who_moves_up_knows_when_the_lease_ends() -> None:
    async def main() -> None:
        keeper, calls = Keeper(*[-100_000_000] * 9), Calls()
        keeper.awake.set()
        *first, last = [keeper.want(calls, "it", None) for _ in range(3)]
        await wait_until(lambda: len(keeper.waits) >= 2, "two to wait")
        for task in first:
            task.cancel()
        await wait_until(lambda: len(keeper.waits) >= 3, "the third to wait")
        assert 0 < keeper.free_s[2] < 100
        last.cancel()
        await calls.close(list)

    run(main)
