"""Watermarks, null keys and queues in files, in a replica that was rebuilt from a snapshot, and in a restored table."""

from __future__ import annotations

import random

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from server.cluster import eventually

import marble
from marble.commands.cli import main

SCHEMA = pa.schema({"word": pa.string(), "time": pa.int64()})
EVENTS = [{"word": word, "time": time} for word, time in [("a", 1), ("b", 5_000_000), (None, 6_000_000)]]


def fill(db):
    """Leaves the last two events in "recent", and unread in "queue"."""
    options = {"ttl": 1, "ttl_column": "time", "ttl_clock": "watermark", "nullable_key": True}
    db.create_table("recent", SCHEMA, ["word"], **options)
    db.create_table("queue", SCHEMA, None, queue_bytes_max=1 << 20)
    with db.transaction() as t:
        t.write("recent", EVENTS)
        t.write("queue", EVENTS)
        t.advance_watermark("recent", 3_000_000)
    with next(iter(db.consumer("queue", "reader", batch_rows_max=1))).transaction():
        pass


def consumed(db, table):
    found = []
    for batch in db.consumer(table, "reader", timeout_s=0):
        with batch.transaction():
            found += batch.rows.to_pylist()
    return found


def check(db):
    recent = db.table("recent")
    recent.write(EVENTS[0])  # It is behind the watermark.
    assert recent.scan().to_table().to_pylist() == EVENTS[1:]
    assert recent.get((None,)) == EVENTS[2]
    assert consumed(db, "queue") == EVENTS[1:]


def test_a_restart_keeps_them(tmp_path):
    with marble.open(tmp_path) as db:
        fill(db)
    with marble.open(tmp_path) as db:
        check(db)


def test_a_replica_gets_them_with_a_snapshot(make_cluster):
    cluster = make_cluster(1, snapshot_distance=20, segment_bytes_max=16 * 1024, changes_bytes_max=0)
    old = cluster.servers[1]
    fill(old.database)
    other = old.database.create_table("other", SCHEMA, ["word"])
    first = min(other.write(EVENTS[0]) for _ in range(100))
    old.take_snapshot()
    assert old.get_cluster_status()["purged_index"] > first
    new = cluster.join_node(2)
    old.add_node(2, cluster.joined[2])
    old.transfer_leadership(2)
    eventually(lambda: cluster.leader() == 2, "the new replica to lead")
    check(new.database)


def test_a_restored_table_keeps_its_rows_and_options(make_cluster, tmp_path):
    cluster = make_cluster(1)
    db, backup = cluster.servers[1].database, str(tmp_path / "backup")
    fill(db)
    assert main(["backup", cluster.url, backup]) == 0
    for name in ("recent", "queue"):
        db.drop_table(name)
        assert main(["restore", backup, cluster.url, "--table", name]) == 0
    assert db.table("recent").scan().to_table().to_pylist() == EVENTS[1:]
    db.table("queue").write(EVENTS[0])
    assert consumed(db, "queue")[-3:] == [*EVENTS[1:], EVENTS[0]]  # The first event may not have been purged yet.


def test_a_file_loads_into_a_table_without_a_key(make_cluster, tmp_path):
    cluster = make_cluster(1)
    db = cluster.servers[1].database
    db.create_table("queue", SCHEMA, None)
    (file := tmp_path / "events.csv").write_text("word,time\nb,2\na,1\nb,2\n")
    assert main(["load", cluster.url, "queue", str(file), "--in-steps"]) == 2
    assert main(["load", cluster.url, "queue", str(file)]) == 0
    assert [row["word"] for row in consumed(db, "queue")] == ["b", "a", "b"]


@pytest.mark.parametrize("suffix", ["csv", "json", "parquet"])
def test_null_keys_are_exported_and_loaded(tmp_path, suffix):
    directory, file = str(tmp_path / "db"), str(tmp_path / f"events.{suffix}")
    with marble.open(directory) as db:
        db.create_table("from", SCHEMA, ["word"], nullable_key=True).write(EVENTS)
        db.create_table("to", SCHEMA, ["word"], nullable_key=True)
    assert (main(["export", directory, "from", file]), main(["load", directory, "to", file])) == (0, 0)
    with marble.open(directory) as db:
        assert db.table("to").scan().to_table().to_pylist() == EVENTS


@pytest.mark.parametrize("seed", range(3))
def test_null_keys_sort_last_in_files_and_in_memory(make_cluster, seed):
    server, chance = make_cluster(1).servers[1], random.Random(seed)
    schema = pa.schema({"word": pa.string(), "number": pa.int16(), "value": pa.int64()})
    table, model = server.database.create_table("t", schema, ["word", "number"], nullable_key=True), {}
    server.database.create_index("t", ["value", "number"])
    for step in range(4):
        words, numbers = [None, "", "\0", "\1", "\2", "a" * 99], [None, None, *range(-500, 500)]
        keys = [(chance.choice(words), chance.choice(numbers)) for _ in range(3_000)]
        table.write([{"word": word, "number": number, "value": step} for word, number in keys])
        table.delete(keys[:500])
        model |= dict.fromkeys(keys, step) | dict.fromkeys(keys[:500])
        if step < 3:
            server.take_snapshot()
    living = sorted(
        (key for key in model if model[key] is not None), key=lambda key: [(each is None, each) for each in key]
    )
    assert [tuple(row.values()) for row in table.scan().to_table().to_pylist()] == [
        (*key, model[key]) for key in living
    ]
    assert table.get_many([*model])["value"].to_pylist() == [*model.values()]
    assert len(table.scan_many([None])) == sum(word is None for word, _ in living)
    table.write(rare := [{"word": "a", "number": 1, "value": 9}, {"word": None, "number": None, "value": 9}])
    assert table.scan(filter=pc.field("value") == 9).to_table().to_pylist() == rare
