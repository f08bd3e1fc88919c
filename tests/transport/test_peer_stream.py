"""The invariants of a stream between two nodes."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator

import pyarrow as pa
import pyarrow.flight as fl
import pytest

from marble._core.raft import ENTRY_SCHEMA, Proposal, build_entries
from marble.errors import ProtocolError
from marble.transport.link.peer_stream import FlightArrival, FlightStream
from marble.transport.security.files import PLAIN
from marble.transport.wire.errors import STREAM_ERRORS, from_flight_error, to_flight_error
from marble.types import EntryKind

DEADLINE_S = 30.0
Take = Callable[[FlightArrival], None]


class Place(fl.FlightServerBase):
    """Flight's server, which hands streams on as a node does."""

    take: Take

    def open(self) -> FlightStream:
        return FlightStream(PLAIN, f"127.0.0.1:{self.port}", ENTRY_SCHEMA, connect_timeout_s=5.0, silent_peer_s=5.0)

    def do_exchange(self, context: object, descriptor: object, reader: object, writer: object) -> None:
        try:
            self.take(FlightArrival(reader, writer))
        except fl.FlightError:
            raise
        except Exception as error:
            raise to_flight_error(error) from None


@pytest.fixture
def place() -> Iterator[Place]:
    with Place("grpc://127.0.0.1:0") as server:
        yield server


def rows(bytes_: int) -> pa.RecordBatch:
    return build_entries(0, 1, 1, [Proposal(EntryKind.WRITE, 1, pa.py_buffer(bytes(bytes_)), 0, 0)])


def write_many(stream: FlightStream) -> None:
    for _ in range(1000):
        stream.write(b"more", None)


def test_chunks_arrive_whole_in_order_and_answers_come_back(place: Place) -> None:
    seen: queue.SimpleQueue[tuple[bytes, int]] = queue.SimpleQueue()

    def take(arrival: FlightArrival) -> None:
        for metadata, batch in arrival:
            assert metadata is not None
            seen.put((metadata.to_pybytes(), -1 if batch is None else batch.num_rows))
            if batch is None:
                assert arrival.answer(b"re " + metadata.to_pybytes())

    place.take = take
    stream = place.open()
    for number in range(50):
        stream.write(b"%d" % number, rows(64) if number % 3 else None)
        if not number % 3:
            assert stream.answer() == b"re %d" % number
    stream.finish()
    assert [seen.get(timeout=DEADLINE_S) for _ in range(50)] == [(b"%d" % n, 1 if n % 3 else -1) for n in range(50)]
    stream.close()
    stream.close()


def test_refusal_that_was_put_into_words_arrives_in_them(place: Place) -> None:
    def take(arrival: FlightArrival) -> None:
        next(iter(arrival))
        raise ProtocolError("you are not who you say")

    place.take = take
    stream = place.open()
    stream.write(b"hello", None)
    with pytest.raises(fl.FlightError) as caught:
        stream.answer()
    told = from_flight_error(caught.value)
    assert isinstance(told, ProtocolError)
    assert "not who you say" in str(told)
    with pytest.raises(STREAM_ERRORS):
        write_many(stream)
    stream.close()


def test_end_without_an_answer_is_none(place: Place) -> None:
    place.take = lambda arrival: None
    stream = place.open()
    with contextlib.suppress(*STREAM_ERRORS):
        stream.write(b"hello", None)
    assert stream.answer() is None
    stream.close()


def test_writer_waits_for_a_reader_that_does_not_and_cancelling_ends_it(place: Place) -> None:
    release = threading.Event()
    broke: queue.SimpleQueue[str] = queue.SimpleQueue()

    def take(arrival: FlightArrival) -> None:
        chunks = iter(arrival)
        next(chunks)
        release.wait(DEADLINE_S)
        try:
            for _ in chunks:
                pass
            broke.put("end")
        except STREAM_ERRORS:
            broke.put("break")

    place.take = take
    stream = place.open()
    written = 0
    failed: queue.SimpleQueue[BaseException] = queue.SimpleQueue()

    def write() -> None:
        nonlocal written
        try:
            while True:
                stream.write(b"x", rows(1 << 20))
                written += 1
        except STREAM_ERRORS as error:
            failed.put(error)

    writer = threading.Thread(target=write)
    writer.start()
    before = -1
    while before != written:
        before = written
        writer.join(0.2)
    assert 1 <= written < 64
    stream.cancel()
    assert isinstance(failed.get(timeout=DEADLINE_S), STREAM_ERRORS)
    writer.join(DEADLINE_S)
    release.set()
    # Over Flight a reader cannot tell one from the other; it has no gap in either.
    assert broke.get(timeout=DEADLINE_S) in ("break", "end")
    stream.close()


def test_cancelling_ends_an_answer_that_waits(place: Place) -> None:
    place.take = lambda arrival: [None for _ in arrival] and None
    stream = place.open()
    stream.write(b"hello", None)
    timer = threading.Timer(0.05, stream.cancel)
    timer.start()
    with pytest.raises(STREAM_ERRORS):
        stream.answer()
    timer.join(DEADLINE_S)
    stream.close()
