"""Snapshots on their way in from another node: received in pieces, gone on with after a restart, verified."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import pyarrow as pa

from marble._core.rows import Xxh3
from marble.errors import CorruptionError, UnavailableError, check
from marble.logstore.partial_file import PartialFile
from marble.logstore.snapshot_directory import PART, TEMPORARY, SnapshotDirectory
from marble.logstore.snapshot_file import WINDOW_BYTES, FileReader, SnapshotInfo
from marble.model.machine import FileRef
from marble.runtime.env import AppendFile
from marble.runtime.writing import write_paced


class IncomingSnapshots:
    """Those of one group, one at a time. On one thread, but for `received`.

    Parameters
    ----------
    directory
        Where they are.
    adopt
        Makes a file that was verified a snapshot of this node: its path, what it is, and the files that it refers to. Returns what is
        there of that entry then.
    """

    def __init__(
        self, directory: SnapshotDirectory, adopt: Callable[[str, SnapshotInfo, tuple[FileRef, ...]], SnapshotInfo]
    ) -> None:
        self._directory = directory
        self._files = directory.files
        self._adopt = adopt
        self._receiver: SnapshotReceiver | None = None

    def receive(self, info: SnapshotInfo) -> SnapshotReceiver:
        """Begin to receive the file of `info`, or go on with it.

        What an earlier process has left of exactly this file is kept as far as its rows are sound; that part is copied,
        because what can be read after a restart need not be on the disk. That takes as long as reading and writing it.
        Something else that was being received is given up.

        Raises
        ------
        OSError
            The disk failed or is full.
        """
        check(
            info.group == self._directory.group,
            f"a snapshot of group {info.group} for the store of group {self._directory.group}",
        )
        if self._receiver is not None:
            if self._receiver.info == info:
                return self._receiver
            self.discard_partial()
        path = f"{self._directory.path(info.index, info.term, '')}-{info.checksum:016x}-{info.nbytes:016x}{PART}"
        self._directory.clear(PART, keep=path)
        sound = self._sound_bytes(path, info.nbytes) if self._files.exists(path) else 0
        file = self._directory.create(path + TEMPORARY)
        try:
            total = self._copy(path, file, sound)
            self._files.rename(path + TEMPORARY, path)
        except BaseException:
            file.close()
            raise
        self._receiver = SnapshotReceiver(self, info, path, file, total)
        return self._receiver

    def received(self, info: SnapshotInfo) -> Iterator[pa.RecordBatch]:
        """The rows of what is being received, when all of it is there and checked; any thread. Raises as `read`."""
        receiver = self._receiver
        if receiver is None or receiver.info != info:
            raise UnavailableError(f"a snapshot at {info.index} is not being received any more")
        return FileReader(self._files, receiver.path).rows()

    @property
    def has_partial(self) -> bool:
        """Whether something of a snapshot has arrived, and not all of it."""
        return self._directory.has(PART)

    def discard_partial(self) -> None:
        """Give up what is being received, and what an earlier process has left of such."""
        if self._receiver is not None:
            self._receiver.close()
        self._directory.clear(PART)

    # -- what a receiver needs ---------------------------------------------------------------------------------------

    def verify(self, receiver: SnapshotReceiver) -> tuple[FileRef, ...]:
        """Verify a file of which all bytes are there, and say to which files it refers."""
        info, reader = receiver.info, FileReader(self._files, receiver.path)
        found = reader.verify(self._directory.group)
        if found != info:
            raise CorruptionError(f"received {found} instead of {info}", self._files.describe(receiver.path), 0)
        return reader.refs()

    def finish(self, receiver: SnapshotReceiver) -> SnapshotInfo:
        """All of it is here and verified, and it is closed: let it be a snapshot of this node."""
        return self._adopt(receiver.path, receiver.info, receiver.check())

    def forget(self, receiver: SnapshotReceiver) -> None:
        """It was closed."""
        if self._receiver is receiver:
            self._receiver = None

    def _sound_bytes(self, path: str, nbytes: int) -> int:
        """How much of the file at `path` is a run of sound messages."""
        end = 0
        with contextlib.suppress(CorruptionError):
            for piece in FileReader(self._files, path).pieces():
                end = piece.end
        return end if end <= nbytes else 0

    def _copy(self, path: str, file: AppendFile, size: int) -> Xxh3:
        """Write the first `size` bytes of `path` to `file`, synced. Returns their hash."""
        total = Xxh3()

        def windows() -> Iterator[bytes]:
            for offset in range(0, size, WINDOW_BYTES):
                data = self._files.read(path, offset, min(WINDOW_BYTES, size - offset))
                if len(data) < min(WINDOW_BYTES, size - offset):
                    raise OSError(f"{self._files.describe(path)} became shorter while it was read")
                total.update(data)
                yield data

        write_paced(file, windows(), None)
        return total


class SnapshotReceiver(PartialFile):
    """A snapshot on its way in. One thread.

    - The bytes below ``offset`` are written and synced.
    - After an OSError or `close` it is of no use; `IncomingSnapshots.receive` gives another.
    """

    def __init__(
        self, incoming: IncomingSnapshots, info: SnapshotInfo, path: str, file: AppendFile, total: Xxh3
    ) -> None:
        super().__init__(path, file, total, info.nbytes, "a snapshot")
        self.info = info
        self._incoming = incoming
        self._total = total
        self._refs: tuple[FileRef, ...] | None = None

    def check(self) -> tuple[FileRef, ...]:
        """Verify the whole file, and return the files that it refers to: the snapshot is whole only with them.

        Raises
        ------
        ProtocolError
            Bytes are missing yet.
        CorruptionError
            It is not the file that was announced, or a damaged one. It was removed: begin anew.
        OSError
            The disk failed.
        """
        self._check_complete()
        if self._refs is None:
            check(self._open, "a receiver was used after it was closed")
            try:
                if self._total.digest() != self.info.checksum:
                    raise CorruptionError(
                        f"the snapshot of entry {self.info.index} was damaged on its way: it is fetched anew"
                    )
                self._refs = self._incoming.verify(self)
            except CorruptionError:
                self._incoming.discard_partial()
                raise
        return self._refs

    def finish(self) -> SnapshotInfo:
        """Make it a snapshot of this node, after `check`. When this returns it is durable.

        The files that it refers to must be there by then. Returns what is here of that index: perhaps one that was made here
        while this one was on its way. Raises as `check` does.
        """
        check(self._open, "a receiver was used after it was closed")
        self.check()
        self.close()
        return self._incoming.finish(self)

    def close(self) -> None:
        """Stop receiving; what is there stays, to be gone on with. Idempotent."""
        super().close()
        self._incoming.forget(self)
