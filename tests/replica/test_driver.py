"""One turn of the driver, by hand: real core, log and tables on a simulated disk; the test is the network."""

from __future__ import annotations

from concurrent.futures import Future
from random import Random

import pytest
from node.ring import Owner, offer, reply, write

from marble._core.node import Replicators
from marble._core.raft import Proposal, build_entries, entry_span
from marble._core.replication import EntrySpan, TermIndex
from marble.errors import OutcomeUnknownError, UnavailableError, UsageError
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.raft.config import RaftConfig
from marble.raft.core import Raft
from marble.raft.messages import Message, MessageKind
from marble.replica.driver import Driver
from marble.replica.futures import Committed
from marble.replica.groups import Groups, run_turn
from marble.replica.recovery import DurableState
from marble.testing.disk import DiskCrash, SimulatedFiles
from marble.transport.wire.codec import Envelope
from marble.types import EntryKind, HardState, Members, Role


class Bench:
    """Node 1 of three."""

    def __init__(self) -> None:
        self.files = SimulatedFiles(Random(1))
        self.sent: list[Message] = []
        self.queues_full = False
        self.log = Log.open(self.files, LogOptions())
        config = RaftConfig(1, 10, 2, random=Random(1), pre_vote=False)
        replicator = Replicators(1, self.log.appender, Owner(self.log), has_clock=False).get(0)
        raft = Raft(config, DurableState(HardState(), Members((1, 2, 3)), TermIndex()), replicator)
        self.groups = Groups(1, self.send, 2, 10, 1)
        self.driver = Driver(0, raft, self.log, TableMachine(), self.groups.post)
        self.groups.add(self.driver)

    def send(self, to: int, envelopes: list[Envelope]) -> bool:
        self.sent.extend(envelope.message for envelope in envelopes)
        return not self.queues_full

    def turn(self) -> list[Message]:
        self.sent.clear()
        self.groups.use(0)
        run_turn(self.groups, self.log)
        reply(self.driver)
        return list(self.sent)

    def take(self, kind: MessageKind, term: int, **fields: object) -> None:
        self.driver.receive(Envelope(0, Message(kind, 2, 1, term, **fields)))


def command(text: bytes) -> Proposal:
    return Proposal(EntryKind.COMMAND, 0, payload.encode_command(text))


def test_a_proposal_in_the_turn_of_the_election_stands_after_the_noop() -> None:
    bench = Bench()
    bench.driver.raft.campaign()
    bench.turn()
    bench.take(MessageKind.REQUEST_VOTE_RESPONSE, 1)
    assert bench.driver.raft.role is Role.LEADER
    offer(bench.driver, command(b"a"), command(b"b"))
    bench.turn()
    rows = bench.log.read(0, 1, 4)
    assert rows["kind"].to_pylist() == [EntryKind.NOOP, EntryKind.COMMAND, EntryKind.COMMAND]


def test_of_several_messages_in_one_turn_only_what_the_core_kept_reaches_the_log() -> None:
    bench = Bench()

    def entries(term: int, first: int, log_term: int, *texts: bytes) -> None:
        batch = build_entries(0, first, term, [command(text) for text in texts])
        span = EntrySpan.of(first, [term] * len(texts), [64] * len(texts))
        message = Message(MessageKind.APPEND_ENTRIES, 2, 1, term, log_index=first - 1, log_term=log_term, entries=span)
        bench.driver.receive(Envelope(0, message, batch))

    entries(1, 1, 0, b"a", b"b", b"c")
    entries(1, 1, 0, b"a", b"b", b"c")
    entries(2, 2, 1, b"x")
    entries(1, 1, 0, b"a", b"b", b"c")
    entries(2, 3, 2, b"y", b"z")
    bench.turn()
    rows = bench.log.read(0, 1, 5)
    assert rows["term"].to_pylist() == [1, 2, 2, 2]
    texts = [payload.decode_command(pa_buffer) for pa_buffer in map(_buffer, rows["payload"])]
    assert texts == [b"a", b"x", b"y", b"z"]


def _buffer(scalar: object) -> object:
    return scalar.as_buffer()


def test_an_acknowledgement_leaves_only_after_the_sync() -> None:
    bench = Bench()
    bench.take(MessageKind.REQUEST_VOTE, 1, log_index=0, log_term=0)
    # The very next sync loses the power: the vote must not have been sent.
    bench.files.lose_power_at = bench.files.operations + 2
    with pytest.raises(DiskCrash):
        bench.turn()
    assert bench.sent == []


def test_a_failed_sync_is_final() -> None:
    bench = Bench()
    bench.driver.raft.campaign()
    bench.files.fail_at = bench.files.operations + 2
    with pytest.raises(Exception, match=r"sync|log"):
        bench.turn()
    assert [message.kind for message in bench.sent] == []
    with pytest.raises(Exception, match="log"):
        bench.log.append(0, HardState(5, 1, 0), None)


def test_a_leader_probes_a_peer_whose_queue_took_nothing() -> None:
    bench = Bench()
    bench.driver.raft.campaign()
    bench.turn()
    bench.take(MessageKind.REQUEST_VOTE_RESPONSE, 1)
    bench.turn()
    bench.take(MessageKind.APPEND_ENTRIES_RESPONSE, 1, log_index=1)
    bench.turn()
    peer = bench.driver.raft.progress[2]
    assert peer.state == "replicate"
    bench.queues_full = True
    offer(bench.driver, command(b"a"))
    bench.turn()
    # What was under way may be lost: no more is sent into the void, and the next answer says where to go on.
    assert peer.state == "probe"
    assert peer.next_index == 2


def leader_with(count: int) -> tuple[Bench, list[Future[Committed]]]:
    """It leads term 1, and has `count` uncommitted writes from index 2 on."""
    bench = Bench()
    bench.driver.raft.campaign()
    bench.turn()
    bench.take(MessageKind.REQUEST_VOTE_RESPONSE, 1)
    futures = offer(bench.driver, *(command(b"a") for _ in range(count)))
    bench.turn()
    return bench, futures


def test_a_committed_entry_of_a_later_term_fails_all_writes_from_its_index_on() -> None:
    bench, (kept, replaced, later) = leader_with(3)
    batch = build_entries(0, 3, 2, [command(b"x")])
    message = Message(MessageKind.APPEND_ENTRIES, 2, 1, 2, log_index=2, log_term=1, entries=entry_span(batch), commit=2)
    bench.driver.receive(Envelope(0, message, batch))
    bench.turn()
    assert kept.result(0).index == 2
    assert not any(each.done() for each in (replaced, later)), "a third leader may still commit them"
    bench.take(MessageKind.HEARTBEAT, 2, commit=3)
    bench.turn()
    assert all(type(future.exception(0)) is UnavailableError for future in (replaced, later))


def test_a_write_that_a_snapshot_covers_has_an_unknown_outcome() -> None:
    bench, (covered, later) = leader_with(2)
    bench.driver.replicator.complete(3, ())
    bench.turn()
    assert isinstance(covered.exception(0), OutcomeUnknownError)
    assert not later.done()


@pytest.mark.parametrize(("now", "done"), [(10.9, False), (11.0, True)])
def test_a_write_that_is_not_decided_in_time_has_an_unknown_outcome(now: float, done: bool) -> None:
    bench, (future,) = leader_with(1)
    for tick in (1.0, now):
        bench.driver.replicator.expire(tick, 10.0)
    bench.turn()
    assert future.done() is done
    assert not done or isinstance(future.exception(0), OutcomeUnknownError)


def test_a_write_that_is_pending_at_a_stop_has_an_unknown_outcome() -> None:
    bench, (future,) = leader_with(1)
    bench.driver.replicator.stop(UnavailableError("the node has stopped"))
    reply(bench.driver)
    assert isinstance(future.exception(0), OutcomeUnknownError)


def test_a_refused_write_does_not_affect_its_neighbours() -> None:
    bench, _ = leader_with(1)
    before, wrong, after = offer(bench.driver, command(b"a"), write(1), command(b"b"))
    bench.turn()
    bench.take(MessageKind.APPEND_ENTRIES_RESPONSE, 1, log_index=5)
    bench.turn()
    assert (before.result(0).index, after.result(0).index) == (3, 5)
    assert isinstance(wrong.exception(0), UsageError)
