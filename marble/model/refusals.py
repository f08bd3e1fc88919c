"""Words by which a node refuses another one or a caller, and by which these know what is meant.

Rule 1: a node of another version says the same, so the words that are looked for never change.
"""

from __future__ import annotations

from typing import Final

from marble.errors import UsageError

TABLE_DROPPED: Final = "that was meant has been dropped"

ANOTHER_CLUSTER: Final = "begins another cluster than the node that refuses it"

DISK_STALLED: Final = "gets nothing written: its disk hangs, or is full"


def is_dropped(error: BaseException) -> bool:
    """Whether `error` is what `table_dropped` makes, here or at a node."""
    return isinstance(error, UsageError) and TABLE_DROPPED in str(error)


def table_dropped(name: str | None = None) -> UsageError:
    """For who calls with the id of a table that is gone."""
    return UsageError(f"the table {'' if name is None else f'{name!r} '}{TABLE_DROPPED}: look it up by name again")


def directory_replaced(node: int) -> str:
    """How every message begins that says that `node` came back with another data directory."""
    return f"the data directory of node {node} was replaced"
