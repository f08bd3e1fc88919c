"""Where the snapshots of a group are: names, and how a file gets one.

Files, all in one directory; ``G``, ``I``, ``T`` are group, index and term as 8, 16 and 16 hexadecimal digits:

- ``G-I-T.arrows``: a snapshot (`marble.logstore.snapshot_file`). It gets this name when all of it is durable, so a
  file of this name is whole, or damaged.
- ``G-I-T-C-N.part``: what has arrived so far of one with checksum ``C`` and ``N`` bytes. See `marble.logstore.incoming`.
- ``*.tmp``: being written, or left by a crash; never read.

Rule 1: a name that ends in ``.arrows`` is given by a rename after a sync of everything in the file, and relied upon only
after the sync of the directory behind it.
Rule 2: after a failed write or sync of a file, that file is given up. It is never synced again, since that may succeed
without writing anything.
"""

from __future__ import annotations

import re
from typing import Final

from marble.logstore.snapshot_file import SnapshotInfo
from marble.runtime.env import AppendFile, Files

DIRECTORY: Final = "snapshots"
PART: Final = ".part"
TEMPORARY: Final = ".tmp"

_NAME: Final = re.compile(r"([0-9a-f]{8})-([0-9a-f]{16})-([0-9a-f]{16})\.arrows")


class SnapshotDirectory:
    """The files of one group; those of other groups in the directory are left alone. What crashes left of writing is gone then.

    `settled`: this process has synced the directory since it began, and the one above it.
    """

    def __init__(self, files: Files, group: int, settled: bool = False) -> None:
        self.files = files
        self.group = group
        if settled:
            self.clear(TEMPORARY)
            return
        files.make_directory(DIRECTORY)
        # A process may have been killed between a rename and its sync: from here on the names are relied upon.
        files.sync_directory("")
        self.clear(TEMPORARY)
        files.sync_directory(DIRECTORY)

    def whole(self) -> list[tuple[str, int, int]]:
        """Name, index and term of every snapshot."""
        matches = (_NAME.fullmatch(name) for name in self.files.list(DIRECTORY))
        return [
            (match[0], int(match[2], 16), int(match[3], 16))
            for match in matches
            if match is not None and int(match[1], 16) == self.group
        ]

    def path(self, index: int, term: int, suffix: str = ".arrows") -> str:
        """Where the snapshot of an entry is."""
        return _path(self.group, index, term, suffix)

    def create(self, path: str) -> AppendFile:
        """A new file in the place of what there may be."""
        if self.files.exists(path):
            self.files.remove(path)
        return self.files.create(path)

    def publish(self, temporary: str, path: str) -> None:
        """Give a file its name, durably."""
        self.files.rename(temporary, path)
        self.files.sync_directory(DIRECTORY)

    def clear(self, suffix: str, keep: str = "") -> None:
        """Remove files that end in `suffix`, all but `keep`."""
        for name in self.files.list(DIRECTORY):
            path = f"{DIRECTORY}/{name}"
            if self._is_own(name, suffix) and path != keep:
                self.files.remove(path)

    def has(self, suffix: str) -> bool:
        """Whether there are files that end in `suffix`."""
        return any(self._is_own(name, suffix) for name in self.files.list(DIRECTORY))

    def _is_own(self, name: str, suffix: str) -> bool:
        return name.startswith(f"{self.group:08x}-") and name.endswith(suffix)


def snapshot_paths(files: Files) -> list[tuple[str, int]]:
    """Path and group of every file that is named as a snapshot."""
    if not files.exists(DIRECTORY):
        return []
    matches = (_NAME.fullmatch(name) for name in files.list(DIRECTORY))
    return [(f"{DIRECTORY}/{match[0]}", int(match[1], 16)) for match in matches if match is not None]


def snapshot_path(info: SnapshotInfo) -> str:
    """Where the snapshot is, in the directory that has it."""
    return _path(info.group, info.index, info.term)


def _path(group: int, index: int, term: int, suffix: str = ".arrows") -> str:
    return f"{DIRECTORY}/{group:08x}-{index:016x}-{term:016x}{suffix}"
