"""What a driver asks of its lend without entering it."""

from __future__ import annotations

import random
from typing import Any, cast

from marble._core.raft import EntrySpan
from marble.raft.core import MemoryStorage, Raft, RaftConfig
from marble.raft.messages import Message, MessageKind
from marble.replica.lending import Lending
from marble.types import Role


class Borrower:
    """Has always heard the leader."""

    def __getattr__(self, name: str) -> Any:
        return lambda *_: None

    def reaches(self) -> bool:
        return True

    def take_heard(self) -> bool:
        return True

    def take(self) -> tuple[list[Any], int, int, dict[int, int], list[int], bool, bool]:
        return [], 0, 0, {}, [], False, False


def test_who_has_stood_for_election_meanwhile_did_not_hear_its_leader() -> None:
    config = RaftConfig(id=1, election_ticks=10, heartbeat_ticks=3, random=random.Random(1))
    raft = Raft(config, MemoryStorage(voters=(1, 2, 3)))
    raft.step(Message(MessageKind.APPEND_ENTRIES, 2, 1, 1, entries=EntrySpan.of(1, [])))
    raft.persisted(raft.ready().number)
    lending = Lending(0, raft, cast(Any, None), cast(Any, Borrower()), 1 << 20)
    lending.settle(lambda: 0)
    assert lending.lent
    assert lending.heard
    raft.heard_leader()
    lending.enter()
    raft.campaign(force=True)
    assert raft.role is Role.CANDIDATE
    assert not lending.heard
