"""Which allocator Arrow takes in a node.

Arrow's usual one, mimalloc, has a heap for each thread, and does not give back what another thread has freed before its own thread comes
by again. A node has hundreds of threads that take messages in, and others free them: that held 250 MB of nothing.

Rule 1: Arrow decides when it is loaded. So the process begins anew, once, and keeps its number, its files and its parent.
"""

from __future__ import annotations

import os
import sys
from typing import Final

import pyarrow as pa

VARIABLE: Final = "ARROW_DEFAULT_MEMORY_POOL"
"""Whoever has set it has decided already."""

WANTED: Final = ("jemalloc", "system")
"""Those that share what threads have freed, the best first."""

JEMALLOC_VARIABLE: Final = "JE_ARROW_MALLOC_CONF"
JEMALLOC_OPTIONS: Final = "dirty_decay_ms:10000,muzzy_decay_ms:0"
"""Freed pages stay for 10 s. After Arrow's one second, those of a memtable are gone before the next one needs them, and fault in again."""


def take_allocator() -> None:
    """Begin this process anew if Arrow has another allocator. To be called first: whatever was begun ends with it."""
    if VARIABLE in os.environ or not sys.orig_argv or not sys.executable:
        return
    known = pa.supported_memory_backends()
    os.environ[VARIABLE] = next(name for name in WANTED if name in known)
    os.environ.setdefault(JEMALLOC_VARIABLE, JEMALLOC_OPTIONS)
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
