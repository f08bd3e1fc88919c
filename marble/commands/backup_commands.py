"""The commands ``marble backup``, ``restore`` and ``verify``."""

from __future__ import annotations

import argparse
import datetime
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from marble.commands.columns import in_columns
from marble.commands.member_commands import place_of
from marble.commands.signals import signals_raise
from marble.errors import CorruptionError, UnavailableError, UsageError

if TYPE_CHECKING:
    from marble.backup.survivors import Remains


def add_backup_commands(commands: Any) -> None:
    """Add the three to `commands`."""
    backup = commands.add_parser(
        "backup",
        help="copy the data of a node or a cluster, verified",
        description="Copy the data of a directory that no node uses, or of a running cluster, and verify the copy.",
    )
    backup.add_argument("source", metavar="DIR|URL", help="a data directory, or grpc://host:port")
    backup.add_argument(
        "target",
        metavar="TARGET",
        help="a new directory; or a repository, which gets what is new: s3://, gs://, abfs:// or file:// and a place",
    )
    backup.add_argument(
        "--every", type=float, metavar="S", help="into a repository: make one each so many seconds, until Ctrl-C"
    )
    backup.add_argument(
        "--keep", type=int, metavar="N", help="in a repository: then remove all but the newest N of this timeline"
    )
    backup.add_argument(
        "--survivors",
        action="store_true",
        help="after a majority was lost for good: copy what the nodes have that are left, and say what may be missing",
    )
    backup.add_argument(
        "--without-lost", action="store_true", help="with --survivors: let partitions be empty that no node has"
    )
    backup.set_defaults(command=_backup)

    _add_restore(commands)

    backups = commands.add_parser(
        "backups",
        help="list the backups of a repository",
        description="List the backups of a repository with their timelines, the newest last.",
    )
    backups.add_argument("place", metavar="PLACE", help="where marble backup has put them")
    backups.add_argument("--remove-timeline", metavar="ID", help="first remove all backups of this timeline")
    backups.set_defaults(command=_backups)

    verify = commands.add_parser(
        "verify",
        help="read every byte of a data directory or a backup, and check it",
        description="Check every byte of every file of a data directory that no node uses, or of a backup. Ends with 1 if any is damaged.",
    )
    verify.add_argument(
        "directory", metavar="DIR", help="a node's data directory, a backup, or a repository, of which it is the newest"
    )
    verify.set_defaults(command=_verify)


def _add_restore(commands: Any) -> None:
    restore = commands.add_parser(
        "restore",
        help="make a backup a node of a new cluster",
        description="Make a data directory of a new cluster from a backup, with new members, and verify it. With several --node, repeat it "
        "for each of them, with its --as and a directory of its own.",
    )
    restore.add_argument(
        "backup",
        metavar="BACKUP",
        help="what marble backup has made, a data directory, or grpc://host:port of a cluster",
    )
    restore.add_argument(
        "--backup", dest="name", metavar="NAME", help="which one of a repository (default: the newest)"
    )
    restore.add_argument("--at", metavar="TIME", help="as it was then: 2026-12-22 10:30:00, in UTC if no zone follows")
    restore.add_argument(
        "directory",
        metavar="DIR|URL",
        help="a new directory; with --table a database, or grpc://host:port of a cluster",
    )
    restore.add_argument(
        "--table", metavar="NAME", help="bring only this table, into a database or cluster that there is"
    )
    restore.add_argument("--rename", metavar="NEW", help="with --table: what it is to be called there")
    restore.add_argument(
        "--cluster-id",
        metavar="NEW",
        help="name of the new cluster (default: as marble.open has it, if the backup is of such a database)",
    )
    restore.add_argument(
        "--node",
        type=place_of,
        action="append",
        default=[],
        metavar="ID=HOST:PORT",
        help="a member of it (default: node 1 alone)",
    )
    restore.add_argument(
        "--as", type=int, dest="node_id", metavar="ID", help="whose directory it is (default: the first)"
    )
    restore.set_defaults(command=_restore)


@signals_raise()
def _backup(options: argparse.Namespace) -> int:
    from marble.backup.operations import backup
    from marble.backup.repository import is_repository
    from marble.commands.survivors import back_up_survivors

    if (options.every is not None or options.keep is not None) and not is_repository(options.target):
        raise UsageError("--every and --keep go with a repository: file://, s3://, gs:// or abfs:// and a place")
    if (options.every is not None and options.every <= 0) or (options.keep is not None and options.keep < 1):
        raise UsageError("--every and --keep must be above 0")
    if options.every is not None and not options.every <= threading.TIMEOUT_MAX:  # Also nan, which compares false.
        raise UsageError(
            f"--every {options.every}: it must be a number of seconds, {threading.TIMEOUT_MAX:,.0f} at most"
        )
    if options.without_lost and not options.survivors:
        raise UsageError("--without-lost goes with --survivors")
    if options.survivors and is_repository(options.target):
        raise UsageError("--survivors writes into a new directory, not into a repository: name one")
    if options.survivors:
        found, remains = back_up_survivors(options.source, options.target, without_lost=options.without_lost)
        print("\n".join(_table_of(remains)))
        if len(remains) > 1 and not all(each.is_whole for each in remains):
            print("of a transaction over several of these, a part may be missing")
    elif is_repository(options.target):
        _add_backups(options)
        return 0
    else:
        found = backup(options.source, options.target)
    print(f"{options.target}: a backup of {found.files} files, {found.nbytes} bytes, verified")
    return 0


def _add_backups(options: argparse.Namespace) -> None:
    """Add a backup to a repository, or one after the other."""
    from marble.backup.operations import add_backup, tell_nobody
    from marble.backup.repository import Repository

    pause, repository = threading.Event(), None
    while True:
        begun, failed = time.monotonic(), "no backup this time"
        try:
            repository = repository or Repository(options.target)
            made, new_bytes = add_backup(options.source, repository, tell_nobody)
            failed, gone = "there is a new backup, but old ones are not removed this time", ""
            if options.keep is not None:
                removed, _ = repository.keep(options.keep, made)
                gone = f", {removed} old ones removed" if removed else ""
        except (UnavailableError, CorruptionError, OSError) as error:
            if options.every is None:
                raise
            print(f"marble: {failed}: {error}", file=sys.stderr, flush=True)
        else:
            where = repository.place
            print(f"{where}: a backup of {made.file_count} files, {new_bytes} bytes of them new{gone}", flush=True)
        if options.every is None:
            return
        pause.wait(max(0.0, begun + options.every - time.monotonic()))


def _backups(options: argparse.Namespace) -> int:
    from marble.backup.past import shown
    from marble.backup.repository import Repository
    from marble.backup.timelines import histories_of

    repository = Repository(options.place)
    if options.remove_timeline is not None:
        print(f"{repository.remove_timeline(options.remove_timeline)} backups removed")
    rows = sorted(
        (each.name, shown(each.made_us), str(len(each.given)), f"{each.nbytes:,}", history.label)
        for history in histories_of(repository.backups())
        for each in history.backups
    )
    if not rows and not repository.store.exists():
        raise UsageError(f"there is no repository at {repository.place}: name the place that marble backup was given")
    head = ("name", "made", "nodes", "bytes", "timeline")
    print("\n".join(in_columns([head, *rows], [False, False, True, True, False])))
    return 0


def _table_of(remains: Sequence[Remains]) -> Iterator[str]:
    """Where each group of a backup of survivors comes from, and what may be missing there."""
    rows = [("from node", "may lack", "what")]
    for each in remains:
        if each.copy is None:
            rows.append(("-", "everything", each.name))
            continue
        ends = datetime.datetime.fromtimestamp(each.copy.entry_time_us / 1e6, datetime.UTC)
        lacks = "nothing" if each.is_whole else f"what was written after {ends:%Y-%m-%d %H:%M:%S} UTC"
        rows.append((str(each.copy.node), lacks, each.name))
    return in_columns(rows)


@signals_raise()
def _restore(options: argparse.Namespace) -> int:
    from marble.backup.operations import restore
    from marble.commands.moments import moment_us
    from marble.config import parse_endpoint

    moment = None if options.at is None else moment_us(options.at)

    if options.table is not None:
        from marble.commands.table_restore import restore_table

        if options.cluster_id or options.node or options.node_id is not None:
            raise UsageError(
                "--table brings a table into a cluster that there is: leave out --cluster-id, --node and --as"
            )
        rows = restore_table(
            options.backup, options.directory, options.table, options.rename, name=options.name, moment_us=moment
        )
        print(f"{options.directory}: table {options.rename or options.table} restored, {rows:,} rows")
        return 0
    if options.rename is not None:
        raise UsageError("--rename goes with --table")
    nodes = dict(options.node)
    if len(nodes) < len(options.node):
        raise UsageError("a node stands twice")
    for endpoint in nodes.values():
        parse_endpoint(endpoint)
    found = restore(
        options.backup,
        options.directory,
        options.cluster_id,
        nodes,
        options.node_id,
        name=options.name,
        moment_us=moment,
    )
    print(f"{options.directory}: restored, {found.files} files, {found.nbytes} bytes, verified")
    return 0


@signals_raise()
def _verify(options: argparse.Namespace) -> int:
    from marble.backup.operations import verify_directory

    found = verify_directory(options.directory)
    for finding in found.findings:
        print(finding)
    damaged = sum(finding.damage for finding in found.findings)
    print(f"{found.files} files, {found.nbytes} bytes: {f'{damaged} damaged' if damaged else 'all as written'}")
    return 1 if damaged else 0
