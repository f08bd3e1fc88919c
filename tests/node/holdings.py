"""What this process has open."""

from __future__ import annotations

import contextlib
import gc
import os
import threading
from collections import Counter


def holdings() -> Counter[object]:
    """Its threads, and what its descriptors lead to. Mere counts would change when something ends that an earlier test has left."""
    gc.collect()
    found: Counter[object] = Counter(threading.enumerate())
    for each in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # It was that of the list, or is being closed.
            found[os.readlink(f"/proc/self/fd/{each}")] += 1
    return found
