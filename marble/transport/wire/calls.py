"""Calls over Flight between clients and nodes: how one connects, and what the headers of a call ask for."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from typing import Any, Final

import pyarrow.flight as flight

from marble._core.threads import assigned
from marble.errors import UsageError
from marble.transport.security.files import PLAIN, Credentials
from marble.transport.wire.acks import Stamp, decode_stamp, encode_stamp
from marble.transport.wire.channel import CHANNEL_OPTIONS
from marble.transport.wire.codec import HELLO_VERSION
from marble.transport.wire.errors import to_flight_error

FORWARD_HEADER: Final = "marble-forward"
"""gRPC header of a call. ``never``: answer NotLeaderError, do not forward. Forwarded calls carry it themselves."""
FORWARD_NEVER: Final = "never"
GROUP_HEADER: Final = "marble-group"
"""gRPC header of a call: for which Raft group of the node it is. Without it for group 0."""
STAMP_HEADER: Final = "marble-stamp"
"""gRPC header of a DoAction: the stamp of what it changes."""
DEFINITION_HEADER: Final = "marble-definition"
"""gRPC header of a stream of rows: the id that the table had when their columns were learnt. It tells a column from a later one of the same
name. Without it, names and types decide. Of a read: an id that the node must have heard of before it answers."""
INCARNATIONS_HEADER: Final = "marble-incarnations"
"""gRPC header of a call: which cluster its client means, a `marble.model.known_cluster.KnownCluster.text`."""
CHOICE_HEADER: Final = "marble-choice"
"""gRPC header of a call whose client can ask other nodes: one that has fallen behind refuses at once, where it would catch up first."""
VERSION_HEADER: Final = "marble-protocol"
"""gRPC header of each call of marble's own client: its protocol version. Plain Flight clients send none."""

_OWN_VERSION: Final = (VERSION_HEADER.encode(), b"%d" % HELLO_VERSION)


def check_versions(client: int, node: int) -> None:
    """Raise UsageError unless a client and a node have the same protocol version."""
    if client != node:
        raise UsageError(
            f"the client speaks version {client} of the protocol, the node speaks version {node}: "
            "stop all nodes, upgrade nodes and clients to the same release of marble, and start them again"
        )


class _Caller(threading.local):
    has_choice = False


_caller = _Caller()


def having_choice(has: bool) -> assigned:
    """Whether this thread's calls in here carry `CHOICE_HEADER`."""
    return assigned(_caller, "has_choice", has)


def connect(endpoint: str, credentials: Credentials = PLAIN) -> flight.FlightClient:
    """A Flight client of the node at `endpoint` (``host:port``). Connects with its first call, and again if it must."""
    return credentials.client(endpoint, CHANNEL_OPTIONS)


class CallOptions(flight.FlightCallOptions):  # type: ignore[misc]
    """Those of a call, which can be had with more headers."""

    def __init__(self, timeout_s: float | None, headers: Sequence[tuple[bytes, bytes]]) -> None:
        super().__init__(timeout=timeout_s, headers=headers)
        self._given = timeout_s, headers

    def with_headers(self, more: Sequence[tuple[bytes, bytes]]) -> CallOptions:
        timeout_s, headers = self._given
        return CallOptions(timeout_s, [*headers, *more])


def call_options(
    timeout_s: float | None,
    *,
    forward: bool = True,
    stamp: Stamp | None = None,
    authority: Sequence[tuple[bytes, bytes]] = (),
    definition: int | None = None,
) -> CallOptions:
    """Options of one call.

    Parameters
    ----------
    timeout_s
        Deadline of the whole call, streams included, in seconds; None: no deadline.
    forward
        False: a node that does not lead answers NotLeaderError instead of forwarding the call.
    stamp
        Of what an action changes.
    authority
        Headers of the client on whose behalf a node calls (`marble.transport.port.authentication.authority`).
    definition
        See `DEFINITION_HEADER`.
    """
    headers = [_OWN_VERSION, *authority]
    if not forward:
        headers.append((FORWARD_HEADER.encode(), FORWARD_NEVER.encode()))
    if stamp is not None:
        headers.append((STAMP_HEADER.encode(), encode_stamp(stamp)))
    if definition is not None:
        headers.append((DEFINITION_HEADER.encode(), b"%d" % definition))
    if _caller.has_choice:
        headers.append((CHOICE_HEADER.encode(), b"1"))
    return CallOptions(timeout_s, headers)


class CallHeaders(flight.ServerMiddleware):  # type: ignore[misc]
    """What the headers of one call ask for.

    Attributes
    ----------
    forward
        Whether this node may forward the call to the leader.
    stamps, groups
        What came in the headers `STAMP_HEADER` and `GROUP_HEADER`, unread.
    definitions, incarnations
        The same of `DEFINITION_HEADER` and `INCARNATIONS_HEADER`.
    has_choice
        Whether it has `CHOICE_HEADER`.
    """

    KEY: Final = "marble-call"
    """Under which the server registers `CallHeadersFactory`, and a handler finds this in its context."""

    def __init__(
        self,
        forward: bool,
        stamps: Sequence[str] = (),
        definitions: Sequence[str] = (),
        groups: Sequence[str] = (),
        incarnations: Sequence[str] = (),
        has_choice: bool = False,
    ) -> None:
        self.forward = forward
        self.stamps = tuple(stamps)
        self.definitions = tuple(definitions)
        self.groups = tuple(groups)
        self.incarnations = tuple(incarnations)
        self.has_choice = has_choice

    def group(self) -> int:
        """The group that the call is for. Raises UsageError if that is none."""
        return _number(GROUP_HEADER, self.groups) or 0

    def stamp(self) -> Stamp | None:
        """The stamp of the call, if it has one. Raises UsageError if it is none, or there are several."""
        if len(self.stamps) > 1:
            raise UsageError(f"the header {STAMP_HEADER} stands {len(self.stamps)} times in one call")
        return decode_stamp(self.stamps[0].encode("utf-8", "backslashreplace")) if self.stamps else None

    def definition(self) -> int | None:
        """The id of a table that the call names, if it does. Raises UsageError if that is none, or there are several."""
        return _number(DEFINITION_HEADER, self.definitions)

    def along(self) -> list[tuple[bytes, bytes]]:
        """What goes along with a stream of rows that is relayed."""
        return [(DEFINITION_HEADER.encode(), text.encode()) for text in self.definitions]


def _number(header: str, texts: Sequence[str]) -> int | None:
    """What a call has in `header`; None if it has none. Raises UsageError if that is not one number."""
    if not texts:
        return None
    text = texts[0]
    if len(texts) > 1 or len(text) > 10 or not (text.isascii() and text.isdigit()):
        raise UsageError(f"the header {header} must be one number, not {', '.join(texts)[:80]!a}")
    return int(text)


class CallHeadersFactory(flight.ServerMiddlewareFactory):  # type: ignore[misc]
    """Reads the headers of every call that a server takes, and refuses clients of another protocol version."""

    def start_call(self, info: Any, headers: Mapping[str, Sequence[str]]) -> CallHeaders:
        def named(wanted: str) -> list[str]:
            return [value for name, values in headers.items() if name.lower() == wanted for value in values]

        try:
            if (version := _number(VERSION_HEADER, named(VERSION_HEADER))) is not None:
                check_versions(version, HELLO_VERSION)
        except UsageError as error:
            raise to_flight_error(error) from None
        return CallHeaders(
            FORWARD_NEVER not in named(FORWARD_HEADER),
            named(STAMP_HEADER),
            named(DEFINITION_HEADER),
            named(GROUP_HEADER),
            named(INCARNATIONS_HEADER),
            bool(named(CHOICE_HEADER)),
        )
