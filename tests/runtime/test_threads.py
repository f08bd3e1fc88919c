"""While a process can have no more threads, its nodes and clients wait for one, and all goes on afterwards."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from marble.runtime import threads

DEADLINE_S = 120.0

PROGRAM = """
import contextlib, ctypes, sys, threading
import marble, pyarrow as pa
from marble.commands.demo.processes import find_free_ports
from marble.database.lease import Lease
from marble.runtime import threads

libc, usual, huge = ctypes.CDLL(None), ctypes.create_string_buffer(128), ctypes.create_string_buffer(128)
assert libc.pthread_getattr_default_np(usual) == libc.pthread_attr_init(huge) == 0
assert libc.pthread_attr_setstacksize(huge, ctypes.c_size_t(2**60)) == 0
lacked, is_lacking = threading.Event(), threads.is_lacking
threads.is_lacking = lambda error: is_lacking(error) and not lacked.set()

@contextlib.contextmanager
def without_threads():
    '''Until somebody has found none: no stack of that size can be had.'''
    lacked.clear()
    ending = threading.Thread(target=lambda: (lacked.wait(30), libc.pthread_setattr_default_np(usual)))
    ending.start()
    assert libc.pthread_setattr_default_np(huge) == 0
    yield
    ending.join()
    assert lacked.is_set()

place = f"127.0.0.1:{find_free_ports(1)[0]}"
with marble.serve(marble.RaftClusterConfig("c", [place]), sys.argv[1]) as db:
    db.create_table("t", pa.schema([("id", pa.int64())]), ["id"])
    with marble.connect(f"grpc://{place}") as first:
        table = first.table("t")
        with without_threads():
            table.write({"id": 1})
    with without_threads(), marble.connect(f"grpc://{place}") as second:
        assert second.table("t").get(1) == {"id": 1}
    renews = threading.Event()
    Lease._renew = lambda lease: renews.set()
    with without_threads(), db.lease("l", ttl_s=3):
        assert renews.wait(30)
"""


@pytest.mark.slow
def test_a_client_a_write_and_a_lease_outlast_a_lack_of_threads(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-c", PROGRAM, str(tmp_path)], capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("why", "told"), [(threads.LACKING, "for 0.05 s: raise the limit"), ("at shutdown", "shutdown$")]
)
def test_a_start_that_cannot_be_ends_with_its_reason(monkeypatch: pytest.MonkeyPatch, why: str, told: str) -> None:
    start = threading.Thread.start

    def refuse(thread: threading.Thread) -> None:
        if thread.name == "refused":
            raise RuntimeError(why)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse)
    monkeypatch.setattr(threads, "WAIT_S", 0.05)
    with pytest.raises(RuntimeError, match=told):
        threads.Thread("refused", print).start()


def test_an_alarm_goes_off_only_within_its_block() -> None:
    early, late = threading.Event(), threading.Event()
    with threads.alarm("early", 0.01, early.set), threads.alarm("late", DEADLINE_S, late.set):
        assert early.wait(DEADLINE_S)
        (waiting,) = [thread for thread in threading.enumerate() if thread.name == "late"]
    waiting.join(DEADLINE_S)
    assert not waiting.is_alive()
    assert not late.is_set()
