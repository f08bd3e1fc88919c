"""The one place where a test is left out: when this machine lacks what the test needs, which is then its reason.

Not in CI, where ``.ci/tools`` installs all of it: there a test that is left out shows nothing, so it fails.
"""

from __future__ import annotations

import ctypes
import os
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
