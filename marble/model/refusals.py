"""Words by which a node refuses another one or a caller, and by which these know what is meant.

Rule 1: a node of another version says the same, so the words that are looked for never change.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from marble.errors import UnauthenticatedError, UnavailableError, UsageError

TABLE_DROPPED: Final = "that was meant has been dropped"

ANOTHER_CLUSTER: Final = "begins another cluster than the node that refuses it"

NOT_THE_CLUSTER: Final = "in another cluster than this connection was made to: connect again"

DISK_STALLED: Final = "gets nothing written: its disk hangs, or is full"

CANNOT_LEAD: Final = "does not answer, and so cannot lead"


def is_dropped(error: BaseException) -> bool:
    """Whether `error` is what `table_dropped` makes, here or at a node."""
    return isinstance(error, UsageError) and TABLE_DROPPED in str(error)


def is_stall(error: BaseException) -> bool:
    """Whether `error` says that a node's disk hangs."""
    return isinstance(error, UnavailableError) and DISK_STALLED in str(error)


def is_of_stranger(error: BaseException) -> bool:
    """Whether `error` may only mean that one address has gone to another cluster. It counts if all who answer say so."""
    return isinstance(error, UnauthenticatedError) or (isinstance(error, UsageError) and NOT_THE_CLUSTER in str(error))


def table_dropped(name: str | None = None) -> UsageError:
    """For who calls with the id of a table that is gone."""
    return UsageError(f"the table {'' if name is None else f'{name!r} '}{TABLE_DROPPED}: look it up by name again")


def table_unlisted(name: str) -> UsageError:
    """The same for who finds no table of that name any more. A node lists none that he may not read."""
    return UsageError(
        f"the table {name!r} {TABLE_DROPPED}, or this caller may read it no more: look it up by name again"
    )


def too_large(nbytes: int, bytes_max: int) -> UsageError:
    return UsageError(
        f"the entry takes {nbytes} bytes, more than max_entry_size ({bytes_max}): write fewer rows at a time, as Table.write "
        "does by itself; a single row must fit"
    )


def not_confirmed(nodes: Collection[int]) -> str:
    """Why a new cluster has no leader yet, and the remedy."""
    return (
        f"a new cluster starts when all its nodes have confirmed that they are empty: start node {', '.join(map(str, sorted(nodes)))}. "
        "To grow a cluster that exists, start the new nodes with empty directories and join = true"
    )


def directory_replaced(node: int) -> str:
    """How every message begins that says that `node` came back with another data directory."""
    return f"the data directory of node {node} was replaced"
