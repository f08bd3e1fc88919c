"""Threads of calls about different tables."""

from __future__ import annotations

import threading

from server.cluster import WAIT_S

from marble.aio.crews import CREWS_MAX, Crews


def test_any_number_of_subjects_has_few_threads_and_leaves_those_of_plain_calls() -> None:
    crews, go_on = Crews(1, "crew"), threading.Event()
    stuck = [crews.submit(subject, lambda: go_on.wait(WAIT_S) and threading.get_ident()) for subject in range(100)]
    crews.submit(None, go_on.set).result(WAIT_S / 2)
    assert len({each.result(WAIT_S) for each in stuck}) == CREWS_MAX
    crews.shutdown()
