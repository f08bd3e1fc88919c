"""The files of groups that have ended at a node: their names go at once, and their space a part with each tick.

To free a gigabyte takes the kernel half a second. It does so when a file has lost both its name and its last mapping.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterable
from typing import Final

import pyarrow as pa

from marble.runtime.env import Files

TICK_BYTES_MAX: Final = 16 * 1024 * 1024
"""Freed in a tick, on average."""

SMALL_BYTES: Final = 1024 * 1024
"""A smaller file is worth no mapping."""


class EndedFiles:
    """The engine thread owns it.

    Parameters
    ----------
    files
        The node's files.
    wait_ticks
        For so long the machine of such a group may have them mapped, too, and would free all at once if it were the last.
    """

    def __init__(self, files: Files, wait_ticks: int) -> None:
        self._files = files
        self.wait_ticks = wait_ticks
        self._mapped: deque[tuple[int, pa.Buffer]] = deque()
        """Files without a name, and up to which tick they stay at least."""
        self._ticks = self._bytes_left = 0

    def remove(self, groups: Iterable[int], *directories: str) -> None:
        """Remove the files of these groups in these directories."""
        prefixes = {f"{group:08x}" for group in groups}
        for directory in filter(self._files.exists, directories):
            for name in self._files.list(directory):
                if name.partition("-")[0] in prefixes:
                    self._remove(f"{directory}/{name}")

    def _remove(self, path: str) -> None:
        with contextlib.suppress(OSError):  # Then it is freed now.
            if self._files.size(path) >= SMALL_BYTES:
                self._mapped.append((self._ticks + self.wait_ticks, self._files.map(path)))
        self._files.remove(path)

    def tick(self) -> None:
        """A tick has passed."""
        self._ticks += 1
        self._bytes_left = min(self._bytes_left, 0) + TICK_BYTES_MAX
        while self._mapped and self._mapped[0][0] < self._ticks and self._bytes_left > 0:
            self._bytes_left -= self._mapped.popleft()[1].size
