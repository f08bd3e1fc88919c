"""Errors over Flight: each `MarbleError` becomes a Flight error and the same `MarbleError` again at the other end.

A Flight error carries, in ``extra_info``, a JSON object: ``code`` (a key of `marble.errors.ERROR_CODES`), ``message``, perhaps
a ``reason``, for a NotLeaderError ``leader`` (``host:port`` or null), and for a NoRoomError ``unread``.
Clients in other languages can read it too.

Rule 1: an error without that object says nothing about what happened at the server. For a call that changes something,
the outcome is then unknown, and only an error that the server itself sent makes it known.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

import pyarrow as pa
import pyarrow.flight as fl

from marble.errors import (
    ERROR_CODES,
    ConditionError,
    CorruptionError,
    ForbiddenError,
    InvariantError,
    LimitError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    ProtocolError,
    Reason,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
)
from marble.runtime import descriptors, threads
from marble.transport.security.tls_errors import explain, is_mismatch


class Unsupported(pa.ArrowNotImplementedError):  # type: ignore[misc]  # pyarrow has no type hints
    """What Flight or Flight SQL has and this node has not: a client gets gRPC's UNIMPLEMENTED, as the specifications want it."""


STREAM_ERRORS: Final = (fl.FlightError, pa.ArrowException, OSError)
"""What Flight raises when a stream breaks: some breaks come as Arrow's IOError, which is Python's OSError."""

MESSAGE_CHARACTERS_MAX: Final = 1000
MESSAGE_BYTES_MAX: Final = 2400
"""Errors travel in HTTP/2 trailers, of which gRPC accepts 8 KiB in all. A message is in there three times, each time written otherwise."""

TOO_LONG_ON_THE_WAY: Final = "a proxy on the way takes no request as long as this (nginx: client_max_body_size 0)"

_NO_THREAD: Final = f"the node can start no more threads: {threads.ADVICE}"
_EXHAUSTED: Final = "Server Threadpool Exhausted"
"""What gRPC answers then, in place of the handler."""

_NO_DESCRIPTOR: Final = "socket: Too many open files"
"""What gRPC says if this process lacks one."""

_TOO_LARGE: Final = re.compile(r"SERVER: Received message larger than max \((\d+) vs\. (\d+)\)")
"""What gRPC answers where a plain socket has a refusal of marble's: any call may take either."""

_PREFIX: Final = re.compile(r"^Flight \w+ \w+ error, with message: ")
_CONTEXT: Final = re.compile(r" (?:gRPC client debug|Client) context: ")
_LAST_ERROR: Final = re.compile(r"^failed to connect to all addresses; last error: \w+: ")
_CAUSES: Final = tuple(
    (re.compile(pattern), words)
    for pattern, words in (
        ("http2 header with status: 413", TOO_LONG_ON_THE_WAY),
        ("http2 header with status: 40[13]", "a proxy on the way lets this call not pass (a rule of it, or of a mesh)"),
        ("http2 header with status: 4(?!08|25|29)", "a web server answers that does not pass gRPC on to a node"),
        (
            "http2 header with status: 5",
            "a proxy on the way does not reach the node (does it run? is its address right there?)",
        ),
        (
            "Data frame with END_STREAM flag received",
            "a proxy on the way answers in place of the node (it does not reach it, or takes no request as long as this)",
        ),
        (_EXHAUSTED, _NO_THREAD),
        ("Connection refused", "the connection is refused: nothing listens there (does the node run?)"),
        (
            "hostname lookup|address lookup failed|resolv",
            "the name of the host is not known (a slip? else DNS, /etc/hosts)",
        ),
        ("No route to host|Network is unreachable", "there is no way to that address (the network, a VPN, routes?)"),
        (
            "FD Shutdown|connection attempt timed out|Connection timed out|Timeout occurred|connect\\(\\) timed out|handshaker shutdown",
            "no connection in time (a firewall, or the machine is down?)",
        ),
        ("Stream removed", "the connection broke, or did not come about in time (a firewall, or the machine is down?)"),
        ("Deadline Exceeded", "no answer in time (a slow disk, a busy node, or something else on this port?)"),
        ("Failed parsing HTTP/2|Expected SETTINGS", "another program is on that port, or a node that speaks TLS"),
        (
            "CERTIFICATE_VERIFY_FAILED|certificate verify failed",
            "its certificate is not trusted (`marble doctor` says why)",
        ),
        (
            "Ssl handshake failed|SSL_ERROR_SSL",
            "the TLS handshake failed (`marble doctor` says why)",
        ),
        ("Connection reset|Socket closed|recvmsg|Broken pipe", "the connection broke"),
    )
)
"""What gRPC says of common causes, by a part of it, and what a user can do with."""

_REFUSED_ON_THE_WAY: Final = re.compile("http2 header with status: 4(?!08|25|29)")
_TOO_LONG: Final = re.compile(
    "http2 header with status: 413|Data frame with END_STREAM flag received|Received RST_STREAM"
)
"""While a write is under way, gRPC does not tell which status a proxy has answered with."""

_FLIGHT_CLASSES: Final[dict[type[MarbleError], type[fl.FlightError]]] = {
    UsageError: fl.FlightServerError,
    NotLeaderError: fl.FlightUnavailableError,
    UnavailableError: fl.FlightUnavailableError,
    OutcomeUnknownError: fl.FlightServerError,
    ConditionError: fl.FlightServerError,
    UnauthenticatedError: fl.FlightUnauthenticatedError,
    ForbiddenError: fl.FlightUnauthorizedError,
    ProtocolError: fl.FlightServerError,
    CorruptionError: fl.FlightInternalError,
    InvariantError: fl.FlightInternalError,
}

_REFUSALS: Final = (
    UsageError,
    ConditionError,
    NotLeaderError,
    UnavailableError,
    UnauthenticatedError,
    ForbiddenError,
)


class NoRoomError(LimitError):
    """A node refuses a call before it has read what that brings. Who passes the error on may have read: he gets its base class."""


def to_flight_error(error: BaseException) -> fl.FlightError:
    """The Flight error that tells a client of `error`.

    A Flight error is returned as it is. Arrow's complaint about data (`pyarrow.ArrowInvalid` and the like) becomes a
    ProtocolError: what a handler reads comes from the client. Anything else is our fault and becomes an InvariantError.
    """
    if isinstance(error, fl.FlightError):
        return error
    if isinstance(error, pa.ArrowException):
        error = ProtocolError(f"the data sent is not what it should be: {error}")
    elif not isinstance(error, MarbleError):
        error = InvariantError(f"{type(error).__name__}: {error}")
    message = _shortened(str(error))
    info: dict[str, Any] = {"code": error.code, "message": message}
    if isinstance(error, NotLeaderError):
        info["leader"] = error.leader
    if error.reason is not None:
        info["reason"] = error.reason
    if isinstance(error, NoRoomError):
        info["unread"] = True
    flight_class = next((_FLIGHT_CLASSES[kind] for kind in type(error).__mro__ if kind in _FLIGHT_CLASSES), None)
    # Non-ASCII is escaped by json, and gRPC escapes the message itself.
    return (flight_class or fl.FlightInternalError)(message, json.dumps(info).encode())


def _shortened(message: str) -> str:
    """As much of `message` as fits, with a lone surrogate as its number."""
    message = message[: MESSAGE_CHARACTERS_MAX + 1].encode("utf-8", "backslashreplace").decode()
    left = MESSAGE_BYTES_MAX
    for at, character in enumerate(message):
        # gRPC writes each byte of what is not ASCII as three, and JSON a control character as six.
        left -= (1 if character.isprintable() else 6) if character.isascii() else 3 * len(character.encode())
        if left < 0 or at == MESSAGE_CHARACTERS_MAX:
            return message[: at - 1] + "…"
    return message


def from_flight_error(error: BaseException, *, changes: bool = False, peer: str = "") -> MarbleError:
    """The `MarbleError` behind an exception that a Flight call raised.

    Parameters
    ----------
    error
        What the call raised.
    changes
        Whether the call may have changed something: then a lost answer is an OutcomeUnknownError, else an
        UnavailableError.
    peer
        Who was called, ``host:port``: for the message, if no server has written it.
    """
    if isinstance(error, MarbleError):
        return error
    told = _told(error)
    if told is not None:
        # Who asks `is_refusal` of this finds it there, too.
        told.extra_info = getattr(error, "extra_info", b"")  # type: ignore[attr-defined]
        return told
    lost: type[MarbleError] = OutcomeUnknownError if changes else UnavailableError
    if (explained := explain(str(error))) is not None:
        # It never got as far as to do anything.
        return UnavailableError(explained)
    who = f"{peer}: " if peer else ""
    if _has_no_thread(error):
        return UnavailableError(f"{who}{_NO_THREAD}")
    if sizes := _TOO_LARGE.search(str(error)):
        return UsageError(f"a message of {sizes[1]} bytes: {sizes[2]} at most; send smaller batches").because(
            Reason.MESSAGE_TOO_LARGE
        )
    if _REFUSED_ON_THE_WAY.search(str(error)) and not isinstance(error, fl.FlightUnauthenticatedError):
        return ForbiddenError(f"{who}refused: {cause_of(error)}")
    if isinstance(error, fl.FlightUnavailableError | fl.FlightTimedOutError | fl.FlightCancelledError):
        return lost(f"{who}{cause_of(error)}")
    if isinstance(error, fl.FlightUnauthenticatedError):
        return UnauthenticatedError(f"{who}refused: {cause_of(error)}")
    if isinstance(error, fl.FlightUnauthorizedError):
        return ForbiddenError(f"{who}refused: {cause_of(error)}")
    if isinstance(error, OSError):
        return lost(f"{who}the stream broke: {cause_of(error)}")
    if isinstance(error, fl.FlightError):
        return lost(f"{who}the server failed: {cause_of(error)}")
    if isinstance(error, pa.ArrowException):
        if isinstance(error, pa.ArrowNotImplementedError) and str(error).startswith("there is no action"):
            return UsageError(cause_of(error))
        if isinstance(error, pa.ArrowNotImplementedError):
            return ProtocolError(f"{who}this is not a marble node, or one of another version: {cause_of(error)}")
        return ProtocolError(f"{who}the answer is not what it should be: {cause_of(error)}")
    return InvariantError(f"{type(error).__name__}: {error}")


def cause_of(error: BaseException) -> str:
    """What a user should read of an error, without what gRPC says to those who work on gRPC."""
    text = str(_told(error) or error)
    if (explained := explain(text)) is not None:
        return explained
    text = _PREFIX.sub("", _CONTEXT.split(text)[0]).strip()
    if _NO_DESCRIPTOR in text:
        return f"no connection can be opened: {descriptors.advice()}"
    for pattern, words in _CAUSES:
        if pattern.search(text):
            return words
    # Anybody may have said it.
    text = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in _LAST_ERROR.sub("", text))
    return text.rstrip(".") or type(error).__name__


class TurnedAwayError(UnavailableError):
    """A node is there, and the two do not take each other for peers."""


def turns_away(error: BaseException) -> bool:
    """Whether a call failed for who the two ends are: their cluster, secret or certificates."""
    return is_mismatch(cause_of(error)) or isinstance(_told(error), UnauthenticatedError | ProtocolError)


def is_refusal(error: BaseException) -> bool:
    """Whether a server itself said that it did nothing of what was asked, so that asking again repeats nothing."""
    return isinstance(_told(error), _REFUSALS)


def is_unread(error: BaseException | None) -> bool:
    """Whether the node had no room for a stream and read none of it. Any other end says nothing of what has no answer."""
    return error is not None and (_info(error).get("unread") is True or _has_no_thread(error))


def _has_no_thread(error: BaseException) -> bool:
    return isinstance(error, pa.ArrowInvalid) and _EXHAUSTED in str(error)


def is_of_proxy(error: BaseException) -> bool:
    """Whether something on the way has answered in place of the server, as web servers do."""
    return re.search("http2 header with status|Data frame with END_STREAM flag received", str(error)) is not None


def is_too_long(error: BaseException) -> bool:
    """Whether a proxy may have cut the call off because more was sent in it than the proxy takes: what came before that may have passed."""
    return isinstance(error, STREAM_ERRORS) and _TOO_LONG.search(str(error)) is not None


def _info(error: BaseException) -> dict[str, Any]:
    """The object in ``extra_info``; empty if there is none of ours."""
    extra = getattr(error, "extra_info", b"")
    if not extra:
        return {}
    try:
        info = json.loads(extra)
    except ValueError, RecursionError:
        return {}
    return info if isinstance(info, dict) and isinstance(info.get("message"), str) else {}


def _told(error: BaseException) -> MarbleError | None:
    """What the server says in ``extra_info``; None if it says nothing that we understand."""
    info = _info(error)
    kind = ERROR_CODES.get(str(info.get("code")))
    if kind is None:
        return None
    if kind is NotLeaderError:
        leader = info.get("leader")
        return NotLeaderError(info["message"], leader if isinstance(leader, str) else None)
    return kind(info["message"]).because(info.get("reason"))
