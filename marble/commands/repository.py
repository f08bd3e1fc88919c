"""Backups that follow a cluster: each brings only what the ones before it have not, into a directory or object storage.

A repository has, below its place:

- ``backups/TIME.json``: a backup: which nodes gave which groups, and where the files of each are. It is written last, so one that is
  there is whole.
- ``files/NAME``: the files, or parts of them. Those of tables are named by their content, and are there once. A log only grows: what
  the last backup has of it from the same data directory is not brought again. All others, which are small, come with each backup.

Rule 1: a backup that is taken out becomes the directory that `marble backup` would have made of the same nodes then, verified as that is.
Rule 2: what backups share is read again once in `SCRUB_S`, or damage of one file would spoil all that come.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import logging
import os
import re
import secrets
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.fs as pafs

from marble._core.checksum import Xxh3Name
from marble.config.endpoints import without_secrets
from marble.errors import CorruptionError, UnavailableError, UsageError
from marble.logstore import contents, segment
from marble.model.partitioning import FIRST_GROUP
from marble.replica.backup import PIECE_BYTES, Progress, fetch_identity
from marble.replica.checkpoint import checked_listing
from marble.replica.cluster_backup import (
    Cluster,
    Place,
    Share,
    Take,
    among,
    back_up_cluster,
    group_of_file,
    record_cluster,
)
from marble.replica.identity import IDENTITY_FILE, seal, unseal
from marble.replica.verify import Verified
from marble.runtime import paths
from marble.runtime.env import Files

logger = logging.getLogger("marble.client")

FORMAT: Final = 1
BACKUPS: Final = "backups"
FILES: Final = "files"

UNUSED_S: Final = 86_400.0
"""A file that no backup has is removed when it is older: a backup that is being made may have brought it."""

SCRUB_S: Final = 7 * 86_400
"""A week. Each file has a moment of its own in it, so that no backup reads all of them."""

CONTENT: Final = re.compile(rf"{contents.DIRECTORY}/[0-9a-f]{{8}}-[0-9a-f]{{32}}\.arrow")
SEGMENT: Final = re.compile(rf"{segment.DIRECTORY}/\d{{16}}\.arrows")

_NAME: Final = re.compile(r"\d{8}T\d{6}\.\d{6}Z")


Parts = tuple[tuple[str, int], ...]
"""Names and lengths of files that make up one."""


class _OtherFormatError(CorruptionError):
    """A list of a backup is sound, and has files that this marble would take for nobody's."""


@dataclass(frozen=True, slots=True)
class Given:
    """What one node gave: its groups with an entry that each has, and in which parts each of its files is, with their lengths."""

    name: str
    applied: Mapping[int, int]
    identity: str
    files: Mapping[str, Parts]

    @property
    def owner(self) -> str:
        """Names the data directory."""
        return str(json.loads(self.identity).get("incarnation", ""))


@dataclass(frozen=True, slots=True)
class Backup:
    """One backup of a repository."""

    name: str
    made_us: int
    given: tuple[Given, ...]
    moment_us: int | None = None
    """See `marble.replica.cluster_backup.record_cluster`."""

    @property
    def stored(self) -> set[str]:
        """The names of its files in the repository."""
        return {stored for each in self.given for parts in each.files.values() for stored, _ in parts}

    @property
    def nbytes(self) -> int:
        """Of all its files, also those that others have."""
        return sum(nbytes for each in self.given for parts in each.files.values() for _, nbytes in parts)


def is_repository(place: str | os.PathLike[str]) -> bool:
    """Whether backups of `place` are in a repository: it is a URL, or a directory that was made as one."""
    text = os.fspath(place)
    return "://" in text or paths.is_directory(Path(text) / BACKUPS)


class Repository:
    """The backups at a place: a directory, or a URL as `pyarrow.fs` reads it (``s3://``, ``gs://``, ``abfs://``, ``file://``)."""

    def __init__(self, place: str | os.PathLike[str]) -> None:
        text = os.fspath(place)
        try:
            if "://" in text:
                self._system, root = pafs.FileSystem.from_uri(text)
            else:
                self._system, root = pafs.LocalFileSystem(), os.path.abspath(text)
            root.encode()  # pyarrow takes no other names.
        except UnicodeError:
            raise UsageError(
                f"the path of {without_secrets(text)!r} is not UTF-8: choose a place whose path is"
            ) from None
        except (pa.ArrowInvalid, OSError) as error:
            why = str(error).replace(text, without_secrets(text))
            how = "; write a / in a key as %2F" if "@" in text else ""
            raise UsageError(f"{without_secrets(text)} is no place for backups: {why}{how}") from None
        self._root = root.rstrip("/")
        self.place = without_secrets(text)

    def exists(self) -> bool:
        """Whether its place is a directory, be it an empty one."""
        return bool(self._system.get_file_info(self._root or "/").type == pafs.FileType.Directory)

    # -- backups -------------------------------------------------------------------------------------------------------

    def backups(self) -> list[Backup]:
        """All that are whole, the oldest first. Those whose lists are damaged are left out, with a warning."""
        found = []
        for name in self._names():
            try:
                found.append(self._read(name))
            except FileNotFoundError:
                continue  # Another command has just removed it.
            except _OtherFormatError:
                raise
            except CorruptionError as error:
                logger.warning("backup %s is of no use: %s", name, error)
        return found

    def _names(self) -> list[str]:
        return sorted(name for file in self._sizes(BACKUPS) if _NAME.fullmatch(name := file.removesuffix(".json")))

    def add(self, cluster: Cluster, told: Progress) -> tuple[Backup, int]:
        """Make one of a running cluster, or of a directory. Returns it, and how many bytes were new.

        Errors are those of `marble.commands.backup.backup`.
        """
        known = self.backups()
        taken = _Taken(self, self._sizes(FILES), known[-1] if known else None, told)
        moment_us = record_cluster(cluster, taken.begin)
        now = datetime.datetime.now(datetime.UTC)
        made = Backup(f"{now:%Y%m%dT%H%M%S.%fZ}", round(now.timestamp() * 1e6), tuple(taken.given), moment_us)
        if not made.stored <= self._sizes(FILES).keys():
            raise UnavailableError(
                f"files that this backup shares were removed from {self.place} meanwhile, as --keep of another command does: "
                "run one at a time, and this one again"
            )
        self.write(f"{BACKUPS}/{made.name}.json", [_encode(made)])
        return made, taken.new_bytes

    def take_out(
        self,
        parent: Files,
        name: str,
        told: Progress,
        *,
        backup: str | None = None,
        moment_us: int | None = None,
        only: str | None = None,
    ) -> Verified:
        """Make a directory `name` of a backup: the newest, or that which is called `backup`, or the first after `moment_us`.

        `only`: see `marble.replica.cluster_backup.back_up_cluster`.

        Raises
        ------
        UsageError
            There is none such.
        CorruptionError
            Something of it is damaged.
        """
        if moment_us is None or backup is not None:
            # A damaged one is not to be taken for none: nobody would notice that an older one came.
            for wanted in [each for each in self._names() if backup in (None, each)][-1:]:
                self._read(wanted)
        known = self.backups()
        if not known:
            raise UsageError(f"there is no backup in {self.place}")
        number = len(known) - 1
        if backup is not None:
            found = [at for at, each in enumerate(known) if each.name == backup]
            if not found:
                raise UsageError(f"there is no backup {backup!r} in {self.place}: `marble backups` lists them")
            number = found[0]
        elif moment_us is not None:
            later = [at for at, each in enumerate(known) if (each.moment_us or each.made_us) >= moment_us]
            if not later:
                raise UsageError(f"the last backup in {self.place} is older than that: leave out --at to take it")
            number = later[0]
        before = known[number - 1].given if number and moment_us is not None else ()
        try:
            return back_up_cluster(
                _Recorded(self, known[number], before), parent, name, told, moment_us=moment_us, only=only
            )
        except (CorruptionError, UnavailableError) as error:  # No other node is there to be asked.
            if known[number].name not in self._names():
                raise UsageError(f"backup {known[number].name} was removed meanwhile: take a newer one") from None
            raise CorruptionError(
                f"backup {known[number].name} is damaged, and later ones may share that file: back up into a new place ({error})",
                self.place,
            ) from None

    def keep(self, count: int) -> tuple[int, int]:
        """Remove all but the newest `count`, and files that none has any more. Returns how many of each.

        One that lacks files does not count: it is not to take the place of one that has them.
        """
        known, files = self.backups(), self._infos(FILES)
        there = {info.base_name for info in files}
        kept = [each for each in known if each.stored <= there][-count:] if count else []
        gone = [name for name in self._names() if not count or (kept and name < kept[0].name)]
        for name in gone:
            self._system.delete_file(f"{self._root}/{BACKUPS}/{name}.json")
        used = {stored for each in self.backups() for stored in each.stored}  # Also of one that has just ended.
        old = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=UNUSED_S)
        unused = [info for info in files if info.base_name not in used and info.mtime < old]
        for info in unused:
            self._system.delete_file(info.path)
        return len(gone), len(unused)

    # -- files ---------------------------------------------------------------------------------------------------------

    def write(self, path: str, pieces: Iterable[bytes | memoryview], *, shared: bool = False) -> None:
        """A new file, whole or not at all. `shared`: another backup may be writing one of that name, or have it."""
        local = isinstance(self._system, pafs.LocalFileSystem)
        final = f"{self._root}/{path}"
        if local:
            os.makedirs(os.path.dirname(final), exist_ok=True)
        # In object storage a file is there when it is closed, also after an error.
        place = f"{final}.{secrets.token_hex(8)}.tmp" if local or shared else final
        try:
            with self._system.open_output_stream(place) as file:
                for piece in pieces:
                    file.write(piece)
            if local:
                _make_durable(place, final)
            elif shared:
                self._system.copy_file(place, final)  # Not every store can rename.
                self._system.delete_file(place)
        except BaseException:
            with contextlib.suppress(OSError):
                self._system.delete_file(place)
            raise

    def read(self, stored: str, offset: int, nbytes: int) -> bytes:
        """Bytes of one of ``files``."""
        try:
            with self._system.open_input_file(f"{self._root}/{FILES}/{stored}") as file:
                return bytes(file.read_at(nbytes, offset))
        except FileNotFoundError:
            raise CorruptionError("a file of the backup is missing", f"{self.place}/{FILES}/{stored}") from None

    def _read(self, name: str) -> Backup:
        where = f"{self.place}/{BACKUPS}/{name}.json"
        with self._system.open_input_stream(f"{self._root}/{BACKUPS}/{name}.json") as file:
            found = unseal(file.read(), "list of a backup", where)
        if found.get("format") != FORMAT:
            raise _OtherFormatError(
                f"the backup has format {found.get('format')!r}, not {FORMAT}: use its marble", where
            )
        return _decode(name, found)

    def _infos(self, folder: str) -> list[pafs.FileInfo]:
        selector = pafs.FileSelector(f"{self._root}/{folder}", allow_not_found=True)
        try:
            found = self._system.get_file_info(selector)
        except pa.ArrowException as error:  # What is wrong with credentials has no better kind there.
            raise UnavailableError(f"{self.place} cannot be read: {error}") from None
        return [info for info in found if info.is_file]

    def _sizes(self, folder: str) -> dict[str, int]:
        return {info.base_name: info.size for info in self._infos(folder)}


def _make_durable(place: str, final: str) -> None:
    for path, flags in ((place, os.O_RDONLY), (os.path.dirname(final), os.O_RDONLY | os.O_DIRECTORY)):
        if path != place:
            os.replace(place, final)
        descriptor = os.open(path, flags)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _encode(backup: Backup) -> bytes:
    given = [
        {
            "name": each.name,
            "applied": {str(group): index for group, index in each.applied.items()},
            "identity": each.identity,
            "files": {path: [list(part) for part in parts] for path, parts in each.files.items()},
        }
        for each in backup.given
    ]
    return seal({"format": FORMAT, "made_us": backup.made_us, "moment_us": backup.moment_us, "given": given})


def _decode(name: str, found: Mapping[str, Any]) -> Backup:
    given = tuple(
        Given(
            each["name"],
            {int(group): index for group, index in each["applied"].items()},
            each["identity"],
            {path: tuple((stored, nbytes) for stored, nbytes in parts) for path, parts in each["files"].items()},
        )
        for each in found["given"]
    )
    return Backup(name, found["made_us"], given, found.get("moment_us"))


class _Taken:
    """Takes what nodes give into a repository, as far as that has it not; see `marble.replica.cluster_backup.Take`."""

    def __init__(self, repository: Repository, there: dict[str, int], last: Backup | None, told: Progress) -> None:
        self.given: list[Given] = []
        self.new_bytes = 0
        self._repository = repository
        self._there = there
        self._before = {} if last is None else {each.owner: each.files for each in last.given if each.owner}
        now_s = time.time()
        self._due = {name for name in there if last is not None and _is_due(name, last.made_us / 1e6, now_s)}
        self._told = told

    def begin(self) -> Take:
        self.given.clear()  # What has been brought is there already.
        return self.take

    def take(self, share: Share, groups: Sequence[int]) -> bytes:
        listed = checked_listing(share.begin(), share.name)
        try:
            identity = fetch_identity(share, listed)
            made = Given(share.name, dict(share.applied), identity.decode(), files := {})
            before = self._before.get(made.owner, {})
            for path, nbytes in listed.items():
                if path == IDENTITY_FILE:
                    continue
                if SEGMENT.fullmatch(path):
                    files[path] = self._bring(share, path, nbytes, before.get(path, ()))
                elif path.startswith(f"{segment.DIRECTORY}/") or among(group_of_file(path), share.applied):
                    files[path] = self._bring(share, path, nbytes)
        finally:
            share.end()
        self.given.append(made)
        return identity

    def _bring(self, share: Share, path: str, nbytes: int, known: Parts = ()) -> Parts:
        """A file of a node, of which the parts `known` are there already."""
        name = path.rpartition("/")[2]
        named_by_content = CONTENT.fullmatch(path) is not None
        if named_by_content:
            known = ((name, nbytes),)
        begin = sum(length for _, length in known)
        if begin > nbytes or not self._has(share, path, known):
            known, begin = (), 0
        if begin == nbytes:
            return known
        self._told(path)
        stored = name if named_by_content else f"{secrets.token_hex(8)}-{name}"
        pieces = _pieces(share, path, begin, nbytes, name if named_by_content else None)
        self._repository.write(f"{FILES}/{stored}", pieces, shared=named_by_content)
        self._there[stored] = nbytes - begin
        self.new_bytes += nbytes - begin
        return (*known, (stored, nbytes - begin))

    def _has(self, share: Share, path: str, parts: Parts) -> bool:
        """Whether `parts`, with which a file of a node begins, are there, and sound if it is their turn (Rule 2)."""
        begin = 0
        for stored, nbytes in parts:
            if self._there.get(stored) != nbytes:
                return False
            if stored in self._due:
                offsets = range(0, nbytes, PIECE_BYTES)
                found = _hash(self._repository.read(stored, at, min(PIECE_BYTES, nbytes - at)) for at in offsets)
                self._due.remove(stored)
                # A table's file has its hash in its name; a part of the log is compared with the node's.
                if found not in stored and found != _hash(_pieces(share, path, begin, begin + nbytes, None)):
                    logger.warning("%s/%s/%s is damaged, and is brought anew", self._repository.place, FILES, stored)
                    del self._there[stored]
                    return False
            begin += nbytes
        return True


def _is_due(stored: str, last_s: float, now_s: float) -> bool:
    """Whether the moment of this file has come since the last backup."""
    own_s = zlib.crc32(stored.encode())
    return (last_s + own_s) // SCRUB_S != (now_s + own_s) // SCRUB_S


def _hash(pieces: Iterable[bytes | memoryview]) -> str:
    hashed = Xxh3Name()
    for piece in pieces:
        hashed.update(piece)
    return hashed.name()


def _pieces(share: Share, path: str, begin: int, end: int, name: str | None) -> Iterator[bytes | memoryview]:
    """Bytes of a file of a node; of one that is named by its content it is seen that it is that."""
    got, hashed = begin, Xxh3Name()
    while got < end:
        data = share.read(path, got, min(PIECE_BYTES, end - got))
        if not 0 < len(data) <= end - got:
            raise UnavailableError(
                f"{share.name} sent {len(data)} bytes of {path}, of which there are {end - got} more"
            )
        got += len(data)
        hashed.update(data)
        yield data
    if name is not None and hashed.name() not in name:
        raise CorruptionError("it is not what its name says", f"{share.name}: {path}", 0)


class _Recorded:
    """A `Cluster` as it was when a backup was made. `before`: what the one before it has, of which snapshots may be wanted."""

    def __init__(self, repository: Repository, backup: Backup, before: Sequence[Given]) -> None:
        self._repository = repository
        self._given = backup.given
        self._moment_us = backup.moment_us
        self._before = before

    def now_us(self) -> int | None:
        return self._moment_us

    def partitions(self) -> Mapping[int, Place]:
        return {
            group: Place(f"group {group}", (number,))
            for number, given in enumerate(self._given)
            for group in given.applied
            if group >= FIRST_GROUP
        }

    def everywhere(self) -> Place:
        return Place("the list of tables", [number for number, given in enumerate(self._given) if 0 in given.applied])

    def share(self, node: int, groups: Sequence[int]) -> _RecordedShare:
        older = {
            path: stored
            for given in self._before
            for path, stored in given.files.items()
            if not path.startswith(f"{segment.DIRECTORY}/") and among(group_of_file(path), groups)
        }
        return _RecordedShare(self._repository, self._given[node], groups, older)

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        return {}

    def wait(self, seconds: float) -> None:
        """It stays as it is."""


class _RecordedShare:
    """See `marble.replica.cluster_backup.Share`."""

    def __init__(self, repository: Repository, given: Given, groups: Sequence[int], older: Mapping[str, Parts]) -> None:
        self.name = f"{repository.place}, {given.name}"
        self.applied = {group: given.applied[group] for group in groups if group in given.applied}
        self.lacking: dict[int, str] = {}
        self.snapshots_us = 0
        self._repository = repository
        self._identity = given.identity.encode()
        self._files = {**older, **given.files}

    def begin(self) -> Mapping[str, object]:
        return {IDENTITY_FILE: len(self._identity)} | {
            path: sum(nbytes for _, nbytes in parts) for path, parts in self._files.items()
        }

    def read(self, path: str, offset: int, bytes_max: int) -> bytes:
        if path == IDENTITY_FILE:
            return self._identity[offset : offset + bytes_max]
        for stored, nbytes in self._files[path]:
            if offset < nbytes:
                return self._repository.read(stored, offset, min(bytes_max, nbytes - offset))
            offset -= nbytes
        return b""

    def end(self) -> None:
        """Nothing is held."""
