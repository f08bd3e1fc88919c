"""A steady group's log is continued by somebody who is quicker than this core: what it lends, and how it takes in what was done.

While one leader leads one term and its followers are in step, replication decides nothing. The core then lends the end of its log,
and hears, before every other input, of all that has happened since (`absorb`): so it decides everything on the state that there is.
Whoever lends ends that with the first input that changes more than positions. A group that sleeps stays lent: reads leave it asleep, and
entries wake it.

Rule 1: what is absorbed is what the core itself would have made of the same messages, but for the messages it would have sent.
Rule 2: nothing counts as committed because the borrower says so: the core counts anew what each voter has.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from marble._core.raft import EntrySpan
from marble.errors import check
from marble.raft import leader
from marble.raft.progress import ProgressState
from marble.raft.state import State
from marble.types import NO_NODE, Role


@dataclass(frozen=True, slots=True)
class Done:
    """What was done since the last look.

    - ``entries``: what was appended, in order, behind the end that the core knows.
    - ``persisted``, ``commit``: up to where the log is durable here, and committed.
    - ``matches``: up to where the logs of peers are durable there. A leader's.
    - ``heard``: whether the leader was heard. A follower's.
    """

    entries: Sequence[EntrySpan]
    persisted: int
    commit: int
    matches: Mapping[int, int] = field(default_factory=dict)
    heard: bool = False


def is_steady(state: State) -> bool:
    """Whether nothing but positions will change by what comes next, as far as can be told."""
    log = state.log
    if (
        state.must_sync
        or state.proposed
        or log.restoring
        or log.has_change_to_apply
        or state.durable_term != state.term
    ):
        return False
    if state.role is Role.LEADER:
        settled = log.applied_index >= state.pending_change_index and state.committed_in_term
        return settled and state.transferee == NO_NODE and not state.membership.members.outgoing
    return state.role is Role.FOLLOWER and state.leader != NO_NODE and not state.summoned


def lend_peer(state: State, peer: int) -> bool:
    """Send `peer` what it lacks, and no more entries then: who borrows the log goes on. False if it cannot have all there are now."""
    progress = state.progress.get(peer)
    if progress is None or progress.state is not ProgressState.REPLICATE:
        return False
    # Now, since there may be more each time that this is asked.
    leader.send_rest(state, peer)
    if progress.next_index != state.log.last_index + 1 or progress.paused:
        return False
    progress.lent = True
    return True


def absorb(state: State, done: Done) -> None:
    """Take in what was done. The state is lent, and was not changed since but by this."""
    log = state.log
    for span in done.entries:
        state.wake()
        log.append(span)
        # Its write is under way, or done: it is reported as any other. The disk has each of them whole or not at all.
        number = state.last_write + 1
        state.announce(number)
        log.announce(number)
        state.lent_writes.append((number, log.last_index))
        state.idle_ticks = 0
    while state.lent_writes and state.lent_writes[0][1] <= done.persisted:
        state.persisted(state.lent_writes.popleft()[0])
    if state.role is not Role.LEADER:
        if done.heard:
            state.follow(state.leader)
        log.commit_to(min(done.commit, log.last_index))
        return
    news = False
    for peer, index in done.matches.items():
        progress = state.progress.get(peer)
        if progress is not None and progress.lent:
            # What the borrower has sent counts as sent; what is lost of it, the peer will say.
            progress.next_index = log.last_index + 1
            if progress.maybe_update(index):
                progress.recent_active = progress.fed = news = True
    leader.on_persisted(state)
    if news:
        leader.commit_matched(state)
    check(done.commit <= log.commit_index, f"entry {done.commit} was called committed, which no majority has")


def take_back(state: State) -> int:
    """From now on the core sends again, beginning with what has no answer. Returns the number of the last write that was not reported."""
    for progress in state.progress.values():
        if progress.lent:
            progress.become_replicate()
    last = state.lent_writes[-1][0] if state.lent_writes else 0
    state.lent_writes.clear()
    return last
