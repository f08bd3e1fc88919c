"""A backup of a cluster whose tables have partitions: put together of copies that several nodes give.

What comes out is one directory, laid out as a data directory: the log, the snapshots and the files of tables of group 0 and of each
partition's group, each of one node. The nodes' logs are put together into one, since each has all groups of its node.

Invariants:
- a group comes from a node that has, after the backup began, applied what was committed anywhere. So all that was acknowledged before is in
  it, whoever leads;
- group 0 comes last. So it knows of each table that any partition has, and a partition can only lag behind it, as in a cluster that runs;
- what came after the backup began is left out again, so that a transaction over partitions is in it as a whole, or not at all. If that
  fails for one group, it is made anew, and after `MOMENTS_MAX` attempts there is no backup;
- no range of keys has split between the first node's checkpoint and the last (`marble.model.key_ranges`): what left a partition could be in
  neither. Else it is made anew;
- nor have integers become floats that may not hold them: a partition from before could have one that does not fit, and would never follow;
- the identity says that partitions of several nodes are in it (`CLUSTER_FORMAT`). A marble that would take it for the data of one node
  does not take it at all.

Rule 1: what a node gives is put aside until all of it is there. So another node can be asked instead at any time.
Rule 2: all nodes make their checkpoints before any is fetched. So what happens while that lasts, for hours maybe, does not matter.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Protocol

from marble.backup.checkpoint import DIRECTORIES, checked_listing, finish
from marble.backup.directories import (
    Progress,
    Source,
    disk_errors,
    fetch,
    fetch_identity,
    make_durable,
    new_directory,
    read_snapshots,
    restore_log,
    verified,
)
from marble.backup.lineage import Origin, OtherHistoryError
from marble.backup.past import OutOfReachError, check_partitions, check_reach, end_at, go_back
from marble.backup.refounding import read_refounding, start_of
from marble.backup.verify import Verified
from marble.errors import CorruptionError, ProtocolError, UnavailableError, UsageError
from marble.logstore import segment
from marble.logstore.contents import ContentFiles
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.logstore.snapshot_directory import snapshot_path, snapshot_paths
from marble.logstore.snapshot_file import FileReader, SnapshotInfo
from marble.model.alteration import to_promise
from marble.model.partition_tables import alteration_to
from marble.model.partitioning import FIRST_GROUP
from marble.model.schema import TableInfo
from marble.replica.identity import CLUSTER_FORMAT, IDENTITY_FILE, seal, unseal
from marble.runtime.env import Files

ASIDE: Final = "share"
"""Where a node's copy is until all of it is there."""

TRIES_MAX: Final = 10
"""How often all nodes are asked for what none has given before that is an error."""

MOMENTS_MAX: Final = 3
"""So often all is fetched for the sake of one moment."""

SPLIT_LOOKS_MAX: Final = 300
"""So often it is looked, each `WAIT_MIN_S`, for a moment between two splits."""

PIECES_BETWEEN_TOUCHES: Final = 64
"""After so many pieces a byte is read of each checkpoint that waits for its turn: a node drops one that nobody reads."""

WAIT_MIN_S: Final = 0.1
WAIT_MAX_S: Final = 5.0
"""Between these; it doubles."""


@dataclass(frozen=True, slots=True)
class Place:
    """A group: what the user calls it, which nodes are to have it, and which else there are."""

    name: str
    nodes: Sequence[int]
    others: Sequence[int] = ()


class Share(Source, Protocol):
    """A node that runs, and a checkpoint of some of its groups."""

    @property
    def applied(self) -> Mapping[int, int]:
        """After `begin`: those that are in it, with an entry that each has at least."""
        ...

    @property
    def lacking(self) -> Mapping[int, str]:
        """After `begin`: why the others are not."""
        ...

    @property
    def snapshots_us(self) -> int:
        """After `begin`: see `marble.backup.past.latest_snapshot_us`; 0 if it does not say."""
        ...


class Cluster(Protocol):
    """A cluster that runs."""

    def partitions(self) -> Mapping[int, Place]:
        """All there are now, by their groups."""
        ...

    def everywhere(self) -> Place:
        """Group 0."""
        ...

    def share(self, node: int, groups: Sequence[int]) -> Share:
        """To be begun."""
        ...

    def splits(self) -> Mapping[str, tuple[int, bool]]:
        """See `splits_of`; of all tables that there are now."""
        ...

    def now_us(self) -> int | None:
        """A time that no entry is later than which has been acknowledged, or None: groups stay as they come."""
        ...

    def wait(self, seconds: float) -> None:
        """Let it find a leader, or end a move. Raises UnavailableError if waiting does not help."""
        ...


Take = Callable[[Share, Sequence[int]], bytes]
"""Takes what a node has of some groups; returns the node's identity. Raises UnavailableError, UsageError or CorruptionError if another
node is to be asked."""

Mend = Callable[[Files, Sequence[TableInfo]], None]
"""Changes a backup, given with its tables, before it is finished; or raises, and there is none."""


class _RangesSplitError(Exception):
    """A range of keys has split meanwhile."""


class _MomentPassedError(Exception):
    """Something is not to be had any more as it was when the backup began."""


class _Begun:
    """A `Share` whose node has made its checkpoint. `on_read` is called before each piece."""

    def __init__(self, share: Share, groups: Sequence[int], on_read: Callable[[], None]) -> None:
        self._listed = share.begin()
        self.name, self.applied, self.lacking = share.name, share.applied, share.lacking
        self.snapshots_us = share.snapshots_us
        self.groups = groups
        self._share, self._on_read = share, on_read
        self._is_kept = self._answers = True

    def begin(self) -> Mapping[str, object]:
        return self._listed

    def read(self, path: str, offset: int, bytes_max: int) -> bytes | memoryview:
        self._on_read()
        return self._share.read(path, offset, bytes_max)

    def touch(self) -> None:
        """Let the node see that the checkpoint is still wanted."""
        if self._is_kept and self._answers:
            try:
                self._share.read(IDENTITY_FILE, 0, 1)
            except UnavailableError, UsageError:
                self._answers = False  # Its turn will show whether it is back.

    def end(self) -> None:
        if self._is_kept:
            self._is_kept = False
            self._share.end()


class _Attempt:
    """One try at a backup: checkpoints of all groups, kept until it is closed, and the moment at which these are to end.

    With `cuts` all end there. If only some did, rows that went from one to another could be in none.
    """

    def __init__(self, cluster: Cluster, *, cuts: bool) -> None:
        self._cluster = cluster
        self._cuts = cuts
        self._splits = _settled(cluster)
        self._then = {*cluster.partitions()} if cuts else set[int]()
        self.moment_us = cluster.now_us() if self._then else None
        self._begun: list[_Begun] = []
        self._done: set[int] = set()
        self._pieces = 0

    def begin(self) -> bool:
        """Have the checkpoints made. Returns whether they go back to the moment, as far as can be told. Raises _RangesSplitError."""
        given: set[int] = set()
        _gather_all(self._cluster, self._splits, self._hold, given)
        if self._cuts and not self._then:
            return not self._cluster.partitions()  # Group 0 may know of the first ones, which would come back empty.
        return self.moment_us is None or (
            self._then <= given and all(share.snapshots_us <= self.moment_us for share in self._begun)
        )

    def fetch(self, take: Take) -> bytes:
        """Have all groups taken, group 0 last; returns the identity of the node that gave it. Raises _RangesSplitError."""
        *partitions, catalog = self._begun
        taken = [_taken(take, share, share.groups, self._done)[0] for share in partitions]
        identity = all(taken) and _taken(take, catalog, catalog.groups, self._done)[0]
        self.close()
        return identity or _gather_all(self._cluster, self._splits, take, self._done)

    def take_to_cut_later(self, take: Take, share: Share, groups: Sequence[int]) -> bytes:
        """A `Take` for who keeps what `take` takes as it is. Raises _MomentPassedError if that could not be cut."""
        identity = take(share, groups)
        if self.moment_us is not None and (share.snapshots_us > self.moment_us or self._misses_partitions(share)):
            raise _MomentPassedError
        return identity

    def _misses_partitions(self, share: Share) -> bool:
        """Whether group 0 comes, and a partition of the moment has not: it was dropped since."""
        return 0 in share.applied and not self._then <= self._done

    def cut(self, share: Share, files: Files, log: Log, snapshots: Mapping[int, Sequence[SnapshotInfo]]) -> None:
        """Let the groups that `share` has given end at the moment. Raises _MomentPassedError."""
        if self.moment_us is None:
            return
        ended = (end_at(files, log, group, snapshots.get(group, ()), self.moment_us) for group in share.applied)
        if self._misses_partitions(share) or not all(ended):
            raise _MomentPassedError

    def close(self) -> None:
        """Have the checkpoints dropped."""
        for share in self._begun:
            share.end()

    def _hold(self, share: Share, groups: Sequence[int]) -> bytes:
        self._begun.append(_Begun(share, groups, self._count_piece))
        return b""

    def _count_piece(self) -> None:
        self._pieces += 1
        if self._pieces % PIECES_BETWEEN_TOUCHES == 0:
            for share in self._begun:
                share.touch()


def _attempted[T](cluster: Cluster, make: Callable[[_Attempt], T], *, cuts: bool) -> T:
    """What `make` makes of the first attempt that it can finish."""
    passed = 0
    for tries in range(TRIES_MAX):
        attempt = _Attempt(cluster, cuts=cuts)
        try:
            with contextlib.closing(attempt):
                # To begin anew costs little, as long as nothing has been fetched.
                if attempt.begin() or (tries >= TRIES_MAX // 2 and attempt.moment_us is not None):
                    return make(attempt)
                failure = _no_common_moment()
        except _RangesSplitError:
            failure = _splitting()
        except _MomentPassedError:
            passed += 1
            # What comes out of a repository has no other moment.
            if passed >= MOMENTS_MAX or cluster.now_us() == attempt.moment_us:
                raise _no_common_moment() from None
            failure = _no_common_moment()
    raise failure


def _splitting() -> UnavailableError:
    return UnavailableError("ranges of keys split all the time: try again when less is written")


def _no_common_moment() -> UnavailableError:
    return UnavailableError(
        "the partitions cannot all be cut at one timestamp, so the backup could hold part of a transaction: snapshots were written, "
        "or partitioned tables created or dropped, during each attempt. Try again when less is written, or raise snapshot_distance"
    )


def splits_of(tables: Collection[TableInfo]) -> dict[str, tuple[int, bool]]:
    """Of each table with ranges of keys: how many splits have begun, and whether one is under way.

    An alteration that all partitions had to agree to counts as a table that has split once.
    """
    agreed = {
        f"definition {after.id}": (1, False)
        for table in tables
        for after, before in itertools.pairwise(table.definitions)
        if to_promise(replace(before, partitioning=table.partitioning), alteration_to(after, before))
    }
    return agreed | {
        table.name: (ranges.splits, ranges.split is not None)
        for table in tables
        if table.partitioning is not None and (ranges := table.partitioning.ranges) is not None
    }


def back_up_cluster(
    cluster: Cluster,
    parent: Files,
    name: str,
    told: Progress,
    mend: Mend | None = None,
    moment_us: int | None = None,
    only: str | None = None,
) -> Verified:
    """Make a backup of all groups; errors as those of `marble.backup.operations.backup`.

    With `moment_us` nothing later is in it, and with `only` no other table than that need go back so far.
    """
    return _attempted(cluster, partial(_back_up, parent, name, told, mend, moment_us, only), cuts=moment_us is None)


def _settled(cluster: Cluster) -> Mapping[str, tuple[int, bool]]:
    """How far tables have split, when none does."""
    first = found = cluster.splits()
    for _ in range(SPLIT_LOOKS_MAX):
        splitting = [name for name, (_, under_way) in found.items() if under_way]
        if not splitting:
            return found
        cluster.wait(WAIT_MIN_S)
        found = cluster.splits()
    if found.get(splitting[0]) != first.get(splitting[0]):
        raise _splitting()
    raise UnavailableError(
        f"a range of table {splitting[0]!r} splits, and that does not end: see whether all its partitions have a leader"
    )


def _still(cluster: Cluster, before: Mapping[str, tuple[int, bool]]) -> Mapping[str, tuple[int, bool]]:
    """How far tables have split, if that is as `before`, or none of what came since has. Else raises _RangesSplitError."""
    found = cluster.splits()
    # A table that is gone may have split before, and be in the copy of group 0 still.
    if any(found.get(table) != before.get(table, (0, False)) for table in found.keys() | before.keys()):
        raise _RangesSplitError
    return found


def _back_up(
    parent: Files,
    name: str,
    told: Progress,
    mend: Mend | None,
    moment_us: int | None,
    only: str | None,
    attempt: _Attempt,
) -> Verified:
    beyond: dict[int, int] = {}
    with new_directory(parent, name) as target:
        for folder in DIRECTORIES:
            target.make_directory(folder)
        with disk_errors(), contextlib.closing(Log.open(target)) as log:

            def take(share: Share, groups: Sequence[int]) -> bytes:
                identity = _put_aside(share, groups, target, told)
                with _opened(target.below(ASIDE)) as theirs:
                    origin = Origin.of(unseal(identity, "identity file", share.name))
                    groups_there = _beginnings(share, target.below(ASIDE), theirs, moment_us, origin, attempt, beyond)
                    _put_together(groups_there, target, theirs, log)
                target.remove_tree(ASIDE)
                return identity

            identity = attempt.fetch(take)
        if mend is not None or moment_us is not None:
            tables, groups = _tables_of(target)
            if moment_us is not None:
                wanted = [table for table in tables if only in (None, table.name)]
                check_reach(wanted, beyond)
                check_partitions(wanted, groups)
            if mend is not None:
                mend(target, tables)
        make_durable(target)
        found = unseal(identity, "identity file", IDENTITY_FILE)
        finish(target, seal({**found, "format": CLUSTER_FORMAT}), until_us=moment_us or attempt.moment_us or 0)
        return verified(target, told)


def record_cluster(cluster: Cluster, begin: Callable[[], Take]) -> int | None:
    """Let all groups be taken by what `begin` gives, which is called again if all have to be. Errors are those of `back_up_cluster`.

    Returns the moment at which they are to end: `Cluster.now_us` of then, if all go back so far.
    """

    def record(attempt: _Attempt) -> int | None:
        attempt.fetch(partial(attempt.take_to_cut_later, begin()))
        return attempt.moment_us

    return _attempted(cluster, record, cuts=True)


def _gather_all(cluster: Cluster, before: Mapping[str, tuple[int, bool]], take: Take, done: set[int]) -> bytes:
    """Have all groups taken that are not `done`, group 0 last; returns the identity of the node that gave it."""
    _gather(cluster, cluster.partitions, take, done)
    before = _still(cluster, before)
    identity = _gather(cluster, lambda: {0: cluster.everywhere()}, take, done)
    _still(cluster, before)
    return identity


def _tables_of(target: Files) -> tuple[Sequence[TableInfo], set[int]]:
    """The tables of a backup if any has partitions, and the groups that are in it."""
    infos = [FileReader(target, path).verify(0) for path, group in sorted(snapshot_paths(target)) if group == 0]
    with _opened(target) as log:
        divided = read_refounding(target, log, infos)
        groups = {*log.groups, *(group for _, group in snapshot_paths(target))}
    return () if divided is None else divided.catalog.tables(), groups


def next_share(wanted: Mapping[int, Sequence[int]]) -> tuple[int, list[int]] | None:
    """Whom to ask next, and for which groups: who may have most of them, since each node gives its whole log. None: nobody is left."""
    counts = Counter(node for nodes in wanted.values() for node in nodes)
    if not counts:
        return None
    node = max(counts, key=counts.__getitem__)
    return node, sorted(group for group, nodes in wanted.items() if node in nodes)


def _gather(cluster: Cluster, places: Callable[[], Mapping[int, Place]], take: Take, done: set[int]) -> bytes:
    """Take each of these groups that is not `done` from some node. Returns the identity of the last."""
    tries, identity = 0, b""
    while left := {group: place for group, place in places().items() if group not in done}:
        before = len(done)
        why: dict[int, list[str]] = {group: [] for group in left}
        gives = cluster, take, done
        identity = _ask({group: place.nodes for group, place in left.items()}, *gives, why) or identity
        missing = sorted(left.keys() - done)
        # While it moves, who is to have it may not have it yet.
        unheard = {group: why[group] for group in missing if not why[group]}
        identity = _ask({group: left[group].others for group in missing}, *gives, unheard) or identity
        missing = sorted(left.keys() - done)
        tries = tries + 1 if len(done) == before else 0
        if missing:
            first = missing[0]
            others = f", and {len(missing) - 1} more" if missing[1:] else ""
            lack = f"no node gives {left[first].name}{others}: {'; '.join(why[first]) or 'none is known that has it'}"
            if tries >= TRIES_MAX:
                raise UnavailableError(lack)
            try:
                cluster.wait(min(WAIT_MAX_S, WAIT_MIN_S * 2**tries))
            except UnavailableError as advice:
                raise UnavailableError(f"{lack}. {advice}") from None
    return identity


def _ask(
    places: Mapping[int, Sequence[int]],
    cluster: Cluster,
    take: Take,
    done: set[int],
    why: Mapping[int, list[str]],
) -> bytes:
    """Ask each node once for the groups that it may have and that are not `done`. Returns the identity of the last that gave some."""
    left, identity = {group: list(nodes) for group, nodes in places.items()}, b""
    while asked := next_share({group: left[group] for group in left.keys() - done}):
        node, groups = asked
        share = cluster.share(node, groups)
        given, lacking = _taken(take, share, groups, done)
        identity = given or identity
        for group in groups:
            left[group].remove(node)
            if group in why and group in lacking:
                why[group].append(f"{share.name}: {lacking[group]}")
    return identity


def _taken(take: Take, share: Share, groups: Sequence[int], done: set[int]) -> tuple[bytes, Mapping[int, str]]:
    """Add what `share` gives to `done`. Returns its identity, which is empty if it failed, and why it lacks the others."""
    try:
        identity = take(share, groups)
    except OutOfReachError, OtherHistoryError:
        raise
    except (UnavailableError, UsageError, CorruptionError) as error:
        return b"", dict.fromkeys(groups, str(error))
    done.update(share.applied)
    return identity, share.lacking


def _put_aside(share: Share, groups: Collection[int], target: Files, told: Progress) -> bytes:
    """Fetch what a node has of `groups`. Returns the node's identity."""
    target.remove_tree(ASIDE)
    aside = target.below(ASIDE)
    listed = checked_listing(share.begin(), share.name)
    try:
        if not share.applied.keys() <= set(groups):
            raise ProtocolError(f"{share.name} sent groups that were not requested")
        identity = fetch_identity(share, listed)
        for folder in DIRECTORIES:
            aside.make_directory(folder)
        for path, nbytes in listed.items():
            if path.startswith(f"{segment.DIRECTORY}/") or among(group_of_file(path), share.applied):
                told(path)
                fetch(share, path, nbytes, aside)
    finally:
        share.end()
    return identity


def _beginnings(
    share: Share,
    files: Files,
    log: Log,
    moment_us: int | None,
    origin: Origin | None,
    attempt: _Attempt,
    beyond: dict[int, int],
) -> dict[int, SnapshotInfo | None]:
    """The groups that `share` has given, each with the snapshot that its log goes on from. Raises UnavailableError if one is not whole.

    Those that do not go back to `moment_us` are added to `beyond` instead.
    """
    infos = read_snapshots(files)
    if moment_us is not None:
        beyond.update(go_back(files, log, infos, moment_us, origin))
    found = {
        group: start_of(log.groups.get(group), infos.get(group, []))
        for group in sorted({*log.groups, *infos} - beyond.keys())
        if among(group, share.applied)
    }
    for group, after in found.items():
        state = log.groups.get(group)
        if state is not None and state.purged_index and after is None:
            raise UnavailableError(f"{share.name} has let go of group {group} meanwhile")
        last = max(0 if state is None else state.last_index, 0 if after is None else after.index)
        if moment_us is None and share.applied.get(group, 0) > last:
            raise UnavailableError(f"{share.name} has less of group {group} than it says")
    attempt.cut(share, files, log, infos)
    return {group: start_of(log.groups.get(group), infos.get(group, [])) for group in found}


def _put_together(groups: Mapping[int, SnapshotInfo | None], target: Files, theirs: Log, log: Log) -> None:
    """Make what was put aside of `groups` a part of the backup."""
    aside = target.below(ASIDE)
    for group, after in groups.items():
        state = theirs.groups.get(group)
        if after is not None:
            log.start_after(group, after.index, after.term)
            files = ContentFiles(aside, group)
            for path in (
                snapshot_path(after),
                *(files.path(ref.name) for ref in FileReader(aside, snapshot_path(after)).refs()),
            ):
                if aside.exists(path):  # Several parts of a table may refer to one.
                    target.rename(f"{ASIDE}/{path}", path)
        if state is not None:
            restore_log(group, state, 0 if after is None else after.index, theirs, log)


def _opened(files: Files) -> contextlib.closing[Log]:
    return contextlib.closing(Log.open(files, LogOptions(cache_bytes_max=0), writable=False))


def among(group: int, wanted: Collection[int]) -> bool:
    """Whether `group` is wanted: with group 0 all that are no partition's."""
    return (group if group >= FIRST_GROUP else 0) in wanted


def group_of_file(path: str) -> int:
    """Whose a snapshot or a file of a table is, as its name says."""
    found = re.match(r"[0-9a-f]{8}(?=-)", path.rpartition("/")[2])
    return -1 if found is None else int(found[0], 16)
