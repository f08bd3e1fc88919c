"""Calls of kind 129 do what docs/reference/flight.md, "Changes by calls", tells other Flight clients."""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, rows
from server.test_foreign_tables import ELSEWHERE, FOLLOW, QUIET, Calls

import marble
from marble._core.raft import ENTRY_SCHEMA, decode_payload


@pytest.fixture
def db(shared: Cluster) -> Iterator[marble.Database]:
    with marble.connect("grpc://" + ",".join(shared.config.endpoints.values()), timeout_s=WAIT_S) as db:
        yield db


@pytest.fixture
def calls(shared: Cluster) -> Iterator[Calls]:
    made = Calls(shared.client(shared.leader()))
    yield made
    made.reader.cancel()
    with contextlib.suppress(fl.FlightError):
        made.writer.close()


def indexes(calls: Calls) -> list[int]:
    """The log indexes of the entries in the next answer that has some."""
    _, outcome, said = calls.news()
    assert outcome == 0
    return decode_payload(pa.py_buffer(said), ENTRY_SCHEMA)["index"].to_pylist()


def test_it_brings_the_entries_of_its_table_and_reports_progress(db: marble.Database, table: str, calls: Calls) -> None:
    followed, other = db.table(table), db.create_table(f"{table}_other", SCHEMA, ["id"])
    since = followed.write(rows(0, 1))
    calls.follow(followed.info.id, since)
    assert calls.answer()[:2] == (since, QUIET)
    for change in (lambda: followed.write(rows(1, 3)), lambda: followed.delete([1])):
        other.write(rows(0, 1))
        index = change()
        assert indexes(calls) == [index]
    last = other.write(rows(0, 1))
    while (answer := calls.answer())[0] < last:
        assert answer[1] == QUIET


@pytest.mark.parametrize("change", ["conditional", "range", "alter", "drop"])
def test_it_ends_where_entries_do_not_tell_the_change(
    db: marble.Database, table: str, calls: Calls, change: str
) -> None:
    followed = db.table(table)
    calls.follow(followed.info.id, followed.write(rows(0, 1)))
    assert calls.answer()[1] == QUIET
    {
        "conditional": lambda: followed.write(rows(1, 2), if_absent=True),
        "range": lambda: followed.delete_range(between=(0, 5)),
        "alter": lambda: followed.alter(add={"more": pa.int8()}),
        "drop": lambda: db.drop_table(table),
    }[change]()
    assert calls.news()[1] == ELSEWHERE


def test_it_waits_for_acknowledgements(
    db: marble.Database, table: str, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.server.entry_calls.WINDOW_BYTES", 50_000)
    followed = db.table(table)
    calls.follow(followed.info.id, followed.write(rows(0, 1)))
    large = followed.write(rows(1, 2, "x" * 100_000))
    while (chunk := calls.reader.read_chunk()).data is None:
        continue  # A large payload comes as the message's batch.
    small = followed.write(rows(2, 3))
    assert [calls.answer()[:2] for _ in range(2)] == [(large, QUIET)] * 2
    calls.send(2, FOLLOW, 0, struct.pack("<Q", chunk.data.nbytes), sequence=1)
    assert indexes(calls) == [small]


def test_a_call_that_names_no_table_is_ended(calls: Calls) -> None:
    calls.follow(0, 0)
    assert calls.answer()[1] == ELSEWHERE
