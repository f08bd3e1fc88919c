"""Backups: made of a directory or of a running node, and made a node again: ``marble backup`` and ``marble restore``.

A backup is a checkpoint (`marble.backup.checkpoint`) in a place of its own: identity, log, snapshots, files of tables,
and a manifest. How it is made, and a directory of it, says `marble.backup.directories`; here is where the files are, and
which node answers.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from marble.backup.checkpoint import DIRECTORIES
from marble.backup.cluster_backup import Place, back_up_cluster, splits_of
from marble.backup.directories import (
    Progress,
    Stored,
    back_up_directory,
    back_up_node,
    check_existing,
    check_free,
    inspect_directory,
    locked,
    new_cluster_id,
    new_members,
    restore_directory,
)
from marble.backup.lineage import Timeline
from marble.backup.past import PartitionsMissingError, shown
from marble.backup.repository import Backup, Repository, is_repository
from marble.backup.survivors import Copy, copy_of, remains_of
from marble.backup.verify import Verified, verify
from marble.client.client import ClientOptions, ClusterClient
from marble.client.leader_client import BRIEF
from marble.config import parse_url
from marble.errors import ProtocolError, UnavailableError, UsageError
from marble.logstore.segment import segment_numbers, segment_path
from marble.model.partitioning import FIRST_GROUP, partition_of
from marble.replica.cluster_clock import SLACK_US
from marble.replica.identity import IDENTITY_FILE
from marble.runtime.env import SystemFiles
from marble.runtime.paths import exists, is_directory
from marble.transport.security.credentials import credentials_for
from marble.transport.wire.json_values import encode_json

PING_TIMEOUT_S: Final = 5.0
"""How long a node may take to say that it is there."""


def backup(
    source: str | os.PathLike[str], target: str | os.PathLike[str], progress: Progress | None = None
) -> Verified:
    """Make a backup of a data directory that no node uses, or of a running node.

    Parameters
    ----------
    source
        The directory, or ``grpc://host:port``: the first node of the URL that answers. That has applied by then what was
        acknowledged anywhere before the call. If tables have partitions, the other nodes are asked for theirs, too.
    target
        A new directory; or a repository, a URL of `pyarrow.fs` or a directory that was begun as one, to which what is new is added.
    progress
        See there.

    Returns
    -------
    Verified
        What the backup holds; of one in a repository only how many files, and how many bytes are new.

    Raises
    ------
    UsageError
        There is no such directory, or it lacks partitions; `target` exists, or is a repository of another database.
    UnavailableError
        A node uses the directory; or none could be reached, or none that has a partition, which is named.
    CorruptionError
        Something in `source` is damaged. There is no backup.
    OSError
        A disk failed or is full.
    """
    told = progress or tell_nobody
    if is_repository(target):
        made, new_bytes = add_backup(source, Repository(target), told)
        return Verified(made.file_count, new_bytes)
    with _opened(source) as cluster:
        place, begun_us = Path(target).absolute(), round(time.time() * 1e6)
        parent = SystemFiles(place.parent)
        if isinstance(cluster, _Stopped):
            return back_up_directory(cluster.files, parent, place.name, told)
        found = _back_up_running(cluster, parent, place.name, told)
        cluster.note(begun_us)
        return found


def add_backup(source: str | os.PathLike[str], repository: Repository, told: Progress) -> tuple[Backup, int]:
    """`backup` into a repository. Returns the new backup, and how many bytes were uploaded."""
    with _opened(source) as cluster:
        with locked(cluster.files) if isinstance(cluster, _Stopped) else contextlib.nullcontext():
            made, new_bytes = repository.add(cluster, told)
        cluster.note(made.made_us)
    return made, new_bytes


def _back_up_running(cluster: _Cluster, parent: SystemFiles, name: str, told: Progress) -> Verified:
    if not cluster.partitions():
        try:
            return _back_up_any(cluster.node(), parent, name, told)
        except UsageError:
            if not cluster.partitions():  # Else the first ones were made just now.
                raise
    return back_up_cluster(cluster, parent, name, told)


def _back_up_any(node: _Remote, parent: SystemFiles, name: str, told: Progress) -> Verified:
    """Of one node, and of the next if that goes meanwhile."""
    while True:
        try:
            return back_up_node(node, parent, name, told)
        except UnavailableError:
            if (following := node.successor()) is None:
                raise
            node = following


@contextlib.contextmanager
def _opened(
    source: str | os.PathLike[str], *, dropped: bool = False, only: str | None = None
) -> Iterator[_Cluster | _Stopped]:
    """`dropped`: with the partitions of tables that were dropped a while ago. `only`: of those that are there, this one is enough."""
    url = os.fspath(source)
    if "://" not in url:
        files = SystemFiles(source)
        check_existing(files)
        yield _Stopped(files)
        return
    endpoints = parse_url(url)
    with contextlib.closing(ClusterClient(endpoints, ClientOptions(credentials=credentials_for(url)))) as backend:
        _check_there(backend, endpoints)
        yield _Cluster(backend, endpoints, dropped=dropped, only=only)


def restore(
    source: str | os.PathLike[str],
    target: str | os.PathLike[str],
    cluster_id: str | None = None,
    nodes: Mapping[int, str] | None = None,
    node_id: int | None = None,
    progress: Progress | None = None,
    *,
    name: str | None = None,
    moment_us: int | None = None,
) -> Verified:
    """Make a data directory of a new cluster from a backup, or from a data directory that no node uses.

    Parameters
    ----------
    source
        The backup. It is only read.
    target
        A new directory. Missing parents are created.
    cluster_id
        Of the new cluster: another name than the old one's, so that no node of that takes it for its own. None: what
        `marble.open` opens, if that made the data.
    nodes
        Who the members are, ``host:port`` by node id. None: node 1 alone. With several, each needs a directory of its own,
        restored from the same backup in the same way but for `node_id`.
    node_id
        Whose directory this is: the smallest of `nodes`, if None.
    progress
        See there.
    name
        Which backup of a repository. None: the newest.
    moment_us
        Leave out what was written later; microseconds since 1970.

    Returns
    -------
    Verified
        What the directory holds.

    Raises
    ------
    UsageError
        An argument is wrong, or `target` exists.
    UnavailableError
        A node uses `source`.
    CorruptionError
        Something in `source` is damaged. There is no new directory.
    OSError
        A disk failed or is full.
    """
    place, places = Path(target).absolute(), dict(nodes or {})
    new_members(places, node_id)
    check_free(SystemFiles(place.parent), place.name)
    check = functools.partial(new_cluster_id, cluster_id=cluster_id, places=places)
    with _created(place.parent), taken_out(source, place.parent, name, moment_us, progress, check=check) as backup:
        return restore_directory(
            SystemFiles(backup),
            SystemFiles(place.parent),
            place.name,
            cluster_id,
            places,
            node_id,
            progress or tell_nobody,
            moment_us=None if _runs(source) or is_repository(source) else moment_us,
        )


@contextlib.contextmanager
def _created(directory: Path) -> Iterator[None]:
    """Create `directory` and its parents, and remove them again if the block fails."""
    missing = [each for each in (directory, *directory.parents) if not exists(each)]
    try:
        try:
            for each in reversed(missing):
                each.mkdir(exist_ok=True)
                SystemFiles(each.parent).sync_directory("")
            tempfile.TemporaryFile(dir=directory).close()
        except (NotADirectoryError, FileExistsError, PermissionError) as error:
            raise UsageError(
                f"no directory can be made in {directory} ({error.strerror}): choose another place"
            ) from None
        yield
    except BaseException:
        for each in missing:
            with contextlib.suppress(OSError):
                each.rmdir()
        raise


@contextlib.contextmanager
def taken_out(
    source: str | os.PathLike[str],
    beside: Path,
    name: str | None = None,
    moment_us: int | None = None,
    progress: Progress | None = None,
    only: str | None = None,
    check: Callable[[Mapping[str, Any]], object] = lambda identity: None,
) -> Iterator[str | os.PathLike[str]]:
    """A backup as a directory: `source`, or what is taken out of that repository, below `beside` and for as long as this is entered.

    Of a running cluster it is what its nodes still have of `moment_us`. With `only` no other table than that need be whole.
    `check` gets the identity of a repository's backup before that is downloaded.
    """
    told, runs = progress or tell_nobody, _runs(source)
    if moment_us is not None and moment_us > time.time_ns() // 1000:
        raise _not_yet(moment_us)
    if not runs and not is_repository(source):
        if name is not None:
            raise UsageError(f"{os.fspath(source)} is one backup, no repository of several")
        yield source
        return

    def take_out(place: str, fetched: str | None) -> None:
        with tempfile.TemporaryDirectory(dir=place) as kept:
            repository = Repository(kept if runs else source)
            if runs:
                with _opened(source, dropped=moment_us is not None, only=fetched) as cluster:
                    made, _ = repository.add(cluster, told)
                if moment_us is not None and moment_us > made.until_us:  # By the clocks of the nodes.
                    raise _not_yet(moment_us)
            found = repository.find(name, moment_us)
            check(json.loads(found.given[-1].identity))
            repository.take_out(SystemFiles(place), "backup", told, backup=found.name, moment_us=moment_us, only=only)

    with tempfile.TemporaryDirectory(prefix=".marble-backup-", dir=beside) as place:
        try:
            take_out(place, only)
        except PartitionsMissingError:
            if not runs or only is None:
                raise
            take_out(place, None)  # It may have lain together with a table that is still there.
        yield Path(place) / "backup"


def _not_yet(moment_us: int) -> UsageError:
    return UsageError(f"{shown(moment_us)} has not come yet: check the time zone, or leave out --at")


def _runs(source: str | os.PathLike[str]) -> bool:
    """Whether `source` is the URL of a cluster."""
    return os.fspath(source).startswith(("grpc://", "grpc+"))


def verify_directory(path: str | os.PathLike[str], progress: Progress | None = None) -> Verified:
    """Check every byte of a data directory that no node uses, or of a backup. See `marble.backup.verify`.

    Of a repository the newest backup is taken out into a temporary directory.

    Raises
    ------
    CorruptionError
        That backup is damaged.
    UsageError
        There is no such directory.
    UnavailableError
        A node uses it.
    """
    if is_repository(path):
        with tempfile.TemporaryDirectory(prefix="marble-verify-") as place:
            return Repository(path).take_out(SystemFiles(place), "backup", progress or tell_nobody)
    if not is_directory(Path(path)):
        raise UsageError(f"there is no directory {os.fspath(path)}")
    files = SystemFiles(path)
    with locked(files):
        return verify(files, progress)


class _Remote:
    """The first node of a URL that can make a backup; see `marble.backup.directories.Source`."""

    def __init__(self, backend: ClusterClient, endpoints: Sequence[str]) -> None:
        self.name = endpoints[-1]
        self._backend = backend
        self._endpoints = endpoints
        self._token = ""

    def begin(self) -> Mapping[str, object]:
        return self._listed(self._begin())

    def successor(self) -> _Remote | None:
        """The same without the node that has begun, if one has, and there are others."""
        others = [each for each in self._endpoints if each != self.name]
        return _Remote(self._backend, others) if self._token and others else None

    def _listed(self, answer: Mapping[str, Any]) -> Mapping[str, object]:
        token, listed = answer.get("token"), answer.get("files")
        if not isinstance(token, str) or not isinstance(listed, dict):
            raise ProtocolError(f"{self.name} did not say what a backup consists of")
        self._token = token
        return listed

    def _begin(self) -> dict[str, Any]:
        for endpoint in self._endpoints[:-1]:
            with contextlib.suppress(UnavailableError):
                self._backend.ask_one(endpoint, "ping", b"", PING_TIMEOUT_S)
                answer = self._backend.ask_one(endpoint, "begin_backup", b"")
                self.name = endpoint
                return answer
        return self._backend.ask_one(self._endpoints[-1], "begin_backup", b"")

    def read(self, path: str, offset: int, bytes_max: int) -> bytes:
        asked = {"token": self._token, "path": path, "offset": offset, "bytes": bytes_max}
        return self._backend.ask_bytes(self.name, "read_backup", encode_json(asked))

    def end(self) -> None:
        # A node that is not there any more has dropped it, or will when it starts.
        with contextlib.suppress(UnavailableError):
            self._backend.ask_one(self.name, "end_backup", encode_json({"token": self._token}), PING_TIMEOUT_S)


def _check_there(backend: ClusterClient, endpoints: Sequence[str]) -> None:
    """Raise UnavailableError, soon, if none of these nodes says that it is there."""
    for endpoint in endpoints[:-1]:
        with contextlib.suppress(UnavailableError):
            backend.ask_one(endpoint, "ping", b"", PING_TIMEOUT_S)
            return
    backend.ask_one(endpoints[-1], "ping", b"", PING_TIMEOUT_S)


class RemoteShare(_Remote):
    """Some groups of one node; see `marble.backup.cluster_backup.Share`."""

    def __init__(self, backend: ClusterClient, endpoint: str, groups: Sequence[int], *, confirmed: bool = True) -> None:
        super().__init__(backend, (endpoint,))
        self.applied: dict[int, int] = {}
        self.lacking: dict[int, str] = {}
        self.snapshots_us = 0
        self._asked: dict[str, object] = {"groups": list(groups), "confirmed": confirmed}

    def begin(self) -> Mapping[str, object]:
        # One that is gone must not keep the others waiting.
        self._backend.ask_one(self.name, "ping", b"", PING_TIMEOUT_S)
        answer = self._backend.ask_one(self.name, "begin_backup", encode_json(self._asked))
        applied, lacking = answer.get("applied"), answer.get("lacking")
        if not isinstance(applied, dict) or not isinstance(lacking, dict):
            raise ProtocolError(f"{self.name} did not say which groups it gives")
        try:
            self.applied = {int(group): int(index) for group, index in applied.items()}
            self.lacking = {int(group): str(why) for group, why in lacking.items()}
            self.snapshots_us = int(answer.get("snapshots_us", 0))
        except ValueError, TypeError:
            raise ProtocolError(f"{self.name} did not say which groups it gives") from None
        if not self.applied:
            raise UnavailableError(next(iter(self.lacking.values()), "it has none of them"))
        return self._listed(answer)


class _Cluster:
    """See `marble.backup.repository.Source`."""

    def __init__(
        self, backend: ClusterClient, endpoints: Sequence[str], *, dropped: bool = False, only: str | None = None
    ) -> None:
        self._backend = backend
        self._endpoints = endpoints
        self._nodes: dict[int, str] = {}
        self._dropped = dropped
        self._only = only

    def timeline(self) -> Timeline:
        found = Timeline.decode(self._backend.ask("timeline", b""))
        self._learn_nodes()
        for endpoint in self._nodes.values():
            with contextlib.suppress(UnavailableError, UsageError):
                other = Timeline.decode(self._backend.ask_one(endpoint, "timeline", b"", PING_TIMEOUT_S))
                if found.is_same(other):
                    found = found.merged(other)
        return found

    def until_us(self) -> int:
        return time.time_ns() // 1000

    def last_indexes(self) -> Mapping[int, int]:
        """A majority confirms what each node gives."""
        return {}

    def _learn_nodes(self) -> None:
        # Of any node: those that the user named may be gone by now.
        nodes = self._backend.ask("status", b"")["nodes"]
        self._nodes = {int(node): endpoint for node, endpoint in nodes.items()}

    def partitions(self) -> Mapping[int, Place]:
        divided = [table for table in self._backend.tables() if table.partitioning is not None]
        self._learn_nodes()
        found = {
            table.group(number): Place(
                f"partition {number} of table {table.name!r}",
                [node for node in voters if node in self._nodes],
                [node for node in self._nodes if node not in voters],
            )
            for table in divided
            if table.partitioning is not None
            for number, voters in enumerate(table.partitioning.voters)
        }
        homes = {table.home for table in divided if self._only in (None, table.name)}
        wanted = {group: place for group, place in found.items() if partition_of(group)[0] in homes}
        return wanted | (self._left_of_dropped(found) if self._dropped else {})

    def _left_of_dropped(self, present: Collection[int]) -> dict[int, Place]:
        """The partitions that no table has any more, each where its copy goes furthest, if that has all that was acknowledged."""
        copies: dict[int, list[Copy]] = {}
        silent = False
        for node, endpoint in self._nodes.items():
            try:
                standings = self._backend.ask_one(endpoint, "groups", b"", PING_TIMEOUT_S)["groups"]
            except UnavailableError:
                silent = True
                continue
            for group in standings.keys() - {*map(str, present)}:
                copies.setdefault(int(group), []).append(copy_of(node, standings[group]))
        found = {
            group: remains_of(f"partition {partition_of(group)[1]} of a dropped table", copies[group])
            for group in copies
            if group >= FIRST_GROUP
        }
        return {
            group: Place(remains.name, (remains.copy.node,))
            for group, remains in found.items()
            if remains.copy is not None and (remains.is_whole or not silent)
        }

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        tables = self._backend.tables()
        homes = {table.home for table in tables if table.name == self._only}
        return splits_of([table for table in tables if self._only is None or table.home in homes])

    def now_us(self) -> int:
        entries: list[int] = []
        clocks: list[int] = []
        for node, endpoint in self._nodes.items():
            # An entry has the time of a clock, or of one before it.
            with contextlib.suppress(UnavailableError):
                standings = self._backend.ask_one(endpoint, "groups", b"", PING_TIMEOUT_S)["groups"]
                entries += [copy_of(node, standing).entry_time_us for standing in standings.values()]
                clocks.append(int(self._backend.ask_one(endpoint, "status", BRIEF, PING_TIMEOUT_S)["wall_us"]))
        if not clocks:
            raise UnavailableError("no node reports its time, at which partitions are cut: check `marble status`")
        now_us = max(entries + clocks)
        # Until each clock is past it, entries may still come that are no later.
        self.wait(min(now_us - min(clocks), 2 * SLACK_US) / 1e6)
        return now_us

    def node(self) -> _Remote:
        """The first that can give all it has."""
        return _Remote(self._backend, self._endpoints)

    def note(self, made_us: int) -> None:
        """Let each node that is there know of a backup that is whole: whichever is asked, its metrics have it."""
        for endpoint in {*self._nodes.values()}:
            with contextlib.suppress(UnavailableError):
                self._backend.ask_one(endpoint, "note_backup", encode_json({"made_us": made_us}), PING_TIMEOUT_S)

    def everywhere(self) -> Place:
        named = [node for endpoint in self._endpoints for node in self._nodes if self._nodes[node] == endpoint]
        return Place("the list of tables", named, [node for node in self._nodes if node not in named])

    def share(self, node: int, groups: Sequence[int]) -> RemoteShare:
        return RemoteShare(self._backend, self._nodes[node], groups)

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)


class _Stopped:
    """The directory of a node that does not run, as a `marble.backup.repository.Source` of one, and its only share."""

    def __init__(self, files: SystemFiles) -> None:
        self.files = files
        self.name = files.describe("")
        self.lacking: dict[int, str] = {}
        self.applied: dict[int, int] = {}
        self.snapshots_us = 0

    @functools.cached_property
    def _stored(self) -> Stored:
        return inspect_directory(self.files)

    def timeline(self) -> Timeline:
        return Timeline.of_directory(self.files)

    def until_us(self) -> int:
        return self._stored.until_us

    def last_indexes(self) -> Mapping[int, int]:
        return {0: 0} | self._stored.last_indexes

    def partitions(self) -> Mapping[int, Place]:
        return {}  # They come with group 0.

    def everywhere(self) -> Place:
        return Place(self.name, (0,))

    def share(self, node: int, groups: Sequence[int]) -> _Stopped:
        return self

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        return {}

    def now_us(self) -> None:
        """Its log is of one moment."""

    def wait(self, seconds: float) -> None:
        """It stays as it is."""

    def note(self, made_us: int) -> None:
        """It has no metrics."""

    def begin(self) -> Mapping[str, object]:
        self.applied = dict(sorted(self._stored.last_indexes.items()))
        paths = [
            f"{folder}/{name}"
            for folder in DIRECTORIES
            if self.files.exists(folder)
            for name in self.files.list(folder)
        ]
        found = {
            path: self.files.size(path) for path in (IDENTITY_FILE, *paths) if not path.endswith((".tmp", ".part"))
        }
        numbers = segment_numbers(self.files)
        return found | ({segment_path(numbers[-1]): self._stored.tail_bytes} if numbers else {})

    def read(self, path: str, offset: int, bytes_max: int) -> bytes:
        return self.files.read(path, offset, bytes_max)

    def end(self) -> None:
        """Nothing is held."""


def tell_nobody(path: str) -> None:
    """For who does not want to know of each file."""
