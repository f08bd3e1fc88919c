"""The seams to the world: time, chance and files. Production and simulator put different things behind them.

Whatever decides takes one of these as an argument and never reaches for ``time``, ``random`` or ``os`` itself.
"""

from __future__ import annotations

import contextlib
import copy
import errno
import fcntl
import os
import random
import shutil
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Protocol

import pyarrow as pa

from marble.errors import UnavailableError, UsageError
from marble.runtime import forks, paths
from marble.runtime.descriptors import patiently
from marble.runtime.disk_space import NO_SPACE, DiskSpace


class Clock(Protocol):
    """Time, of two kinds: one to measure with, and one to write down."""

    def monotonic(self) -> float:
        """Seconds since some fixed moment; never goes back. Only differences mean anything."""
        ...

    def wall_us(self) -> int:
        """Microseconds since 1970 UTC, as far as this machine knows. May jump, both ways."""
        ...


class Random(Protocol):
    """A seeded source of chance."""

    def randrange(self, start: int, stop: int) -> int:
        """An integer in ``[start, stop)``."""
        ...


class AppendFile(Protocol):
    """A file that is written from its beginning to its end. One thread at a time.

    - What `write` has returned may be lost by a crash until `sync` has returned.
    - A `sync` that raised is never repeated: what it covered may be gone although the next one succeeds.
    """

    @property
    def size(self) -> int:
        """Bytes written so far, synced or not."""
        ...

    def write(self, data: bytes | memoryview) -> None:
        """Append all of `data`. Raises OSError; how much of it was written is then unknown."""
        ...

    def sync(self) -> None:
        """Return when everything written is on the disk. Raises OSError."""
        ...

    def close(self) -> None:
        """Give the file back without a sync. Idempotent."""
        ...


class InjectedSegment(Protocol):
    """Stands in for the system calls with which `marble._core.raft.FrameAppender` writes a segment. Methods raise OSError."""

    def write(self, parts: Sequence[bytes], offset: int) -> int:
        """As `os.pwritev`: may write fewer bytes than all, and returns how many."""
        ...

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None: ...

    def size(self) -> int: ...


class Files(Protocol):
    """A directory tree. Paths are strings relative to the root that the implementation was made with."""

    def make_directory(self, path: str) -> None:
        """Create `path` and its parents unless they exist, and sync the parents. Other users lose access to it."""
        ...

    def list(self, path: str) -> Sequence[str]:
        """Names in directory `path`, sorted."""
        ...

    def exists(self, path: str) -> bool: ...

    def size(self, path: str) -> int: ...

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        """Up to `size` bytes (all, if None) from `offset`; fewer only at the end of the file."""
        ...

    def map(self, path: str) -> pa.Buffer:
        """The bytes of a file that does not change any more, read when they are touched.

        They stay as long as the buffer does, also when the file is removed or another gets its name.
        """
        ...

    def create(self, path: str) -> AppendFile:
        """A new, empty file that must not exist yet. Durable in the directory only after `sync_directory`."""
        ...

    def open_append(self, path: str) -> AppendFile:
        """An existing file, to be continued at its end."""
        ...

    def open_segment(self, path: str) -> int | InjectedSegment:
        """An existing file for the log's writer: a descriptor, which the writer closes, or a replacement for one."""
        ...

    def overwrite(self, path: str, data: bytes) -> None:
        """Write `data` over the first bytes of `path` (created if missing), without a sync."""
        ...

    def truncate(self, path: str, size: int) -> None:
        """Cut `path` to `size` bytes and sync it."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Put `source` in the place of `target`; a directory in that of an empty one, or of none. Durable only after `sync_directory`."""
        ...

    def set_aside(self, source: str, target: str) -> bool:
        """`rename`, unless the file has a further name: then somebody else relies upon what is in it. Returns whether."""
        ...

    def link(self, source: str, target: str) -> None:
        """Give the file `source` a further name, which must be free. Durable only after `sync_directory`."""
        ...

    def remove(self, path: str) -> None: ...

    def remove_tree(self, path: str) -> None:
        """Remove the directory `path` and all that is in it, if it exists. For what nobody relies upon."""
        ...

    def sync_directory(self, path: str) -> None:
        """Make creations, renames and removals in `path` durable."""
        ...

    def below(self, path: str) -> Files:
        """The directory `path`, which need not exist yet, as a tree of its own."""
        ...

    def lock(self, path: str) -> contextlib.AbstractContextManager[None]:
        """Hold the tree for this process. Raises UnavailableError if another holder lives."""
        ...

    def describe(self, path: str) -> str:
        """`path` as the user would find it, for messages."""
        ...


_MONOTONIC: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Linux's monotonic clock stands still while the machine is suspended; a lease that rests upon it would outlive that."""


class SystemClock:
    """The operating system's clocks. The monotonic one counts the time that the machine is suspended, too."""

    def monotonic(self) -> float:
        return time.clock_gettime(_MONOTONIC)

    def wall_us(self) -> int:
        return time.time_ns() // 1000


class SystemRandom:
    """Chance for production: seeded from the operating system unless a seed is given."""

    def __init__(self, seed: int | None = None) -> None:
        self._random = random.Random(seed)

    def randrange(self, start: int, stop: int) -> int:
        return self._random.randrange(start, stop)


PRIVATE_FILE: Final = 0o600
PRIVATE_DIRECTORY: Final = 0o700
LOCK_RETRY_S: Final = 0.05


class SystemAppendFile:
    """An `AppendFile` on a real file system.

    Parameters
    ----------
    descriptor
        The file, open for writing.
    size
        Where the first write goes.
    space
        Waits where the disk is full, if anything does.
    """

    def __init__(self, descriptor: int, size: int, space: DiskSpace | None = None) -> None:
        self._space = space
        self._descriptor = descriptor
        self._size = size

    @property
    def size(self) -> int:
        return self._size

    def write(self, data: bytes | memoryview) -> None:
        view = memoryview(data).cast("B")
        while view:
            try:
                written = os.pwritev(self._descriptor, [view], self._size)
            except OSError as error:
                if self._space is None:
                    raise
                self._space.wait(error)
                continue
            if self._space is not None:
                self._space.found()
            self._size += written
            view = view[written:]

    def sync(self) -> None:
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class _Holding:
    """Which directory a process holds: another one may stand under its name later, and belongs to somebody else."""

    def __init__(self) -> None:
        self._held: tuple[Path, tuple[int, int]] | None = None

    def begin(self, root: Path, status: os.stat_result) -> None:
        self._held = root, (status.st_dev, status.st_ino)

    def end(self) -> None:
        self._held = None

    def check(self) -> None:
        """Raise OSError if the directory is not where it was."""
        if self._held is None:
            return
        root, identity = self._held
        try:
            status = os.stat(root)
        except FileNotFoundError:
            status = None
        if status is None or (status.st_dev, status.st_ino) != identity:
            raise OSError(
                f"{root} was moved or replaced while this process used it: stop a node before you move its data"
            )


def _open(path: str | Path, flags: int) -> int:
    return patiently(lambda: os.open(path, flags | os.O_CLOEXEC, PRIVATE_FILE))


def _holder(inode: int) -> int:
    """Which process holds the lock of a file, as far as the kernel says; 0 if it does not."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        for line in Path("/proc/locks").read_text().splitlines():
            fields = line.split()
            if fields[1] == "FLOCK" and fields[5].endswith(f":{inode}"):
                return max(0, int(fields[4]))
    return 0


class SystemFiles:
    """`Files` below a directory of a real file system."""

    def __init__(
        self,
        root: str | os.PathLike[str],
        holding: _Holding | None = None,
        space: DiskSpace | None = None,
        *,
        lock_timeout_s: float = 0.0,
    ) -> None:
        self._lock_timeout_s = lock_timeout_s
        self._space = space
        self._root = Path(root).absolute()
        self._holding = holding or _Holding()

    def _path(self, path: str) -> Path:
        if path.startswith("/") or ".." in path.split("/"):
            raise UsageError(f"path {path!r} leaves the data directory")
        self._holding.check()
        return self._root / path

    def make_directory(self, path: str) -> None:
        missing = []
        directory = wanted = self._path(path)
        while not paths.exists(directory):
            missing.append(directory)
            directory = directory.parent
        for directory in reversed(missing):
            directory.mkdir(PRIVATE_DIRECTORY if directory.is_relative_to(self._root) else 0o777, exist_ok=True)
            self._sync_directory(directory.parent)
        # A root with contents may hold the user's own files. The rows are all in directories below it.
        if (mode := wanted.stat().st_mode) & 0o077 and stat.S_ISDIR(mode) and (path or not self.list("")):
            # A mount point may belong to another user. New files in it are private all the same.
            with contextlib.suppress(OSError):
                wanted.chmod(mode & ~0o077)

    def list(self, path: str) -> Sequence[str]:
        return sorted(patiently(lambda: os.listdir(self._path(path))))

    def exists(self, path: str) -> bool:
        return paths.exists(self._path(path))

    def size(self, path: str) -> int:
        return self._path(path).stat().st_size

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        with open(self._path(path), "rb", opener=_open) as file:
            file.seek(offset)
            return file.read(-1 if size is None else size)

    def map(self, path: str) -> pa.Buffer:
        if not self.size(path):
            return pa.py_buffer(b"")  # Nothing cannot be mapped.
        try:
            with patiently(lambda: pa.memory_map(str(self._path(path)), "r")) as mapped:
                return mapped.read_buffer()
        except OSError as error:
            if os.strerror(errno.ENOMEM) not in str(error):  # Arrow gives no number here.
                raise
            raise OSError(
                errno.ENOMEM, "no more files can be mapped: raise `sysctl vm.max_map_count`, or `ulimit -v`"
            ) from None

    def create(self, path: str) -> AppendFile:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        return SystemAppendFile(self._with_space(lambda: _open(self._path(path), flags)), 0, self._space)

    def _with_space[T](self, step: Callable[[], T]) -> T:
        """What `step` gives, once there is space for it. File systems that copy on write need some for any change."""
        while True:
            try:
                done = step()
            except OSError as error:
                if self._space is None:
                    raise
                self._space.wait(error)
                continue
            if self._space is not None:
                self._space.found()
            return done

    def open_append(self, path: str) -> AppendFile:
        descriptor = _open(self._path(path), os.O_WRONLY)
        return SystemAppendFile(descriptor, os.fstat(descriptor).st_size, self._space)

    def open_segment(self, path: str) -> int | InjectedSegment:
        return _open(self._path(path), os.O_WRONLY)

    def overwrite(self, path: str, data: bytes) -> None:
        descriptor = _open(self._path(path), os.O_WRONLY | os.O_CREAT)
        try:
            SystemAppendFile(descriptor, 0, self._space).write(data)
        finally:
            os.close(descriptor)

    def truncate(self, path: str, size: int) -> None:
        descriptor = _open(self._path(path), os.O_WRONLY)
        try:
            self._with_space(lambda: os.ftruncate(descriptor, size))
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def rename(self, source: str, target: str) -> None:
        self._with_space(lambda: os.rename(self._path(source), self._path(target)))

    def set_aside(self, source: str, target: str) -> bool:
        if self._path(source).stat().st_nlink > 1:
            return False
        try:
            os.rename(self._path(source), self._path(target))
        except OSError as error:
            if error.errno in NO_SPACE:  # To remove it frees some.
                return False
            raise
        return True

    def link(self, source: str, target: str) -> None:
        os.link(self._path(source), self._path(target))

    def refer(self, path: str, other: SystemFiles) -> None:
        """Let `path` be the file that `other` has there. It is read, and never written to; removing it removes the reference."""
        os.symlink(other._path(path), self._path(path))

    def remove(self, path: str) -> None:
        os.unlink(self._path(path))

    def remove_tree(self, path: str) -> None:
        if paths.exists(self._path(path)):
            patiently(lambda: shutil.rmtree(self._path(path)))

    def sync_directory(self, path: str) -> None:
        self._sync_directory(self._path(path))

    def below(self, path: str) -> SystemFiles:
        return SystemFiles(self._path(path), self._holding, self._space)

    @property
    def free_bytes(self) -> int:
        """What the file system has left for this process; 0 if it does not say."""
        try:
            found = os.statvfs(self._root)
        except OSError:
            return 0
        return found.f_bavail * found.f_frsize

    def waiting(self, space: DiskSpace) -> SystemFiles:
        """The same files; what is written to them waits with `space` while the disk is full."""
        twin = copy.copy(self)
        twin._space = space
        return twin

    def move_out(self, path: str, target: str | os.PathLike[str]) -> None:
        """Move the directory `path` to `target`, which must not exist, on the same file system. Durable when this returns.

        Raises
        ------
        UsageError
            It cannot be there.
        """
        place = Path(target).absolute()
        if paths.exists(place):
            raise UsageError(f"{place} exists already: choose another place")
        try:
            os.rename(self._path(path), place)
        except OSError as error:
            if error.errno not in (errno.EXDEV, errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENOTEMPTY):
                raise
            raise UsageError(
                f"{place} cannot be made ({error.strerror}): name a new directory in one that exists, on the same file "
                f"system as {self._root}"
            ) from None
        self._sync_directory(place.parent)

    @staticmethod
    def _sync_directory(path: Path) -> None:
        descriptor = _open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        except OSError as error:
            raise OSError(
                error.errno, f"{error.strerror}, so that a power failure may take what is new in", str(path)
            ) from None
        finally:
            os.close(descriptor)

    @contextlib.contextmanager
    def lock(self, path: str) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            # The file is what earlier versions lock. It can be replaced, and the directory cannot without becoming another one.
            for place, flags in (
                (self._path(path), os.O_RDWR | os.O_CREAT),
                (self._root, os.O_RDONLY | os.O_DIRECTORY),
            ):
                descriptor = os.open(place, flags | os.O_CLOEXEC, PRIVATE_FILE)
                stack.callback(os.close, descriptor)
                forks.hold(descriptor)
                stack.callback(forks.release, descriptor)
                self._lock(descriptor, optional=place == self._root)
            self._holding.begin(self._root, os.fstat(descriptor))
            stack.callback(self._holding.end)
            yield

    def _lock(self, descriptor: int, *, optional: bool) -> None:
        deadline = time.monotonic() + self._lock_timeout_s
        while True:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                    # Network file systems lock files only.
                    if optional:
                        return
                    raise
            else:
                return
            if time.monotonic() >= deadline:
                break
            # A flock that waits cannot be given a deadline.
            time.sleep(LOCK_RETRY_S)
        holder = _holder(os.fstat(descriptor).st_ino)
        if holder == os.getpid():
            raise UnavailableError(
                f"{self._root} is in use by this very process: go on with what it has opened, or close that"
            )
        who = f" (process {holder})" if holder else ""
        waited = f" still, after {self._lock_timeout_s:g} s" if self._lock_timeout_s else ""
        raise UnavailableError(
            f"{self._root} is in use by another marble node{who}{waited}: stop that one, or choose another directory"
        )

    def describe(self, path: str) -> str:
        return str(self._root / path)
