"""The snapshots of one group on this node: written, read, handed on in pieces, removed.

Rule 1: the newest snapshot is never removed, nor one that is pinned.

Where they are is `marble.logstore.snapshot_directory`'s to say; one that comes from another node is
`marble.logstore.incoming`'s until all of it is here.
"""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

import pyarrow as pa

from marble.errors import CorruptionError, UnavailableError, check
from marble.logstore.contents import ContentFiles
from marble.logstore.incoming import IncomingFiles
from marble.logstore.snapshot_directory import DIRECTORY, TEMPORARY, SnapshotDirectory, snapshot_path
from marble.logstore.snapshot_file import Encoder, FileReader, SnapshotInfo
from marble.model.machine import FileRef
from marble.runtime import descriptors
from marble.runtime.env import Files
from marble.runtime.writing import write_paced
from marble.types import SnapshotMeta


class SnapshotStore:
    """The snapshots of one group.

    Thread safety: `write` on one thread, everything that concerns receiving on one thread, `read` of what is pinned or
    newest and all else on any. The files of other groups in the directory are left alone.

    Parameters
    ----------
    files
        The node's files.
    group
        The group.

    Raises
    ------
    CorruptionError
        A snapshot is damaged; path and offset are in the error. All snapshots are read once to find that out.
    """

    def __init__(self, files: Files, group: int, settled: bool = False) -> None:
        self.contents = ContentFiles(files, group)
        """The files that snapshots refer to."""
        self._files = files
        self._group = group
        self._lock = threading.Lock()
        self._infos: dict[int, SnapshotInfo] = {}
        self._pins: Counter[int] = Counter()
        self._unsynced = False
        """Whether a removal may not be durable yet: what it refers to must stay so long."""
        self._files_of: dict[SnapshotInfo, tuple[FileRef, ...]] = {}
        self._directory = SnapshotDirectory(files, group, settled)
        self.incoming = IncomingFiles(self._directory, self.contents, self._adopt)
        """What is on its way from another node."""
        for name, index, term in self._directory.whole():
            self._take_in(self._verified(name, index, term))

    @property
    def group(self) -> int:
        """Whose snapshots they are."""
        return self._group

    def infos(self) -> list[SnapshotInfo]:
        """All snapshots, by ascending index."""
        with self._lock:
            return [self._infos[index] for index in sorted(self._infos)]

    def newest(self) -> SnapshotInfo | None:
        """The snapshot with the highest index, if there is any."""
        with self._lock:
            return self._infos[max(self._infos)] if self._infos else None

    def write(
        self,
        meta: SnapshotMeta,
        endpoints: Mapping[int, str],
        batches: Iterable[pa.RecordBatch],
        pace: Callable[[int], None] | None = None,
        *,
        renew: bool = False,
    ) -> SnapshotInfo:
        """Make a snapshot. When this returns it is durable.

        Parameters
        ----------
        meta
            What it stands for.
        endpoints
            Where the members are to be reached.
        batches
            What `marble.model.machine.MachineState.batches` of that state gives.
        pace
            Called after each sync of a part with the bytes that it had; may wait, and may raise to give up.
        renew
            Take the place of one of the same entry, which holds the same in other files, unless somebody reads it.

        Returns
        -------
        SnapshotInfo
            What is there of that entry now.

        Raises
        ------
        OSError
            The disk failed or is full. There is no snapshot then, or the one that was there, and all else is as before.
        """
        existing = self._infos.get(meta.index)
        if existing is not None and existing.term == meta.term and (not renew or self._pins[meta.index]):
            return existing
        encoder = Encoder()

        def messages() -> Iterator[pa.Buffer]:
            yield from encoder.head(self._group, meta, endpoints)
            yield from (encoder.rows(batch) for batch in batches if batch.num_rows)
            yield from encoder.tail()

        path = self._directory.path(meta.index, meta.term)
        with self._giving_up(path + TEMPORARY):
            with contextlib.closing(self._directory.create(path + TEMPORARY)) as file:
                write_paced(file, messages(), pace)
            info = SnapshotInfo(
                self._group, meta.index, meta.term, meta.members, dict(endpoints), encoder.nbytes, encoder.checksum
            )
            if existing is not None and existing.term == meta.term:
                return self._exchange(existing, info, path)
            self._directory.publish(path + TEMPORARY, path)
        self._take_in(info)
        return info

    def _exchange(self, old: SnapshotInfo, new: SnapshotInfo, path: str) -> SnapshotInfo:
        """Put what was written for `new` in the place of `old`. Returns the one that is there then."""
        with self._lock:
            # At once for whoever pins it: of a name and what is known of it nobody may have one without the other.
            if self._pins[old.index]:
                self._files.remove(path + TEMPORARY)
                return old
            self._files.rename(path + TEMPORARY, path)
            self._infos[new.index] = new
            self._files_of.pop(old, None)
        # Before this returns nobody removes a file that only the old one refers to.
        self._files.sync_directory(DIRECTORY)
        return new

    def read(self, info: SnapshotInfo) -> Iterator[pa.RecordBatch]:
        """The rows that `write` was given, each verified, in batches of schema `SNAPSHOT_SCHEMA`.

        Raises
        ------
        CorruptionError
            While iterating: something is damaged, or the end is missing. What came before is then of no use.
        """
        return FileReader(self._files, self._existing(info)).rows()

    def newest_damage(self) -> CorruptionError | None:
        """Read the newest snapshot's own file through. What is wrong with it, if anything. Any thread."""
        if (info := self.newest()) is None:
            return None
        path = snapshot_path(info)
        try:
            FileReader(self._files, path).verify(self._group)
        except (CorruptionError, OSError) as error:
            if isinstance(error, OSError) and descriptors.are_lacking(error):
                raise
            if self.newest() is info:  # Or it was replaced meanwhile.
                return CorruptionError("a snapshot is not what it was when it was written", self._files.describe(path))
        return None

    def files(self, info: SnapshotInfo) -> tuple[FileRef, ...]:
        """The files that the state consists of besides its rows, each once. Raises as `read`, and UnavailableError."""
        known = self._files_of.get(info)
        if known is None:
            known = self._files_of[info] = FileReader(self._files, self._existing(info)).refs()
        return known

    def known_files(self, info: SnapshotInfo) -> tuple[FileRef, ...]:
        """As `files`, without reading: none if nobody has asked for them before. Any thread."""
        return self._files_of.get(info, ())

    def kept(self) -> set[str]:
        """Names of the files that the snapshots here consist of."""
        return {ref.name for info in self.infos() for ref in self.files(info)}

    def piece(self, key: int, offset: int, bytes_max: int) -> bytes:
        """Up to `bytes_max` bytes from `offset` of the snapshot or table file with this ``key``.

        Raises UnavailableError if that file is missing, known to be corrupt, unreadable or too short.
        """
        path = next((snapshot_path(info) for info in self.infos() if info.key == key), None) or self.contents.find(key)
        if path is None:
            raise UnavailableError(f"there is no valid file with key {key:016x} here")
        try:
            data = self._files.read(path, offset, bytes_max) if offset < self._files.size(path) else b""
        except OSError as error:
            # It may have been removed meanwhile. If the disk is failing, a local reader of the file will report that.
            raise UnavailableError(f"{self._files.describe(path)} could not be read: {error}") from error
        if not data:
            raise UnavailableError(f"{self._files.describe(path)} has no bytes at offset {offset}")
        return data

    def prune(self, keep_from_index: int) -> int:
        """Remove snapshots below `keep_from_index`, but no pinned one and not the newest. When this returns that is durable.

        Returns
        -------
        int
            Bytes given back.
        """
        gone = 0
        while (info := self._take_out(keep_from_index)) is not None:
            self._unsynced = True
            try:
                with contextlib.suppress(FileNotFoundError):
                    self._files.remove(snapshot_path(info))
            except OSError:
                self._take_in(info)
                raise
            self._files_of.pop(info, None)
            gone += info.nbytes
        if self._unsynced:
            self._files.sync_directory(DIRECTORY)
            self._unsynced = False
        return gone

    def pin(self, index: int) -> None:
        """Keep the snapshot at `index` until it is unpinned as often as it was pinned.

        Raises UnavailableError if there is none: another thread may prune it between a look and this call.
        """
        with self._lock:
            if index not in self._infos:
                raise UnavailableError(f"there is no snapshot at {index} here any more")
            self._pins[index] += 1

    @contextlib.contextmanager
    def pinned(self) -> Iterator[list[SnapshotInfo]]:
        """All snapshots, by ascending index, which stay, with all files that they refer to, while this is entered."""
        with self._lock:
            infos = [self._infos[index] for index in sorted(self._infos)]
            self._pins.update(info.index for info in infos)
        try:
            yield infos
        finally:
            for info in infos:
                self.unpin(info.index)

    def unpin(self, index: int) -> None:
        """Undo one `pin`."""
        with self._lock:
            check(self._pins[index] > 0, f"the snapshot at {index} is not pinned")
            self._pins[index] -= 1

    def _adopt(self, path: str, info: SnapshotInfo, refs: tuple[FileRef, ...]) -> None:
        """Give a file that was received and verified its name. One of this node's own that was made meanwhile is as good, and stays."""
        own = self._infos.get(info.index)
        if own is not None and own.term == info.term:
            # The same state, in other files: each node compacts for itself.
            self._files.remove(path)
            return
        self._directory.publish(path, snapshot_path(info))
        self._files_of[info] = refs
        self._take_in(info)

    # -- files -------------------------------------------------------------------------------------------------------

    def _take_in(self, info: SnapshotInfo) -> None:
        with self._lock:
            known = self._infos.setdefault(info.index, info)
        check(known == info, f"two snapshots of group {self._group} at {info.index} differ: {known} and {info}")

    def _take_out(self, keep_from_index: int) -> SnapshotInfo | None:
        """Forget the oldest snapshot that may go, and return it; None if there is none."""
        with self._lock:
            old = sorted(index for index in self._infos if index < keep_from_index and not self._pins[index])
            if not old or old[0] == max(self._infos):
                return None
            return self._infos.pop(old[0])

    def _verified(self, name: str, index: int, term: int) -> SnapshotInfo:
        reader = FileReader(self._files, f"{DIRECTORY}/{name}")
        info = reader.verify(self._group)
        if (info.index, info.term) != (index, term):
            raise reader.damage(0, f"it is of entry {info.index} of term {info.term}, which its name denies")
        return info

    def _existing(self, info: SnapshotInfo) -> str:
        if self._infos.get(info.index) != info:
            raise UnavailableError(f"there is no snapshot at {info.index} of term {info.term} here any more")
        return snapshot_path(info)

    @contextlib.contextmanager
    def _giving_up(self, path: str) -> Iterator[None]:
        """Remove `path` if what is done here fails: a disk that is full needs the room."""
        try:
            yield
        except Exception:
            with contextlib.suppress(OSError):
                self._files.remove(path)
            raise
