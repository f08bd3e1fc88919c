"""Files in memory, which go with the process: for a database that is to leave nothing behind.

Each is one of the kernel's (``memfd_create``), so that all that writes and maps files without Python works on them, too. A sync of one
returns at once.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa

from marble.runtime import descriptors
from marble.runtime.env import AppendFile, SystemAppendFile

IN_MEMORY: Final = ":memory:"
"""In place of a directory: these files."""


class _File:
    """One file, under any number of names. It ends with the last of them; what was mapped stays as long as it is used."""

    def __init__(self) -> None:
        self.descriptor = descriptors.in_memory("marble")
        self.names = 1

    def __del__(self) -> None:
        if hasattr(self, "descriptor"):
            os.close(self.descriptor)

    @property
    def size(self) -> int:
        return os.fstat(self.descriptor).st_size


class _Tree:
    """All files and directories, by their paths from the top."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.files: dict[str, _File] = {}
        self.directories = {""}


class MemoryFiles:
    """A `marble.runtime.env.Files`. Any number of threads."""

    def __init__(self, tree: _Tree | None = None, root: str = "") -> None:
        self._tree = tree or _Tree()
        self._root = root

    def _path(self, path: str) -> str:
        return "/".join(part for part in (self._root, path.strip("/")) if part and part != ".")

    def _file(self, path: str) -> _File:
        found = self._tree.files.get(self._path(path))
        if found is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.describe(path))
        return found

    def make_directory(self, path: str) -> None:
        parts = self._path(path).split("/")
        with self._tree.lock:
            self._tree.directories |= {"/".join(parts[: end + 1]) for end in range(len(parts))}

    def list(self, path: str) -> Sequence[str]:
        place = self._path(path)
        start = f"{place}/" if place else ""
        with self._tree.lock:
            if place not in self._tree.directories:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.describe(path))
            known = [*self._tree.files, *self._tree.directories]
        return sorted({name[len(start) :].split("/")[0] for name in known if name.startswith(start) and name != place})

    def exists(self, path: str) -> bool:
        return self._path(path) in self._tree.files or self._path(path) in self._tree.directories

    def size(self, path: str) -> int:
        return self._file(path).size

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        file = self._file(path)
        return os.pread(file.descriptor, max(0, file.size - offset) if size is None else size, offset)

    def map(self, path: str) -> pa.Buffer:
        file = self._file(path)
        if not file.size:
            return pa.py_buffer(b"")  # Nothing cannot be mapped.
        with pa.memory_map(f"/proc/self/fd/{file.descriptor}", "r") as mapped:
            return mapped.read_buffer()

    def _made(self, path: str) -> _File:
        file = _File()
        self._tree.files[self._path(path)] = file
        return file

    def create(self, path: str) -> AppendFile:
        with self._tree.lock:
            if self.exists(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), self.describe(path))
            return SystemAppendFile(os.dup(self._made(path).descriptor), 0)

    def open_append(self, path: str) -> AppendFile:
        file = self._file(path)
        return SystemAppendFile(os.dup(file.descriptor), file.size)

    def open_segment(self, path: str) -> int:
        file = self._file(path)
        return os.dup(file.descriptor)

    def overwrite(self, path: str, data: bytes) -> None:
        with self._tree.lock:
            file = self._tree.files.get(self._path(path)) or self._made(path)
        os.pwrite(file.descriptor, data, 0)

    def truncate(self, path: str, size: int) -> None:
        os.ftruncate(self._file(path).descriptor, size)

    def rename(self, source: str, target: str) -> None:
        old, new = self._path(source), self._path(target)
        with self._tree.lock:
            files, directories = self._tree.files, self._tree.directories
            if old not in directories:
                file = self._file(source)
                self._forget(new)
                files[new] = file
                del files[old]
                return
            for name in [name for name in files if name.startswith(f"{old}/")]:
                files[new + name[len(old) :]] = files.pop(name)
            for name in [name for name in directories if name == old or name.startswith(f"{old}/")]:
                directories.remove(name)
                directories.add(new + name[len(old) :])

    def set_aside(self, source: str, target: str) -> bool:
        if self._file(source).names > 1:
            return False
        self.rename(source, target)
        return True

    def link(self, source: str, target: str) -> None:
        with self._tree.lock:
            if self.exists(target):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), self.describe(target))
            file = self._tree.files[self._path(target)] = self._file(source)
            file.names += 1

    def _forget(self, name: str) -> None:
        file = self._tree.files.pop(name, None)
        if file is not None:
            file.names -= 1

    def remove(self, path: str) -> None:
        with self._tree.lock:
            self._file(path)
            self._forget(self._path(path))

    def remove_tree(self, path: str) -> None:
        place = self._path(path)
        with self._tree.lock:
            for name in [name for name in self._tree.files if name.startswith(f"{place}/")]:
                self._forget(name)
            self._tree.directories -= {
                name for name in self._tree.directories if name == place or name.startswith(f"{place}/")
            }

    def sync_directory(self, path: str) -> None:
        """Nothing outlives the process."""

    def below(self, path: str) -> MemoryFiles:
        return MemoryFiles(self._tree, self._path(path))

    @contextlib.contextmanager
    def lock(self, path: str) -> Iterator[None]:
        """Nobody else knows of these."""
        yield

    def describe(self, path: str) -> str:
        return f":memory:/{self._path(path)}"
