"""Checks of single values, in the words that every config error uses: the key, what it holds, what it may hold."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

from marble.errors import UsageError


def shown(value: object) -> str:
    """Kind and value of what a user gave, shortened."""
    text = repr(value)
    return f"{type(value).__name__} {text if len(text) <= 60 else text[:57] + '...'}"


def check_int(name: str, value: object, lowest: int, highest: int) -> int:
    """`value`, if it is a whole number from `lowest` to `highest`; else UsageError."""
    # bool is an int in Python, but `max_entry_size = true` in a file is a mistake.
    if isinstance(value, bool) or not isinstance(value, int):
        raise UsageError(f"{name} must be an integer, not {shown(value)}")
    if not lowest <= value <= highest:
        raise UsageError(f"{name} is {value}: it must be within {lowest} to {highest}")
    return value


def check_seconds(name: str, value: object, longest: float) -> float:
    """`value`, if it is a number of seconds from 0 to `longest`; else UsageError."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= longest:
        raise UsageError(f"{name} must be 0 to {longest:g} seconds, not {shown(value)}")
    return value


def check_bool(name: str, value: object) -> None:
    """Raise UsageError unless `value` is true or false."""
    if not isinstance(value, bool):
        raise UsageError(f"{name} must be true or false, not {shown(value)}")


def check_written_out(name: str, path: str, directory: Path = Path()) -> None:
    """Raise UsageError if `path`, relative to `directory`, is empty, or would create a directory named like an address or ``~``."""
    if "\0" in path or not path.strip():
        raise UsageError(f"{name} must name a directory, not {shown(path)}: write '.' for the current one")
    if os.path.exists(directory / path):
        return
    is_address = all(re.fullmatch(r"(\[[^/]*\]|[^/:]*):\d+", part.strip()) for part in path.split(","))
    if is_address or re.search(r"://|^:memory:?$|^memory:$", path.strip(), re.IGNORECASE):
        raise UsageError(
            f"{name} {path[:200]!r} is an address, no directory: use marble.connect to reach a cluster, or marble.open(':memory:')"
        )
    if re.match(r"~(/|$)|\$\{?[A-Z]", path):
        raise UsageError(
            f"{name} is {shown(path)}: write the directory out, since ~ and variables are not replaced here"
        )


def check_keys(values: object, names: Sequence[str], required: Sequence[str], where: str) -> None:
    """Raise UsageError unless `values` is a table with all `required` keys and none but `names`."""
    if not isinstance(values, Mapping):
        raise UsageError(f"[{where}] must be a table of keys, not {shown(values)}")
    for key in values:
        if key not in names:
            near = difflib.get_close_matches(str(key).lower(), names, n=1, cutoff=0.5)
            hint = f"did you mean {near[0]!r}?" if near else f"it has {', '.join(names)}"
            raise UsageError(f"unknown key {key!r} in [{where}]: {hint}")
    for key in required:
        if key not in values:
            raise UsageError(f"[{where}] has no {key!r}: it must be given")


def read_table[T](kind: type[T], values: object, where: str) -> T:
    """Make a `kind`, a dataclass, of the table ``[where]`` of a file: its fields are the keys.

    Raises
    ------
    UsageError
        For an unknown or missing key, or as `kind` itself.
    """
    items = [item for item in fields(kind) if item.init]  # type: ignore[arg-type]  # any dataclass
    required = [item.name for item in items if item.default is MISSING and item.default_factory is MISSING]
    check_keys(values, [item.name for item in items], required=required, where=where)
    arguments: Mapping[str, Any] = values  # type: ignore[assignment]  # check_keys has seen that it is one
    return kind(**arguments)
