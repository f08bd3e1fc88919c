"""Backups and directories restored from them, on whatever `marble.runtime.env.Files` there are: a disk, or a simulated one.

What `marble.backup.operations` does for users, without URLs, paths and the network. `parent` is where the new directory is
made, `name` what it is to be called there.

Rule 1: a backup is read back and verified before it gets its name, and so is what is restored. Nothing that exists is written over.
Rule 2: while it is made, it is called otherwise, and has no identity until all else in it is durable. Without one `verify` calls it
damaged, and neither a node nor a restore takes it. So what a crash leaves is whole, or nobody believes any of it.
Rule 3: a restored directory belongs to a new cluster. Its log holds the entries of the backup, but none of them changes the members: who
these are was said when it was restored. So no vote and no promise of the old cluster is carried on.
Rule 4: every entry that is in the backup's log takes effect. Those at its end may not have been committed when it was made; nobody was told
that they would not be.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import pyarrow as pa

from marble._core.raft import Proposal, membership_changes
from marble.backup.checkpoint import DIRECTORIES, checked_listing, copy, finish, is_backup, read_until_us
from marble.backup.lineage import Origin, Timeline, read_identity
from marble.backup.past import check_partitions, check_reach, check_until, go_back, last_entry_us
from marble.backup.refounding import Refounding, partition_lacking, read_refounding, start_of, with_others
from marble.backup.renewal import has_commands, renew
from marble.backup.verify import Verified, verify
from marble.config.members import check_endpoints, check_members
from marble.errors import InvariantError, ProtocolError, UsageError
from marble.logstore import contents, segment
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.logstore.replay import GroupState
from marble.logstore.snapshot_directory import snapshot_path, snapshot_paths
from marble.logstore.snapshot_file import FileReader, SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.model.partitioning import FIRST_GROUP
from marble.model.schema import TableInfo
from marble.replica.identity import CLUSTER_FORMAT, EMBEDDED, IDENTITY_FILE, LOCK_FILE, make_identity
from marble.runtime.env import Files, Random, SystemClock
from marble.types import EntryKind, HardState, Members, SnapshotMeta

PIECE_BYTES: Final = 4 * 1024 * 1024
"""What is asked for at a time of a backup that is fetched."""

IDENTITY_BYTES_MAX: Final = 64 * 1024
"""Of the identity of another node, which is kept in memory until all else is there."""

UNSYNCED_BYTES: Final = 64 * 1024
"""What a group may leave in memory until the new log is closed: there may be thousands of them."""

UNFINISHED: Final = ".unfinished"
"""Ends the name of what is being made."""

Progress = Callable[[str], None]
"""Called with the path of each file before it is read or written."""

Take = Callable[[Files, str, Files, int], None]
"""Brings a file of so many bytes from one directory into another, under the same path."""


class Source(Protocol):
    """A node that runs, and a checkpoint of it."""

    @property
    def name(self) -> str:
        """What the user calls it."""
        ...

    def begin(self) -> Mapping[str, object]:
        """Have it make the checkpoint. Its files with their lengths, as the node says."""
        ...

    def read(self, path: str, offset: int, bytes_max: int) -> bytes | memoryview:
        """Some bytes of one of these."""
        ...

    def end(self) -> None:
        """Have it drop the checkpoint."""
        ...


def back_up_directory(source: Files, parent: Files, name: str, told: Progress) -> Verified:
    """Make a backup of a data directory that no node uses; errors as those of `marble.backup.operations.backup`."""
    check_existing(source)
    with locked(source), new_directory(parent, name) as target:
        until_us = inspect_directory(source).until_us
        for folder in DIRECTORIES:
            target.make_directory(folder)
            for each in source.list(folder) if source.exists(folder) else ():
                path = f"{folder}/{each}"
                if not each.endswith((".tmp", ".part")):
                    told(path)
                    copy(source, path, target, path, source.size(path))
        finish(target, source.read(IDENTITY_FILE), until_us=until_us)
        return verified(target, told)


class Stored(NamedTuple):
    """What a data directory that no node uses, or a backup, holds."""

    last_indexes: dict[int, int]
    """Of the log, by group."""
    tail_bytes: int
    """The length of the last segment, without what a crash left after the log's end."""
    until_us: int
    """Up to when its state is known to have been the current one."""


def inspect_directory(files: Files) -> Stored:
    """Raises UsageError if it lacks partitions, so that a backup of it could not be restored."""
    identity, snapshots = read_identity(files), read_snapshots(files)
    with disk_errors(), contextlib.closing(Log.open(files, LogOptions(cache_bytes_max=0), writable=False)) as log:
        if may_lack_partitions(identity) and (found := read_refounding(files, log, snapshots.get(0, []))) is not None:
            _check_held(found.catalog.tables(), identity, log, snapshots)
        return Stored(
            dict.fromkeys(snapshots, 0) | {group: state.last_index for group, state in log.groups.items()},
            log.nbytes - sum(nbytes for _, nbytes in log.sealed()),
            _until_us(files, identity, log, snapshots),
        )


def read_snapshots(files: Files) -> dict[int, list[SnapshotInfo]]:
    """The snapshots of a directory by group, oldest first. Raises CorruptionError."""
    found: dict[int, list[SnapshotInfo]] = {}
    for path, group in sorted(snapshot_paths(files)):
        found.setdefault(group, []).append(FileReader(files, path).verify(group))
    return found


def _until_us(
    files: Files, identity: Mapping[str, Any], log: Log, snapshots: Mapping[int, Sequence[SnapshotInfo]]
) -> int:
    if is_backup(files):
        return read_until_us(files) or last_entry_us(files, log, snapshots)
    alone = identity["voters"] == [identity["node_id"]] and len(Timeline.of_directory(files).directories) == 1
    # Peers may have gone on without this node.
    return SystemClock().wall_us() if alone else last_entry_us(files, log, snapshots)


def back_up_node(source: Source, parent: Files, name: str, told: Progress) -> Verified:
    """Make a backup of a node that runs; errors as those of `marble.backup.operations.backup`, and ProtocolError for a bad response."""
    with new_directory(parent, name) as target:
        until_us = SystemClock().wall_us()
        listed = checked_listing(source.begin(), source.name)
        try:
            identity = fetch_identity(source, listed)
            for folder in DIRECTORIES:
                target.make_directory(folder)
            for path, nbytes in listed.items():
                told(path)
                if path != IDENTITY_FILE:
                    fetch(source, path, nbytes, target)
        finally:
            source.end()
        finish(target, identity, until_us=until_us)
        return verified(target, told)


def fetch_identity(source: Source, listed: Mapping[str, int]) -> bytes:
    """The identity of a node, which gets into a directory last."""
    nbytes = listed.get(IDENTITY_FILE, 0)
    if not 0 < nbytes <= IDENTITY_BYTES_MAX:
        raise ProtocolError(f"{source.name} did not say whose data these are")
    return b"".join(_pieces(source, IDENTITY_FILE, nbytes))


def fetch(source: Source, path: str, nbytes: int, target: Files) -> None:
    """One file of a checkpoint, synced."""
    with contextlib.closing(target.create(path)) as file:
        for data in _pieces(source, path, nbytes):
            file.write(data)
            file.sync()


def _pieces(source: Source, path: str, nbytes: int) -> Iterator[bytes | memoryview]:
    got = 0
    while got < nbytes:
        data = source.read(path, got, min(PIECE_BYTES, nbytes - got))
        if not 0 < len(data) <= nbytes - got:
            raise ProtocolError(f"{source.name} sent {len(data)} bytes of {path}, which has {nbytes}")
        yield data
        got += len(data)


def restore_directory(
    old: Files,
    parent: Files,
    name: str,
    cluster_id: str | None,
    places: Mapping[int, str],
    node_id: int | None,
    told: Progress,
    random: Random | None = None,
    moment_us: int | None = None,
) -> Verified:
    """Make a data directory of a new cluster.

    Parameters and errors as those of `marble.backup.operations.restore`, `random` as of `identity.bind`.
    """
    members, chosen = new_members(places, node_id)
    check_existing(old)
    with locked(old), new_directory(parent, name) as new:
        identity = read_identity(old)
        cluster_id = new_cluster_id(identity, cluster_id, places)
        read = verified(old, told)
        ends = found_again(old, new, read.snapshots, identity, members, chosen, places, told, moment_us=moment_us)
        make_durable(new)
        with disk_errors(), contextlib.closing(Log.open(new, LogOptions(cache_bytes_max=0), writable=False)) as log:
            index = log.groups[0].last_index if 0 in log.groups else 0
        origin = Timeline.of_directory(old).restored(SystemClock().wall_us(), index)
        make_identity(new, cluster_id, chosen, members.voters, random, repr(ends).encode(), origin.encode())
        return verified(new, told)


def new_members(places: Mapping[int, str], node_id: int | None) -> tuple[Members, int]:
    """The members of a restored cluster, and the one whose directory is made. Raises UsageError."""
    members = Members(tuple(sorted(places or {1: ""})))
    try:
        check_members(members)
        check_endpoints(members, places)
    except ProtocolError as error:
        raise UsageError(f"these cannot be the members of a cluster: {error}") from None
    chosen = members.voters[0] if node_id is None else node_id
    if chosen not in members.voters:
        raise UsageError(f"node {chosen} is none of the members {list(members.voters)}")
    return members, chosen


def new_cluster_id(identity: Mapping[str, Any], cluster_id: str | None, places: Mapping[int, str]) -> str:
    """The name of a cluster that is restored from a backup with this identity. Raises UsageError."""
    if cluster_id is None:
        if identity["cluster_id"] != EMBEDDED or places:
            raise UsageError("the new cluster needs a name: give it with --cluster-id")
        cluster_id = EMBEDDED
    if identity["cluster_id"] == cluster_id and identity["voters"] != [identity["node_id"]]:
        raise UsageError(f"the backup is of cluster {cluster_id!r} itself, whose nodes may live: choose another name")
    return cluster_id


def found_again(
    old: Files,
    new: Files,
    snapshots: Mapping[int, Sequence[SnapshotInfo]],
    identity: Mapping[str, Any],
    members: Members,
    chosen: int,
    places: Mapping[int, str],
    told: Progress,
    take: Take | None = None,
    moment_us: int | None = None,
    only: str | None = None,
) -> list[tuple[int, int, int]]:
    """Give `new` the groups of `old` that the node `chosen` of `members` is to have, with the files that `take` brings (copies of them).

    `snapshots` are the sound ones of `old`, by group. With `moment_us` nothing later is taken over. With `only`, the name of a
    table, others may lack partitions.
    Returns each group of the new cluster with the index and the term of its last entry.
    Raises UsageError if something is missing that other nodes have.
    """
    with contextlib.ExitStack() as stack:
        stack.enter_context(disk_errors())
        log = stack.enter_context(contextlib.closing(Log.open(old, LogOptions(cache_bytes_max=0), writable=False)))
        fresh = stack.enter_context(contextlib.closing(Log.open(new)))
        beyond: dict[int, int] = {}
        if moment_us is not None:
            check_until(moment_us, _until_us(old, identity, log, snapshots), old.describe(""))
            beyond = go_back(old, log, snapshots, moment_us, Origin.of(identity))
        refounding = read_refounding(old, log, snapshots.get(0, []), members.voters)
        tables = [each for each in (refounding.catalog.tables() if refounding else ()) if only in (None, each.name)]
        check_reach(tables, beyond)
        _check_held(tables, identity, log, snapshots)
        groups = {*log.groups, *snapshots} - beyond.keys()
        if moment_us is not None:
            check_partitions(tables, groups)
        holders = {} if refounding is None else refounding.voters()
        ends = _ends(log, snapshots, (0, *holders))
        top = max((index for _, index, _ in ends), default=0)
        for group in sorted(groups):
            infos = snapshots.get(group, [])
            if group < FIRST_GROUP:
                own = _members_of(group, infos, identity, members, chosen)
            else:
                own = Members(tuple(sorted(holders.get(group, ()))))
                if chosen not in own.voters:
                    continue  # Others hold it, or its table is gone.
            told(f"group {group}")
            state = log.groups.get(group)
            info = start_of(state, infos)
            changed = refounding if group == 0 else None
            after = 0 if info is None else info.index
            found_at = {node: places[node] for node in own.voters if node in places}
            rows, entries = (
                partial(_rows_of, info, old, changed),
                partial(_entries_of, group, state, after, log, changed),
            )
            if info is not None:
                _bring_files(info, old, new, take or _copied)
            if (
                take is None
                and (after or (state is not None and state.last_index))
                and (group >= FIRST_GROUP or not has_commands(rows(), entries()))
            ):
                term = info.term if state is None and info is not None else state.last_term  # type: ignore[union-attr]
                closed = refounding is not None and refounding.begins_closed(group)
                beginning = None if info is None else (info.index, rows())
                index = renew(new, group, beginning, entries(), term, own, found_at, begins_closed=closed, highest=top)
                fresh.start_after(group, index, term)
                fresh.append(group, HardState(term, vote=0, commit=index), None)
                continue
            if info is not None:
                SnapshotStore(new, group).write(SnapshotMeta(info.index, info.term, own), found_at, rows())
                fresh.start_after(group, info.index, info.term)
            if state is not None:
                restore_log(group, state, after, log, fresh, changed)
    return ends


def _check_held(
    tables: Iterable[TableInfo], identity: Mapping[str, Any], log: Log, snapshots: Mapping[int, Sequence[SnapshotInfo]]
) -> None:
    """Raise UsageError if these are the data of one node, and it lacks a partition of `tables`."""
    if may_lack_partitions(identity):
        lacking = partition_lacking(tables, identity["node_id"], log, snapshots)
        if lacking is not None:
            raise UsageError(
                f"this is the data of one node, and {lacking} is on others: use a backup of the running cluster "
                "(`marble backup grpc://...`, with --survivors if it has lost its majority)"
            )


def may_lack_partitions(identity: Mapping[str, Any]) -> bool:
    """Whether this is the identity of one node of a cluster, not of an embedded database or of a backup of all nodes."""
    return bool(identity["format"] != CLUSTER_FORMAT and identity["cluster_id"] != EMBEDDED)


def _ends(
    log: Log, snapshots: Mapping[int, Sequence[SnapshotInfo]], groups: Iterable[int]
) -> list[tuple[int, int, int]]:
    ends = []
    for group in sorted(groups):
        if (state := log.groups.get(group)) is not None and state.last_index:
            ends.append((group, state.last_index, state.last_term))
        elif infos := snapshots.get(group):
            ends.append((group, infos[-1].index, infos[-1].term))
    return ends


def _copied(source: Files, path: str, target: Files, nbytes: int) -> None:
    copy(source, path, target, path, nbytes)


@contextlib.contextmanager
def disk_errors() -> Iterator[None]:
    """A log that its disk fails stops its node. Here nothing relies upon it, so the disk's own word is what the user needs."""
    try:
        yield
    except InvariantError as error:
        if isinstance(error.__cause__, OSError):
            raise error.__cause__ from None
        raise


def make_durable(files: Files) -> None:
    """What a node leaves to chance: the log's mark is never synced, and without it damage at its end is not told from a torn tail."""
    if files.exists(segment.SYNCED_PATH):
        with contextlib.closing(files.open_append(segment.SYNCED_PATH)) as mark:
            mark.sync()
    for folder in DIRECTORIES:
        if files.exists(folder):
            files.sync_directory(folder)


def verified(files: Files, told: Progress) -> Verified:
    found = verify(files, told)
    found.raise_for_damage()
    return found


# -- restoring -----------------------------------------------------------------------------------------------------------


def _members_of(
    group: int, infos: Sequence[SnapshotInfo], identity: Mapping[str, Any], members: Members, chosen: int
) -> Members:
    """Who takes part in `group` from now on: a group of its node alone stays that."""
    before = infos[-1].members.all if infos else tuple(identity["voters"])
    alone = group != 0 and before == (identity["node_id"],)
    return Members((chosen,)) if alone else members


def _bring_files(info: SnapshotInfo, old: Files, new: Files, take: Take) -> None:
    """Bring the files that a snapshot refers to."""
    store = SnapshotStore(new, info.group)
    new.make_directory(contents.DIRECTORY)
    for ref in FileReader(old, snapshot_path(info)).refs():
        path = store.contents.path(ref.name)
        if not new.exists(path):
            take(old, path, new, ref.nbytes)
    new.sync_directory(contents.DIRECTORY)


def _rows_of(info: SnapshotInfo | None, old: Files, refounding: Refounding | None) -> Iterable[pa.RecordBatch]:
    if info is None:
        return ()
    rows = FileReader(old, snapshot_path(info)).rows()
    return rows if refounding is None else refounding.rows(rows)


def _entries_of(
    group: int, state: GroupState | None, after: int, log: Log, refounding: Refounding | None
) -> Iterator[pa.RecordBatch]:
    """What came behind entry `after`, without changes of the members."""
    if state is not None:
        for batch in log.replay(group, after + 1, state.last_index + 1):
            yield _without_changes(batch if refounding is None else refounding.entries(batch))


def restore_log(
    group: int, state: GroupState, after: int, log: Log, fresh: Log, refounding: Refounding | None = None
) -> None:
    """Append what came behind entry `after`, all of it committed. It is durable when `fresh` is closed."""
    last = max(after, state.last_index)
    for batch in _entries_of(group, state, after, log, refounding):
        fresh.append(group, None, batch)
        if batch.nbytes > UNSYNCED_BYTES:
            fresh.sync()
    if last:
        fresh.append(group, HardState(term=state.term_index.term_at(last), vote=0, commit=last), None)


def _without_changes(batch: pa.RecordBatch) -> pa.RecordBatch:
    """`batch` with a no-op in the place of each entry that changes the members."""
    changes = membership_changes(batch)
    first = batch.column("index")[0].as_py() if changes else 0
    return with_others(batch, [index - first for index in changes], lambda row: Proposal(EntryKind.NOOP, 0, None))


# -- directories ---------------------------------------------------------------------------------------------------------


def check_existing(files: Files) -> None:
    """Raise UsageError unless `files` is a data directory or a backup."""
    if not files.exists(IDENTITY_FILE):
        raise UsageError(f"{files.describe('')} is neither a node's data directory nor a backup")


@contextlib.contextmanager
def locked(files: Files) -> Iterator[None]:
    """Keep nodes away from a data directory. A backup has no lock: nobody uses it."""
    if files.exists(LOCK_FILE):
        with files.lock(LOCK_FILE):
            yield
    else:
        yield


@contextlib.contextmanager
def new_directory(parent: Files, name: str) -> Iterator[Files]:
    """A directory to be filled, which gets its name if that succeeds, and goes if it does not."""
    check_free(parent, name)
    unfinished = name + UNFINISHED
    _remove(parent, unfinished)
    parent.make_directory(unfinished)
    files = parent.below(unfinished)
    try:
        yield files
        if files.exists(LOCK_FILE):
            files.remove(LOCK_FILE)
        files.sync_directory("")
        parent.rename(unfinished, name)
        parent.sync_directory("")
    except BaseException:
        with contextlib.suppress(OSError):
            _remove(parent, unfinished)
        raise


def check_free(parent: Files, name: str) -> None:
    """Raise UsageError unless `name` is missing or an empty directory."""
    with contextlib.suppress(NotADirectoryError):
        if not parent.exists(name) or not parent.list(name):
            return
    raise UsageError(f"{parent.describe(name)} exists already: choose another place")


def _remove(parent: Files, name: str) -> None:
    """Remove a directory that nobody is to believe; its identity first (Rule 2)."""
    identity = f"{name}/{IDENTITY_FILE}"
    if parent.exists(identity):
        parent.remove(identity)
        parent.sync_directory(name)
    parent.remove_tree(name)
