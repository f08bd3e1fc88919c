"""Subscribers that catch up get what the log would give, and it is read once for all of them."""

from __future__ import annotations

import random
from collections.abc import Callable
from types import SimpleNamespace

import pyarrow as pa
import pytest
from server.cluster import Cluster
from server.conftest import make_cluster

import marble
from marble._core.raft import EntryGatherer, Proposal, build_entries
from marble.logstore.log import Log
from marble.node import entry_cache
from marble.node.entry_cache import EntryCache
from marble.types import EntryKind

__all__ = ["make_cluster"]

ENTRIES = 1000


class CountingLog:
    def __init__(self, chance: random.Random, group: int = 0) -> None:
        payloads = (pa.py_buffer(chance.randbytes(64 * chance.choice([1, 1, 2, 40]))) for _ in range(ENTRIES))
        self.entries = build_entries(group, 1, 1, [Proposal(EntryKind.COMMAND, 0, each) for each in payloads])
        self.given = 0

    def first_index(self, group: int) -> int:
        return 1

    def read(self, group: int, first: int, end: int, bytes_max: int) -> pa.RecordBatch:
        assert 1 <= first < end <= ENTRIES + 1
        gathered = EntryGatherer(group, first, bytes_max)
        for index in range(first, end):
            if not gathered.full:
                gathered.add(self.entries, index - 1, 1)
        self.given += gathered.end - first
        return gathered.batch()


@pytest.mark.parametrize("kept", [0, 100_000, 10_000_000])
def test_it_gives_what_the_log_has(kept: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_cache, "CACHE_BYTES_MAX", kept)
    chance = random.Random(kept)
    log = CountingLog(chance)
    for _ in range(20):
        shared = EntryCache(log)
        for _ in range(20):
            first = chance.randint(1, ENTRIES)
            end, bytes_max = chance.randint(first, ENTRIES) + 1, chance.choice([1, 30_000, 100_000, 1 << 22])
            assert shared.read(0, first, end, bytes_max).equals(log.read(0, first, end, bytes_max))
            assert sum(run.nbytes for run in shared._runs) <= kept


def test_groups_share_the_bound_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_cache, "CACHE_BYTES_MAX", 300_000)
    chance = random.Random(3)
    logs = [CountingLog(chance, group) for group in range(3)]
    cache = EntryCache(SimpleNamespace(read=lambda group, *more: logs[group].read(group, *more)))
    for _ in range(300):
        first = chance.randint(1, ENTRIES - 100)
        for group in chance.sample(range(3), 2):
            asked = group, first, first + chance.choice([1, 100]), 1 << 22
            assert cache.read(*asked).equals(logs[group].read(*asked))
        assert sum(run.nbytes for run in cache._runs) <= 300_000


def test_a_log_that_grows_is_read_about_once() -> None:
    shared = EntryCache(log := CountingLog(random.Random(1)))
    for end in range(10, ENTRIES, 5):
        assert shared.read(0, 1 + end % 7, end, 1 << 22).num_rows == end - 1 - end % 7
    assert log.given < 6 * ENTRIES  # By themselves they would read a hundred times as many.


def test_followers_of_a_node_share(make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch) -> None:
    made, given = make_cluster(1), []
    read = Log.read
    with marble.connect("grpc://" + made.config.endpoints[1]) as db:
        tables = [db.create_table(f"t{n}", pa.schema([("id", pa.int64())]), ["id"]) for n in range(10)]
        since = tables[0].write({"id": -1})
        for id_ in range(200):
            tables[id_ % 10].write({"id": id_})
        assert tables[9].count_rows() == 20
        monkeypatch.setattr(Log, "read", lambda *args: (given.append(found := read(*args)), found)[1])
        for number, table in enumerate(tables):
            ids = [id_ for batch in table.changes(since=since, timeout_s=0) for id_ in batch["id"].to_pylist()]
            assert ids == list(range(number, 200, 10))
    assert 200 <= sum(each.num_rows for each in given) < 400
