"""The one place where a test is left out: when this machine lacks what the test needs, which is then its reason.

Not in CI, where ``.ci/tools`` installs all of it: there a test that is left out shows nothing, so it fails.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from ctypes.util import find_library
from importlib.util import find_spec
from typing import NoReturn

import pytest

_PIDFD_OPEN = 434


def machine_lacks(reason: object) -> NoReturn:
    """Leave this test, or those of this fixture, out. `reason` says what is missing, for who reads the summary."""
    if os.environ.get("CI"):
        pytest.fail(
            f"this machine: {reason}. In CI nothing is left out: .ci/tools installs what tests need", pytrace=False
        )
    pytest.skip(f"this machine: {reason}")


def pidfd_open(pid: int) -> int:
    """As ``os.pidfd_open``, which conda's Pythons lack."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return descriptor


def need_ucx() -> None:
    """Leave this test out where UCX's library is neither the system's nor a wheel."""
    if find_spec("libucx") is None and find_library("ucp") is None:
        machine_lacks("there is no libucx")


def need_recent_ucx() -> None:
    """Leave this test out where the system's UCX, which comes before the wheel's, is too old for shared memory and to name its ways."""
    if (library := find_library("ucp")) is None:
        return
    # In a process of its own: loading it installs handlers of signals.
    ask = "import ctypes, sys; v = ctypes.CDLL(sys.argv[1]).ucp_get_version_string; v.restype = ctypes.c_char_p; print(v().decode())"
    version = subprocess.check_output([sys.executable, "-c", ask, library], text=True, timeout=60).strip()
    if [*map(int, version.split(".")[:2])] < [1, 18]:
        machine_lacks(f"the system's UCX is {version}, and 1.18 is needed")
