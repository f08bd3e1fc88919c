"""Changes of the members as an operator sends them: JSON, checked before the node sees it."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final

import pyarrow as pa
from msgspec import Meta

from marble.config import addresses_of, canonical_endpoint
from marble.errors import UsageError
from marble.transport.wire.json_values import Message, NodeId, decode_json
from marble.types import Change, ChangeKind, Members, Transition

MEMBERS_BYTES_MAX: Final = 64 * 1024
"""The body of a change of the members."""


CHANGES_MAX: Final = 64
"""Changes in one step."""


class _Change(Message):
    kind: str
    node: NodeId
    endpoint: str | None = None


class _ChangeMembership(Message):
    changes: Annotated[list[_Change], Meta(max_length=CHANGES_MAX)]
    transition: str = Transition.AUTO.value
    force: bool = False


def members_to_json(members: Members, endpoints: Mapping[int, str]) -> dict[str, Any]:
    """`members` as an object of JSON, with where each of them is found."""
    return {
        "voters": list(members.voters),
        "outgoing": list(members.outgoing),
        "learners": list(members.learners),
        "learners_next": list(members.learners_next),
        "auto_leave": members.auto_leave,
        "endpoints": {str(node): endpoints[node] for node in members.all if node in endpoints},
    }


def decode_changes(body: bytes | pa.Buffer) -> tuple[list[Change], dict[int, str], Transition, bool]:
    """The body of "change_membership": the changes, where new nodes are found, how the change takes effect, and whether it may do harm.

    Raises
    ------
    UsageError
        If it is not that. Whether the changes make sense is for the leader to see.
    """
    asked = decode_json(body, _ChangeMembership, "change_membership", MEMBERS_BYTES_MAX)
    changes = [Change(_one_of(ChangeKind, each.kind, "kind of a change"), each.node) for each in asked.changes]
    endpoints = {
        each.node: canonical_endpoint(each.endpoint, what=f"endpoint of node {each.node}")
        for each in asked.changes
        if each.endpoint is not None
    }
    return changes, endpoints, _one_of(Transition, asked.transition, "transition"), asked.force


def check_endpoints(changes: Sequence[Change], endpoints: Mapping[int, str], known: Mapping[int, str]) -> None:
    """Raise UsageError unless each node that is added is found at one place, and each place is of one node."""
    removed = {change.node for change in changes if change.kind is ChangeKind.REMOVE}
    for change in changes:
        if change.kind is not ChangeKind.REMOVE and change.node not in known and change.node not in endpoints:
            there = ", ".join(map(str, sorted(known)))
            raise UsageError(
                f"there is no node {change.node}, only {there}: if it is to be added, say where it is found, {change.node}=HOST:PORT"
            )
    for node, endpoint in endpoints.items():
        for other, place in {**known, **endpoints}.items():
            shared = set(addresses_of(place)).intersection(addresses_of(endpoint))
            if other != node and shared and other not in removed:
                advice = "" if other in endpoints else "; if that has moved, too, give both addresses in one call"
                raise UsageError(f"node {node} cannot be at {min(shared)}: node {other} is there{advice}")


def _one_of[E: enum.Enum](kind: type[E], value: str, what: str) -> E:
    for each in kind:
        if each.value == value:
            return each
    known = ", ".join(repr(each.value) for each in kind)
    raise UsageError(f"{what} must be one of {known}, not {value[:80]!r}")
