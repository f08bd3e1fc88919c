"""What a node is called for people. To Raft, and in all JSON, a learner is a follower."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def role_of(status: Mapping[str, Any], informed: Mapping[str, Any]) -> object:
    """That of the node with this `status`, by the members that `informed` names: a new learner hears of it only when it has caught up."""
    role, learners = status.get("role"), informed.get("learners")
    return (
        "learner" if role == "follower" and isinstance(learners, list) and status.get("node_id") in learners else role
    )
