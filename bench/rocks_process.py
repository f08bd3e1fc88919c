"""Runs RocksDB in a child process under Python 3.14, because rocksdict has no build for 3.15.

Calls and results are pickled over the child's standard input and output. Measurements run inside the child (`within`), so they do
not include the pipe. The child imports `rocks.py`, `timing.py` and `work.py`, and never marble.
"""

from __future__ import annotations

import atexit
import functools
import operator
import pickle
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

PYTHON: Final = Path(__file__).resolve().parents[1] / "build/rocksdb/bin/python"
SETUP: Final = "python3.14 -m venv build/rocksdb && build/rocksdb/bin/pip install -r bench/requirements-rocksdb.txt"

_CLOSE: Final = "close"

_overhead_s = 0.0


def is_installed() -> bool:
    """Whether `SETUP` has been run."""
    return PYTHON.exists()


@functools.cache
def child() -> subprocess.Popen[bytes]:
    """The one child of this run. It generates each data set once, and exits when its input closes."""
    process = subprocess.Popen([PYTHON, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    atexit.register(process.communicate)
    return process


def clock() -> float:
    """A timer for pytest-benchmark that counts only the child's own time for a call to the child."""
    return time.perf_counter() - _overhead_s


def within[T](target: Any, function: Callable[..., T], *arguments: Any) -> T:
    """Calls ``function(target, *arguments)`` in the process where `target` lives."""
    return _call(target.key, function, arguments) if isinstance(target, Remote) else function(target, *arguments)


class Remote:
    """A proxy for ``make(*arguments)`` in the child."""

    def __init__(self, make: Callable[..., Any], *arguments: Any) -> None:
        self.key: int = _call(None, make, arguments)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return lambda *arguments, **named: within(self, operator.methodcaller(method, *arguments, **named))

    def close(self) -> None:
        """Closes the object, and frees it with its caches."""
        _call(self.key, _CLOSE, ())


def _call(key: int | None, function: Callable[..., Any] | str, arguments: tuple[Any, ...]) -> Any:
    global _overhead_s
    began, process = time.perf_counter(), child()
    process.stdin.write(pickle.dumps((key, function, arguments)))
    process.stdin.flush()
    result, failure, took_s = pickle.load(process.stdout)
    _overhead_s += time.perf_counter() - began - took_s
    if failure:
        raise RuntimeError(f"the RocksDB process failed (set it up with: {SETUP}):\n{failure}")
    return result


def _serve() -> None:
    objects: list[Any] = []
    while sys.stdin.buffer.peek(1):
        key, function, arguments = pickle.load(sys.stdin.buffer)
        result, failure, began = None, "", time.perf_counter()
        try:
            if key is None:
                objects.append(function(*arguments))
                result = len(objects) - 1
            elif function == _CLOSE:
                objects[key].close()
                objects[key] = None
            else:
                result = function(objects[key], *arguments)
        except Exception:
            failure = traceback.format_exc()
        sys.stdout.buffer.write(pickle.dumps((result, failure, time.perf_counter() - began)))
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
