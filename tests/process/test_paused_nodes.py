"""A client with a short `timeout_s` does not wait for a paused node as long as one with the usual would."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path

import pytest
from process.test_descriptors import SCHEMA, limited
from process.test_kill import DEADLINE_S, wait_for

import marble
from marble.errors import UnavailableError

CONNECT_S = 2.0
"""What an attempt to connect may take otherwise."""


def test_a_look_up_ends_in_time(tmp_path: Path) -> None:
    with limited(tmp_path, 1, "1000") as (nodes, url), marble.connect(url, timeout_s=0.3) as hasty:
        with marble.connect(url, timeout_s=DEADLINE_S) as db:
            db.create_table("t", SCHEMA, ["id"])

        def used() -> marble.Table | None:
            with contextlib.suppress(UnavailableError):
                table = hasty.table("t")
                table.get(1)
                return table
            return None

        table, node, took = wait_for(used), nodes.processes[1].pid, []
        os.kill(node, signal.SIGSTOP)
        try:
            for _ in range(3):
                begun = time.monotonic()
                with pytest.raises(UnavailableError):
                    table.get(1)
                took.append(time.monotonic() - begun)
        finally:
            os.kill(node, signal.SIGCONT)
    assert min(took) < CONNECT_S
