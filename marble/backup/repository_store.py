"""Reads and writes the files of a backup repository, in a local directory or an object store."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.fs as pafs

from marble.config.endpoints import without_secrets
from marble.errors import UsageError
from marble.runtime.env import PRIVATE_FILE, SystemFiles
from marble.runtime.replacing import replacing


class Store:
    """The files below a directory, or below a URL of `pyarrow.fs`. Every failure of the store is raised as an OSError."""

    def __init__(self, place: str | os.PathLike[str]) -> None:
        text = os.fspath(place)
        self.place = without_secrets(text)
        try:
            if "://" in text:
                self._system, root = pafs.FileSystem.from_uri(text)
            else:
                self._system, root = pafs.LocalFileSystem(), os.path.abspath(text)
            root.encode()  # pyarrow takes no other names.
        except UnicodeError:
            raise UsageError(f"the path of {self.place!r} is not UTF-8: choose a place whose path is") from None
        except (pa.ArrowException, OSError) as error:
            why = str(error).replace(text, self.place)
            if not isinstance(error, pa.ArrowInvalid):  # S3 is asked for the bucket's region.
                raise OSError(f"{self.place} cannot be used: {why}") from None
            how = "; write a / in a key as %2F" if "@" in text else ""
            raise UsageError(f"{self.place} is no place for backups: {why}{how}") from None
        self._root = root.rstrip("/")

    def exists(self) -> bool:
        """Whether the place is a directory, even an empty one."""
        with self._errors():
            return bool(self._system.get_file_info(self._root or "/").type == pafs.FileType.Directory)

    def list(self, folder: str) -> dict[str, pafs.FileInfo]:
        """The files in `folder`, by name."""
        with self._errors():
            found = self._system.get_file_info(pafs.FileSelector(f"{self._root}/{folder}", allow_not_found=True))
        return {info.base_name: info for info in found if info.is_file}

    def read(self, path: str, offset: int, nbytes: int) -> bytes:
        """Raises FileNotFoundError if there is no such file."""
        with self._errors(), self._system.open_input_file(f"{self._root}/{path}") as file:
            return bytes(file.read_at(nbytes, offset))

    def write(self, path: str, pieces: Iterable[bytes | memoryview]) -> None:
        """Write a file durably.

        If `pieces` raises, an object store keeps the bytes so far under `path`: pyarrow cannot abort an upload.
        """
        if not isinstance(self._system, pafs.LocalFileSystem):
            with self._errors(), self._system.open_output_stream(f"{self._root}/{path}") as upload:
                for piece in pieces:
                    upload.write(piece)
            return
        files, folder = SystemFiles(self._root or "/"), os.path.dirname(path)
        files.make_directory("")
        files.make_directory(folder)
        with replacing(Path(files.describe(path)), PRIVATE_FILE) as file:
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
        files.sync_directory(folder)

    def delete(self, path: str) -> None:
        """Another command may have deleted it already."""
        with self._errors(), contextlib.suppress(FileNotFoundError):
            self._system.delete_file(f"{self._root}/{path}")

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        # pyarrow raises some errors of GCS and Azure as ArrowInvalid, ArrowCancelled or a plain ArrowException.
        try:
            yield
        except pa.ArrowException as error:
            raise OSError(f"{self.place} cannot be used: {error}") from None
