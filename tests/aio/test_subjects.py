"""Threads and room of calls about different tables."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future

import pytest
from aio.running import run, wait_until
from server.cluster import WAIT_S

from marble.aio.calls import Calls
from marble.aio.crews import CREWS_MAX, Crews


def test_any_number_of_subjects_has_few_threads_and_leaves_those_of_plain_calls() -> None:
    crews, go_on = Crews(1, "crew"), threading.Event()
    stuck = [crews.submit(subject, lambda: go_on.wait(WAIT_S) and threading.get_ident()) for subject in range(100)]
    crews.submit(None, go_on.set).result(WAIT_S / 2)
    assert len({each.result(WAIT_S) for each in stuck}) == CREWS_MAX
    crews.shutdown()


def test_tables_with_partitions_share_their_bytes_and_leave_those_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.aio.window.BYTES_MAX", 4)

    async def main() -> None:
        calls, answer, sent = Calls(), Future[int](), []

        def write(subject: str | None) -> asyncio.Task[int]:
            return asyncio.create_task(calls.about(subject).write(1, lambda: sent.append(subject) or answer))

        writes = [write(subject) for subject in (*"aaaabb", None)]
        cancelled = write("b")
        await wait_until(lambda: None in sent, "the write into a table without partitions")
        assert sent == [*"aaab", None]
        cancelled.cancel()
        answer.set_result(1)
        assert await asyncio.gather(*writes) == [1] * 7
        assert all(calls.here.window_of(subject).is_empty for subject in sent)
        await calls.close(lambda: None)

    run(main)
