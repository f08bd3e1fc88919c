"""Whoever borrows a group's log, in the simulation: the production kernel, with events for its threads and the simulated disk below.

Rule 1: it takes what it can, and only then hears the core of it: any append of a leader may come here, as if it had a stream of its own.
Rule 2: an append is answered when its entries are on the disk, as in ``marble/_core/net/replication/replicator.hpp``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Final, Protocol

import pyarrow as pa

from marble._core.lsm import is_certain
from marble._core.plain import checked_table, is_free
from marble._core.raft import EntrySpan, FastPathFollower, FastPathLeader, Proposal, entry_span
from marble._core.rows import PlainTable
from marble.errors import UnavailableError, check
from marble.lsm.catalog import Catalog
from marble.model.machine import Result
from marble.raft.messages import Message, MessageKind
from marble.replica.futures import Committed
from marble.replica.lending import ContinuedLog, Taken
from marble.transport.wire.codec import Envelope
from marble.types import INDEX_MAX, EntryKind

KNOWN: Final = {
    EntryKind.NOOP, EntryKind.WRITE, EntryKind.DELETE, EntryKind.COMMAND, EntryKind.OPEN_SESSION, EntryKind.DELETE_RANGE,
    EntryKind.TRANSACTION, EntryKind.CONDITIONAL, EntryKind.ADJUSTMENT, EntryKind.LEASE,
}  # fmt: skip
"""Entries that change nothing that is known of tables; see ``marble/_core/net/replication/client_writes.hpp``."""


UNCOUNTED: Final = -1
"""What a delete gives that is answered when it is committed."""

CONFIRMING: Final = frozenset({MessageKind.CONFIRM, MessageKind.CONFIRM_RESPONSE})
"""What only borrowers say."""


class SyncedLog(ContinuedLog, Protocol):
    """The log that a replicator writes to."""

    def reclaim(self, group: int, given: int, last: int = INDEX_MAX) -> None: ...

    def sync(self) -> None: ...


def cannot_fail(proposal: Proposal, catalog: Catalog) -> bool:
    """Whether a borrower may answer `proposal` when it is committed, unless it is a repeat."""

    def find(table: int) -> PlainTable | None:
        info = catalog.by_id.get(table)
        # Rows in former columns are brought into the present ones first, which is not played.
        return checked_table(info) if info is not None and is_free(info) else None

    return proposal.payload is not None and is_certain(proposal.kind, proposal.table, proposal.payload, find)


def refuse_word(envelope: Envelope, post: Callable[[Envelope], None]) -> bool:
    """For a node without a borrower: whether `envelope` is of a stream between borrowers. Who asks hears at once that there is none."""
    asked = envelope.message
    if asked.kind is MessageKind.CONFIRM:
        post(Envelope(envelope.group, _word_on(asked, follows=False)))
    return asked.kind in CONFIRMING


def _word_on(asked: Message, follows: bool) -> Message:
    return Message(
        MessageKind.CONFIRM_RESPONSE, asked.to, asked.sender, asked.term, reject=not follows, context=asked.context
    )


class SimulatedReplicator:
    """A `marble.replica.lending.Borrower`.

    Parameters
    ----------
    group, node
        Whose log it is.
    log
        Where it is.
    post
        Sends one message.
    after
        Calls something when the disk had time to write.
    missing
        Calls something when what has not come by then was lost: its stream has ended.
    changed
        Called when the kernel has taken in a write, or committed something, before anybody else hears of it: the witness asks the
        leader's core.
    look
        Lets the core know what was done, as the engine does when it is told of news.
    chance
        Whether something happens that happens now and then.
    breaks
        Whether a stream to a peer has broken since it was last asked. Nothing else tells that something was lost: a peer may have taken an
        append to its core, whose answer goes another way.
    promised
        Is given index and term of the entries of sessions that are answered when they are committed.
    last_question
        Numbers its questions. Real streams end with a node's life; here what an earlier one has asked may be answered yet.
    follower_reads
        See `marble.testing.plan.Plan`.
    """

    def __init__(
        self,
        group: int,
        node: int,
        log: SyncedLog,
        post: Callable[[Envelope], None],
        after: Callable[[Callable[[], object]], None],
        missing: Callable[[Callable[[], object]], None],
        changed: Callable[[], None],
        look: Callable[[], None],
        chance: Callable[[float], bool],
        breaks: Callable[[], bool],
        promised: Callable[[tuple[int, int]], None] = lambda entry: None,
        last_question: int = 0,
        follower_reads: bool = False,
    ) -> None:
        self._group = group
        self._node = node
        self._log = log
        self._post = post
        self._after = after
        self._missing = missing
        self._changed = changed
        self._look = look
        self._chance = chance
        self._breaks = breaks
        self._promised = promised
        self._last_question = last_question
        self._follower_reads = follower_reads
        self._kernel: FastPathLeader | FastPathFollower | None = None
        self._held = self._heard = self._heard_lately = self._asleep = self._accepts = False
        self._peers: set[int] = set()
        self._time_us = self._other = 0
        """And the last entry that may have changed what is known of tables."""
        self._writes: dict[int, Future[Committed]] = {}
        """Writes without an answer that came here and not to the core, by index."""
        self._unapplied: dict[int, Future[Committed]] = {}
        """The same of those that are answered when they have been applied."""
        self._certain: dict[int, Proposal] = {}
        """Entries of this lend that are answered when they are committed."""
        self._left: dict[int, Future[Committed]] = {}
        self._asked: dict[int, int] = {}
        """Peer -> the question that it owes an answer to."""
        self._reads: list[tuple[int, int, Future[int]]] = []
        """Those that wait: their question, what was committed when they came, and who is told."""

    # -- for the core -------------------------------------------------------------------------------------------------

    def hold(self) -> None:
        check(not self._held, "a borrower is held twice")
        self._held = True

    def release(self) -> None:
        check(self._held, "a borrower is released that nobody holds")
        self._held = False

    def lead(self, term: int, last: int, commit: int, voters: int, message_bytes_max: int) -> None:
        self._kernel = FastPathLeader(self._group, term, last, commit, voters, message_bytes_max, self._last_question)
        self._peers.clear()
        self._asked.clear()
        self._other = last

    def follow(self, leader: int, term: int, last: int, last_term: int, commit: int) -> None:
        self._kernel = FastPathFollower(self._group, leader, term, last, last_term, commit, self._last_question)

    def stop(self) -> int:
        kernel, self._kernel = self._kernel, None
        if kernel is not None:
            self._last_question = kernel.last_question
        if isinstance(kernel, FastPathLeader):
            kernel.give_up()
            self._reply(kernel)
        self._left.update(self._writes | self._unapplied)
        self._writes.clear()
        self._unapplied.clear()
        self._certain.clear()
        reads, self._reads = self._reads, []
        for _, _, future in reads:
            future.set_exception(UnavailableError("the log is lent no more"))
        return 0 if kernel is None else kernel.given_index

    def take_left(self) -> list[int]:
        return sorted(self._left)

    def claim(self, index: int) -> Future[Committed]:
        """Who waits for the write at `index`, which `take_left` has named."""
        return self._left.pop(index)

    def append(self, proposals: Sequence[Proposal], time_us: int) -> int:
        assert isinstance(self._kernel, FastPathLeader)
        first = self._kernel.last_index + 1
        for proposal in proposals:
            index = self._kernel.append(proposal, time_us)
            if proposal.kind not in KNOWN:
                self._other = index
        return first

    def applied(self, first: int, results: Sequence[Result]) -> None:
        for index, result in enumerate(results, first):
            if index in self._certain:
                check(not result.index, f"entry {index} was taken for new, and repeats entry {result.index}")
                check(result.error_code is None, f"entry {index} was taken for certain, and refused: {result.message}")
        for index in [index for index in self._unapplied if index < first + len(results)]:
            check(index >= first, "a call waits for the result of an entry that was passed over")
            result, future = results[index - first], self._unapplied.pop(index)
            if (error := result.error()) is not None:
                future.set_exception(error)
            else:
                assert self._kernel is not None
                future.set_result(Committed(result.index or index, self._kernel.term, result.value))

    def add_peer(self, node: int, votes: bool, match: int) -> bool:
        assert isinstance(self._kernel, FastPathLeader)
        if self._chance(0.1):
            return False  # There is no stream to it.
        self._kernel.add_peer(node, votes, match)
        self._peers.add(node)
        return True

    def drop_peer(self, node: int) -> None:
        assert isinstance(self._kernel, FastPathLeader)
        self._kernel.drop_peer(node)
        self._peers.discard(node)

    def matched(self, node: int, votes: bool, index: int) -> None:
        assert isinstance(self._kernel, FastPathLeader)
        self._kernel.matched(node, votes, index)
        if self._kernel.advance():
            self._answer()

    def take(self) -> Taken | None:
        kernel = self._kernel
        if kernel is None:
            return None
        lost: list[int] = []
        if isinstance(kernel, FastPathLeader):
            kernel.advance()
            lost = [*kernel.take_slow(), *(peer for peer in sorted(self._peers) if self._breaks())]
            for peer in lost:
                if kernel.lose_word(peer):
                    self._tell_readers(kernel)
        heard, self._heard = self._heard, False
        matches = kernel.matches if isinstance(kernel, FastPathLeader) else {}
        return kernel.take_new(), kernel.persisted_index, kernel.commit_index, matches, lost, heard, False

    def accept(self, accepts: bool, clock: Callable[[], int]) -> None:
        self._accepts, self._time_us = accepts, clock()

    def rest(self, asleep: bool) -> None:
        self._asleep = asleep

    def reaches(self) -> bool:
        return True

    def take_heard(self) -> bool:
        heard, self._heard_lately = self._heard_lately, False
        return heard

    # -- what its threads do -------------------------------------------------------------------------------------------

    def write(
        self,
        proposal: Proposal,
        future: Future[Committed],
        known_at: int = INDEX_MAX,
        *,
        until_applied: bool = False,
        slots: Sequence[int] = (),
    ) -> bool:
        """Take in a write, and answer it when it is committed, as nothing can go wrong; or else `until_applied`.

        `known_at`: its table was looked at when this entry had been applied. `slots`: as for `FastPathLeader.append`. False: others are
        to take it.
        """
        check(not self._held, "a borrower acts while somebody holds it")
        if not isinstance(self._kernel, FastPathLeader) or self._other > known_at or not self._accepts:
            return False
        writes = self._unapplied if until_applied else self._writes
        index = self._kernel.append(proposal, self._time_us, not until_applied, slots)
        writes[index] = future
        if not until_applied:
            self._certain[index] = proposal
            if proposal.session:
                self._promised((index, self._kernel.term))
        self._changed()  # The witness compares what peers say with the leader's core.
        self.send()
        self._after(self.sync)
        return True

    def is_new(self, proposal: Proposal, first: bool | None, used_us: int, known_at: int, applied: int) -> bool:
        """Whether `proposal` is known to be no repeat, and to find its session. `first`: whether it is a first attempt. None: it comes in a
        line, as whose writes those of odd sessions are judged, too.

        `used_us`, `applied`: the last use and the highest number of its session when entry `known_at` had been applied.
        """
        kernel = self._kernel
        if not isinstance(kernel, FastPathLeader) or self._other > known_at or not kernel.lasts(used_us, self._time_us):
            return False
        if first is None or proposal.session % 2:
            return kernel.is_next(proposal.session, proposal.sequence, applied)
        return first and kernel.is_first(proposal.session, proposal.sequence, applied)

    def read(self, future: Future[int]) -> bool:
        """Have a read confirmed; `future` gets the entry that it must see applied. False: others are to do it."""
        check(not self._held, "a borrower acts while somebody holds it")
        kernel = self._kernel
        if isinstance(kernel, FastPathFollower) and self._follower_reads:
            self._reads.append((kernel.add_read(), 0, future))
            self._ask_leader(kernel)
            return True
        if not isinstance(kernel, FastPathLeader):
            return False
        question = kernel.add_read()
        self._reads.append((question, kernel.commit_index, future))
        self._ask(kernel)
        self._tell_readers(kernel)
        return True

    def last_write(self, index: int, slots: Sequence[int]) -> int:
        """See `FastPathLeader.last_write`."""
        return self._kernel.last_write(index, slots) if isinstance(self._kernel, FastPathLeader) else index

    def _ask(self, kernel: FastPathLeader) -> None:
        """Send the questions that may go now."""
        for peer in sorted(kernel.matches):
            if question := kernel.next_question(peer):
                message = Message(MessageKind.CONFIRM, self._node, peer, kernel.term, context=question)
                self._asked[peer] = question
                self._post(Envelope(self._group, message))
                self._missing(partial(self._miss, kernel, peer, question))

    def _miss(self, kernel: FastPathLeader, peer: int, question: int) -> None:
        """`peer` has had its time for the answer to `question`."""
        if kernel is self._kernel and self._asked.get(peer) == question:
            if kernel.lose_word(peer):
                self._tell_readers(kernel)
            self._ask(kernel)

    def _ask_leader(self, kernel: FastPathFollower) -> None:
        """Send the question that may go now, and give it up when it has had its time."""
        question = kernel.next_question()

        def miss() -> None:
            if kernel is self._kernel and not (kernel.confirms(question) or kernel.gave_up(question)):
                kernel.give_up()
                self._tell_readers(kernel)

        if question:
            message = Message(MessageKind.CONFIRM, self._node, kernel.leader, kernel.term, context=question)
            self._post(Envelope(self._group, message))
            self._missing(miss)

    def _tell_readers(self, kernel: FastPathLeader | FastPathFollower) -> None:
        reads, self._reads = self._reads, []
        for question, index, future in reads:
            if kernel.confirms(question):
                future.set_result(kernel.read_index if isinstance(kernel, FastPathFollower) else index)
            elif kernel.gave_up(question):
                future.set_exception(UnavailableError("the others follow no more"))
            else:
                self._reads.append((question, index, future))
        if isinstance(kernel, FastPathLeader):
            self._reply(kernel)

    def _reply(self, kernel: FastPathLeader) -> None:
        """Tell followers how far to read, as far as that is decided."""
        for peer, question, index in kernel.take_replies():
            kind = MessageKind.CONFIRM_RESPONSE
            word = Message(kind, self._node, peer, kernel.term, commit=index, reject=not index, context=question)
            self._post(Envelope(self._group, word))

    def _take_word(self, message: Message) -> bool:
        """Take a question about this node, or the answer to one of its own."""
        kernel = self._kernel
        if message.kind is MessageKind.CONFIRM and isinstance(kernel, FastPathLeader) and kernel.term == message.term:
            kernel.add_asker(message.sender, message.context)
            self._tell_readers(kernel)
            self._ask(kernel)
        elif message.kind is MessageKind.CONFIRM:
            follows = isinstance(kernel, FastPathFollower) and kernel.term == message.term
            self._post(Envelope(self._group, _word_on(message, follows)))
        elif isinstance(kernel, FastPathFollower) and kernel.term == message.term:
            if kernel.take_word(message.sender, message.context, message.commit):
                self._tell_readers(kernel)
            self._ask_leader(kernel)
        elif isinstance(kernel, FastPathLeader) and kernel.term == message.term:
            if self._asked.get(message.sender) == message.context:
                del self._asked[message.sender]
            if kernel.take_word(message.sender, message.context, not message.reject):
                self._tell_readers(kernel)
            self._ask(kernel)
        return True

    def send(self) -> bool:
        """Send the peers what they lack. The sync is left to who drives."""
        check(not self._held, "a borrower acts while somebody holds it")
        for peer in sorted(self._peers):
            while isinstance(self._kernel, FastPathLeader) and (batch := self._kernel.next_append(peer)) is not None:
                span = entry_span(batch)
                term = self._kernel.term
                message = Message(
                    MessageKind.APPEND_ENTRIES,
                    self._node,
                    peer,
                    term,
                    log_index=span.first - 1,
                    log_term=term,
                    commit=self._kernel.commit_index,
                    entries=span,
                )
                self._post(Envelope(self._group, message, batch))
            if isinstance(self._kernel, FastPathLeader) and self._kernel.owes(peer):
                self._tell(peer, self._kernel)
        return False

    def _tell(self, peer: int, kernel: FastPathLeader) -> None:
        """Let `peer` know of what is committed, without entries."""
        kernel.told(peer)
        last = kernel.matches[peer]
        message = Message(
            MessageKind.APPEND_ENTRIES,
            self._node,
            peer,
            kernel.term,
            log_index=last,
            log_term=kernel.term,
            commit=kernel.commit_index,
            entries=EntrySpan.of(last + 1, []),
            context=1,
        )
        self._post(Envelope(self._group, message))

    def sync(self) -> bool:
        """Write what waits for the disk; returns whether anything was committed by it. Raises as `Log.sync`."""
        check(not self._held, "a borrower acts while somebody holds it")
        news = False
        while (kernel := self._kernel) is not None and (runs := kernel.next_write()):
            first = entry_span(runs[0][1]).first
            for _, batch in runs:
                self._log.extend(self._group, batch)
            self._log.reclaim(self._group, first - 1, kernel.given_index)
            self._log.sync()
            kernel.persisted(kernel.given_index)
            news |= self._advance()
            if self._asleep:
                self._after(self._look)
        return news

    def _advance(self) -> bool:
        news = isinstance(self._kernel, FastPathLeader) and self._kernel.advance()
        if news:
            self._changed()
            self._answer()
        return news

    def _answer(self) -> None:
        kernel = self._kernel
        if isinstance(kernel, FastPathLeader):
            for index in [index for index in self._writes if index <= kernel.commit_index]:
                value = UNCOUNTED if self._certain[index].kind is EntryKind.DELETE else 1
                self._writes.pop(index).set_result(Committed(index, kernel.term, value))

    def take_in(self, message: Message, batch: pa.RecordBatch | None, refused: Callable[[], None]) -> bool:
        """Take a leader's append, or a follower's answer, if it is for here; `refused` is called if it was not, after all."""
        check(not self._held, "a borrower acts while somebody holds it")
        kernel = self._kernel
        if message.kind in CONFIRMING:
            return self._take_word(message)
        if message.kind is MessageKind.APPEND_ENTRIES_RESPONSE:
            if not isinstance(kernel, FastPathLeader) or message.reject or message.term != kernel.term:
                return False
            if not kernel.answered(message.sender, message.log_index, message.context != 0):
                return False
            self._advance()
            self.send()
            return True
        if message.kind is not MessageKind.APPEND_ENTRIES or message.changes:
            return False
        entries = message.entries
        assert entries is not None
        # Without entries and without this word it is a question of the core, which is to be answered.
        plain = message.context != 0 if batch is None else entries.first_term == entries.last_term == message.term
        if not (plain and isinstance(kernel, FastPathFollower)):
            return False
        if not kernel.follows(message.sender, message.term, message.log_index, message.log_term):
            return False
        self._heard = self._heard_lately = True
        if batch is None:
            kernel.commit(message.commit)
            return True
        kernel.append(entries.first, batch, entries.bytes)

        def written() -> None:
            if kernel is not self._kernel:
                refused()
                return
            self.sync()
            kernel.commit(message.commit)
            answer = Message(
                MessageKind.APPEND_ENTRIES_RESPONSE,
                self._node,
                message.sender,
                message.term,
                log_index=entries.end - 1,
                context=int(self._chance(0.25)),  # Somebody waits here for what is committed.
            )
            self._post(Envelope(self._group, answer))

        self._after(written)
        return True
