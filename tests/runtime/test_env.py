"""Time and files as the operating system has them."""

from __future__ import annotations

import errno
import os
import time
from pathlib import Path
from typing import Any

import pytest

from marble.runtime.disk_space import DiskSpace
from marble.runtime.env import SystemClock, SystemFiles


def test_the_monotonic_clock_counts_the_time_that_the_machine_is_suspended(monkeypatch: pytest.MonkeyPatch) -> None:
    # The machine was suspended for an hour: Linux's monotonic clock does not know of it.
    clocks = {time.CLOCK_MONOTONIC: 100.0, time.CLOCK_BOOTTIME: 3700.0}
    monkeypatch.setattr(time, "clock_gettime", clocks.__getitem__)
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    assert SystemClock().monotonic() == 3700.0


@pytest.mark.parametrize("call", ["pwritev", "ftruncate", "rename"])
def test_changes_in_place_wait_for_space_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    space, real, errors = DiskSpace(), getattr(os, call), [OSError(errno.ENOSPC, "full")]
    files = SystemFiles(tmp_path).waiting(space)
    space.begin()

    def full_once(*arguments: Any) -> Any:
        if errors:
            raise errors.pop()
        return real(*arguments)

    monkeypatch.setattr(os, call, full_once)
    files.overwrite("a", b"mark")
    files.truncate("a", 3)
    files.rename("a", "b")
    assert (files.read("b"), errors, space.is_short) == (b"mar", [], False)


def test_no_file_is_set_aside_that_would_wait_for_its_own_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    (tmp_path / "a").touch()
    monkeypatch.setattr(os, "rename", full)
    assert not SystemFiles(tmp_path).set_aside("a", "b")


def test_a_short_write_is_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwritev", lambda file, parts, at: os.pwrite(file, parts[0][:1], at))
    monkeypatch.setattr(os, "pwrite", lambda file, data, at, real=os.pwrite: real(file, data[:1], at))
    SystemFiles(tmp_path).overwrite("a", b"mark")
    assert (tmp_path / "a").read_bytes() == b"mark"
