"""A relayed stream of writes against a leader that we hold in hand."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.flight as fl
import pytest

from marble.errors import (
    InvariantError,
    NotLeaderError,
    OutcomeUnknownError,
    UnavailableError,
    UsageError,
)
from marble.transport.port.relayed_writes import RelayedWrites
from marble.transport.wire.acks import Ack, Stamp, decode_stamp, encode_ack

SCHEMA = pa.schema([("k", pa.int64())])
DEADLINE_S = 30.0


def batch(key: int) -> pa.RecordBatch:
    return pa.record_batch({"k": [key]}, schema=SCHEMA)


class Server(fl.FlightServerBase):
    """Hands what arrives to the test, and answers what the test says. An answer of None ends the stream with an error."""

    def __init__(self) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self.got: queue.Queue[int] = queue.Queue()
        self.stamps: queue.Queue[Stamp | None] = queue.Queue()
        self.answers: queue.Queue[Ack | None] = queue.Queue()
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
        refusing = self.streams <= self.refusing
        for chunk in reader:
            self.got.put(chunk.data.column("k")[0].as_py())
            self.stamps.put(None if chunk.app_metadata is None else decode_stamp(chunk.app_metadata))
            assert self._open.wait(DEADLINE_S)
            answer = Ack.of_error(NotLeaderError("not me", None)) if refusing else self.answers.get(timeout=DEADLINE_S)
            if answer is None:
                raise fl.FlightServerError("gone")
            writer.write_metadata(encode_ack(answer))


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.fixture
def stream(server: Server) -> Iterator[RelayedWrites]:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    stream = RelayedWrites(("t", "upsert"), SCHEMA, lambda deadline, failed: client, DEADLINE_S)
    yield stream
    stream.close(DEADLINE_S)
    client.close()


def test_writes_are_sent_and_answered_in_order(server: Server, stream: RelayedWrites) -> None:
    futures = [stream.write(batch(key)) for key in range(20)]
    for key in range(20):
        server.answers.put(Ack(index=key + 7, term=3, value=1))
    assert [future.result(DEADLINE_S).index for future in futures] == list(range(7, 27))
    assert [server.got.get() for _ in range(20)] == list(range(20))
    assert server.streams == 1


def test_a_refused_write_is_sent_again_with_those_after_it_in_order(server: Server, stream: RelayedWrites) -> None:
    server.refusing = 2
    for index in (1, 2, 3):
        server.answers.put(Ack(index, 1, 1))
    futures = [stream.write(batch(key)) for key in range(3)]
    assert [future.result(DEADLINE_S).index for future in futures] == [1, 2, 3]
    got = [server.got.get() for _ in range(server.got.qsize())]
    assert got[-3:] == [0, 1, 2]


def test_a_refused_write_does_not_overtake_a_later_one_that_took_effect(server: Server, stream: RelayedWrites) -> None:
    server.answers.put(Ack(1, 1, 1))
    stream.write(batch(9)).result(DEADLINE_S)
    assert server.got.get(timeout=DEADLINE_S) == 9
    # The stream is open, so both are on the wire before the first is answered.
    first, second = stream.write(batch(0)), stream.write(batch(1))
    assert server.got.get(timeout=DEADLINE_S) == 0
    server.answers.put(Ack.of_error(UnavailableError("full")))
    server.answers.put(Ack(5, 1, 1))
    assert second.result(DEADLINE_S).index == 5
    with pytest.raises(UnavailableError, match="full"):
        first.result(DEADLINE_S)
    assert server.streams == 1


def test_an_answer_that_never_comes_is_an_unknown_outcome_and_the_stream_mends_itself(
    server: Server, stream: RelayedWrites
) -> None:
    server.answers.put(None)
    with pytest.raises(OutcomeUnknownError):
        stream.write(batch(1)).result(DEADLINE_S)
    server.answers.put(Ack(9, 1, 1))
    assert stream.write(batch(2)).result(DEADLINE_S).index == 9


def test_a_silent_server_is_given_up_at_the_deadline(server: Server) -> None:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    stream = RelayedWrites(("t", "upsert"), SCHEMA, lambda deadline, failed: client, DEADLINE_S)
    future = stream.write(batch(1))
    assert server.got.get(timeout=DEADLINE_S) == 1
    stream.expire(time.monotonic())
    assert not future.done()
    stream.expire(time.monotonic() + 2 * DEADLINE_S)
    with pytest.raises(OutcomeUnknownError):
        future.result(DEADLINE_S)
    server.answers.put(None)
    stream.close(DEADLINE_S)
    client.close()


def test_a_wrong_batch_fails_alone(server: Server, stream: RelayedWrites) -> None:
    server.answers.put(Ack.of_error(UsageError("no such column")))
    server.answers.put(Ack(4, 1, 1))
    bad, good = stream.write(batch(0)), stream.write(batch(1))
    with pytest.raises(UsageError, match="no such column"):
        bad.result(DEADLINE_S)
    assert good.result(DEADLINE_S).index == 4


def test_when_no_node_can_be_found_nothing_was_sent() -> None:
    def locate(deadline: float, failed: bool) -> fl.FlightClient:
        raise UnavailableError("nobody leads")

    stream = RelayedWrites(("t", "upsert"), SCHEMA, locate, DEADLINE_S)
    with pytest.raises(UnavailableError, match="nobody leads"):
        stream.write(batch(0)).result(DEADLINE_S)
    stream.close(DEADLINE_S)


def test_after_a_fault_of_ours_all_have_an_answer_and_the_next_write_goes(
    server: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    faults = [RuntimeError("nobody thought of it")]

    def locate(deadline: float, failed: bool) -> fl.FlightClient:
        if faults:
            raise faults.pop()
        return client

    stream = RelayedWrites(("t", "upsert"), SCHEMA, locate, DEADLINE_S)
    with pytest.raises(InvariantError, match=r"could not be sent: .*nobody thought of it"):
        stream.write(batch(1)).result(DEADLINE_S)
    # The same when an answer has come: what it says is not known.
    with monkeypatch.context() as patched:
        patched.setattr(Ack, "error", lambda ack: {}["nobody thought of it"])
        server.answers.put(Ack(2, 1, 1))
        with pytest.raises(OutcomeUnknownError, match="its answer was lost"):
            stream.write(batch(2)).result(DEADLINE_S)
    server.answers.put(Ack(3, 1, 1))
    assert stream.write(batch(3)).result(DEADLINE_S).index == 3
    stream.close(DEADLINE_S)
    client.close()
    assert "could not be opened" in caplog.text


def test_a_write_that_meets_the_stop_of_its_node_may_be_sent_again(stream: RelayedWrites) -> None:
    stream.abort()
    with pytest.raises(UnavailableError, match="nothing was sent"):
        stream.write(batch(0))


def test_close_ends_the_thread_and_refuses_more(server: Server) -> None:
    client = fl.connect(f"grpc://127.0.0.1:{server.port}")
    stream = RelayedWrites(("t", "upsert"), SCHEMA, lambda deadline, failed: client, DEADLINE_S)
    server.answers.put(Ack(1, 1, 1))
    assert stream.write(batch(0)).result(DEADLINE_S).index == 1
    stream.close(DEADLINE_S)
    assert not [thread for thread in threading.enumerate() if thread.name == "marble-put-t/upsert"]
    with pytest.raises(UsageError):
        stream.write(batch(1))
    client.close()


def stamps(server: Server, count: int) -> list[tuple[int, int, int]]:
    """The next `count` arrivals: session, sequence and key of each."""
    found = []
    for _ in range(count):
        key = server.got.get(timeout=DEADLINE_S)
        stamp = server.stamps.get(timeout=DEADLINE_S)
        assert stamp is not None
        found.append((stamp.session, stamp.sequence, key))
    return found


def test_a_write_without_a_stamp_gets_none(server: Server, stream: RelayedWrites) -> None:
    server.answers.put(Ack(1, 1, 1))
    stream.write(batch(7)).result(DEADLINE_S)
    assert server.stamps.get(timeout=DEADLINE_S) is None


# -- with somebody else's stamps ---------------------------------------------------------------------------------------


def test_stamps_of_others_pass_through_and_are_not_repeated(server: Server, stream: RelayedWrites) -> None:
    server.answers.put(Ack(1, 1, 1))
    assert stream.write(batch(0), Stamp(7, 3)).result(DEADLINE_S).index == 1
    assert stamps(server, 1) == [(7, 3, 0)]
    server.answers.put(None)
    with pytest.raises(OutcomeUnknownError):
        stream.write(batch(1), Stamp(7, 4)).result(DEADLINE_S)


@pytest.mark.parametrize("answer", [None, Ack.of_error(OutcomeUnknownError("not decided"))])
def test_after_an_outcome_that_it_cannot_tell_a_stream_of_others_stamps_takes_no_more(
    server: Server, stream: RelayedWrites, answer: Ack | None
) -> None:
    server.answers.put(answer)
    with pytest.raises(OutcomeUnknownError):
        stream.write(batch(0), Stamp(7, 1)).result(DEADLINE_S)
    # Whoever has the stamps sends both again, in order; here the second would be first.
    with pytest.raises(UnavailableError, match="outcome of an earlier write"):
        stream.write(batch(1), Stamp(7, 2)).result(DEADLINE_S)
    assert server.got.qsize() == 1
