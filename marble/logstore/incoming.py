"""Receives files from peers, piece by piece: snapshots and the table files that they refer to.

What has arrived of a file is in a ``.part`` file next to its final place, and survives a restart.

Invariants:

1. A file gets its name only after all of it is synced and verified. A snapshot gets its name after all files that it refers to.
2. A ``.part`` file is never synced again after an error or a restart, because that sync may succeed without writing anything.
   Its bytes are copied to a new file instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import pyarrow as pa

from marble._core.rows import Xxh3Name
from marble.errors import CorruptionError, ProtocolError, UnavailableError, check
from marble.logstore.contents import ContentFiles, read_windows
from marble.logstore.snapshot_directory import PART, TEMPORARY, SnapshotDirectory
from marble.logstore.snapshot_file import FileReader, SnapshotInfo
from marble.model.machine import FileRef
from marble.runtime.env import AppendFile
from marble.runtime.writing import write_paced

type RemoteFile = SnapshotInfo | FileRef
"""A file that can be fetched. Its ``key`` identifies its content in messages, and ``nbytes`` is its length."""

type Piece = tuple[int, bytes | pa.Buffer]
"""An offset in a file, and the bytes there."""


class _Partial(NamedTuple):
    file: RemoteFile
    output: AppendFile
    hash: Xxh3Name

    def append(self, data: bytes | memoryview) -> None:
        write_paced(self.output, [data], None)
        self.hash.update(data)


class _Verified(NamedTuple):
    info: SnapshotInfo
    refs: tuple[FileRef, ...]


class IncomingFiles:
    """The incoming files of one group, one at a time. Used by one thread, except for `received`.

    Parameters
    ----------
    directory, contents
        Where snapshots and table files go.
    adopt
        Makes a verified file a snapshot of this node, given its path, its description and the files that it refers to.
    """

    def __init__(
        self,
        directory: SnapshotDirectory,
        contents: ContentFiles,
        adopt: Callable[[str, SnapshotInfo, tuple[FileRef, ...]], None],
    ) -> None:
        self._directory = directory
        self._files = directory.files
        self._contents = contents
        self._adopt = adopt
        self._partial: _Partial | None = None
        self._verified: _Verified | None = None

    def receive(self, file: RemoteFile, pieces: Iterable[Piece] = ()) -> int:
        """Write and sync `pieces` of `file`, skipping bytes that are there already. Returns how many bytes of it are there.

        The last piece has the file verified. A table file then gets its name; a snapshot waits for `adopt`. Starting another
        snapshot discards the previous one.

        Raises
        ------
        ProtocolError
            A piece leaves a gap or exceeds the file.
        CorruptionError
            The complete file is not the expected one. It has been removed.
        OSError
            The disk failed or is full.
        """
        if self._verified is not None and self._verified.info == file:
            return file.nbytes
        if self._partial is None or self._partial.file != file:
            self._close()
            self._partial = self._resume(file)
        partial, output = self._partial, self._partial.output
        for offset, data in pieces:
            if not 0 <= offset <= output.size or offset + len(data) > file.nbytes:
                raise ProtocolError(
                    f"a piece of {len(data)} bytes at {offset} of a file of {file.nbytes} bytes, of which {output.size} are there"
                )
            try:
                partial.append(memoryview(data)[output.size - offset :])
            except BaseException:
                self._close()
                raise
        if output.size == file.nbytes:
            self._close()
            self._finish(file, partial.hash.name())
        return output.size

    def missing(self, info: SnapshotInfo) -> list[FileRef]:
        """The files that the received snapshot `info` refers to and that are not here."""
        refs = self._refs_of(info)
        return self._contents.missing(refs) if refs else []

    def adopt(self, info: SnapshotInfo) -> None:
        """Make the received snapshot `info` a durable snapshot of this node. None of its files may be `missing`."""
        refs, self._verified = self._refs_of(info), None
        self._adopt(self._part_path(info), info, refs)

    def received(self, info: SnapshotInfo) -> Iterator[pa.RecordBatch]:
        """The rows of the received snapshot `info`. Any thread. Raises as `SnapshotStore.read`."""
        self._refs_of(info)
        return FileReader(self._files, self._part_path(info)).rows()

    @property
    def has_partial(self) -> bool:
        """Whether a snapshot has arrived in part, or waits for `adopt`."""
        return self._directory.has(PART)

    def discard_snapshot(self) -> None:
        """Remove what has arrived of a snapshot's own file, in this run or an earlier one."""
        self._close()
        self._verified = None
        self._directory.clear(PART)

    def discard_tables(self) -> None:
        """Remove what has arrived of incomplete table files."""
        self._close()
        for path in self._contents.part_paths():
            self._files.remove(path)

    def _refs_of(self, info: SnapshotInfo) -> tuple[FileRef, ...]:
        if (verified := self._verified) is None or verified.info != info:
            raise UnavailableError(f"the snapshot at log index {info.index} is incomplete or has been discarded")
        return verified.refs

    def _part_path(self, file: RemoteFile) -> str:
        if isinstance(file, FileRef):
            return self._contents.part_path(file.name)
        return self._directory.path(file.index, file.term, f"-{file.checksum:016x}-{file.nbytes:016x}{PART}")

    def _resume(self, file: RemoteFile) -> _Partial:
        """A new ``.part`` file with a synced copy of what the previous one had."""
        path = self._part_path(file)
        if isinstance(file, FileRef):
            self._contents.prepare()
        else:
            group = self._directory.group
            check(file.group == group, f"a snapshot of group {file.group} for the store of group {group}")
            self._verified = None
            self._directory.clear(PART, keep=path)
        there = self._files.size(path) if self._files.exists(path) else 0
        with contextlib.ExitStack() as on_error:
            output = on_error.enter_context(contextlib.closing(self._directory.create(path + TEMPORARY)))
            partial = _Partial(file, output, Xxh3Name())
            for data in read_windows(self._files, path, there if there <= file.nbytes else 0):
                partial.append(data)
            self._files.rename(path + TEMPORARY, path)
            on_error.pop_all()
        return partial

    def _finish(self, file: RemoteFile, content_name: str) -> None:
        path = self._part_path(file)
        try:
            if isinstance(file, FileRef):
                if content_name != file.name:
                    raise CorruptionError(f"table file {file.name} has the hash {content_name}")
                self._contents.publish(file)
            else:
                reader = FileReader(self._files, path)
                if (found := reader.verify(file.group)) != file:
                    raise CorruptionError(f"received {found} instead of {file}")
                self._verified = _Verified(file, reader.refs())
        except CorruptionError as error:
            self._files.remove(path)
            # Without a path: no file of this node is corrupt.
            raise CorruptionError(f"a received file is corrupt and is fetched again: {error}") from error

    def _close(self) -> None:
        if self._partial is not None:
            self._partial.output.close()
            self._partial = None
