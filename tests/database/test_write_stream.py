"""Streams of writes: how many fly, in which order, and what an error leaves behind."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future

import pyarrow as pa
import pytest

import marble
from marble._core.router import Pending
from marble.database import Table, window
from marble.database.window import WRITES_IN_FLIGHT_BYTES_MAX, WRITES_IN_FLIGHT_MAX
from marble.errors import OutcomeUnknownError, UnavailableError, UsageError

SCHEMA = pa.schema([("id", pa.int64()), ("name", pa.string()), ("score", pa.float64())])


def people(*rows: tuple[int, str | None, float | None]) -> pa.RecordBatch:
    return pa.RecordBatch.from_pylist([dict(zip(SCHEMA.names, row, strict=True)) for row in rows], SCHEMA)


class HeldWrites:
    """The writes of a table wait until the test completes them."""

    def __init__(self, table: Table) -> None:
        self.flying: list[tuple[pa.RecordBatch, Pending]] = []
        self.called = threading.Semaphore(0)
        table._route.change_rows = self._change_rows

    def _change_rows(self, kind: int, batch: pa.RecordBatch) -> Pending:
        def start(write: Pending) -> None:
            self.flying.append((batch, write))
            self.called.release()

        write = Pending(start)
        write.key = 0
        return write

    def complete(self, answer: int | Exception) -> None:
        _, write = self.flying.pop(0)
        write.finish(*((None, answer) if isinstance(answer, Exception) else (answer,)))


def batches(count: int, width: int = 1) -> pa.Table:
    return pa.Table.from_batches([people((i, "x" * width, 0.0)) for i in range(count)])


class TestWriteStream:
    @pytest.fixture
    def table(self, request: pytest.FixtureRequest) -> Iterator[Table]:
        with marble.open(":memory:", max_entry_size=getattr(request, "param", WRITES_IN_FLIGHT_BYTES_MAX)) as db:
            yield db.create_table("people", SCHEMA, ["id"])

    @pytest.fixture
    def held(self, table: Table) -> HeldWrites:
        return HeldWrites(table)

    def run(self, table: Table, data: object) -> Future[int]:
        """Write on another thread."""
        outcome: Future[int] = Future()

        def write() -> None:
            try:
                outcome.set_result(table.write(data))
            except Exception as error:
                outcome.set_exception(error)

        threading.Thread(target=write, daemon=True).start()
        return outcome

    def await_calls(self, held: HeldWrites, count: int) -> None:
        for _ in range(count):
            assert held.called.acquire(timeout=30)

    def test_pipelines_up_to_a_count(self, table: Table, held: HeldWrites) -> None:
        outcome = self.run(table, batches(WRITES_IN_FLIGHT_MAX + 2))
        self.await_calls(held, WRITES_IN_FLIGHT_MAX)
        assert len(held.flying) == WRITES_IN_FLIGHT_MAX
        held.complete(10)
        self.await_calls(held, 1)
        assert len(held.flying) == WRITES_IN_FLIGHT_MAX
        held.complete(11)
        self.await_calls(held, 1)
        for index in range(WRITES_IN_FLIGHT_MAX):
            held.complete(12 + index)
        assert outcome.result(timeout=30) == 11 + WRITES_IN_FLIGHT_MAX

    def test_pipelines_up_to_bytes(self, table: Table, held: HeldWrites) -> None:
        outcome = self.run(table, batches(3, WRITES_IN_FLIGHT_BYTES_MAX // 2))
        self.await_calls(held, 1)
        assert not held.called.acquire(timeout=0.02)
        held.complete(1)
        self.await_calls(held, 1)
        held.complete(2)
        self.await_calls(held, 1)
        held.complete(3)
        assert outcome.result(timeout=30) == 3

    def test_first_error_is_raised_when_nothing_flies_any_more(self, table: Table, held: HeldWrites) -> None:
        outcome = self.run(table, batches(4))
        self.await_calls(held, 4)
        held.complete(1)
        held.complete(OutcomeUnknownError("lost"))
        held.complete(UnavailableError("later"))
        assert not outcome.done()
        held.complete(4)
        with pytest.raises(OutcomeUnknownError, match="lost") as caught:
            outcome.result(timeout=30)
        assert caught.value.__notes__ == ["at batch 2 of the stream into table 'people'"]

    @pytest.mark.parametrize("table", [4000], indirect=True)
    def test_an_error_within_a_large_batch_says_how_many_rows_are_written(self, table: Table, held: HeldWrites) -> None:
        outcome = self.run(table, people(*((i, "x" * 100, 0.0) for i in range(60))))
        self.await_calls(held, 8)
        assert [len(batch) for batch, _ in held.flying] == [7, 8] * 4
        first = held.flying[0][0].num_rows
        held.complete(1)
        held.complete(UnavailableError("later"))
        for number in range(len(held.flying)):
            held.complete(number)
        with pytest.raises(UnavailableError) as caught:
            outcome.result(timeout=30)
        assert caught.value.__notes__[1].endswith(f"the {first} rows or keys before it are written")

    def test_the_note_names_the_earliest_that_failed(self, table: Table, held: HeldWrites) -> None:
        wrong = pa.RecordBatch.from_arrays([pa.nulls(1, pa.int64()), pa.array(["a"]), pa.array([0.0])], SCHEMA.names)
        outcome = self.run(
            table, pa.RecordBatchReader.from_batches(SCHEMA, [people((1, "a", 0.0)), people((2, "a", 0.0)), wrong])
        )
        self.await_calls(held, 2)
        held.complete(UnavailableError("later"))
        held.complete(2)
        with pytest.raises(UsageError) as caught:
            outcome.result(timeout=30)
        assert caught.value.__notes__ == ["at batch 1 of the stream into table 'people'"]

    def test_wrong_batch_in_the_stream(self, table: Table, held: HeldWrites) -> None:
        wrong = pa.RecordBatch.from_arrays(
            [pa.nulls(1, pa.int64()), pa.array(["a"]), pa.array([0.0])], names=SCHEMA.names
        )
        outcome = self.run(
            table, pa.RecordBatchReader.from_batches(SCHEMA, [people((1, "a", 0.0)), wrong, people((2, "a", 0.0))])
        )
        self.await_calls(held, 1)
        held.complete(2)
        with pytest.raises(UsageError, match="is null in row 0") as caught:
            outcome.result(timeout=30)
        assert caught.value.__notes__ == ["at batch 2 of the stream into table 'people'"]
        assert not held.flying


def test_a_write_that_is_never_decided_ends_as_unknown() -> None:
    with pytest.raises(OutcomeUnknownError, match="may still take effect"):
        window.outcome(Future(), 0.01)
