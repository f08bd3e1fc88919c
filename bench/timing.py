"""Times one turn of a store. These functions run in the store's own process: see `rocks_process.within`."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import mmap
import os
import time
from collections.abc import Callable
from typing import Any, Final

from work import Read, Shape, Store, Write

Clock = Callable[[], float]


def timed(store: Store, run: Callable[[Store, Any], int], argument: Any, clock: Clock) -> tuple[float, int]:
    """The seconds that ``run(store, argument)`` takes, and the rows that it reports."""
    started = clock()
    rows = run(store, argument)
    return clock() - started, rows


def timed_write(store: Store, write: Write, shape: Shape) -> tuple[float, int]:
    settle(shape)
    return timed(store, write.run, shape, time.perf_counter)


def timed_read(store: Store, read: Read, shape: Shape, seed: int, clock: Clock) -> tuple[float, int]:
    picked = read.pick(shape, seed)
    gc.collect()
    sort_freed()
    return timed(store, read.run, picked, clock)


def spent(work: Callable[[], object], count: int) -> tuple[float, float]:
    """Microseconds of time and of CPU that each of `count` writes takes."""
    cpu, began = time.process_time(), time.perf_counter()
    work()
    return (time.perf_counter() - began) / count * 1e6, (time.process_time() - cpu) / count * 1e6


MEMORY_SHARE: Final = 6
"""How many times its data a store may take of memory in a turn: for its own copies, and for the pages of its files."""
MEMORY_BYTES_MAX: Final = 1 << 30


def settle(shape: Shape) -> None:
    """Let no store pay for what the one before it has left: dirty pages, garbage, memory that was given back."""
    os.sync()
    gc.collect()
    gc.freeze()
    sort_freed()
    back_memory(min(MEMORY_SHARE * shape.nbytes, MEMORY_BYTES_MAX))


SORTED_BLOCKS: Final = 32
"""So many times 10,000 blocks are sorted."""
SORTED_BYTES: Final = 100_000
"""More than what malloc has at hand, less than what it asks the system for."""


def sort_freed() -> None:
    """Have malloc sort the blocks that were freed.

    glibc's does so when it is asked for a block that it has not at hand, up to 10,000 of them for a block. So after one store has
    handed out 100,000 values, and they are gone, the next one that needs memory waits 3 ms, were it for 32 bytes.
    """
    library = ctypes.CDLL(None)
    library.malloc.restype, library.malloc.argtypes = ctypes.c_void_p, [ctypes.c_size_t]
    library.free.restype, library.free.argtypes = None, [ctypes.c_void_p]
    for _ in range(SORTED_BLOCKS):
        library.free(library.malloc(SORTED_BYTES))


def back_memory(nbytes: int) -> None:
    """Touch so much memory and give it back, so that who takes it next gets it from this system and not from its host.

    A virtual machine whose free memory goes back to its host (free page reporting) waits for the host at the next first touch: 5
    ms for 2 MiB were seen. It reports whole free blocks of 2 MiB, so it is those that take memory in large pages who wait, as
    Arrow's allocator does and RocksDB's does not, and the more the longer the turn before has rested.
    """
    # Private, since shared memory comes in small pages.
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    with contextlib.closing(mmap.mmap(-1, max(nbytes, mmap.PAGESIZE), flags=flags)) as memory:
        if hasattr(mmap, "MADV_HUGEPAGE"):
            with contextlib.suppress(OSError):  # A system without large pages.
                memory.madvise(mmap.MADV_HUGEPAGE)
        for at in range(0, len(memory), mmap.PAGESIZE):
            memory[at] = 1
