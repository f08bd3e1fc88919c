"""A backup as a database to be looked into: nothing is written to it, and its tables' files are read where they are.

What changes when a database is opened, the log and what is taken of it, lies in a directory of its own, which goes when that is closed.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from typing import Final

from marble.backup.directories import check_existing, found_again, make_durable, read_snapshots
from marble.backup.lineage import read_identity
from marble.errors import UsageError
from marble.replica.identity import EMBEDDED, make_identity
from marble.runtime.env import Files, SystemFiles
from marble.types import Members

OWN: Final = 1
"""The node that has it all."""


@contextlib.contextmanager
def looked_into(path: str | os.PathLike[str]) -> Iterator[str]:
    """A database with the tables of the backup at `path`, until this is left. Raises as `look_into`."""
    place, process = tempfile.mkdtemp(prefix="marble-backup-"), os.getpid()
    try:
        look_into(SystemFiles(path), SystemFiles(place))
        yield place
    finally:
        if os.getpid() == process:  # Else this is what a forked child has of it.
            shutil.rmtree(place, ignore_errors=True)


def look_into(backup: SystemFiles, place: SystemFiles, moment_us: int | None = None, only: str | None = None) -> None:
    """Make `place`, an empty directory, a database with the tables of `backup`. Its bytes are not all checked.

    With `moment_us` nothing later is in it. With `only` no other table than that need be whole.

    Raises
    ------
    UsageError
        `backup` is none, or lacks partitions.
    CorruptionError
        What has been read of it is damaged.
    """
    check_existing(backup)
    identity, snapshots = read_identity(backup), read_snapshots(backup)
    found_again(
        backup, place, snapshots, identity, Members((OWN,)), OWN, {}, lambda path: None, _referred, moment_us, only
    )
    make_durable(place)
    make_identity(place, EMBEDDED, OWN, (OWN,), None)


def _referred(source: Files, path: str, target: Files, nbytes: int) -> None:
    if not isinstance(source, SystemFiles) or not isinstance(target, SystemFiles):
        raise UsageError("only files of a real file system can be referred to")
    target.refer(path, source)
