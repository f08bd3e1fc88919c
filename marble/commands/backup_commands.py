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
        help="back up a node or a cluster",
        description="Back up a running cluster or a stopped node's data directory, and verify the copy.",
    )
    backup.add_argument("source", metavar="DIR|URL", help="a data directory, or grpc://host:port")
    backup.add_argument(
        "target",
        metavar="TARGET",
        help="a new directory, or the URL of an incremental repository: s3://, gs://, abfs:// or file://",
    )
    backup.add_argument(
        "--every", type=float, metavar="S", help="with a repository: repeat every S seconds until Ctrl-C"
    )
    backup.add_argument(
        "--keep", type=int, metavar="N", help="with a repository: keep only the newest N backups of this timeline"
    )
    backup.add_argument(
        "--survivors",
        action="store_true",
        help="after permanent loss of a majority: back up the surviving nodes, and report what may be missing",
    )
    backup.add_argument(
        "--without-lost", action="store_true", help="with --survivors: leave partitions empty if no node has them"
    )
    backup.set_defaults(command=_backup)

    _add_restore(commands)

    backups = commands.add_parser(
        "backups",
        help="list the backups of a repository",
        description="List the backups of a repository with their timelines, the newest last.",
    )
    backups.add_argument("place", metavar="PLACE", help="the URL of the repository")
    backups.add_argument("--remove-timeline", metavar="ID", help="first remove all backups of this timeline")
    backups.set_defaults(command=_backups)

    verify = commands.add_parser(
        "verify",
        help="verify a data directory or a backup",
        description="Verify every byte of a backup or of a stopped node's data directory. Exits with status 1 if a file is corrupt.",
    )
    verify.add_argument(
        "directory", metavar="DIR", help="a data directory, a backup, or a repository (verifies its newest backup)"
    )
    verify.set_defaults(command=_verify)


def _add_restore(commands: Any) -> None:
    restore = commands.add_parser(
        "restore",
        help="restore a cluster or one table from a backup",
        description="Create and verify the data directory of a new cluster from a backup, or restore one table with --table. For "
        "several nodes, run it once per node, with all --node options, that node's --as and its own directory.",
    )
    restore.add_argument(
        "backup",
        metavar="BACKUP",
        help="the source: a backup, a repository, a data directory, or grpc://host:port of a cluster",
    )
    restore.add_argument(
        "--backup", dest="name", metavar="NAME", help="which backup of a repository (default: the newest)"
    )
    restore.add_argument(
        "--at",
        metavar="TIME",
        help="restore to this point in time, e.g. '2026-12-22 10:30:00' (UTC unless a zone is given)",
    )
    restore.add_argument(
        "directory",
        metavar="DIR|URL",
        help="the target: a new directory; with --table, a database directory or grpc://host:port of a cluster",
    )
    restore.add_argument(
        "--table", metavar="NAME", help="restore only this table, into an existing database or cluster"
    )
    restore.add_argument("--rename", metavar="NEW", help="with --table: the name of the restored table")
    restore.add_argument(
        "--cluster-id",
        metavar="NEW",
        help="name of the new cluster (optional for a backup of a marble.open database)",
    )
    restore.add_argument(
        "--node",
        type=place_of,
        action="append",
        default=[],
        metavar="ID=HOST:PORT",
        help="a member of the new cluster; repeatable (default: node 1 alone)",
    )
    restore.add_argument(
        "--as", type=int, dest="node_id", metavar="ID", help="the node whose directory to create (default: the first)"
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
