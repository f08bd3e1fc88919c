"""Replaces a user's file atomically, without giving anybody new access to it."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from marble.runtime import paths


@contextlib.contextmanager
def replacing(path: Path, new_mode: int = 0o666) -> Iterator[BinaryIO]:
    """Yield a file that takes the place of `path` if the block succeeds. Syncing it is up to the caller.

    It gets the owner, group, mode and ACL of the file that it replaces. A new file gets `new_mode` less the umask.
    """
    exists = paths.is_file(path)
    temporary = path.with_name(f".{path.name[:50]}-{secrets.token_hex(4)}")
    with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, 0o600 if exists else new_mode)) as file:
        try:
            if exists:
                _copy_access(path, temporary)
            yield file
            file.flush()
            os.replace(temporary, path)
        except BaseException:
            os.unlink(temporary)
            raise


def _copy_access(old: Path, new: Path) -> None:
    status = old.stat()
    # Only root can give a file away, and only a member can give it to a group.
    for owner, group in ((-1, status.st_gid), (status.st_uid, -1)):
        with contextlib.suppress(OSError):
            os.chown(new, owner, group)
    shutil.copystat(old, new)
    os.utime(new)
    if new.stat().st_gid != status.st_gid:
        new.chmod(stat.S_IMODE(status.st_mode) & ~stat.S_IRWXG)
