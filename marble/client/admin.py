"""Administers a running cluster: membership, leadership and snapshots.

A request is retried only after a refusal. A lost response raises `OutcomeUnknownError`; `ClusterAdmin.members` then shows the outcome.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from marble.client.client import ClientOptions, ClusterClient
from marble.config import parse_url
from marble.errors import ProtocolError, Reason, UnavailableError, UsageError
from marble.transport.security.credentials import credentials_for
from marble.transport.wire.json_values import encode_json
from marble.types import Change, Members, Transition


@dataclass(frozen=True, slots=True)
class Membership:
    """The members of a cluster, and their addresses (``host:port`` by node)."""

    members: Members
    endpoints: Mapping[int, str]

    @property
    def parts(self) -> dict[int, str]:
        """What each node is, ascending: voter, learner, joining (a voter of the next group only) or leaving."""
        members = self.members
        parts = {}
        for node in members.all:
            if node in members.learners:
                parts[node] = "learner"
            elif node in members.learners_next:
                parts[node] = "leaving, then learner"
            elif node not in members.voters:
                parts[node] = "leaving"
            else:
                parts[node] = "joining" if members.joint and node not in members.outgoing else "voter"
        return parts


class ClusterAdmin:
    """The operator's side of a cluster. A context manager: leaving it closes it. Thread-safe.

    Parameters
    ----------
    url
        ``grpc://host:port,host:port,…``, or ``grpc+tls://…``: one or more nodes of it. The credentials come from the environment
        (`marble.transport.security.credentials`).
    timeout_s
        How long a call may take, in seconds, finding a leader included.
    """

    def __init__(self, url: str, *, timeout_s: float = 30.0) -> None:
        self._given = parse_url(url)
        self._backend = ClusterClient(self._given, ClientOptions(timeout_s, credentials_for(url)))
        self.given_up: list[str] = []
        """The partitions that the last change gave up, if it was forced."""

    def members(self, *, consistency: str = "linearizable") -> Membership:
        """The cluster's members.

        Parameters
        ----------
        consistency
            "linearizable", or "local": as the node that answers knows it, also while no majority can be reached.
        """
        answer = self._backend.ask("members", encode_json({"consistency": consistency}))
        try:
            parts = {
                name: tuple(sorted(map(int, answer[name])))
                for name in ("voters", "outgoing", "learners", "learners_next")
            }
            endpoints = {int(node): str(endpoint) for node, endpoint in answer["endpoints"].items()}
            return Membership(Members(**parts, auto_leave=bool(answer["auto_leave"])), endpoints)
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ProtocolError(f"a response does not list the members: {error!r}") from None

    def change_membership(
        self,
        changes: Sequence[Change],
        endpoints: Mapping[int, str] | None = None,
        transition: Transition = Transition.AUTO,
        *,
        force: bool = False,
    ) -> int:
        """Apply membership changes; returns the index at which that is committed.

        If several voters change, those that leave are needed for as long as `members` are ``joint``.

        Parameters
        ----------
        changes
            In one step. None at all: leave a joint group that waits for it.
        endpoints
            Where nodes that are new are found, or members that have moved and are added again.
        transition
            See `Transition`.
        force
            Also if partitions would then never have a leader again; `given_up` names them afterwards.

        Raises
        ------
        UsageError
            If the changes are invalid: an unknown node removed, the last voter removed, a new node without an address. If they are unsafe:
            a node gets a vote that does not answer and is needed for a majority, or partitions are given up.
        UnavailableError
            If another change was pending for the whole time. Nothing was changed.
        OutcomeUnknownError
            If the answer was lost: look at `members`.
        """
        places = endpoints or {}
        body: list[dict[str, Any]] = [
            {"kind": change.kind.value, "node": change.node}
            | ({"endpoint": places[change.node]} if change.node in places else {})
            for change in changes
        ]
        asked = {"changes": body, "transition": transition.value, "force": force}
        answer = self._backend.order("change_membership", encode_json(asked))
        self._backend.hear_of(each["endpoint"] for each in body if "endpoint" in each)  # All others may have gone.
        self.given_up = [str(name) for name in answer.get("lost", ())]
        return _whole(answer, "index")

    def transfer_leadership(self, to: int) -> None:
        """Let voter `to` lead. Returns when it does.

        Raises
        ------
        UsageError
            If `to` is no voter.
        UnavailableError
            If it does not answer, or could not take over in time; the leader goes on.
        """
        try:
            self._backend.order("transfer_leadership", encode_json({"to": to}))
        except UsageError as error:
            if error.reason is Reason.CANNOT_LEAD:
                raise UnavailableError(str(error)) from None
            raise

    def take_snapshots(self, endpoints: Sequence[str] = ()) -> dict[str, int]:
        """Let these nodes, or else those of the URL, write a snapshot now; the index that each covers, by endpoint."""
        asked = endpoints or self._given
        return {endpoint: _whole(self._backend.ask_one(endpoint, "snapshot", b""), "index") for endpoint in asked}

    def close(self) -> None:
        """Release all resources. Idempotent."""
        self._backend.close()

    def __enter__(self) -> ClusterAdmin:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _whole(answer: Mapping[str, Any], name: str) -> int:
    value = answer.get(name)
    if not isinstance(value, int):
        raise ProtocolError(f"an answer has no {name}")
    return value
