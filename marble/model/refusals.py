"""Refusals that several parts of a node and of a client make or recognize."""

from __future__ import annotations

from collections.abc import Collection

from marble.errors import MarbleError, Reason, UnauthenticatedError, UsageError


def has_reason(error: BaseException, reason: Reason) -> bool:
    return isinstance(error, MarbleError) and error.reason is reason


def is_dropped(error: BaseException) -> bool:
    return has_reason(error, Reason.TABLE_DROPPED)


def is_too_old(error: BaseException) -> bool:
    """Whether a replica has purged the changes that were asked for. Another one may have them."""
    return has_reason(error, Reason.CHANGES_PURGED)


def is_of_stranger(error: BaseException) -> bool:
    """Whether `error` may only mean that one address has gone to another cluster. It counts if all nodes say so."""
    return isinstance(error, UnauthenticatedError) or has_reason(error, Reason.OTHER_CLUSTER)


def table_dropped(name: str | None = None, remedy: str = ": look it up by name again") -> UsageError:
    """For a call with the id of a table that is gone."""
    message = f"the table {'' if name is None else f'{name!r} '}that was meant has been dropped{remedy}"
    return UsageError(message).because(Reason.TABLE_DROPPED)


def table_unlisted(name: str) -> UsageError:
    """For a caller that finds no table of that name any more. A node lists none that the caller may not read."""
    return table_dropped(name, ", or this caller may read it no more: look it up by name again")


def too_large(nbytes: int, bytes_max: int) -> UsageError:
    return UsageError(
        f"the entry takes {nbytes} bytes, more than max_entry_size ({bytes_max}): write fewer rows at a time, as Table.write "
        "does by itself; a single row must fit"
    ).because(Reason.ENTRY_TOO_LARGE)


def not_confirmed(nodes: Collection[int]) -> str:
    """Why a new cluster has no leader yet, and the remedy."""
    return (
        f"a new cluster starts when all its nodes have confirmed that they are empty: start node {', '.join(map(str, sorted(nodes)))}. "
        "To grow a cluster that exists, start the new nodes with empty directories and join = true"
    )


def directory_replaced(node: int) -> str:
    """How every message begins that says that `node` came back with another data directory."""
    return f"the data directory of node {node} was replaced"
