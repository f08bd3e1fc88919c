"""Backups that follow a cluster: each brings only what the ones before it have not, into a directory or object storage.

A repository has, below its place:

- ``backups/TIME.json``: a backup: which nodes gave which groups, and where the files of each are. It is written last, so one that is
  there is whole.
- ``files/NAME``: the files, or parts of them. Those of tables have their content's hash in the name, and are there once. A log only
  grows: what the last backup has of it from the same data directory is not brought again. All others are small, and come each time.

Rule 1: a backup that is taken out becomes the directory that `marble backup` would have made of the same nodes then, verified as that is.
Rule 2: what backups share is read again once in `SCRUB_S`, or damage of one file would spoil all that come.

Invariants:
- All backups are of one lineage (`marble.backup.lineage`), and each continues the previous one of its timeline.
- Each upload has a name of its own, so one that breaks off overwrites nothing. Only a corrupt or missing file is written again.
"""

from __future__ import annotations

import datetime
import functools
import json
import logging
import os
import re
import secrets
import time
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Protocol

from marble._core.rows import Xxh3Name
from marble.backup.checkpoint import checked_listing
from marble.backup.cluster_backup import (
    Cluster,
    Place,
    Share,
    Take,
    among,
    back_up_cluster,
    group_of_file,
    record_cluster,
)
from marble.backup.directories import PIECE_BYTES, Progress, fetch_identity, may_lack_partitions
from marble.backup.lineage import OtherHistoryError, Timeline
from marble.backup.past import check_until, partitions_of
from marble.backup.repository_store import Store
from marble.backup.timelines import backup_at, histories_of
from marble.backup.verify import Verified
from marble.errors import CorruptionError, UnavailableError, UsageError
from marble.logstore import contents, segment
from marble.model.partitioning import FIRST_GROUP
from marble.model.schema import TableInfo
from marble.replica.identity import IDENTITY_FILE, ORIGIN, seal, unseal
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

TAIL_BYTES: Final = 4096
"""How much of the end of a node's log is hashed. Entries carry their time, so a log that went on differently ends differently."""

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
    tail: str = ""
    """The hash of the last `TAIL_BYTES` of its log."""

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
    moment_us: int | None
    """See `marble.backup.cluster_backup.record_cluster`."""
    until_us: int
    """It has every write that was acknowledged before this time."""
    timeline: Timeline

    @property
    def stored(self) -> set[str]:
        """The names of its files in the repository."""
        return {stored for each in self.given for parts in each.files.values() for stored, _ in parts}

    @property
    def file_count(self) -> int:
        return sum(len(each.files) for each in self.given)

    @property
    def nbytes(self) -> int:
        """Of all its files, also those that others have."""
        return sum(nbytes for each in self.given for parts in each.files.values() for _, nbytes in parts)


def is_repository(place: str | os.PathLike[str]) -> bool:
    """Whether backups of `place` are in a repository: it is a URL, or a directory that was made as one."""
    text = os.fspath(place)
    return "://" in text or paths.is_directory(Path(text) / BACKUPS)


class Source(Cluster, Protocol):
    """A running cluster or a directory that is backed up into a repository."""

    def timeline(self) -> Timeline:
        """Its timeline, with every directory that may be asked for files."""
        ...

    def until_us(self) -> int:
        """A backup that begins now has every write that was acknowledged before this time."""
        ...

    def last_indexes(self) -> Mapping[int, int]:
        """Where its groups end, if it may be behind the cluster."""
        ...


class Repository:
    """The backups at a place: a directory, or a URL as `pyarrow.fs` reads it (``s3://``, ``gs://``, ``abfs://``, ``file://``).

    It reads the list of each backup once, and only when that is needed.
    """

    def __init__(self, place: str | os.PathLike[str]) -> None:
        self.store = Store(place)
        self.place = self.store.place
        self._sizes: dict[str, int] = {}
        self._lists: dict[str, Backup] = {}

    def backups(self) -> list[Backup]:
        """All that are whole, the oldest first. Those whose lists are damaged are left out, with a warning."""
        return [*self._newest_first()][::-1]

    def add(self, source: Source, told: Progress) -> tuple[Backup, int]:
        """Make one of a running cluster, or of a directory. Returns it, and how many bytes were new.

        Errors are those of `marble.backup.operations.backup`.
        """
        until_us, timeline = source.until_us(), source.timeline()
        last = self._last_of(timeline)
        if last is not None:
            _check_not_behind(source.last_indexes(), last)
            timeline = replace(timeline, origin=last.timeline.origin or timeline.origin)
        taken = _Taken(self, timeline, last, told)
        moment_us = record_cluster(source, taken.begin)
        now = datetime.datetime.now(datetime.UTC)
        name, made_us = f"{now:%Y%m%dT%H%M%S.%fZ}", round(now.timestamp() * 1e6)
        made = Backup(name, made_us, tuple(taken.given), moment_us, moment_us or until_us, timeline)
        if not made.stored <= self.store.list(FILES).keys():
            raise UnavailableError(
                f"files that this backup shares were removed from {self.place} meanwhile, as --keep of another command does: "
                "run one at a time, and this one again"
            )
        if last is None:
            self._last_of(timeline)  # Another database may have been first meanwhile.
        # Ctrl-C does not reach that thread, so it cannot leave an empty list in an object store.
        with ThreadPoolExecutor(1, "marble-backup") as thread:
            thread.submit(self.store.write, f"{BACKUPS}/{name}.json", [_encode(made)]).result()
        return made, taken.new_bytes

    def _last_of(self, timeline: Timeline) -> Backup | None:
        """The newest backup of `timeline`; None if this will be its first. Raises OtherHistoryError if it is of another lineage."""
        others = []
        for backup in self._newest_first():
            if timeline.is_same(backup.timeline):
                return backup
            others.append(backup)
        if others and not any(timeline.is_related(each.timeline) for each in others):
            raise OtherHistoryError(
                f"{self.place} holds backups of another database (timeline {others[0].timeline.label}, not {timeline.label}): back up "
                "into a new place. If this database has lost its data, restore it from there first"
            )
        return None

    def find(self, name: str | None = None, moment_us: int | None = None) -> Backup:
        """The backup called `name`, or the one that has the state of `moment_us`, or the newest.

        Raises UsageError if there is none, and CorruptionError if its list is damaged.
        """
        names = self._names()
        if name is not None and name not in names:
            raise UsageError(f"there is no backup {name!r} in {self.place}: `marble backups` lists them")
        if name is None and moment_us is not None and (known := self.backups()):
            return backup_at(histories_of(known), moment_us)
        if not names:
            raise UsageError(f"there is no backup in {self.place}")
        # A damaged one is not skipped: the user would not notice that an older one was restored.
        found = self._read(name or names[-1])
        if moment_us is not None:
            check_until(moment_us, found.until_us, f"backup {found.name}")
        return found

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
        """Make a directory `name` of the backup that `find` gives.

        `only`: see `marble.backup.cluster_backup.back_up_cluster`.

        Raises
        ------
        UsageError
            There is none such.
        CorruptionError
            Something of it is damaged.
        """
        found = self.find(backup, moment_us)
        earlier = [] if moment_us is None else [each for each in self._history_of(found) if each.name < found.name]
        recorded = _Recorded(self, found, earlier[-1].given if earlier else ())

        def check_held(files: Files, tables: Sequence[TableInfo]) -> None:
            for table in tables:
                if only in (None, table.name) and not recorded.partitions().keys() >= {*partitions_of(table)}:
                    raise UsageError(
                        f"backup {found.name} is of one stopped node, and lacks partitions of table {table.name!r}: choose another "
                        "one with --backup"
                    )

        # Earlier versions took any stopped node, and recorded no indexes for it.
        catalog = found.given[-1]
        unchecked = may_lack_partitions(json.loads(catalog.identity)) and not any(catalog.applied.values())
        try:
            return back_up_cluster(recorded, parent, name, told, check_held if unchecked else None, moment_us, only)
        except (CorruptionError, UnavailableError) as error:  # No other node is there to be asked.
            if found.name not in self._names():
                raise UsageError(f"backup {found.name} was removed meanwhile: take a newer one") from None
            raise CorruptionError(
                f"backup {found.name} is corrupt, and later ones may share that file: back up into a new place ({error})",
                self.place,
            ) from None

    def keep(self, count: int, newest: Backup) -> tuple[int, int]:
        """Remove all but `count` backups of the timeline of `newest`, and files that none needs. Returns how many of each.

        One that lacks files does not count: it is not to take the place of one that has them.
        """
        own, there = self._history_of(newest), self.store.list(FILES).keys()
        kept = [each for each in own if each.stored <= there][-count:]
        # A list that cannot be read may belong to another timeline, if there is one.
        names = [each.name for each in own] if len(own) < len(self._lists) else [*self._sizes]
        gone = [name for name in names if kept and name < kept[0].name]
        return len(gone), self._remove(gone)

    def remove_timeline(self, label: str) -> int:
        """Remove all backups of a timeline, and files that none needs. Returns the number of backups."""
        gone = [each.name for found in histories_of(self.backups()) if found.label == label for each in found.backups]
        if not gone:
            raise UsageError(f"there is no timeline {label!r} in {self.place}: `marble backups` lists them")
        self._remove(gone)
        return len(gone)

    def read(self, stored: str, offset: int, nbytes: int) -> bytes:
        """Bytes of one of ``files``."""
        try:
            return self.store.read(f"{FILES}/{stored}", offset, nbytes)
        except FileNotFoundError:
            raise CorruptionError("a file of the backup is missing", f"{self.place}/{FILES}/{stored}") from None

    def _history_of(self, backup: Backup) -> Sequence[Backup]:
        found = histories_of(self.backups())
        return next((each.backups for each in found if backup.name in {own.name for own in each.backups}), ())

    def _remove(self, names: Collection[str]) -> int:
        """Remove these backups. Returns how many files went with them."""
        for name in names:
            self.store.delete(f"{BACKUPS}/{name}.json")
        files = self.store.list(FILES)
        used = {stored for each in self.backups() for stored in each.stored}  # Also of one that has just ended.
        old = datetime.datetime.now(datetime.UTC) - datetime.timedelta(seconds=UNUSED_S)
        unused = [name for name, info in files.items() if name not in used and info.mtime < old]
        for name in unused:
            self.store.delete(f"{FILES}/{name}")
        return len(unused)

    def _names(self) -> list[str]:
        """List the backups, oldest first, and forget lists that are gone or have changed."""
        sizes = {file.removesuffix(".json"): info.size for file, info in sorted(self.store.list(BACKUPS).items())}
        self._lists = {name: each for name, each in self._lists.items() if sizes.get(name) == self._sizes[name]}
        self._sizes = {name: nbytes for name, nbytes in sizes.items() if _NAME.fullmatch(name)}
        return [*self._sizes]

    def _newest_first(self) -> Iterator[Backup]:
        for name in reversed(self._names()):
            try:
                yield self._read(name)
            except FileNotFoundError:
                continue  # Another command has just removed it.
            except _OtherFormatError:
                raise
            except CorruptionError as error:
                logger.warning("backup %s is of no use: %s", name, error)

    def _read(self, name: str) -> Backup:
        if name not in self._lists:
            path = f"{BACKUPS}/{name}.json"
            where = f"{self.place}/{path}"
            found = unseal(self.store.read(path, 0, self._sizes[name]), "list of a backup", where)
            if found.get("format") != FORMAT:
                raise _OtherFormatError(
                    f"the backup has format {found.get('format')!r}, not {FORMAT}: use its marble", where
                )
            self._lists[name] = _decode(name, found)
        return self._lists[name]


def _check_not_behind(indexes: Mapping[int, int], last: Backup) -> None:
    """Raise OtherHistoryError if a directory lacks entries that the last backup has: it must not become the newest."""
    for given in last.given:
        for group, index in given.applied.items():
            # A node keeps no log of a dropped table's partition.
            if (group == 0 or (group >= FIRST_GROUP and indexes.get(group))) and indexes.get(group, index) < index:
                raise _older_copy("this directory", last)


def _older_copy(what: str, last: Backup) -> OtherHistoryError:
    return OtherHistoryError(
        f"{what} lacks writes that backup {last.name} has, so it is a node that lags or an older copy of the data: back up the "
        "current data instead. To go on from the copy, `marble restore` it, which starts a new timeline"
    )


def _encode(backup: Backup) -> bytes:
    given = [
        {
            "name": each.name,
            "applied": {str(group): index for group, index in each.applied.items()},
            "identity": each.identity,
            "files": {path: [list(part) for part in parts] for path, parts in each.files.items()},
            "tail": each.tail,
        }
        for each in backup.given
    ]
    times = {"made_us": backup.made_us, "moment_us": backup.moment_us, "until_us": backup.until_us}
    return seal({"format": FORMAT, **times, "timeline": backup.timeline.encode(), "given": given})


def _decode(name: str, found: Mapping[str, Any]) -> Backup:
    given = tuple(
        Given(
            each["name"],
            {int(group): index for group, index in each["applied"].items()},
            each["identity"],
            {path: tuple((stored, nbytes) for stored, nbytes in parts) for path, parts in each["files"].items()},
            each.get("tail", ""),
        )
        for each in found["given"]
    )
    made_us, moment_us = found["made_us"], found.get("moment_us")
    if "timeline" in found:
        return Backup(name, made_us, given, moment_us, found["until_us"], Timeline.decode(found["timeline"]))
    # A list of an earlier version knows only the directories that gave files.
    timeline = functools.reduce(Timeline.merged, (Timeline.of_identity(json.loads(each.identity)) for each in given))
    return Backup(name, made_us, given, moment_us, moment_us or made_us, timeline)


class _Taken:
    """Takes what nodes give into a repository, as far as that has it not; see `marble.backup.cluster_backup.Take`."""

    def __init__(self, repository: Repository, timeline: Timeline, last: Backup | None, told: Progress) -> None:
        self.given: list[Given] = []
        self.new_bytes = 0
        self._repository = repository
        self._timeline = timeline
        self._last = last
        self._there = {name: info.size for name, info in repository.store.list(FILES).items()}
        # Files of tables by their name at a node and their length. An upload that broke off is shorter.
        self._contents = {(_node_name(stored), nbytes): stored for stored, nbytes in self._there.items()}
        for given in () if last is None else last.given:
            for path, parts in given.files.items():
                if CONTENT.fullmatch(path):
                    self._contents |= {(_node_name(stored), nbytes): stored for stored, nbytes in parts}
        now_s = time.time()
        self._due = {name for name in self._there if last is not None and _is_due(name, last.made_us / 1e6, now_s)}
        self._told = told

    def begin(self) -> Take:
        self.given.clear()  # What has been brought is there already.
        return self.take

    def take(self, share: Share, groups: Sequence[int]) -> bytes:
        listed = checked_listing(share.begin(), share.name)
        try:
            identity = fetch_identity(share, listed)
            if not Timeline.of_identity(unseal(identity, "identity file", share.name)).is_same(self._timeline):
                raise UnavailableError(f"{share.name} was no member of the cluster when the backup began")
            segments = {path: nbytes for path, nbytes in listed.items() if SEGMENT.fullmatch(path)}
            tail = _tail(share, *max(segments.items())) if segments else ""
            made = Given(share.name, dict(share.applied), identity.decode(), files := {}, tail)
            before = self._log_before(share, made.owner, segments)
            for path, nbytes in listed.items():
                if path == IDENTITY_FILE:
                    continue
                if path.startswith(f"{segment.DIRECTORY}/") or among(group_of_file(path), share.applied):
                    files[path] = self._bring(share, path, nbytes, before.get(path, ()))
        finally:
            share.end()
        self.given.append(made)
        return identity

    def _log_before(self, share: Share, owner: str, segments: Mapping[str, int]) -> dict[str, Parts]:
        """The segments that the last backup has of this directory. Raises OtherHistoryError unless its log continues them."""
        given = next((each for each in reversed(self._last.given) if each.owner == owner), None) if self._last else None
        if self._last is None or given is None:
            return {}
        before = {path: parts for path, parts in given.files.items() if SEGMENT.fullmatch(path)}
        if before:
            end = path, nbytes = max(before), sum(length for _, length in before[max(before)])
            if max(segments.items(), default=("", 0)) < end or (
                path in segments
                and (segments[path] < nbytes or (given.tail and given.tail != _tail(share, path, nbytes)))
            ):
                raise _older_copy(share.name, self._last)
        return before

    def _bring(self, share: Share, path: str, nbytes: int, known: Parts) -> Parts:
        """A file of a node, of which the parts `known` are there already."""
        name = path.rpartition("/")[2]
        stored, named_by_content = f"{secrets.token_hex(8)}-{name}", CONTENT.fullmatch(path) is not None
        if named_by_content:
            # If that one turns out to be corrupt or missing, writing it again repairs the older backups too.
            stored = self._contents.setdefault((name, nbytes), stored)
            known = ((stored, nbytes),)
        begin = sum(length for _, length in known)
        if begin > nbytes or not self._has(share, path, known):
            known, begin = (), 0
        if begin == nbytes:
            return known
        self._told(path)
        pieces = _pieces(share, path, begin, nbytes, name if named_by_content else None)
        self._repository.store.write(f"{FILES}/{stored}", pieces)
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
                    logger.warning("%s/%s/%s is corrupt, and is uploaded again", self._repository.place, FILES, stored)
                    del self._there[stored]
                    return False
            begin += nbytes
        return True


def _node_name(stored: str) -> str:
    """What a stored file is called at a node. Earlier versions stored files of tables without a prefix."""
    return re.sub(r"^[0-9a-f]{16}-", "", stored)


def _tail(share: Share, path: str, nbytes: int) -> str:
    return _hash(_pieces(share, path, max(0, nbytes - TAIL_BYTES), nbytes, None))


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
        # Before the last piece, so that a corrupt file is never stored at its full length.
        if got == end and name is not None and hashed.name() not in name:
            raise CorruptionError("it is not what its name says", f"{share.name}: {path}", 0)
        yield data


class _Recorded:
    """A `Cluster` as it was when a backup was made. `before`: what the one before it has, of which snapshots may be wanted."""

    def __init__(self, repository: Repository, backup: Backup, before: Sequence[Given]) -> None:
        self._repository = repository
        self._given = backup.given
        self._moment_us = backup.moment_us
        self._origin = backup.timeline.origin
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
        given = self._given[node]
        if self._origin is not None:  # A node that joined a restored cluster does not know it.
            identity = json.loads(given.identity) | {ORIGIN: self._origin.encode()}
            given = replace(given, identity=seal(identity).decode())
        return _RecordedShare(self._repository, given, groups, older)

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        return {}

    def wait(self, seconds: float) -> None:
        """It stays as it is."""


class _RecordedShare:
    """See `marble.backup.cluster_backup.Share`."""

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
