"""A signal ends a command, wherever its handler happens to run, and only once."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import signal, sys, threading
from marble.commands.signals import AGAIN_S, Stopped, signals_raise

class Finalized:
    def __del__(self):
        signal.raise_signal(int(sys.argv[1]))

try:
    with signals_raise():
        try:
            Finalized()
            threading.Event().wait(20)
            print("went on")
        finally:
            threading.Event().wait(5 * AGAIN_S)
            print("cleaned up")
except (Stopped, KeyboardInterrupt):
    print("stopped")
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_one_that_comes_within_a_finalizer_is_not_lost(number: signal.Signals) -> None:
    command = [sys.executable, "-P", "-c", PROGRAM, str(int(number))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.splitlines() == ["cleaned up", "stopped"]
    assert done.stderr == ""
