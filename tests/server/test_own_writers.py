"""Many threads of a node's process that write and wait: each gets the outcome of its own write."""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import WAIT_S, Cluster, eventually, free_endpoints

import marble
from marble._core.router import Sequencer
from marble.errors import OutcomeUnknownError, UsageError

SCHEMA = pa.schema([pa.field("id", pa.int64(), nullable=False), ("v", pa.float64())])
THREADS = 24
NAMES = (f"own{number}" for number in itertools.count())


def rows(keys: list[int | None], value: float) -> pa.RecordBatch:
    return pa.record_batch([pa.array(keys, pa.int64()), pa.array([value] * len(keys), pa.float64())], schema=SCHEMA)


def on_threads(work: Callable[[int], list[int]]) -> list[int]:
    with ThreadPoolExecutor(THREADS) as threads:
        return [index for each in threads.map(work, range(THREADS)) for index in each]


def content(table: marble.Table) -> dict[int, float]:
    found = table.scan().to_table()
    return dict(zip(found["id"].to_pylist(), found["v"].to_pylist(), strict=True))


@pytest.fixture(params=["open", "leader"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[marble.Database]:
    if request.param == "open":
        with marble.open(tmp_path) as found:
            yield found
    else:
        cluster: Cluster = request.getfixturevalue("shared")
        yield cluster.servers[cluster.leader()].database


@pytest.mark.slow
def test_whatever_they_do_at_once_each_finds_what_he_did(db: marble.Database) -> None:
    one, two, former = (db.create_table(next(NAMES), SCHEMA, ["id"]) for _ in range(3))
    db.table(former.name).alter(add={"note": pa.string()})
    expected: dict[str, dict[int, float]] = {table.name: {} for table in (one, two, former)}

    def work(thread: int) -> list[int]:
        chance, indexes = random.Random(thread), []
        for turn in range(40):
            table = chance.choice([one, one, db.table(one.name) if turn % 20 == 0 else one, two, former])
            keys = [10_000 * thread + key for key in chance.sample(range(10_000), chance.choice([1, 3] * 15 + [5000]))]
            match chance.randrange(8):
                case 0:
                    with pytest.raises(UsageError, match="null"):
                        table.write(rows([*keys, None], turn))
                    continue
                case 1:
                    keys = [key for key in [*expected[table.name]] if key // 10_000 == thread][:2] or keys
                    indexes.append(table.delete(keys))
                    for key in keys:
                        expected[table.name].pop(key, None)
                case 2:
                    with db.transaction() as t:
                        t.write(one, rows(keys, turn))
                        t.write(two, rows(keys, turn))
                    for each in (one, two):
                        expected[each.name].update(dict.fromkeys(keys, turn))
                case _:
                    indexes.append(table.write(rows(keys, turn)))
                    expected[table.name].update(dict.fromkeys(keys, turn))
            assert (table.get(keys[0]) or {}).get("v") == expected[table.name].get(keys[0])
        assert indexes == sorted(set(indexes))
        return indexes

    on_threads(work)
    assert {table.name: content(table) for table in (one, two, former)} == expected


@pytest.mark.parametrize("number", [pa.float64(), pa.int64()], ids=str)
def test_concurrent_sums_all_count(db: marble.Database, number: pa.DataType) -> None:
    table = db.create_table(next(NAMES), SCHEMA.set(1, pa.field("v", number)), ["id"], merge={"v": "sum"})
    on_threads(lambda key: [table.write({"id": key, "v": 1}) for _ in range(40)])
    assert content(table) == dict.fromkeys(range(THREADS), 40)


@pytest.mark.slow
def test_each_sum_counts_once_while_the_lead_comes_and_goes(make_cluster: Callable[..., Cluster]) -> None:
    cluster, done = make_cluster(), threading.Event()
    table = cluster.servers[1].database.create_table("t", SCHEMA, ["id"], merge={"v": "sum"})
    indexes: list[list[int]] = [[] for _ in range(THREADS)]

    def add(key: int) -> None:
        while not done.is_set():
            indexes[key].append(table.write({"id": key, "v": 1}))

    with ThreadPoolExecutor(THREADS) as threads:
        adding = threads.map(add, range(THREADS))
        try:
            for to in (1, 2, 1, 3, 1, 2):
                if (leader := cluster.leader()) != to:
                    cluster.servers[leader].backend.node.transfer_leadership(to).result(WAIT_S)
                enough = min(map(len, indexes)) + 20
                eventually(lambda enough=enough: min(map(len, indexes)) >= enough, "writes of each thread")
        finally:
            done.set()
        list(adding)
    assert content(table) == {key: len(own) for key, own in enumerate(indexes)}
    assert all(own == sorted({*own}) for own in indexes)


def test_all_writers_get_their_reply_after_the_disk_has_hung(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db, ThreadPoolExecutor(THREADS) as threads:
        table = db.create_table("t", SCHEMA, ["id"])
        last = db.status()["last_index"]
        with db._router.host.catalog.node._log.appender:
            written = [threads.submit(table.write, rows([key], key)) for key in range(THREADS)]
            eventually(lambda: sum(each.count for each in [*db._router._sequencers]) == THREADS, "all writers")
        assert min(each.result(WAIT_S) for each in written) == last + 1
        assert content(table) == {key: key for key in range(THREADS)}


def test_nobody_waits_beyond_his_time_behind_one_who_hangs_at_the_disk(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db, ThreadPoolExecutor(THREADS) as threads:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows([0], 0))
        with db._router.host.catalog.node._log.appender:
            written = [threads.submit(Sequencer(0.01).run, table._write_of(rows([key], key))) for key in range(THREADS)]
            eventually(lambda: sum(each.done() for each in written) >= THREADS - 1, "writers who give up")
            errors = {type(each.exception()) for each in written if each.done()}
            assert errors <= {OutcomeUnknownError, marble.UnavailableError}


def test_a_worker_that_closes_waits_for_the_write_of_another_thread(tmp_path: Path) -> None:
    config = marble.RaftClusterConfig("closing", free_endpoints(1))
    with ThreadPoolExecutor(2) as threads, marble.serve(config, tmp_path, timeout_s=WAIT_S) as db:
        table, router = db.create_table("t", SCHEMA, ["id"]), db._router
        with router.host.catalog.node._log.appender:
            waiting = threads.submit(table.write, rows([1], 1))
            eventually(lambda: any(each.count for each in [*router._sequencers]), "a caller who waits")
            closing = threads.submit(db.close)
            eventually(lambda: router._refusal is not None, "the start of closing")
        assert waiting.result(WAIT_S) > 0
        closing.result(WAIT_S)
