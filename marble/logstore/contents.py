"""The table files that snapshots refer to, named by their content.

Files, all in one directory; ``G`` is the group as 8 hexadecimal digits:

- ``G-NAME.arrow``: a file; ``NAME`` is the XXH3-128 of its bytes as 32 hexadecimal digits. Its format is not known here.
- ``G-NAME.part``: what has arrived of one so far (`marble.logstore.incoming`).
- ``G-NAME.part.tmp``: left by a crash; never read.

Invariant: a file that is known to be corrupt is neither sent to peers nor counted as present, until a new copy replaces it.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from marble._core.rows import Xxh3Name
from marble.errors import CorruptionError, check
from marble.model.machine import FileRef, file_key
from marble.runtime.env import Files
from marble.runtime.writing import SYNC_BYTES

DIRECTORY: Final = "tables"

_NAME: Final = re.compile(r"[0-9a-f]{32}")


class ContentFiles:
    """The files of one group that are named by their content.

    Thread safety: `prepare`, `missing` and `publish` on one thread; all else on any.

    Parameters
    ----------
    files
        The node's files. Nothing is touched before the first call.
    group
        The group. Those of others in the directory are left alone.
    """

    def __init__(self, files: Files, group: int) -> None:
        self._files = files
        self._group = group
        self._lock = threading.Lock()
        self._damaged: frozenset[str] = frozenset()
        self._suspects: frozenset[str] = frozenset()
        self._keys: dict[int, str] = {}
        self._ready = False

    def path(self, name: str) -> str:
        """Where the file with this name is, or would be."""
        check(_NAME.fullmatch(name), f"{name!a} is no name of a file")
        return f"{DIRECTORY}/{self._group:08x}-{name}.arrow"

    def names(self) -> list[str]:
        """The files that are there, sound or not."""
        if not self._files.exists(DIRECTORY):
            return []
        pattern = re.compile(rf"{self._group:08x}-([0-9a-f]{{32}})\.arrow")
        return [match[1] for name in self._files.list(DIRECTORY) if (match := pattern.fullmatch(name))]

    def name_of(self, path: str) -> str | None:
        """The name of the file at `path`, which may be as `Files.describe` gives it; None if that is none of ours."""
        match = re.fullmatch(rf"(.*[/:])?{DIRECTORY}/{self._group:08x}-([0-9a-f]{{32}})\.arrow", path)
        return None if match is None else match[2]

    def has(self, ref: FileRef) -> bool:
        """Whether the file is there. Its bytes are not read."""
        path = self.path(ref.name)
        return ref.name not in self._damaged and self._files.exists(path) and self._files.size(path) == ref.nbytes

    def missing(self, refs: Iterable[FileRef]) -> list[FileRef]:
        """Those of `refs` that are not there, each once, in their order."""
        self.prepare()
        return [ref for ref in dict.fromkeys(refs) if not self.has(ref)]

    @property
    def damaged(self) -> frozenset[str]:
        """Names of files of which it was said that they are damaged."""
        return self._damaged

    def blame(self, names: Collection[str]) -> None:
        """The files with these names are damaged or missing, all others are not known to be but those of `suspect`."""
        self._damaged = frozenset(names) | self._suspects

    def suspect(self, error: CorruptionError) -> None:
        """If `error` names one of these files, it is damaged, whoever else knows of it, until it has been received anew."""
        name = self.name_of(error.path or "")
        if name is not None:
            self._suspects |= {name}
            self._damaged |= {name}

    def find(self, key: int) -> str | None:
        """The path of the file with this `FileRef.key`, unless there is none or it is known to be corrupt. It may be gone by now."""
        with self._lock:
            if key not in self._keys:
                self._keys = {file_key(name): name for name in self.names()}
            name = self._keys.get(key)
        return None if name is None or name in self._damaged else self.path(name)

    def verify(self, ref: FileRef) -> None:
        """Read the file and compare it with its name. Raises CorruptionError if it differs or is missing."""
        path = self.path(ref.name)
        where = self._files.describe(path)
        if not self._files.exists(path):
            raise CorruptionError("a file that a snapshot refers to is missing", where)
        size = self._files.size(path)
        if size != ref.nbytes:
            raise CorruptionError(f"a file has {size} bytes, not {ref.nbytes} as its snapshot says", where, size)
        total = Xxh3Name()
        for data in read_windows(self._files, path, size):
            total.update(data)
        if total.name() != ref.name:
            raise CorruptionError("a file's bytes are not those that its name stands for", where, 0)

    def prepare(self) -> None:
        """Create the directory, and make the names in it durable: a process may have been killed between a rename and its sync."""
        if not self._ready:
            self._files.make_directory(DIRECTORY)
            self._files.sync_directory("")
            for path in self.part_paths():
                if path.endswith(".tmp"):
                    self._files.remove(path)
            self._files.sync_directory(DIRECTORY)
            self._ready = True

    def part_path(self, name: str) -> str:
        """Where the file with this name is while it is being received."""
        return self.path(name).removesuffix(".arrow") + ".part"

    def part_paths(self) -> list[str]:
        """The files that were being received, and temporary copies of them."""
        pattern = re.compile(rf"{self._group:08x}-[0-9a-f]{{32}}\.part(\.tmp)?")
        names = self._files.list(DIRECTORY) if self._files.exists(DIRECTORY) else ()
        return [f"{DIRECTORY}/{name}" for name in names if pattern.fullmatch(name)]

    def publish(self, ref: FileRef) -> None:
        """Give the synced and verified file at `part_path` its name, durably."""
        self._files.rename(self.part_path(ref.name), self.path(ref.name))
        self._files.sync_directory(DIRECTORY)
        self._suspects -= {ref.name}
        self._damaged -= {ref.name}


def read_windows(files: Files, path: str, size: int) -> Iterator[bytes]:
    """The first `size` bytes of a file, in pieces of bounded size."""
    offset = 0
    while offset < size:
        data = files.read(path, offset, min(SYNC_BYTES, size - offset))
        if not data:
            raise OSError(f"{files.describe(path)} became shorter while it was read")
        yield data
        offset += len(data)
