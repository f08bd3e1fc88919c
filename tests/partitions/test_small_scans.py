"""Scans that begin in many partitions need no thread for each, and give what they would give with one."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import PATIENT, Cluster, eventually

import marble
from marble.client.remote_reads import RemoteReads
from marble.client.small_reads import ScanCall, SmallReads
from marble.database import Consistency
from marble.errors import UsageError
from marble.runtime.deadlines import left_s, within
from marble.runtime.pool import Pool

SCHEMA = pa.schema([("id", pa.int64()), ("count", pa.int64()), ("text", pa.string())])
PARTITIONS = 4
Row = dict[str, Any]
SCANS: dict[str, tuple[dict[str, Any], Callable[[list[Row]], list[Row]]]] = {
    "all": ({}, lambda rows: rows),
    "first": ({"limit": 7}, lambda rows: rows[:7]),
    "last": ({"limit": 7, "reverse": True}, lambda rows: rows[::-1][:7]),
    "between": ({"between": (10, 19)}, lambda rows: [row for row in rows if 10 <= row["id"] <= 19]),
    "keyless": ({"columns": ["count"], "limit": 9}, lambda rows: [{"count": row["count"]} for row in rows[:9]]),
    "indexed": ({"filter": pc.field("count") == 3}, lambda rows: [row for row in rows if row["count"] == 3]),
    "filtered": (
        {"columns": ["id"], "filter": pc.field("text") == "2", "limit": 3},
        lambda rows: [{"id": row["id"]} for row in rows if row["text"] == "2"][:3],
    ),
}
"""The arguments of each, and what it gives of all rows."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("small_scans"), **PATIENT)
    yield cluster
    cluster.stop()


def connect(cluster: Cluster) -> marble.Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()))


@pytest.fixture(params=["embedded", "remote", "serving"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[marble.Database]:
    if request.param == "embedded":
        found = marble.open(tmp_path / "db")
    else:
        cluster: Cluster = request.getfixturevalue("cluster")
        found = connect(cluster) if request.param == "remote" else cluster.servers[1].database
    with found:
        yield found
        for info in found.tables():
            found.drop_table(info.name)


@pytest.fixture
def by_threads(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Gets whatever is left to threads."""
    left: list[object] = []
    each = Pool.each
    monkeypatch.setattr(Pool, "each", lambda self, act, items: (left.extend(items), each(self, act, items))[1])
    return left


def filled(db: marble.Database, name: str = "t") -> tuple[marble.Table, list[Row]]:
    table = db.create_table(name, SCHEMA, ["id"], partitions=PARTITIONS, index=["count"])
    rows = [{"id": id_, "count": id_ % 10, "text": str(id_ % 4)} for id_ in range(60)]
    table.write(rows)
    return table, rows


def await_short_way(scan: Callable[[], object], by_threads: list[object]) -> None:
    def goes_it() -> bool:
        by_threads.clear()
        scan()
        return not by_threads

    eventually(goes_it, "a scan without threads")


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("consistency", ["linearizable", "local"])
def test_they_need_no_threads(db: marble.Database, by_threads: list[object], consistency: Consistency) -> None:
    table, rows = filled(db)

    def with_leaders_known() -> None:
        table.scan(limit=1).to_table()  # A scan of all rows does not look for one that has changed.
        by_threads.clear()
        scan.to_table()

    for arguments, wanted in SCANS.values():
        scan = table.scan(**arguments, consistency=consistency)
        await_short_way(with_leaders_known, by_threads)
        eventually(lambda scan=scan, wanted=wanted: scan.to_table().to_pylist() == wanted(rows), "the rows")


@pytest.mark.slow(sample=1)
def test_they_find_every_write_that_was_answered(db: marble.Database) -> None:
    table, rows = filled(db)
    chance = random.Random(1)
    for _ in range(150):
        row = chance.choice(rows[:20])
        row.update(count=chance.randrange(5), text=str(chance.randrange(4)))
        table.write(row)
        arguments, wanted = chance.choice([*SCANS.values()])
        assert table.scan(**arguments).to_table().to_pylist() == wanted(rows)


@pytest.mark.slow(sample=1)
def test_a_former_table_reads_the_present_columns_and_nothing_of_a_dropped_one(
    db: marble.Database, by_threads: list[object]
) -> None:
    former, rows = filled(db)
    await_short_way(former.scan(limit=3).to_table, by_threads)
    db.table("t").alter(drop=["text"], add={"note": pa.string()})
    for _ in range(3):
        found = former.scan(limit=3).to_table().to_pylist()
        assert found == [{"id": row["id"], "count": row["count"], "note": None} for row in rows[:3]]
        with pytest.raises(UsageError, match="text"):
            former.scan(filter=pc.field("text") == "2").to_table()
    db.drop_table("t")
    with pytest.raises(UsageError, match="dropped"):
        former.scan(limit=3).to_table()


def test_a_partition_with_too_many_rows_is_streamed_and_not_asked_for_them_again(
    cluster: Cluster, by_threads: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    with connect(cluster) as db:
        table, rows = filled(db, "uneven")
        await_short_way(table.scan(between=(0, 59)).to_table, by_threads)
        for row in rows:
            if table.partition_of(row["id"]) < 2:
                row["text"] = "x" * 100_000
        table.write(rows)
        again: list[object] = []
        monkeypatch.setattr(SmallReads, "scan", lambda _, __, request: again.append(request))

        def streams_two() -> bool:
            by_threads.clear()
            again.clear()
            assert table.scan(between=(0, 59)).to_table().to_pylist() == rows
            return sorted(by_threads) == [0, 1] and not again

        eventually(streams_two, "a scan of which all small calls are answered")


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("answer", ["none", "refusal"])
def test_what_gets_no_answer_is_asked_for_in_the_other_way(
    cluster: Cluster, by_threads: list[object], monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    asked: Future[bool] = Future()
    if answer == "refusal":
        asked.set_result(False)
    with connect(cluster) as db:
        table, rows = filled(db, answer)
        await_short_way(table.scan(limit=7).to_table, by_threads)
        left: list[float] = []
        scan = RemoteReads.scan
        monkeypatch.setattr(RemoteReads, "scan", lambda *given: left.append(left_s(math.inf)) or scan(*given))
        monkeypatch.setattr("marble.router.partition_reads.TOGETHER_S", math.inf)
        monkeypatch.setattr(ScanCall, "ask", lambda _: asked)
        with within(12):
            assert table.scan(limit=7).to_table().to_pylist() == rows[:7]
        assert len(left) == PARTITIONS
        assert min(left) > 0, "the wait has left time for that"
