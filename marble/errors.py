"""The errors of marble. Each class answers one question: what should the caller do now?

The tree is closed: every error that marble raises on purpose is one of the leaves below. ``ERROR_CODES`` gives each
leaf the name under which it crosses the wire, so that a remote call raises the same class as a local one.
"""

from __future__ import annotations

import enum
import re
from typing import Any, ClassVar, Final, Self, cast

LIMITS: Final = {
    "calls_max": "concurrent calls and streams on a node (configurable)",
    "streams": "1,024 row streams per Raft group and node, not counting request streams",
    "change_streams": "4,096 change streams per Raft group and node. marble's own clients use none",
    "unknown_peers": "64 streams per node whose peer has not yet identified itself",
    "writes_in_flight": "unacknowledged writes of one thread or task, after waiting for `timeout_s`",
    "proposals": "bytes queued for a leader's log",
    "uncommitted_bytes_max": "uncommitted bytes in a leader's log (configurable)",
    "max_log_size": "size of a node's log (configurable)",
    "memory_bytes_max": "size of the memtables (configurable)",
    "backlog": "bytes waiting for a flush or compaction",
    "lease_waiters": "requests waiting for leases on one node",
    "joint_transactions": "pending distributed transactions in one partition",
    "moments": "read timestamps that a partition holds for scans that have not started",
}
"""What a `LimitError` may name, and what that counts."""

_NAMED_LIMIT: Final = re.compile(rf"\(limit: ({'|'.join(LIMITS)})\)")


class Reason(enum.StrEnum):
    """Causes on which marble's own code acts. They cross the wire beside the code, so that no branch needs a message."""

    TABLE_DROPPED = enum.auto()
    TABLE_DIFFERS = enum.auto()
    TABLE_HAS_ROWS = enum.auto()
    ALTERED_BY_OTHERS = enum.auto()
    CHANGES_PURGED = enum.auto()
    TIMESTAMP_PASSED = enum.auto()
    OTHER_CLUSTER = enum.auto()
    CANNOT_LEAD = enum.auto()
    ENTRY_TOO_LARGE = enum.auto()
    MESSAGE_TOO_LARGE = enum.auto()
    CONFLICT = enum.auto()


class MarbleError(Exception):
    """Base of all errors that marble raises on purpose."""

    code: ClassVar[str] = "marble"
    reason: Reason | None = None

    def because(self, reason: object) -> Self:
        """This error with a `Reason`, or the name of one. Anything else is ignored, since it may come from the wire."""
        self.reason = Reason(reason) if isinstance(reason, str) and reason in Reason else None
        return self


class UsageError(MarbleError, ValueError):
    """The call is invalid: fix it. Nothing was written, unless the message says which part was."""

    code = "usage"


class NotLeaderError(MarbleError):
    """This node is not the leader. Nothing was written: retry at ``leader``.

    Parameters
    ----------
    message
        The request and the node that refused it.
    leader
        Endpoint (``host:port``) of the leader as far as this node knows, or None.
    """

    code = "not_leader"

    def __init__(self, message: str, leader: str | None = None) -> None:
        super().__init__(message)
        self.leader = leader


class UnavailableError(MarbleError):
    """The request cannot be served now (no leader, a full disk, a node shutting down). Nothing was written: retry later."""

    code = "unavailable"

    def __new__(cls, *args: object) -> Self:
        # As OSError does by a number. The wire carries only the code and the message.
        is_limit = cls is UnavailableError and args and _NAMED_LIMIT.search(str(args[0]))
        return cast(Self, super().__new__(LimitError if is_limit else cls, *args))


class LimitError(UnavailableError):
    """The limit named by ``limit`` was reached. Nothing was written: reduce the load, and retry later."""

    @classmethod
    def of(cls, limit: str, message: str) -> Self:
        """The error for `limit`, a key of `LIMITS`."""
        check(limit in LIMITS, f"there is no limit {limit!r}")
        return cls(f"{message} (limit: {limit})")

    @property
    def limit(self) -> str | None:
        """The name of the limit, or None if the message has none."""
        named = _NAMED_LIMIT.search(str(self))
        return named[1] if named else None


class MovedError(MarbleError):
    """The keys have moved to another partition. Nothing was written. `marble.database` retries there automatically."""

    code = "moved"


class OutcomeUnknownError(MarbleError):
    """The write was sent, but no response arrived: it may or may not take effect.

    Read to find out. Retry only if the write is idempotent, or with the same session and sequence number.
    """

    code = "outcome_unknown"


class ConditionError(MarbleError):
    """A condition of the transaction failed. Nothing was written: read the current state before you retry.

    Attributes
    ----------
    condition
        Position of the first failed condition, from 0, counting each ``require`` and each write with ``if_absent``.
        With several partitions, the first in one of them. None after a conflict, or if ``add`` found no row.
    row
        The row at the transaction's log index, as `Table.get` returns it, or None if it does not exist.
        Values after the first 500 characters are omitted, as are values that Python cannot represent.
    """

    code = "condition"

    def __init__(self, message: str, condition: int | None = 0, row: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.condition = condition
        self.row = row

    @property
    def is_conflict(self) -> bool:
        """Whether another writer changed what the transaction had read, so that running it again can succeed."""
        return self.reason is Reason.CONFLICT


class SessionExpiredError(OutcomeUnknownError):
    """The write's session has ended or has discarded its result. This attempt was not applied.

    If it was the first attempt, nothing was written: open another session and write again. If there was an earlier one, that
    one may or may not have taken effect.
    """

    code = "session_expired"


class UnauthenticatedError(MarbleError):
    """Authentication failed: pass a valid token or certificate. Nothing was written."""

    code = "unauthenticated"


class ForbiddenError(MarbleError):
    """The client lacks the right to do this: ask the operator for access. Nothing was written."""

    code = "forbidden"


class ProtocolError(MarbleError):
    """A peer or client violated the protocol. The message is dropped and counted, and the node keeps running."""

    code = "protocol"


class CorruptionError(MarbleError):
    """Stored data is corrupt. Do not keep using this copy.

    Parameters
    ----------
    message
        What is corrupt and what to do.
    path
        The file, where one is known.
    offset
        Where in the file the corrupt part starts, in bytes.
    """

    code = "corruption"

    def __init__(self, message: str, path: str | None = None, offset: int | None = None) -> None:
        where = "" if path is None else f" ({path}" + ("" if offset is None else f", offset {offset}") + ")"
        super().__init__(message + where)
        self.problem = message
        self.path = path
        self.offset = offset


class InvariantError(MarbleError):
    """An internal invariant was violated, or the disk failed. The node stops. Check the disk, or report a bug."""

    code = "invariant"


REFUSALS = (NotLeaderError, UnavailableError, UnauthenticatedError, ForbiddenError)
"""These say that nothing was done and that the same call may succeed later. A call that has done a part must not pass them on."""

ERROR_CODES: dict[str, type[MarbleError]] = {
    error.code: error
    for error in (
        UsageError,
        NotLeaderError,
        UnavailableError,
        MovedError,
        OutcomeUnknownError,
        ConditionError,
        SessionExpiredError,
        UnauthenticatedError,
        ForbiddenError,
        ProtocolError,
        CorruptionError,
        InvariantError,
    )
}


def check(condition: object, message: str) -> None:
    """Raise InvariantError unless `condition` holds. Unlike ``assert`` it stays under ``python -O``."""
    if not condition:
        raise InvariantError(message)
