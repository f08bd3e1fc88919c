"""Partitions cost a client no thread and no connection each, whatever it does with them."""

from __future__ import annotations

import gc
import json
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from server.cluster import PATIENT, SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.client.client import ClusterClient, RemotePartition
from marble.router.group import Group
from marble.router.route import Route

PARTITIONS = 48

COUNTS = """
import json, os, sys, time, marble

def counts():
    return [len(os.listdir(f"/proc/self/{what}")) for what in ("task", "fd")]

def use(table):
    with table.changes() as changes:
        for number in range(200):
            table.write({"id": number, "name": "a"})
            assert table.get(number) == {"id": number, "name": "a"}
            assert next(changes)["id"].to_pylist() == [number]
        assert table.count_rows() == 200
        return counts()

with marble.connect(sys.argv[1]) as db:
    print(json.dumps([use(db.table("few")), use(db.table("many"))]))
"""


def url_of(cluster: Cluster) -> str:
    return "grpc://" + ",".join(cluster.config.endpoints.values())


@pytest.mark.slow
def test_many_cost_as_much_as_few(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(1, **PATIENT)
    with marble.connect(url_of(cluster)) as db:
        db.create_table("few", SCHEMA, ["id"], partitions=2)
        db.create_table("many", SCHEMA, ["id"], partitions=PARTITIONS)
    command = [sys.executable, "-P", "-c", COUNTS, url_of(cluster)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * WAIT_S)
    assert done.returncode == 0, done.stderr
    few, many = json.loads(done.stdout)
    # Sixteen threads ask several partitions at a time.
    assert max(more - less for more, less in zip(many, few, strict=True)) < PARTITIONS * 3 // 4, (few, many)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("way", ["embedded", "serving"])
def test_who_has_the_partitions_follows_them_without_threads(
    way: str, make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    db = marble.open(tmp_path / "db") if way == "embedded" else make_cluster(3, **PATIENT).servers[1].database
    with db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=8)
        with table.changes() as changes, ThreadPoolExecutor(1) as reader:
            for number in range(40):
                coming = reader.submit(next, changes)
                table.write(rows(number, number + 1))
                assert coming.result(WAIT_S)["id"].to_pylist() == [number]
            assert "marble-partition-changes" not in {each.name for each in threading.enumerate()}
            rest = reader.submit(list, changes)
            changes.close()
            assert rest.result(WAIT_S) == []


def test_who_follows_without_threads_misses_nothing_when_leaders_change(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3)
    with marble.connect(url_of(cluster)) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=4)
        with table.changes() as changes:
            written = 0

            def follows(count: int) -> None:
                nonlocal written
                table.write(rows(written, written + count))
                came: list[int] = []
                while len(came) < count:
                    came += next(changes)["id"].to_pylist()
                assert sorted(came) == list(range(written, written + count))
                written += count

            follows(40)
            cluster.stop_node(next(place.leader for place in db.partitions("t") if place.leader))
            for count in 40, 50_000, 40:
                follows(count)


def test_those_of_a_database_that_nobody_closes_end_with_its_server(make_cluster: Callable[..., Cluster]) -> None:
    before = set(threading.enumerate())
    cluster = make_cluster(1, **PATIENT)
    table = cluster.servers[1].database.create_table("t", SCHEMA, ["id"], partitions=4)

    def left() -> list[str]:
        names = (thread.name for thread in set(threading.enumerate()) - before)
        return [name for name in names if name.startswith(("marble-replies", "marble-connect", "marble-partition"))]

    for sent in [table.write_async(rows(number, number + 1)) for number in range(200)]:
        sent.result(WAIT_S)
    assert "marble-replies" in left()
    cluster.stop()
    assert not left()


@pytest.mark.slow
def test_a_worker_keeps_nothing_for_the_tables_that_it_drops(make_cluster: Callable[..., Cluster]) -> None:
    db = make_cluster().servers[1].database

    def alive() -> int:
        gc.collect()
        return sum(isinstance(each, RemotePartition | Group | Route) for each in gc.get_objects())

    before = alive()
    for partitions in (None, 3) * 6:
        table = db.create_table("passing", SCHEMA, key=["id"], partitions=partitions)
        table.write_async(rows(0, 30)).result(WAIT_S)
        db.drop_table("passing")
    eventually(lambda: alive() <= before + 12, "all gone but those of the last table")
    with pytest.raises(marble.UsageError, match="has been dropped"):
        table.write(rows(0, 30))


@pytest.mark.parametrize("step", ["group", "known"])
def test_who_seeks_a_partition_while_the_client_is_closed_hears_that(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    url = url_of(make_cluster(1, **PATIENT))
    with marble.connect(url) as db:
        db.create_table("t", SCHEMA, ["id"], partitions=2)
    owner = ClusterClient if step == "group" else RemotePartition
    taken, db = getattr(owner, step), marble.connect(url, timeout_s=2)

    def take_and_close(*args: object) -> object:
        found = taken(*args)
        db.close()
        return found

    table = db.table("t")
    monkeypatch.setattr(owner, step, take_and_close)
    with pytest.raises(marble.UsageError, match="is closed"):
        table.get_many([1])


def test_of_several_who_seek_a_partition_all_go_on_with_one_client(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    url = url_of(make_cluster(1, **PATIENT))
    with marble.connect(url) as db:
        db.create_table("t", SCHEMA, ["id"], partitions=2)
    made: list[RemotePartition] = []
    together, known = threading.Barrier(4), RemotePartition.known

    def know_together(self: RemotePartition, name: str) -> object:
        made.append(self)
        together.wait(WAIT_S)
        return known(self, name)

    monkeypatch.setattr(RemotePartition, "known", know_together)
    with marble.connect(url) as db, ThreadPoolExecutor(together.parties) as threads:
        info = db.table("t").info
        [kept] = set(threads.map(lambda _: db._router.partitions(info).part(0).group.remote, range(together.parties)))
        assert {each for each in made if not each._closed.is_set()} == {kept}
    assert all(each._closed.is_set() for each in made)
