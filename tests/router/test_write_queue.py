"""The write queue and the sequencer, on links that the tests answer by hand."""

from __future__ import annotations

import math
import random
import time
from dataclasses import dataclass

import pyarrow as pa
import pytest

from marble._core.router import (
    Entry,
    Fanout,
    Pending,
    Procedure,
    Request,
    Resend,
    Sequencer,
    WriteQueue,
    flush_answered,
)
from marble._core.rows import PlainTable
from marble.errors import (
    ConditionError,
    ForbiddenError,
    LimitError,
    NotLeaderError,
    OutcomeUnknownError,
    SessionExpiredError,
    UnavailableError,
    UsageError,
)
from marble.router.connections import RETRIED
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), ("v", pa.int64())])
TABLE = PlainTable(1, SCHEMA, [0])
SESSION = 7
NEVER = time.monotonic() + 1e9


@dataclass
class Sent:
    entry: Entry
    request_id: tuple[int, int]
    rows: list[tuple[int, int]]

    @property
    def keys(self):
        return [key for key, _ in self.rows]

    def answer(self, index=1, error=None):
        self.entry.answer(index, 0, error)
        flush_answered([self.entry])


class Wire:
    """A queue with its links. ``sent`` has what is unanswered."""

    def __init__(self, *, ordered=True, session=SESSION, retried=RETRIED):
        self.sent: list[Sent] = []
        self.wants_link = False
        self.sessions, self.retried = session, retried
        self.queue = WriteQueue(self._connect, lambda _: None, 30.0, ordered=ordered)
        self.caller = Sequencer(30.0)

    def _connect(self, queue, mode):
        self.wants_link = True

    def connect(self):
        assert self.wants_link
        self.wants_link = False
        if self.sessions and not self.queue.session:
            self.queue.open_session(self.sessions, 0)
            self.sessions += 1
        self.queue.attach(self, self.retried, 1 << 20)

    def send(self, entry, kind, table_id, session, sequence, data):
        self.sent.append(Sent(entry, (session, sequence), [(row["k"], row["v"]) for row in data.to_pylist()]))

    def flush(self, mode):
        pass

    def request(self, key, value=0, *, batching=None, order=0):
        rows = pa.record_batch({"k": [key], "v": [value]}, SCHEMA)
        return Request(self.queue, EntryKind.WRITE, 1, rows, None, batching, order)

    def write(self, key, value=0, **options):
        self.caller.submit(request := self.request(key, value, **options))
        return request

    def take(self):
        sent, self.sent = self.sent, []
        return sent

    def answer_all(self):
        """Returns all that was sent until nothing is left."""
        seen = []
        while self.sent:
            seen.append(self.sent.pop(0))
            seen[-1].answer(len(seen))
        return seen


def started(count, **options):
    wire = Wire(**options)
    requests = [wire.write(key) for key in range(count)]
    wire.connect()
    return wire, requests


def test_lost_answers_are_asked_for_again_in_order_under_the_same_ids():
    wire, requests = started(3)
    first = wire.take()
    for sent in first:
        assert not wire.wants_link
        sent.answer(error=OutcomeUnknownError("lost"))
    later = wire.write(3)
    wire.connect()
    again = wire.answer_all()
    assert [each.request_id for each in again] == [(SESSION, number) for number in (1, 2, 3, 4)]
    assert [each.keys for each in again] == [[0], [1], [2], [3]]
    assert [each.result() for each in (*requests, later)] == [1, 2, 3, 4]


def test_without_a_session_an_unknown_outcome_is_final():
    wire, [request] = started(1, session=0)
    wire.take()[0].answer(error=OutcomeUnknownError("lost"))
    assert isinstance(request.error, OutcomeUnknownError)
    assert not wire.wants_link


def test_a_refused_write_fails_when_a_later_one_took_effect():
    wire, [first, second] = started(2)
    one, two = wire.take()
    one.answer(error=UnavailableError("locked"))
    two.answer(9)
    assert isinstance(first.error, UnavailableError)
    assert second.result() == 9
    assert not wire.wants_link


def test_an_unknown_outcome_is_asked_for_although_a_later_write_took_effect():
    wire, [first, _] = started(2)
    one, two = wire.take()
    one.answer(error=OutcomeUnknownError("lost"))
    two.answer(9)
    wire.connect()
    [again] = wire.take()
    again.answer(8)
    assert (again.request_id, first.result()) == (one.request_id, 8)


@pytest.mark.parametrize("error", [UsageError("wrong"), ConditionError("no"), ForbiddenError("no")])
def test_an_error_of_one_write_fails_no_other(error):
    wire, [first, second] = started(2)
    one, two = wire.take()
    one.answer(error=error)
    two.answer(error=Resend("skipped"))
    wire.connect()
    wire.answer_all()
    assert (first.error, second.result()) == (error, 1)


def test_an_expired_session_is_replaced_unless_an_attempt_may_have_taken_effect():
    wire, [unknown, refused] = started(2)
    one, two = wire.take()
    one.answer(error=OutcomeUnknownError("lost"))
    two.answer(error=NotLeaderError("no"))
    wire.connect()
    for each in wire.take():
        each.answer(error=SessionExpiredError("over"))
    wire.connect()
    assert [each.request_id for each in wire.answer_all()] == [(SESSION + 1, 1)]
    assert isinstance(unknown.error, SessionExpiredError)
    assert refused.result() == 1


def test_a_refused_entry_is_not_retried_under_an_expired_session_while_later_ones_take_effect():
    wire, _ = started(2)
    one, two = wire.take()
    one.answer(error=SessionExpiredError("over"))
    two.answer(error=NotLeaderError("no"))
    wire.write(2)
    wire.connect()
    assert [each.request_id for each in wire.answer_all()] == [(SESSION + 1, number) for number in (1, 2, 3)]


@pytest.mark.parametrize("end", ["answer", "connection", "deadline", "close"])
def test_only_what_may_have_taken_effect_ends_with_an_unknown_outcome(end):
    wire, [lost, refused] = started(2)
    one, two = wire.take()
    one.answer(error=OutcomeUnknownError("lost"))
    two.answer(error=LimitError.of("backlog", "full"))
    unsent = wire.write(2)
    if end == "answer":
        wire.connect()
        while wire.sent:
            wire.sent.pop(0).answer(error=ForbiddenError("no"))
    elif end == "connection":
        wire.queue.fail(ForbiddenError("no"))
    elif end == "deadline":
        assert not wire.queue.expire(NEVER)
    else:
        wire.queue.close(ForbiddenError("no"))
    certain = UnavailableError if end == "deadline" else ForbiddenError
    assert [type(each.error) for each in (lost, refused, unsent)] == [OutcomeUnknownError, certain, certain]
    assert isinstance(lost.error.__cause__, certain)


def test_a_write_that_times_out_at_a_limit_names_it():
    wire, [request] = started(1)
    wire.take()[0].answer(error=LimitError.of("backlog", "full"))
    wire.queue.expire(NEVER)
    assert request.error.limit == "backlog"


def test_small_writes_share_an_entry_unless_they_have_the_same_key():
    wire = Wire()
    requests = [wire.write(key, batching=TABLE) for key in (1, 2, 3, 2, 4)]
    wire.connect()
    assert [each.keys for each in wire.answer_all()] == [[1, 2, 3], [2, 4]]
    assert [each.result() for each in requests] == [1, 1, 1, 2, 2]


def test_a_write_that_was_told_nothing_was_written_leaves_its_shared_entry():
    wire = Wire()
    hasty = wire.request(1, batching=TABLE)
    hasty.deadline = 0.0
    wire.caller.submit(hasty)
    patient = wire.write(2, batching=TABLE)
    wire.connect()
    wire.take()[0].answer(error=NotLeaderError("no"))
    wire.queue.expire(time.monotonic())
    wire.connect()
    assert [each.keys for each in wire.answer_all()] == [[2]]
    assert (type(hasty.error), patient.result()) == (UnavailableError, 1)


def test_an_unordered_queue_retries_one_request_while_another_waits():
    wire, _ = started(2, ordered=False)
    _, second = wire.take()
    second.answer(error=UnavailableError("busy"))
    wire.connect()
    assert [each.keys for each in wire.take()] == [[1]]


def test_a_change_waits_for_earlier_ones_in_other_groups():
    rows, offsets = Wire(), Wire()
    offsets.caller = rows.caller
    rows.write(1, order="rows")
    offset = offsets.write(2, order="offsets")
    last = rows.write(3, order="rows")
    rows.connect()
    assert not offsets.wants_link
    assert [each.keys for each in rows.answer_all()] == [[1]]
    offsets.connect()
    offsets.answer_all()
    rows.answer_all()
    assert (offset.done, last.done, rows.caller.count) == (True, True, 0)


def test_changes_with_disjoint_keys_run_together_and_others_in_turn():
    caller, running = Sequencer(30.0), []
    changes = [Pending(running.append) for _ in range(4)]
    for change, keys in zip(changes, ({1}, {2}, {1, 3}, {4}), strict=True):
        change.key = keys
        caller.submit(change)
    assert running == changes[:2]
    changes[0].finish(1)
    assert running == changes


def test_a_hold_keeps_later_changes_back_and_calls_off_one_that_has_not_started():
    caller, running, cancelled = Sequencer(30.0, by_key=False), [], Pending()
    caller.hold(cancelled)
    called_off, later = Pending(running.append), Pending(running.append)
    caller.submit(called_off)
    caller.submit(later)
    caller.hold(called_off)
    assert not running
    cancelled.finish(1)
    assert running == [later]
    assert isinstance(called_off.error, UnavailableError)


def test_a_procedure_goes_on_when_all_of_a_step_is_done():
    first, second = Wire(), Wire()

    def steps():
        yield (both := Fanout([first.request(1), second.request(2)]))
        return sum(each.result() for each in both.children)

    Sequencer(30.0).submit(procedure := Procedure(steps()))
    for wire, index in ((first, 3), (second, 4)):
        assert not procedure.done
        wire.connect()
        wire.take()[0].answer(index)
    assert procedure.result() == 7


def test_a_caller_that_blocks_is_told_at_its_deadline():
    wire = Wire()
    with pytest.raises(UnavailableError, match="no leader has answered in time"):
        Sequencer(0.0).run(wire.request(1))


def test_a_caller_with_too_much_in_flight_gets_a_limit_error():
    wire, caller = Wire(), Sequencer(0.0)
    large = pa.py_buffer(bytes(40 << 20))
    caller.submit(Request(wire.queue, EntryKind.TRANSACTION, 0, large, key=0))
    with pytest.raises(LimitError, match="writes_in_flight"):
        caller.submit(Request(wire.queue, EntryKind.TRANSACTION, 0, large, key=0))


@pytest.mark.parametrize("seed", range(200))
def test_writes_take_effect_once_and_in_order_whatever_links_do(seed):
    """The node keeps its part: it executes a request id once, and nothing on a link after a refusal."""
    chance, wire = random.Random(seed), Wire()
    requests, log, results, is_refusing = [], [], {}, False
    while len(requests) < 60 or wire.caller.count:
        if len(requests) < 60 and chance.random() < 0.4:
            requests.append(wire.write(chance.randrange(6), len(requests), batching=TABLE))
        elif wire.wants_link:
            is_refusing = False
            wire.connect()
        elif wire.sent:
            sent, fate = wire.sent.pop(0), chance.random()
            if is_refusing or fate < 0.1:
                is_refusing = True
                sent.answer(error=chance.choice([NotLeaderError("no"), OutcomeUnknownError("lost")]))
                continue
            if sent.request_id not in results:
                log += [value for _, value in sent.rows]
                results[sent.request_id] = len(log)
            sent.answer(results[sent.request_id], OutcomeUnknownError("lost") if fate < 0.2 else None)
    assert log == [*range(60)]
    indexes = [each.result() for each in requests]
    assert indexes == sorted(indexes)
    assert wire.queue.first_deadline() == -math.inf
