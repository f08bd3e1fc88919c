"""A copy of a running node's data at one moment, made of links: what a backup starts from.

A checkpoint is a directory laid out as a data directory: identity, log, snapshots, the files that these refer to. Beside them
`MANIFEST` lists all files with their lengths; identity and manifest are written last, so a directory with an identity is whole. What never
changes is linked and costs no time; of the log's last segment, which grows, as much is copied as is durable.

Rule 1: while the links of the log are made, nothing is synced or purged, and all snapshots that are there then are pinned.
So one of them reaches to where the log begins, as at any moment of the node's life.
Rule 2: what a checkpoint holds answers for the node that it was made of. To start another node or cluster from it, it has
to be restored (`marble.backup.operations`).
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from marble.backup.lineage import Timeline
from marble.backup.past import latest_snapshot_us
from marble.errors import CorruptionError, UnavailableError, UsageError
from marble.logstore import contents, segment, snapshot_directory
from marble.logstore.log import Log
from marble.logstore.snapshot_directory import snapshot_path
from marble.logstore.snapshots import SnapshotStore
from marble.model.partitioning import FIRST_GROUP
from marble.replica.identity import IDENTITY_FILE, LOCK_FILE, seal, unseal
from marble.runtime.env import Files, SystemClock, SystemFiles
from marble.runtime.main_thread import interruptible
from marble.runtime.threads import Event
from marble.runtime.writing import SYNC_BYTES

MANIFEST: Final = "backup.json"
CHECKPOINTS: Final = "checkpoints"
"""Where a node makes them, before they are moved or fetched. What is left there of an earlier run goes."""
LAST_BACKUP_FILE: Final = "last-backup.json"
"""When the last backup was made in which this node took part."""
FORMAT: Final = 1
LEAVE_S: Final = 5.0
"""How long a checkpoint is waited for after Ctrl-C, to remove it."""

KEPT_MAX: Final = 8
"""Checkpoints that are being fetched at a time, of which a backup with partitions has two. One that is kept keeps its files on the disk."""
UNREAD_S: Final = 3600.0
"""After so long one is dropped of which nothing was read: who wanted it was killed."""
DIRECTORIES: Final = (segment.DIRECTORY, snapshot_directory.DIRECTORY, contents.DIRECTORY)
"""Where the files of a node are, besides its identity."""


def write_checkpoint(
    files: Files,
    log: Log,
    stores: Sequence[SnapshotStore],
    directory: str,
    partitions: Collection[int] | None = None,
    until_us: int = 0,
) -> dict[str, int]:
    """Make a checkpoint of a running node. Any thread.

    Parameters
    ----------
    files
        The node's.
    log, stores
        Its log, and the snapshots of all its groups.
    directory
        Where, below the root of `files`; must not exist.
    partitions
        The groups of partitions whose snapshots are wanted, if not all. One that comes or goes may lack its files.
    until_us
        See `finish`.

    Returns
    -------
    dict
        Length of each file by its path below `directory`.

    Raises
    ------
    OSError
        The disk failed, is full, or knows no links. The directory is of no use then.
    CorruptionError
        A file that a snapshot refers to is missing.
    """
    for name in DIRECTORIES:
        files.make_directory(f"{directory}/{name}")
    growing = f"{directory}/{segment.DIRECTORY}/tail.tmp"
    with contextlib.ExitStack() as stack:
        with log.checkpoint() as checkpoint:
            for path in checkpoint.sealed:
                files.link(path, f"{directory}/{path}")
            files.link(checkpoint.tail, growing)
            # Groups of partitions come and go meanwhile.
            wanted = [
                each for each in [*stores] if partitions is None or each.group < FIRST_GROUP or each.group in partitions
            ]
            pinned = [(store, stack.enter_context(store.pinned())) for store in wanted]
        for store, infos in pinned:
            for info in infos:
                files.link(snapshot_path(info), f"{directory}/{snapshot_path(info)}")
            for ref in {ref: None for info in infos for ref in store.files(info)}:
                path = store.contents.path(ref.name)
                try:
                    files.link(path, f"{directory}/{path}")
                except FileNotFoundError:
                    raise CorruptionError("a file that a snapshot refers to is missing", files.describe(path)) from None
    copy(files, growing, files, f"{directory}/{checkpoint.tail}", checkpoint.tail_bytes)
    files.remove(growing)
    put(files, f"{directory}/{segment.SYNCED_PATH}", checkpoint.mark)
    return finish(files, files.read(IDENTITY_FILE), directory, until_us)


class Checkpoints:
    """Makes checkpoints of one node, each for as long as somebody needs it. Thread-safe.

    Parameters
    ----------
    files, log, stores
        The node's, see `write_checkpoint`. What an earlier run has left of checkpoints goes.
    """

    def __init__(self, files: Files, log: Log, stores: Sequence[SnapshotStore]) -> None:
        self._files = files
        self._log = log
        self._stores = stores
        self._lock = threading.Lock()
        self._made = 0
        self._kept: dict[str, dict[str, int]] = {}
        self._unread_since: dict[str, float] = {}
        self.last_backup_us = _read_last(files)
        """When the last backup was made that somebody told of, microseconds since 1970; 0 if none was."""
        files.remove_tree(CHECKPOINTS)

    def make(self, partitions: Collection[int] | None = None) -> tuple[str, dict[str, int]]:
        """A checkpoint that is kept until it is dropped, or until `KEPT_MAX` later ones are made.

        Returns its name, and its files with their lengths. `partitions` and errors are those of `write_checkpoint`.
        """
        with self._lock:
            while len(self._kept) >= KEPT_MAX:
                self._drop(next(iter(self._kept)))
            name, listed = self._write(partitions)
            self._kept[name] = listed
            return name, listed

    def read(self, name: str, path: str, offset: int, bytes_max: int) -> bytes:
        """Bytes of the file `path` of the checkpoint `name`. Raises UsageError if there is no such, or not so many."""
        nbytes = self._kept.get(name, {}).get(path)
        gone = UsageError(
            f"there is no checkpoint {name[:80]!a} with a file {path[:80]!a} here any more: start the backup again"
        )
        if nbytes is None:
            raise gone
        self._unread_since.pop(name, None)
        if not 0 <= offset <= nbytes:
            raise UsageError(f"asked for byte {offset} of {path}, which has {nbytes}")
        try:
            return self._files.read(f"{CHECKPOINTS}/{name}/{path}", offset, min(bytes_max, nbytes - offset))
        except FileNotFoundError:
            if name in self._kept:
                raise
            raise gone from None  # It was dropped meanwhile.

    def snapshots_us(self, name: str, groups: Collection[int]) -> int:
        """`marble.backup.past.latest_snapshot_us` of the checkpoint `name`; 0 if it is gone."""
        try:
            return latest_snapshot_us(self._files.below(f"{CHECKPOINTS}/{name}"), groups)
        except FileNotFoundError:
            if name in self._kept:
                raise
            return 0  # Who reads it will hear of that.

    def timeline(self) -> Timeline:
        """What this node knows about its timeline."""
        return Timeline.of_directory(self._files)

    def drop(self, name: str) -> None:
        """The checkpoint is needed no longer. Idempotent."""
        with self._lock:
            if name in self._kept:
                self._drop(name)

    def expire(self, now: float) -> None:
        """To be called now and then, with monotonic seconds: drops those that nobody has read for `UNREAD_S`."""
        for name in [*self._kept]:
            if now - self._unread_since.setdefault(name, now) >= UNREAD_S:
                self.drop(name)

    def note_backup(self, made_us: int) -> None:
        """A backup of the cluster has been made, and is whole. Remembered over restarts."""
        with self._lock:
            if made_us > self.last_backup_us:
                fresh = f"{LAST_BACKUP_FILE}.tmp"
                if self._files.exists(fresh):
                    self._files.remove(fresh)
                put(self._files, fresh, seal({"made_us": made_us}))
                self._files.rename(fresh, LAST_BACKUP_FILE)
                self.last_backup_us = made_us

    def place(
        self, target: str | os.PathLike[str], check: Callable[[], None] = lambda: None, until_us: int | None = None
    ) -> int:
        """Make a checkpoint in a new directory on the file system of the data directory; returns the bytes in it.

        Raises UsageError if it cannot be there, as `write_checkpoint`, and what `check` does, which comes when all is copied.
        `until_us` is that of `finish`; by default now, which is right for a node without peers.
        """
        if not isinstance(self._files, SystemFiles):
            raise UsageError("a database in memory has no files that could be linked: write a scan into another one")
        if os.path.exists(target):
            raise UsageError(f"{os.fspath(target)} exists already: choose another place")
        made: list[tuple[str, dict[str, int]]] = []
        written = Event()

        def write() -> None:
            try:
                with self._lock:
                    made.append(self._write(None, SystemClock().wall_us() if until_us is None else until_us))
            finally:
                written.set()

        try:
            # Ctrl-C within the log would end it. What is written after the wait for it stays until the next start.
            interruptible(write, "marble-checkpoint", lambda: written.wait(LEAVE_S))
            ((name, listed),) = made
            check()  # It may wait, and backups that are being read need the lock.
            self._files.move_out(f"{CHECKPOINTS}/{name}", target)
        except BaseException:
            for name, _ in made:
                self._files.remove_tree(f"{CHECKPOINTS}/{name}")
            raise
        return sum(listed.values())

    def _write(self, partitions: Collection[int] | None, until_us: int = 0) -> tuple[str, dict[str, int]]:
        """A new checkpoint, which is the caller's to keep or remove. Called under the lock."""
        if self._log.lacks_space:  # It would wait for the log's write, and needs some space itself.
            raise UnavailableError("the disk of this node is full, and a copy begins there: free some space, and retry")
        self._made += 1
        name = f"{self._made:08x}"
        try:
            return name, write_checkpoint(
                self._files, self._log, self._stores, f"{CHECKPOINTS}/{name}", partitions, until_us
            )
        except BaseException:
            self._files.remove_tree(f"{CHECKPOINTS}/{name}")
            raise

    def _drop(self, name: str) -> None:
        del self._kept[name]
        self._unread_since.pop(name, None)
        self._files.remove_tree(f"{CHECKPOINTS}/{name}")


def _read_last(files: Files) -> int:
    if not files.exists(LAST_BACKUP_FILE):
        return 0
    try:
        found = unseal(files.read(LAST_BACKUP_FILE), "time of the last backup", files.describe(LAST_BACKUP_FILE))
        return int(found["made_us"])
    except CorruptionError, KeyError, TypeError, ValueError:
        return 0  # Nothing depends on it but an alert, which is right then.


def finish(files: Files, identity: bytes, directory: str = "", until_us: int = 0) -> dict[str, int]:
    """Make a directory whole of which all files are there and synced but `identity` and the manifest.

    Until all of them are durable there is no identity, and without one nobody takes the directory for anything. Returns the files
    and their lengths. The directory has every write that was acknowledged before `until_us`; 0 if that is not known.
    """
    prefix = f"{directory}/" if directory else ""
    for name in DIRECTORIES:
        files.sync_directory(prefix + name)
    put(files, prefix + IDENTITY_FILE, identity)
    listed = {path: files.size(prefix + path) for path in sorted([IDENTITY_FILE, *_below(files, prefix)])}
    put(files, prefix + MANIFEST, seal({"format": FORMAT, "files": listed, "until_us": until_us}))
    files.sync_directory(directory)
    return listed


def read_manifest(files: Files) -> dict[str, int]:
    """What the manifest in the root of `files` lists. Raises CorruptionError if it is damaged."""
    where = files.describe(MANIFEST)
    found = unseal(files.read(MANIFEST), "manifest of the backup", where)
    listed = found.get("files")
    if found.get("format") != FORMAT or not isinstance(listed, dict):
        raise CorruptionError(f"the backup has format {found.get('format')!r}, not {FORMAT}: use its marble", where, 0)
    return checked_listing(listed, where)


def read_until_us(files: Files) -> int:
    """The `until_us` of `finish`; 0 if the manifest has none."""
    return int(unseal(files.read(MANIFEST), "manifest of the backup", files.describe(MANIFEST)).get("until_us", 0))


def is_backup(files: Files) -> bool:
    """Whether this is a backup or a checkpoint. One on which an earlier version started a node is that node's directory."""
    return files.exists(MANIFEST) and not files.exists(LOCK_FILE)


def checked_listing(listed: Mapping[str, object], where: str) -> dict[str, int]:
    """`listed`, if it can be that of a manifest: it may come from another machine, and its paths are written to."""
    result: dict[str, int] = {}
    for path, nbytes in listed.items():
        folder, _, name = path.rpartition("/")
        inside = path == IDENTITY_FILE or (folder in DIRECTORIES and name not in ("", ".", ".."))
        if not inside or "\0" in path or type(nbytes) is not int or nbytes < 0:
            raise CorruptionError(f"a backup cannot have a file {path!a} of {nbytes!a} bytes", where)
        result[path] = nbytes
    return result


def _below(files: Files, prefix: str) -> Iterable[str]:
    for folder in DIRECTORIES:
        if files.exists(prefix + folder):
            yield from (f"{folder}/{name}" for name in files.list(prefix + folder))


def put(files: Files, path: str, data: bytes) -> None:
    """A new small file, synced."""
    with contextlib.closing(files.create(path)) as file:
        file.write(data)
        file.sync()


def copy(source: Files, path: str, target: Files, new_path: str, nbytes: int) -> None:
    """Copy the first `nbytes` of a file, synced. Raises OSError, also if it has fewer."""
    with contextlib.closing(target.create(new_path)) as file:
        while file.size < nbytes:
            data = source.read(path, file.size, min(SYNC_BYTES, nbytes - file.size))
            if not data:
                raise OSError(f"{source.describe(path)} became shorter while it was read")
            file.write(data)
        file.sync()
