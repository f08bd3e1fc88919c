"""A core whose `Ready` also has the entries to write and to apply, so that a test can drive it alone, step by step.

In a node the group's replicator does that part. Here one write carries hard state, snapshot and entries together, messages
are pulled after every input, and followers are told of each commit at once.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from marble._core.replication import Replication
from marble.raft import core, messages
from marble.raft.messages import Message, MessageKind
from marble.types import Members, Position, Role


@dataclass(frozen=True)
class Span:
    first: int
    end: int


@dataclass(frozen=True)
class MembershipProposed:
    index: int
    term: int
    members: Members


@dataclass(frozen=True)
class Ready(messages.Ready):
    append: Span | None = None
    committed: Span | None = None
    memberships: tuple[MembershipProposed, ...] = ()

    @property
    def must_sync(self):
        return self.number != 0


class _Recording(Replication):
    def append_own(self, members):
        index = super().append_own(members)
        if members is None:
            self.noops[self.log.last_term] = index
        else:
            self.proposed.append(MembershipProposed(index, self.log.last_term, members))
        return index


def _pulling(method):
    def call(self, *arguments, **keywords):
        try:
            return method(self, *arguments, **keywords)
        finally:
            self._pull()

    return call


class Raft(core.Raft):
    def __init__(self, config, storage):
        replication = _Recording()
        replication.proposed, replication.noops = [], {}
        super().__init__(config, storage, replication)
        self._writes = deque()
        self._last_write = 0
        self._handed_out = self.applied_index
        self._released = []
        self._told_commit = self.commit_index
        self.pulls_at_once = True

    tick = _pulling(core.Raft.tick)
    campaign = _pulling(core.Raft.campaign)
    propose_membership = _pulling(core.Raft.propose_membership)
    apply_membership = _pulling(core.Raft.apply_membership)
    transfer_leadership = _pulling(core.Raft.transfer_leadership)
    applied = _pulling(core.Raft.applied)
    report_way_lost = _pulling(core.Raft.report_way_lost)

    @_pulling
    def step(self, message):
        super().step(message)
        if message.kind is MessageKind.APPEND_ENTRIES_RESPONSE and not message.reject:
            self._told_commit = 0

    @_pulling
    def propose(self, sizes):
        self.check_proposal(sizes)
        return Position(self.replication.append(sizes), self.term)

    def _pull(self):
        self.observe()
        if self.role is not Role.LEADER or not self.pulls_at_once:
            return
        if not self._state.reads.waiting:  # Reads that come before the next Ready share a round.
            self._state.send_replicated(self.replication.take_messages(self._budget))
        if self._told_commit != self.commit_index:
            self._told_commit = self.commit_index
            self._state.send_replicated(self.replication.take_commit_notices())

    def has_ready(self):
        log = self.log
        unapplied = max(self._handed_out, log.first_index - 1) < log.applicable_index
        return super().has_ready() or log.written_index < log.last_index or unapplied or bool(self._released)

    def ready(self):
        own, log = super().ready(), self.log
        proposed, self.replication.proposed = self.replication.proposed, []
        memberships = tuple(
            each for each in proposed if each.index > log.written_index and log.matches(each.index, each.term)
        )
        append = Span(*log.begin_write()) if log.written_index < log.last_index else None
        number = 0
        if own.number or append:
            number = self._last_write = self._last_write + 1
            self._writes.append((number, own.number, append))
        first, end = max(self._handed_out + 1, log.first_index), log.applicable_index + 1
        self._handed_out = max(self._handed_out, end - 1)
        return Ready(
            number,
            own.hard_state,
            (*self.take_released(), *own.messages),
            own.messages_after_persist,
            own.reads,
            own.events,
            own.snapshot,
            append,
            Span(first, end) if first < end else None,
            memberships,
        )

    def persisted(self, number):
        if number > self._last_write:
            super().persisted(number)  # Raises.
        while self._writes and self._writes[0][0] <= number:
            _, own, append = self._writes.popleft()
            if append:
                self.replication.end_write()
            super().persisted(own)
        if self.role is not Role.LEADER:
            self._released += self._acknowledgements()
        self._pull()

    def _acknowledgements(self):
        return [
            Message(MessageKind(kind), self.id, to, term, index, log_term, commit, None, reject, hint, context)
            for kind, to, term, index, log_term, commit, _, reject, hint, context, _ in self.replication.take_messages()
        ]

    def take_released(self):
        """The messages that waited for the last `persisted`. The next Ready has them otherwise."""
        released, self._released = self._released, []
        return released
