"""What is said of one write of a stream: its number in a session on the way in, and its outcome on the way back.

Both are JSON, so that a Flight client in any language can speak it:

- an ack (``app_metadata``, one for each batch written, in order; a DoExchange may answer several
  batches by a list of them): ``{"index": i, "term": t, "value": rows}``, or
  ``{"error": code, "message": text, "leader": "host:port" or null}`` with a code of `marble.errors.ERROR_CODES`;
- a stamp (``app_metadata`` of a batch that is written, or the header `marble.transport.wire.calls.STAMP_HEADER` of an action that
  changes something): ``{"session": s, "sequence": q}``, which makes it take effect once, however often it is sent.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import pyarrow as pa

from marble.errors import ERROR_CODES, InvariantError, MarbleError, NotLeaderError, ProtocolError
from marble.transport.wire.json_values import Message, Positive, Unsigned, decode_json, encode_json

ACK_BYTES_MAX: Final = 64 * 1024
ACKS_MAX: Final = 256
"""Acks in one message."""
STAMP_BYTES_MAX: Final = 256


MESSAGE_CHARACTERS_MAX: Final = 2000
"""Longer texts of errors are cut: some quote what a caller sent."""


@dataclass(frozen=True, slots=True)
class Ack:
    """The answer to one batch. Either ``error_code`` is None and the rest is set, or it is a code of `ERROR_CODES`.

    Attributes
    ----------
    index, term
        Where in the log the batch's entry stands, committed and durable.
    value
        Rows that the entry wrote or deleted.
    leader
        With ``not_leader``: endpoint of the leader as far as the answering node knows.
    """

    index: int = 0
    term: int = 0
    value: int = 0
    error_code: str | None = None
    message: str = ""
    leader: str | None = None
    reason: str | None = None

    @classmethod
    def of_error(cls, error: MarbleError) -> Ack:
        """The ack that makes a client raise `error`."""
        leader = error.leader if isinstance(error, NotLeaderError) else None
        return cls(error_code=error.code, message=str(error), leader=leader, reason=error.reason)

    def error(self) -> MarbleError | None:
        """The error that this ack stands for, or None."""
        if self.error_code is None:
            return None
        kind = ERROR_CODES.get(self.error_code, InvariantError)
        error = NotLeaderError(self.message, self.leader) if issubclass(kind, NotLeaderError) else kind(self.message)
        return error.because(self.reason)

    def raise_for_error(self) -> Ack:
        """Return this ack, or raise the error that it stands for."""
        error = self.error()
        if error is not None:
            raise error
        return self


@dataclass(frozen=True, slots=True)
class Stamp:
    """Which write this is: number ``sequence`` of the session that the action "open_session" gave. Both are 1 or more.

    What carries a stamp takes effect once, however often and wherever it is sent: a repeat gets the first answer.
    """

    session: int
    sequence: int


class _Ack(Message):
    index: Unsigned | None = None
    term: Unsigned | None = None
    value: Unsigned | None = None
    error: str | None = None
    message: str = ""
    leader: str | None = None
    reason: str | None = None


_ONE_OR_SEVERAL: Final[Any] = _Ack | list[_Ack]


class _Stamp(Message):
    session: Positive
    sequence: Positive


def sequence_start() -> int:
    """Where a client begins to count in a new session. It is random, so that a session's id alone does not tell the next stamp."""
    return secrets.randbits(62)


def encode_ack(ack: Ack) -> bytes:
    """The ``app_metadata`` that answers one batch."""
    return encode_json(_ack_to_json(ack))


def encode_acks(acks: Sequence[Ack]) -> bytes:
    """The ``app_metadata`` that answers 1 to `ACKS_MAX` batches in a row."""
    return encode_ack(acks[0]) if len(acks) == 1 else encode_json([_ack_to_json(ack) for ack in acks])


def _ack_to_json(ack: Ack) -> dict[str, object]:
    if ack.error_code is None:
        return {"index": ack.index, "term": ack.term, "value": ack.value}
    reason = {"reason": str(ack.reason)} if ack.reason else {}
    return {"error": ack.error_code, "message": ack.message[:MESSAGE_CHARACTERS_MAX], "leader": ack.leader, **reason}


def decode_ack(data: bytes | pa.Buffer) -> Ack:
    """The inverse of `encode_ack`.

    Raises
    ------
    ProtocolError
        If it is not one ack.
    """
    (ack,) = decode_acks(data, 1)
    return ack


def decode_acks(data: bytes | pa.Buffer, count_max: int = ACKS_MAX) -> list[Ack]:
    """The inverse of `encode_acks`.

    Raises
    ------
    ProtocolError
        If it is not an ack, or a list of 1 to `count_max`.
    """
    value: _Ack | list[_Ack] = decode_json(data, _ONE_OR_SEVERAL, "an ack", ACK_BYTES_MAX, ProtocolError)
    if not isinstance(value, list):
        return [_ack_from_json(value)]
    if not 1 <= len(value) <= count_max:
        raise ProtocolError(f"{len(value)} acks in a message that may have 1 to {count_max}")
    return [_ack_from_json(each) for each in value]


def _ack_from_json(ack: _Ack) -> Ack:
    if ack.error is not None:
        # A code that this version does not know is still an error.
        code = ack.error if ack.error in ERROR_CODES else InvariantError.code
        return Ack(error_code=code, message=ack.message, leader=ack.leader, reason=ack.reason)
    if ack.index is None or ack.term is None or ack.value is None:
        raise ProtocolError("an ack must have an error, or index, term and value")
    return Ack(ack.index, ack.term, ack.value)


def encode_stamp(stamp: Stamp) -> bytes:
    """`stamp` as JSON."""
    return b'{"session":%d,"sequence":%d}' % (stamp.session, stamp.sequence)


def decode_stamp(data: bytes | pa.Buffer) -> Stamp:
    """The inverse of `encode_stamp`.

    Raises
    ------
    UsageError
        If it is not that.
    """
    stamp = decode_json(data, _Stamp, "a stamp", STAMP_BYTES_MAX)
    return Stamp(stamp.session, stamp.sequence)
