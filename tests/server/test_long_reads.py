"""A client's read of many rows gives one state, whoever writes meanwhile, and also if its node goes."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pyarrow.parquet as pq
import pytest
import server.cluster
from server.cluster import PATIENT, WAIT_S, Cluster, eventually, refused
from server.test_sql import url_of

import marble
from marble.client.remote_reads import RemoteReads
from marble.client.small_reads import SmallReads
from marble.client.watchdog import StreamWatchdog
from marble.commands.cli import main
from marble.errors import UnavailableError, UsageError
from marble.model.batches import READS_MAX
from marble.model.requests import ScanRequest
from marble.node import held_views
from marble.server.actions import Actions
from marble.server.service import TablesService

SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64())])
ROWS = 20

WHOLE: dict[str, Callable[[marble.Database, marble.Table], pa.Table]] = {
    "scan": lambda db, table: table.scan().to_table(),
    "dataset": lambda db, table: table.dataset().to_table(),
    "head": lambda db, table: table.dataset().head(ROWS),
    "query": lambda db, table: db.sql(f"select * from {table.name} order by id"),
    "join": lambda db, table: db.sql(f"select id, b.n from {table.name} a join {table.name} b using (id) order by id"),
}


def all_at(n: int) -> pa.Table:
    return pa.table([range(ROWS), [n] * ROWS], schema=SCHEMA)


def holds(cluster: Cluster) -> int:
    return sum(len(each.backend.node.held_views) for each in cluster.servers.values())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """As configured by default, it keeps no past. Small scans take the way of long ones."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server.cluster, "PAST_ENTRIES", 0)
        patch.setattr(SmallReads, "scan_call", lambda *_, **__: None)
        made = Cluster(tmp_path_factory.mktemp("long"), **PATIENT)
        yield made
        made.stop()


@pytest.fixture
def db(cluster: Cluster) -> Iterator[marble.Database]:
    with marble.connect(url_of(cluster), timeout_s=WAIT_S) as found:
        for name, partitions in ("t", None), ("parts", 2):
            found.create_table(name, SCHEMA, ["id"], partitions=partitions, exist_ok=True).write(all_at(0))
        yield found


def break_scans(monkeypatch: pytest.MonkeyPatch, times: int, before: Callable[[], object] = lambda: None) -> list[int]:
    """So many scans end after a row and `before`. The list gets an item for each of them."""
    rows, left, broken = TablesService._rows, threading.Semaphore(times), []

    def first_row(service: TablesService, batches: Any) -> Iterator[pa.RecordBatch]:
        if left.acquire(blocking=False):
            broken.append(1)
            yield next(batches).slice(0, 1)
            before()
            raise fl.FlightUnavailableError("gone")
        yield from rows(service, batches)

    monkeypatch.setattr(TablesService, "_rows", first_row)
    return broken


def write_after_holds(monkeypatch: pytest.MonkeyPatch, table: marble.Table, times: int) -> None:
    hold, values = RemoteReads.hold, iter(range(1, times + 1))

    def held_and_written(*given: Any) -> object:
        found = hold(*given)
        if n := next(values, 0):
            table.write(all_at(n))
            for each in given[0]._tracker.candidates():  # All have left that state.
                given[0]._action(each, "tables", b"", WAIT_S)
        return found

    monkeypatch.setattr(RemoteReads, "hold", held_and_written)


@pytest.mark.parametrize("name", ["t", "parts"])
def test_a_join_reads_one_state_while_others_write(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    write_after_holds(monkeypatch, db.table(name), 99)
    found = db.sql(f"select a.n from {name} a join {name} b on a.id = b.id and a.n = b.n")["n"].to_pylist()
    assert (len(found), min(found), holds(cluster)) == (ROWS, 0, 0)


@pytest.mark.slow
def test_nothing_is_held_for_who_has_stopped_waiting(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    do, done = Actions.do, threading.Event()

    def late(self: Actions, context: Any, action: fl.Action) -> Any:
        if action.type != "hold_tables":
            return do(self, context, action)
        eventually(context.is_cancelled, "the end of the caller's time")
        try:
            return do(self, context, action)
        finally:
            done.set()

    monkeypatch.setattr(Actions, "do", late)
    with pytest.raises(UnavailableError):
        db._router.cluster.ask_one(cluster.config.endpoints[1], "hold_tables", b'{"ids":[]}', 3)
    assert done.wait(WAIT_S)
    assert holds(cluster) == 0


def test_a_query_that_fails_leaves_nothing_held(cluster: Cluster, db: marble.Database) -> None:
    with pytest.raises(UsageError, match="nowhere"):
        db.sql("select nowhere from t a, t b")
    assert holds(cluster) == 0


def test_the_holder_is_asked_whoever_leads_and_lets_go_by_itself(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    table, client = db.table("t"), db._router.cluster
    write_after_holds(monkeypatch, table, 1)
    read = client.hold([table.info], contextlib.ExitStack())
    for endpoint in cluster.config.endpoints.values():
        client._tracker.leader = endpoint
        assert read(table.info, ScanRequest()).read_all().to_pydict() == all_at(0).to_pydict()
    monkeypatch.setattr(held_views, "UNREAD_MAX_S", 0)
    eventually(lambda: holds(cluster) == 0, "the end of a hold that nobody releases")
    with pytest.raises(UsageError, match="is not kept"):
        read(table.info, ScanRequest())


def test_mistakes_in_holds_are_named(cluster: Cluster) -> None:
    for action, body, word in [
        ("hold_tables", {"ids": 1}, "ids"),
        ("hold_tables", {"ids": ["t"]}, "ids"),
        ("release_tables", {"token": []}, "token"),
    ]:
        with refused(UsageError, word):
            cluster.act(1, action, body)


@pytest.mark.parametrize("name", ["t", "parts"])
@pytest.mark.parametrize("read", WHOLE)
def test_who_reads_all_rows_begins_anew_and_keeps_none_from_before(
    db: marble.Database, monkeypatch: pytest.MonkeyPatch, read: str, name: str
) -> None:
    table = db.table(name)
    break_scans(monkeypatch, 1, lambda: table.write(all_at(1)))
    assert WHOLE[read](db, table).to_pydict() == all_at(1).to_pydict()


def test_so_do_counts_and_tasks(cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    async def on_a_loop() -> int:
        async with marble.aio.connect(url_of(cluster)) as own:
            return len(await (await own.table("t")).scan().to_table())

    table = db.table("t")
    for count in table.scan().count_rows, table.dataset().scanner().count_rows, lambda: asyncio.run(on_a_loop()):
        broken = break_scans(monkeypatch, 1)
        assert (count(), broken) == (ROWS, [1])


@pytest.mark.parametrize("at", [[], ["--at", "now"]])
def test_so_does_an_export(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, at: list[str]
) -> None:
    scan, moments, file = RemoteReads.scan, [], tmp_path / "rows.parquet"
    monkeypatch.setattr(RemoteReads, "scan", lambda *given: moments.append(given[2].moment) or scan(*given))
    break_scans(monkeypatch, 1, lambda: db.table("parts").write(all_at(1)))
    assert main(["export", url_of(cluster), "parts", str(file), *at]) == 0
    assert pq.read_table(file).to_pydict() == all_at(1).to_pydict()
    assert [*tmp_path.iterdir()] == [file]
    assert moments[-1] == moments[-2]
    assert bool(moments[-1]) == bool(at)


def test_an_export_leaves_a_silent_node(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    over, file = threading.Event(), tmp_path / "rows.parquet"
    break_scans(monkeypatch, 1, lambda: over.wait(2 * WAIT_S))
    monkeypatch.setattr(StreamWatchdog, "_cancel_if_gone", lambda _, endpoint, cancels: [each() for each in cancels])
    try:
        assert main(["export", url_of(cluster), "t", str(file)]) == 0
    finally:
        over.set()
    assert pq.read_table(file).num_rows == ROWS


def test_who_has_seen_rows_is_told(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    break_scans(monkeypatch, 1)
    with pytest.raises(UnavailableError, match=r"broke off .* begin it again"):
        list(db.table("t").scan())


@pytest.mark.parametrize("read", ["scan", "query"])
def test_beginning_anew_has_an_end(db: marble.Database, monkeypatch: pytest.MonkeyPatch, read: str) -> None:
    broken = break_scans(monkeypatch, 99)
    with pytest.raises(UnavailableError, match="gone"):
        WHOLE[read](db, db.table("t"))
    assert len(broken) == READS_MAX


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("read", ["scan", "dataset", "query"])
@pytest.mark.parametrize("node", ["silent", "slow"])
def test_a_silent_node_is_left_and_a_slow_one_has_the_time_once(
    cluster: Cluster, db: marble.Database, monkeypatch: pytest.MonkeyPatch, read: str, node: str
) -> None:
    over = threading.Event()
    break_scans(monkeypatch, 1, lambda: over.wait(2 * WAIT_S))
    # What the question comes to whether it is there.
    monkeypatch.setattr(
        StreamWatchdog,
        "_cancel_if_gone",
        lambda _, endpoint, cancels: node == "silent" and [each() for each in cancels],
    )
    try:
        if node == "silent":
            assert WHOLE[read](db, db.table("t")).num_rows == ROWS
        else:
            with (
                marble.connect(url_of(cluster), timeout_s=2) as hasty,
                pytest.raises(UnavailableError, match="in time"),
            ):
                WHOLE[read](hasty, hasty.table("t"))
    finally:
        over.set()


def test_a_scan_that_is_given_up_blames_no_connection(db: marble.Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its reader may run before the thread that cancels it does again."""
    over, info = threading.Event(), db.table("t").info
    break_scans(monkeypatch, 40, lambda: over.wait(2 * WAIT_S))
    with contextlib.ExitStack() as stack:
        stack.callback(over.set)
        for _ in range(40):
            reader, batches = db._router.cluster._begin_scan(info, ScanRequest())
            (timer := threading.Timer(0.003, reader.cancel)).start()
            stack.callback(timer.join)
            with pytest.raises(UnavailableError, match="no more rows"):
                list(batches)
