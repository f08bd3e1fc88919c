"""Statistics of this process and of the file system that holds a node's data."""

from __future__ import annotations

import functools
import hashlib
import os
from dataclasses import dataclass
from pathlib import Path

lazy import psutil

from marble.runtime import descriptors
from marble.web.health import Disk


@dataclass(frozen=True, slots=True)
class Process:
    """This process. 0 where the machine does not say."""

    threads: int
    open_fds: int
    resident_bytes: int
    cpu_seconds: float


def look_at_process() -> Process:
    """This process as it is now."""
    try:
        process = psutil.Process()
        threads, resident_bytes = process.num_threads(), process.memory_info().rss
    except OSError, psutil.Error:  # Such as out of file descriptors, when the other metrics matter most.
        threads = resident_bytes = 0
    return Process(threads, descriptors.count(), resident_bytes, sum(os.times()[:2]))


def look_at_disk(directory: str | os.PathLike[str]) -> Disk | None:
    """The file system below `directory`; None if it cannot be asked."""
    try:
        found = os.statvfs(directory)
    except OSError:
        return None
    return Disk(
        free_bytes=found.f_bavail * found.f_frsize,
        size_bytes=found.f_blocks * found.f_frsize,
        read_only=bool(found.f_flag & os.ST_RDONLY),
    )


@functools.cache
def name_build() -> str:
    """Tells builds apart that have the same version: made of the sources that lie here when it is first called.

    What was compiled is left out: it differs between machines that built the same.
    """
    root = Path(__file__).resolve().parents[1]
    digest = hashlib.sha256()
    for path in sorted(root.rglob("*.py")):
        digest.update(path.relative_to(root).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:8]
