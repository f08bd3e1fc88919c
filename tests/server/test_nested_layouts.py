"""However a valid nested column lies in memory, its values are stored and given back. What stops a replica stops it at each start."""

from __future__ import annotations

import os
import struct
from pathlib import Path
from random import Random

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt
import pytest
from nested_columns import some_column, some_field, values_of
from server.cluster import WAIT_S, Cluster

import marble

SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")


def like(type_: pa.DataType) -> pa.DataType:
    """As another tool has it: all may be null, and lists have offsets of another width."""
    if pt.is_struct(type_):
        return pa.struct([(field.name, like(field.type)) for field in reversed(list(type_))])
    if pt.is_map(type_):
        return pa.map_(type_.key_type, like(type_.item_type))
    if pt.is_fixed_size_list(type_):
        return pa.list_(like(type_.value_type), type_.list_size)
    if pt.is_nested(type_):
        return (pa.large_list if pt.is_list(type_) else pa.list_)(like(type_.value_type))
    return type_


def rows_of(table: marble.Table) -> dict[int, object]:
    rows = table.scan().to_table()
    rows.validate(full=True)
    return dict(zip(rows["id"].to_pylist(), rows["value"].to_pylist(), strict=True))


def write_some(db: marble.Database, table: marble.Table, rng: Random) -> dict[int, object]:
    """Returns what was taken."""
    type_, keys = table.schema.field("value").type, rng.sample(range(6), rng.choice([1, 1, 2, 4]))
    values = some_column(rng, rng.choice([type_, type_, like(type_)]), len(keys), rng.choice([0, 0, 0.2]))
    rows = pa.record_batch({"id": keys, "value": values})
    if values.type == type_:
        rows = pa.record_batch(rows.columns, schema=table.schema)
    try:
        if (draw := rng.random()) < 0.4 or (table.partitions and draw > 0.7):
            table.write(rows)
        elif draw <= 0.7:
            # Such writes are joined.
            for each in [table.write_async(rows) for _ in range(3)]:
                each.result(WAIT_S)
        else:
            with db.transaction() as t:
                t.write(table, rows)
    except marble.UsageError as error:
        if "null" not in str(error):
            raise
        return {}
    return dict(zip(keys, values_of(values), strict=True))


def test_an_empty_list_of_lists_whose_items_begin_later(tmp_path: Path) -> None:
    inner = pa.list_(pa.field("item", pa.int8(), nullable=False))
    lists = pa.ListArray.from_arrays([2, 3], pa.array([1, 2, 3], pa.int8()), type=inner)
    rows = pa.record_batch({"id": [1], "value": pa.ListArray.from_arrays([0, 0], lists)})
    with marble.open(tmp_path) as db:
        table = db.create_table("t", rows.schema, ["id"])
        with db.transaction() as t:
            t.write(table, rows)
            t.delete_range(table, between=(5, 6))  # Python applies that.
    with marble.open(tmp_path) as db:
        assert db.table("t").get(1) == {"id": 1, "value": []}


def filled(db: marble.Database, rng: Random, name: str, **options: object) -> dict[int, object]:
    """The rows of a new table, which are read in each way."""
    schema = pa.schema([("id", pa.int64()), some_field(rng, "value", rng.choice([1, 2, 2, 3]))])
    table = db.create_table(name, schema, ["id"], keep_before=rng.random() < 0.5, **options)
    is_odd = pc.bit_wise_and(pc.field("id"), 1) == 1
    since, rows = table.delete([0]), {}
    for _ in range(12):
        rows |= write_some(db, table, rng)
        assert rows_of(table) == rows
        odd = table.scan(filter=is_odd, between=(1, 5)).to_table()
        assert odd["value"].to_pylist() == [rows[key] for key in (1, 3, 5) if key in rows]
        assert table.get_many([*rows])["value"].to_pylist() == [*rows.values()]
    if not table.partitions:
        changes = table.changes(since, until=table.delete([-1]), before=table.info.options.keep_before)
        assert {row["id"]: row["value"] for each in changes for row in each.to_pylist() if row["id"] >= 0} == rows
    db.sql(f"update {name} set value = value where id % 2 = 0")
    assert rows_of(table) == rows
    return rows


@pytest.mark.slow
@pytest.mark.parametrize("fresh", [False, True])
def test_values_come_back_from_the_log_and_from_files(tmp_path: Path, fresh: bool) -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    rng = Random(SEED if fresh else 1)
    with marble.open(tmp_path / "db") as db:
        written = {name: filled(db, rng, name) for name in (f"t{number}" for number in range(30))}
        db.checkpoint(tmp_path / "files")
    for place in ("db", "files"):
        with marble.open(tmp_path / place) as db:
            assert {name: rows_of(db.table(name)) for name in written} == written
    assert sum(map(len, written.values())) > 100


@pytest.mark.slow
@pytest.mark.parametrize("way", ["remote", "serving", "follower"])
def test_values_come_back_from_a_cluster(db: marble.Database, way: str) -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    rng = Random(f"{SEED} {way}")
    written = [filled(db, rng, f"{way}{number}", partitions=None if number % 4 else 2) for number in range(8)]
    assert sum(map(len, written)) > 10


def test_any_client_of_flight_may_send_them(shared: Cluster, node: int, table: str) -> None:
    print(f"repeat with MARBLE_TEST_SEED={SEED}")
    rng = Random(f"{SEED} {table}")
    for name in (f"{table}{number}" for number in range(8)):
        type_ = like(some_field(rng, "value", 3).type)
        batches = [pa.record_batch({"id": [key], "value": some_column(rng, type_, 1, 0.1)}) for key in range(20)]
        shared.create_table(name, batches[0].schema)
        assert not any(ack.error() for ack in shared.put(node, [name], batches))
        wanted = [value for each in batches for value in values_of(each["value"])]
        assert shared.get(node, name.encode())["value"].to_pylist() == wanted


@pytest.mark.parametrize("place", ["column", "dictionary", "extension"])
def test_the_offset_of_an_empty_list_is_followed_nowhere(shared: Cluster, node: int, table: str, place: str) -> None:
    offset, items = pa.py_buffer(struct.pack("<i", 2**30)), pa.array([], pa.string())
    lists = pa.Array.from_buffers(pa.list_(pa.string()), 0, [None, offset], children=[items])
    if place == "dictionary":
        lists = pa.DictionaryArray.from_arrays(pa.array([None], pa.int32()), lists)
    elif place == "extension":
        lists = pa.ListArray.from_arrays([0, 0], pa.ExtensionArray.from_storage(pa.opaque(lists.type, "a", "b"), lists))
    rows = pa.record_batch({"id": pa.array(range(len(lists)), pa.int64()), "other": lists})
    [ack] = shared.put(node, [table], [rows])
    assert type(ack.error()) is marble.UsageError


def test_lists_that_end_beyond_their_items_are_refused(shared: Cluster, node: int, table: str) -> None:
    ends = bytearray(struct.pack("<2i", 0, 2))
    lists = pa.Array.from_buffers(pa.list_(pa.string()), 1, [None, pa.py_buffer(ends)], children=[pa.array(["a", "b"])])
    damaged = pa.record_batch({"id": [1], "value": lists})
    shared.create_table(name := f"{table}_lists", damaged.schema)
    ends[4:] = struct.pack("<i", 2**30)  # Only now: pyarrow would not make it so.
    sound = pa.record_batch({"id": [2], "value": [["c"]]})
    first, second = shared.put(node, [name], [damaged, sound])
    assert type(first.error()) is marble.UsageError
    assert "not valid Arrow data" in str(first.error())
    assert second.error() is None
    assert shared.get(node, name.encode()).to_pylist() == sound.to_pylist()
