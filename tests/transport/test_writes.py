"""A client's stream of writes, each carried out once, against a server that we hold in hand."""

from __future__ import annotations

import contextlib
import queue
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait

import pyarrow as pa
import pyarrow.flight as fl
import pytest

from marble.errors import (
    ForbiddenError,
    InvariantError,
    MarbleError,
    NotLeaderError,
    OutcomeUnknownError,
    SessionExpiredError,
    UnavailableError,
    UsageError,
)
from marble.transport.stream import limits as patience
from marble.transport.stream.writes import WriteStream
from marble.transport.wire.acks import Ack, Stamp, decode_stamp, encode_ack

SCHEMA = pa.schema([("k", pa.int64())])
DEADLINE_S = 30.0


def batch(key: int) -> pa.RecordBatch:
    return pa.record_batch({"k": [key]}, schema=SCHEMA)


@pytest.fixture(autouse=True)
def counted_from_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.transport.stream.writes.sequence_start", lambda: 0)


class Server(fl.FlightServerBase):
    """Hands what arrives to the test, and answers what the test says. An answer of None ends the stream with an error."""

    def __init__(self) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self.got: queue.Queue[list[int]] = queue.Queue()
        self.stamps: queue.Queue[Stamp | None] = queue.Queue()
        self.answers: queue.Queue[Ack | bytes | None] = queue.Queue()
        self.reading = threading.Event()
        self.reading.set()
        self.refusing = 0
        """How many streams, from the next on, refuse everything."""
        self.streams = 0
        self._open = threading.Event()
        self._open.set()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Take what comes, and answer it only after this."""
        self._open.clear()
        try:
            yield
        finally:
            self._open.set()

    def do_exchange(self, context, descriptor, reader, writer):
        self.streams += 1
        assert self.reading.wait(DEADLINE_S)
        refusing = self.streams <= self.refusing
        for chunk in reader:
            self.got.put(chunk.data.column("k").to_pylist())
            self.stamps.put(None if chunk.app_metadata is None else decode_stamp(chunk.app_metadata))
            assert self._open.wait(DEADLINE_S)
            answer = Ack.of_error(NotLeaderError("not me", None)) if refusing else self.answers.get(timeout=DEADLINE_S)
            if answer is None:
                raise fl.FlightServerError("gone")
            writer.write_metadata(answer if isinstance(answer, bytes) else encode_ack(answer))


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        yield server


class Sessions:
    """Opens sessions as the test says, and counts them."""

    def __init__(self, *errors: MarbleError) -> None:
        self.errors = list(errors)
        self.opened = 0

    def open(self, client: fl.FlightClient, deadline: float) -> int:
        if self.errors:
            raise self.errors.pop(0)
        self.opened += 1
        return 100 * self.opened


@pytest.fixture
def sessions() -> Sessions:
    return Sessions()


@pytest.fixture
def stream(server: Server, sessions: Sessions) -> Iterator[WriteStream]:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    stream = WriteStream(("t", "upsert"), SCHEMA, lambda deadline, failed: client, DEADLINE_S, sessions.open)
    yield stream
    stream.close(DEADLINE_S)
    client.close()


def stamps(server: Server, count: int) -> list[tuple[int, int, int]]:
    """The next `count` arrivals: session, sequence and key of each."""
    found = []
    for _ in range(count):
        (key,) = server.got.get(timeout=DEADLINE_S)
        stamp = server.stamps.get(timeout=DEADLINE_S)
        assert stamp is not None
        found.append((stamp.session, stamp.sequence, key))
    return found


def test_an_error_of_ours_is_an_answer_and_not_the_end_of_the_stream(server: Server, sessions: Sessions) -> None:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    faults = [TypeError("who expected this")]

    def locate(deadline: float, failed: bool) -> fl.FlightClient:
        if faults:
            raise faults.pop()
        return client

    stream = WriteStream(("t", "upsert"), SCHEMA, locate, DEADLINE_S, sessions.open)
    batch = pa.record_batch({"k": [1]}, schema=SCHEMA)
    with pytest.raises(InvariantError, match="who expected this"):
        stream.write(batch, DEADLINE_S)
    server.answers.put(Ack(7, 1, 1))
    assert stream.write(batch, DEADLINE_S) == 7
    stream.close(DEADLINE_S)
    client.close()


def test_every_write_has_its_number_in_the_session(server: Server, stream: WriteStream, sessions: Sessions) -> None:
    for key in range(5):
        server.answers.put(Ack(key + 1, 1, 1))
        stream.write_async(batch(key)).result(DEADLINE_S)
    assert stamps(server, 5) == [(100, key + 1, key) for key in range(5)]
    assert sessions.opened == 1
    assert stream.session == 100


def test_a_write_goes_out_that_comes_while_the_thread_of_its_stream_ends(
    server: Server, stream: WriteStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: queue.Queue[Future[int]] = queue.Queue()

    def assign(self: WriteStream, name: str, value: object) -> None:
        if self is stream and (name, value) == ("_thread", None):
            monkeypatch.undo()
            written.put(late := callers.submit(stream.write, batch(1), DEADLINE_S))
            wait([late], 0.2)
        object.__setattr__(self, name, value)

    for index in (1, 2):
        server.answers.put(Ack(index, 1, 1))
    assert stream.write(batch(0), DEADLINE_S) == 1
    with ThreadPoolExecutor(1) as callers:
        monkeypatch.setattr(WriteStream, "__setattr__", assign)
        stream._pipeline.renew()
        assert written.get(timeout=DEADLINE_S).result() == 2


def test_a_lost_answer_is_asked_for_again_under_the_same_numbers_and_in_order(
    server: Server, stream: WriteStream
) -> None:
    server.answers.put(Ack(1, 1, 1))
    stream.write_async(batch(0)).result(DEADLINE_S)
    futures = [stream.write_async(batch(key)) for key in (1, 2, 3)]
    server.answers.put(None)
    for index in (5, 6, 7):
        server.answers.put(Ack(index, 2, 1))
    assert [future.result(DEADLINE_S) for future in futures] == [5, 6, 7]
    arrived = stamps(server, server.got.qsize())
    assert arrived[:2] == [(100, 1, 0), (100, 2, 1)]
    assert arrived[-3:] == [(100, 2, 1), (100, 3, 2), (100, 4, 3)]


def test_an_outcome_that_the_server_does_not_know_is_asked_for_again(server: Server, stream: WriteStream) -> None:
    server.answers.put(Ack.of_error(OutcomeUnknownError("the node stops")))
    server.answers.put(Ack.of_error(UnavailableError("the node stops")))
    with server.held():  # Until both are under way: one that came while the first is refused would leave it behind.
        first, second = stream.write_async(batch(0)), stream.write_async(batch(1))
    server.answers.put(Ack(4, 2, 1))
    server.answers.put(Ack(5, 2, 1))
    assert (first.result(DEADLINE_S), second.result(DEADLINE_S)) == (4, 5)
    assert stamps(server, server.got.qsize())[-2:] == [(100, 1, 0), (100, 2, 1)]


def test_what_was_refused_is_given_up_when_a_later_write_took_effect(server: Server, stream: WriteStream) -> None:
    server.answers.put(Ack(1, 1, 1))
    stream.write_async(batch(9)).result(DEADLINE_S)
    server.answers.put(Ack.of_error(UnavailableError("full")))
    server.answers.put(Ack(5, 1, 1))
    with server.held():  # Until both are under way, so that they share a stream.
        first, second = stream.write_async(batch(0)), stream.write_async(batch(1))
    assert second.result(DEADLINE_S) == 5
    with pytest.raises(UnavailableError, match="full"):
        first.result(DEADLINE_S)


def test_what_has_no_answer_is_asked_for_again_although_a_later_write_took_effect(
    server: Server, stream: WriteStream
) -> None:
    server.answers.put(Ack(1, 1, 1))
    stream.write_async(batch(9)).result(DEADLINE_S)
    server.answers.put(Ack.of_error(OutcomeUnknownError("not decided in time")))
    server.answers.put(Ack(5, 1, 1))
    server.answers.put(Ack(4, 1, 1))
    with server.held():
        first, second = stream.write_async(batch(0)), stream.write_async(batch(1))
    assert second.result(DEADLINE_S) == 5
    assert first.result(DEADLINE_S) == 4
    assert stamps(server, 4)[-1] == (100, 2, 0)


def test_a_session_that_expired_is_replaced_without_a_word(
    server: Server, stream: WriteStream, sessions: Sessions
) -> None:
    server.answers.put(Ack(1, 1, 1))
    stream.write_async(batch(0)).result(DEADLINE_S)
    for _ in range(2):
        server.answers.put(Ack.of_error(SessionExpiredError("not used for 60 minutes")))
    for index in (8, 9):
        server.answers.put(Ack(index, 1, 1))
    with server.held():
        futures = [stream.write_async(batch(key)) for key in (1, 2)]
    assert [future.result(DEADLINE_S) for future in futures] == [8, 9]
    assert stamps(server, 5) == [(100, 1, 0), (100, 2, 1), (100, 3, 2), (200, 1, 1), (200, 2, 2)]
    assert sessions.opened == 2


@pytest.mark.parametrize("answer", [None, Ack.of_error(OutcomeUnknownError("not decided in time"))])
def test_a_session_that_expired_over_an_open_outcome_leaves_that_outcome_unknown(
    server: Server, stream: WriteStream, answer: Ack | None
) -> None:
    server.answers.put(answer)
    server.answers.put(Ack.of_error(SessionExpiredError("not known")))
    with pytest.raises(SessionExpiredError, match="not known"):
        stream.write_async(batch(0)).result(DEADLINE_S)
    server.answers.put(Ack(3, 1, 1))
    assert stream.write_async(batch(1)).result(DEADLINE_S) == 3
    assert stamps(server, 3) == [(100, 1, 0), (100, 1, 0), (200, 1, 1)]


def test_a_repeat_without_the_right_to_it_leaves_the_outcome_unknown(server: Server, stream: WriteStream) -> None:
    for answer in (None, *[Ack.of_error(ForbiddenError("taken back"))] * 2):
        server.answers.put(answer)
    with pytest.raises(OutcomeUnknownError, match="taken back"):
        stream.write_async(batch(0)).result(DEADLINE_S)
    with pytest.raises(ForbiddenError):
        stream.write_async(batch(1)).result(DEADLINE_S)


def test_opening_a_session_is_tried_until_it_succeeds(server: Server, stream: WriteStream, sessions: Sessions) -> None:
    sessions.errors = [UnavailableError("no leader"), NotLeaderError("moved", None)]
    server.answers.put(Ack(3, 1, 1))
    assert stream.write_async(batch(0)).result(DEADLINE_S) == 3


def test_a_session_that_cannot_be_opened_at_all_fails_what_waits(
    server: Server, stream: WriteStream, sessions: Sessions
) -> None:
    sessions.errors = [UsageError("there is no action 'open_session'")]
    with pytest.raises(UsageError, match="no action"):
        stream.write_async(batch(0)).result(DEADLINE_S)


def test_a_wrong_batch_is_answered_once(server: Server, stream: WriteStream) -> None:
    server.answers.put(Ack.of_error(UsageError("no such column")))
    with pytest.raises(UsageError, match="no such column"):
        stream.write_async(batch(0)).result(DEADLINE_S)
    server.answers.put(Ack(3, 1, 1))
    assert stream.write_async(batch(1)).result(DEADLINE_S) == 3
    assert stamps(server, 2) == [(100, 1, 0), (100, 2, 1)]


def test_a_server_that_says_nothing_is_left_for_another_try(
    server: Server, stream: WriteStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(patience, "SILENCE_MAX_S", 0.0)
    future = stream.write_async(batch(0))
    assert server.got.get(timeout=DEADLINE_S) == [0]
    stream.expire(time.monotonic())
    assert server.got.get(timeout=DEADLINE_S) == [0]  # In another stream, while the first still says nothing.
    server.answers.put(None)
    server.answers.put(Ack(6, 1, 1))
    # Whichever of the two streams gets the answer that ends it: the write is sent until one answers.
    server.answers.put(Ack(6, 1, 1))
    assert future.result(DEADLINE_S) == 6


def test_who_owes_an_answer_for_long_is_under_suspicion_once_in_a_while(server: Server, stream: WriteStream) -> None:
    now = time.monotonic()
    assert stream.suspect(now + 3600.0) is None
    future = stream.write_async(batch(0))
    assert server.got.get(timeout=DEADLINE_S) == [0]
    later = time.monotonic() + patience.PROBE_AFTER_S + 1.0
    assert stream.suspect(now) is None
    assert isinstance(stream.suspect(later), fl.FlightClient)
    # It was asked about just now.
    assert stream.suspect(later + patience.PROBE_AFTER_S / 2) is None
    assert stream.suspect(later + patience.PROBE_AFTER_S + 1.0) is not None
    # Whoever gave an answer since then is not given up, who did not is: the write goes out again.
    assert not stream.give_up_silent(now - 1.0)
    assert stream.give_up_silent(later)
    assert server.got.get(timeout=DEADLINE_S) == [0]
    for _ in range(2):
        server.answers.put(Ack(6, 1, 1))
    assert future.result(DEADLINE_S) == 6


def test_without_an_answer_until_its_deadline_a_write_has_an_unknown_outcome(
    server: Server, sessions: Sessions
) -> None:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    stream = WriteStream(("t", "upsert"), SCHEMA, lambda deadline, failed: client, 0.3, sessions.open)
    future = stream.write_async(batch(0))
    assert server.got.get(timeout=DEADLINE_S) == [0]
    threading.Event().wait(0.3)
    stream.expire(time.monotonic())
    with pytest.raises(OutcomeUnknownError, match="its answer was lost"):
        future.result(DEADLINE_S)
    server.answers.put(None)
    stream.close(DEADLINE_S)
    client.close()


def test_who_waits_gets_the_index_the_error_or_word_that_it_took_too_long(server: Server, stream: WriteStream) -> None:
    server.answers.put(Ack(7, 1, 1))
    assert stream.write(batch(0), DEADLINE_S) == 7
    server.answers.put(Ack.of_error(UsageError("no such column")))
    with pytest.raises(UsageError, match="no such column"):
        stream.write(batch(1), DEADLINE_S)
    with pytest.raises(OutcomeUnknownError, match="not decided within"):
        stream.write(batch(2), 0.01)
    server.answers.put(Ack(8, 1, 1))
    server.answers.put(Ack(9, 1, 1))
    assert stream.write(batch(3), DEADLINE_S) == 9


def test_a_signal_reaches_who_waits(server: Server, stream: WriteStream) -> None:
    def interrupt() -> None:
        assert server.got.get(timeout=DEADLINE_S) == [0]
        signal.raise_signal(signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        stream.write(batch(0), DEADLINE_S)
    thread.join(DEADLINE_S)
    server.answers.put(Ack(7, 1, 1))


def test_when_no_node_can_be_found_nothing_was_sent(sessions: Sessions) -> None:
    def locate(deadline: float, failed: bool) -> fl.FlightClient:
        raise UnavailableError("nobody leads")

    stream = WriteStream(("t", "upsert"), SCHEMA, locate, DEADLINE_S, sessions.open)
    with pytest.raises(UnavailableError, match="nobody leads"):
        stream.write(batch(0), DEADLINE_S)
    stream.close(DEADLINE_S)


def test_a_write_whose_time_is_up_takes_no_later_one_along(server: Server, sessions: Sessions) -> None:
    client, both_wait, searches = fl.connect(f"grpc://127.0.0.1:{server.port}"), threading.Event(), []

    def locate(deadline: float, failed: bool) -> fl.FlightClient:
        searches.append(deadline)
        if len(searches) == 1:
            assert both_wait.wait(DEADLINE_S)
            raise UnavailableError("nobody leads")
        return client

    stream = WriteStream(("t", "upsert"), SCHEMA, locate, DEADLINE_S, sessions.open)
    first, later = stream.write_async(batch(0)), stream.write_async(batch(1))
    both_wait.set()
    with pytest.raises(UnavailableError, match="nobody leads"):
        first.result(DEADLINE_S)
    assert server.got.get(timeout=DEADLINE_S) == [1]
    server.answers.put(Ack(6, 1, 1))
    assert later.result(DEADLINE_S) == 6
    stream.close(DEADLINE_S)
    client.close()


def test_more_writes_than_may_be_in_flight_wait_for_room(server: Server, stream: WriteStream) -> None:
    futures = [stream.write_async(batch(key)) for key in range(1024)]
    done = threading.Event()

    def write() -> None:
        futures.append(stream.write_async(batch(1024)))
        done.set()

    thread = threading.Thread(target=write, name="one more")
    thread.start()
    assert not done.wait(0.2)
    server.answers.put(Ack(1, 1, 1))
    assert done.wait(DEADLINE_S)
    for index in range(2, 1026):
        server.answers.put(Ack(index, 1, 1))
    assert [future.result(DEADLINE_S) for future in futures] == list(range(1, 1026))
    thread.join(DEADLINE_S)


@pytest.mark.parametrize(
    "text",
    [
        b'{"index": 1, "term": 2, "value": 3}',
        b'[{"index":1,"term":2,"value":3}]',
        b'{"value":3,"term":2,"index":1}',
    ],
)
def test_an_answer_may_be_written_in_any_way_that_json_allows(server: Server, stream: WriteStream, text: bytes) -> None:
    server.answers.put(text)
    server.answers.put(Ack(1, 1, 1))
    assert stream.write(batch(0), DEADLINE_S) == 1


GATHER_AFTER = 3
"""Messages that may wait for their answers."""
SENT_AT_ONCE = 4
"""Writes in these: each message has as many as the ones before it together."""
BYTES_MAX = 1 << 20


def take(server: Server) -> tuple[int, list[int]]:
    """Number and keys of the next batch that arrives."""
    stamp = server.stamps.get(timeout=DEADLINE_S)
    assert stamp is not None
    return stamp.sequence, server.got.get(timeout=DEADLINE_S)


@pytest.fixture
def client(server: Server) -> Iterator[fl.FlightClient]:
    with fl.connect(f"grpc://127.0.0.1:{server.port}") as client:
        yield client


@pytest.fixture
def gathering(server: Server, client: fl.FlightClient) -> Iterator[WriteStream]:
    made = make(client)
    yield made
    made.close(DEADLINE_S)


def make(client: fl.FlightClient, timeout_s: float = DEADLINE_S) -> WriteStream:
    return WriteStream(
        ("t", "upsert"),
        SCHEMA,
        lambda deadline, failed: client,
        timeout_s,
        open_session=lambda client, deadline: 100,
        gather_bytes_max=lambda: BYTES_MAX,
    )


def open_up(server: Server, stream: WriteStream) -> None:
    """Open the stream with a first write, of key -1."""
    server.answers.put(Ack(1, 1, 1))
    stream.write_async(batch(-1)).result(DEADLINE_S)
    assert take(server) == (1, [-1])


def owed(server: Server, stream: WriteStream, count: int) -> list[Future[int]]:
    """Write keys 0, 1, … one by one, of which the server has taken the first and answered none."""
    open_up(server, stream)
    futures = [stream.write_async(batch(key)) for key in range(count)]
    assert take(server) == (2, [0])
    return futures


def test_what_is_written_while_answers_are_owed_shares_one_batch_and_its_answer(
    server: Server, gathering: WriteStream
) -> None:
    futures = owed(server, gathering, 10)
    for index in range(2, 2 + GATHER_AFTER + 1):
        server.answers.put(Ack(index, 1, 1))
    assert [future.result(DEADLINE_S) for future in futures] == [2, 3, 4, 4, 5, 5, 5, 5, 5, 5]
    assert [take(server) for _ in range(3)] == [(3, [1]), (4, [2, 3]), (5, [4, 5, 6, 7, 8, 9])]


def test_a_gathered_batch_whose_answer_was_lost_is_sent_again_as_it_was(server: Server, gathering: WriteStream) -> None:
    futures = owed(server, gathering, 6)
    for index in (2, 3, 4):
        server.answers.put(Ack(index, 1, 1))
    server.answers.put(None)
    assert [take(server) for _ in range(3)] == [(3, [1]), (4, [2, 3]), (5, [4, 5])]
    server.answers.put(Ack(5, 1, 2))
    assert take(server) == (5, [4, 5])
    assert [future.result(DEADLINE_S) for future in futures] == [2, 3, 4, 4, 5, 5]


def test_a_refused_write_goes_out_again_before_what_was_gathered(server: Server, gathering: WriteStream) -> None:
    futures = owed(server, gathering, 6)
    for _ in range(GATHER_AFTER):
        server.answers.put(Ack.of_error(UnavailableError("full")))
    for index in range(2, 6):
        server.answers.put(Ack(index, 2, 1))
    assert [future.result(DEADLINE_S) for future in futures] == [2, 3, 4, 4, 5, 5]
    again = [(2, [0]), (3, [1]), (4, [2, 3]), (5, [4, 5])]
    assert [take(server) for _ in range(6)] == [(3, [1]), (4, [2, 3]), *again]


def test_an_error_is_that_of_every_write_in_the_batch(server: Server, gathering: WriteStream) -> None:
    futures = owed(server, gathering, 6)
    for index in (2, 3, 4):
        server.answers.put(Ack(index, 1, 1))
    server.answers.put(Ack.of_error(UsageError("no such table")))
    for future in futures[SENT_AT_ONCE:]:
        with pytest.raises(UsageError, match="no such table"):
            future.result(DEADLINE_S)
    assert futures[2].result(DEADLINE_S) == 4


def test_close_sends_what_was_gathered_and_waits_for_its_answer(server: Server, client: fl.FlightClient) -> None:
    stream = make(client)
    futures = owed(server, stream, 8)
    closing = threading.Thread(target=stream.close, args=(DEADLINE_S,))
    closing.start()
    for index in range(2, 6):
        server.answers.put(Ack(index, 1, 1))
    assert [future.result(DEADLINE_S) for future in futures] == [2, 3, 4, 4, 5, 5, 5, 5]
    closing.join(DEADLINE_S)
    assert not closing.is_alive()
    names = {thread.name for thread in threading.enumerate()}
    assert names.isdisjoint({"marble-gather-t/upsert", "marble-put-t/upsert"})


def test_when_its_time_is_up_the_outcome_is_unknown_for_what_was_sent_only(
    server: Server, client: fl.FlightClient
) -> None:
    stream = make(client)
    futures = owed(server, stream, 6)
    stream.abort()
    ends: list[MarbleError | None] = [future.exception(DEADLINE_S) for future in futures]
    assert [type(end) for end in ends] == [OutcomeUnknownError] * SENT_AT_ONCE + [UnavailableError] * 2
    server.answers.put(None)
    stream.close(DEADLINE_S)


def test_closing_does_not_wait_for_a_server_that_does_not_read(server: Server, client: fl.FlightClient) -> None:
    server.reading = threading.Event()
    stream = make(client)
    rows = pa.record_batch({"k": list(range(1 << 17))}, schema=SCHEMA)
    futures: list[Future[int]] = []
    failures: list[BaseException] = []
    under_way = threading.Event()

    def write() -> None:
        try:
            while True:
                futures.append(stream.write_async(rows))
                under_way.set()
        except MarbleError as error:
            failures.append(error)

    writing = threading.Thread(target=write)
    writing.start()
    assert under_way.wait(DEADLINE_S)
    stream.close(0.5)
    writing.join(DEADLINE_S)
    assert not writing.is_alive()
    assert all(isinstance(future.exception(DEADLINE_S), OutcomeUnknownError | UnavailableError) for future in futures)
    assert isinstance(failures[0], UsageError | UnavailableError)
    server.answers.put(None)
    server.reading.set()


def test_a_server_that_falls_silent_after_a_refusal_is_given_up(
    server: Server, stream: WriteStream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(patience, "SILENCE_MAX_S", 0.1)
    written = [stream.write_async(batch(key)) for key in range(2)]
    first = stamps(server, 1)
    server.answers.put(Ack.of_error(NotLeaderError("not me", None)))
    while stamps(server, 1) != first:
        continue
    for _ in range(3):  # The first stream may take one.
        server.answers.put(Ack(5, 1, 1))
    assert [each.result(DEADLINE_S) for each in written] == [5, 5]
    assert server.streams == 2
