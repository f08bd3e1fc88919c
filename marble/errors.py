"""The errors of marble. Each class answers one question: what should the caller do now?

The tree is closed: every error that marble raises on purpose is one of the leaves below. ``ERROR_CODES`` gives each
leaf the name under which it crosses the wire, so that a remote call raises the same class as a local one.
"""

from __future__ import annotations

import re
from typing import Any, ClassVar, Final, Self, cast

LIMITS: Final = {
    "calls_max": "calls and streams that a node serves at once: a setting",
    "streams": "1,024 streams of rows of one Raft group at a node. Small calls take none of them",
    "change_streams": "4,096 streams of changes of one Raft group at a node. marble's own clients use none",
    "unknown_peers": "64 streams to a node that have not yet said where they come from",
    "writes_in_flight": "writes of one `Table` that wait for their answer, for longer than `timeout_s`",
    "proposals": "bytes that wait at a leader to go into its log",
    "uncommitted_bytes_max": "bytes in a leader's log that no majority has: a setting",
    "max_log_size": "bytes of a node's log: a setting",
    "memory_bytes_max": "bytes of tables in memory: a setting",
    "backlog": "bytes of tables that wait to be written to files",
    "lease_waiters": "callers who wait for leases at one node",
    "joint_transactions": "transactions over several partitions that are under way in one of them",
    "moments": "moments that a partition keeps for scans that have not come yet",
}
"""What a `LimitError` may name, and what that counts."""

_NAMED_LIMIT: Final = re.compile(rf"\(limit: ({'|'.join(LIMITS)})\)")


class MarbleError(Exception):
    """Base of all errors that marble raises on purpose."""

    code: ClassVar[str] = "marble"


class UsageError(MarbleError, ValueError):
    """The call itself is wrong: mend the call. Nothing was replicated, unless it says which part was."""

    code = "usage"


class NotLeaderError(MarbleError):
    """This node does not lead. Nothing was replicated: repeat the call at ``leader``.

    Parameters
    ----------
    message
        What was asked of whom.
    leader
        Endpoint (``host:port``) of the leader as far as this node knows, or None.
    """

    code = "not_leader"

    def __init__(self, message: str, leader: str | None = None) -> None:
        super().__init__(message)
        self.leader = leader


class UnavailableError(MarbleError):
    """It cannot be done now (no leader, a full disk, a node that stops). Nothing was replicated: retry later."""

    code = "unavailable"

    def __new__(cls, *args: object) -> Self:
        # As OSError does by a number. The wire carries only the code and the message.
        is_limit = cls is UnavailableError and args and _NAMED_LIMIT.search(str(args[0]))
        return cast(Self, super().__new__(LimitError if is_limit else cls, *args))


class LimitError(UnavailableError):
    """A limit is reached, which ``limit`` names. Nothing was replicated: have less under way, and retry later."""

    @classmethod
    def of(cls, limit: str, message: str) -> Self:
        """The error for `limit`, a key of `LIMITS`."""
        check(limit in LIMITS, f"there is no limit {limit!r}")
        return cls(f"{message} (limit: {limit})")

    @property
    def limit(self) -> str | None:
        """Which one it is; None if the message does not say."""
        named = _NAMED_LIMIT.search(str(self))
        return named[1] if named else None


class MovedError(MarbleError):
    """These keys of a table are in another partition by now. Nothing was replicated: `marble.database` looks there by itself."""

    code = "moved"


class OutcomeUnknownError(MarbleError):
    """The write was handed on and its answer is lost: it may or may not take effect.

    Read before deciding, or repeat it only with the same session and sequence, or if repeating is harmless.
    """

    code = "outcome_unknown"


class ConditionError(MarbleError):
    """A condition of the transaction does not hold, so nothing of it took effect: read again, and decide anew.

    Attributes
    ----------
    condition
        Which it is, from 0: each ``require`` counts once, and each write with ``if_absent``. The first that does not hold; of several
        partitions, the first in one of them. None: ``add`` has found no row.
    row
        The row as it is at the transaction's index, as `Table.get` gives it; None if there is none. Values after the first 500
        characters of it are left out, and so are those that Python has none for.
    """

    code = "condition"

    def __init__(self, message: str, condition: int | None = 0, row: dict[str, Any] | None = None) -> None:
        super().__init__(message)
        self.condition = condition
        self.row = row


class SessionExpiredError(OutcomeUnknownError):
    """The session that this write belongs to is over, or no longer knows it: this attempt was not carried out.

    If it was the first attempt, nothing was written: open another session and write again. If there was an earlier one, that
    one may or may not have taken effect.
    """

    code = "session_expired"


class UnauthenticatedError(MarbleError):
    """The node does not know who calls: bring a token or a certificate that it takes. Nothing was replicated."""

    code = "unauthenticated"


class ForbiddenError(MarbleError):
    """The node knows who calls, and it may not do this: ask the operator. Nothing was replicated."""

    code = "forbidden"


class ProtocolError(MarbleError):
    """A peer or a client broke the protocol. The message is dropped and counted; this node is unharmed."""

    code = "protocol"


class CorruptionError(MarbleError):
    """Stored bytes are not what was written. Do not go on with this copy.

    Parameters
    ----------
    message
        What is damaged and what to do.
    path
        The file, where one is known.
    offset
        Where in the file the damaged part starts, in bytes.
    """

    code = "corruption"

    def __init__(self, message: str, path: str | None = None, offset: int | None = None) -> None:
        where = "" if path is None else f" ({path}" + ("" if offset is None else f", offset {offset}") + ")"
        super().__init__(message + where)
        self.problem = message
        self.path = path
        self.offset = offset


class InvariantError(MarbleError):
    """marble itself is wrong, or its disk failed under it. The node stops; please report it."""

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
