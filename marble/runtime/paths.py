"""What is at a path. `pathlib` answers "nothing" to every error; these raise it, unless it says that nothing is there.

Who takes a file that the disk could not tell about for a missing one begins anew where there are data.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path


def exists(path: Path) -> bool:
    """Whether anything is there; a symbolic link counts as what it leads to."""
    return _mode(path) is not None


def is_directory(path: Path) -> bool:
    """Whether a directory is there."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Whether a regular file is there."""
    return stat.S_ISREG(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return os.stat(path).st_mode
    except FileNotFoundError, NotADirectoryError, ValueError:  # The last: no file can have such a name.
        return None
