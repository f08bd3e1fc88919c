"""A database in this process: what `marble.open` promises, on a real directory."""

from __future__ import annotations

import contextlib
import datetime
import gc
import json
import os
import re
import threading
from collections.abc import Callable
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pytest
from broken_log import broken_log
from server.cluster import eventually

import marble
from marble.database import Table
from marble.errors import CorruptionError, InvariantError, MarbleError, UnavailableError, UsageError
from marble.logstore.options import LogOptions
from marble.replica.identity import LOCK_FILE, seal

SCHEMA = pa.schema([pa.field("id", pa.int64()), pa.field("name", pa.string())])
DEADLINE_S = 30.0


def rows(first: int, count: int, name: str = "n") -> pa.RecordBatch:
    return pa.record_batch(
        {"id": range(first, first + count), "name": [f"{name}{i}" for i in range(count)]}, schema=SCHEMA
    )


def test_what_was_written_is_read_and_survives_a_restart(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        first = table.write(rows(0, 10))
        second = table.write(rows(5, 10, "new"))
        assert second > first
        table.delete([0, 1])
        before = table.scan().to_table()
    assert before["id"].to_pylist() == list(range(2, 15))
    with marble.open(tmp_path) as db:
        table = db.table("t")
        assert table.scan().to_table().equals(before)
        assert table.get(7) == {"id": 7, "name": "new2"}
        assert table.get(0) is None
        assert table.get_many([14, 0, 2])["name"].to_pylist() == ["new9", None, "n2"]


def test_each_look_up_sees_what_was_written_before_it_and_no_table_but_its_own(tmp_path: Path) -> None:
    other = pa.schema([pa.field("id", pa.string()), pa.field("n", pa.int8())])
    db = marble.open(tmp_path)
    with db:
        table = db.create_table("t", SCHEMA, key=["id"])
        for i in range(4):
            table.write(rows(7, 1, f"n{i}-"))
            assert table.get(7) == table.get((7,)) == table.get({"id": 7}) == {"id": 7, "name": f"n{i}-0"}
            assert table.scan(filter=pc.field("id") == 7).to_table().to_pylist() == [{"id": 7, "name": f"n{i}-0"}]
            table.delete([7])
            assert table.get(7) is None
            assert table.get(7, consistency="local") is None
        with pytest.raises(UsageError, match="consistency must be"):
            table.get(7, consistency="eventual")  # type: ignore[arg-type]
        db.drop_table("t")
        again = db.create_table("t", other, key=["id"])
        again.write(pa.RecordBatch.from_pylist([{"id": "7", "n": 1}], other))
        assert again.get("7") == {"id": "7", "n": 1}
        with pytest.raises(UsageError):
            again.get(7)
        for call in (lambda: table.get(7), lambda: table.scan(filter=pc.field("id") == 7).to_table()):
            with pytest.raises(UsageError, match="no table"):
                call()
    with pytest.raises(UsageError, match="closed"):
        again.get("7")


def test_scan_chooses_columns_and_rows_and_speaks_the_c_stream(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        table.write(rows(0, 100))
        scan = table.scan(columns=["name"], filter=pc.field("id") >= 98)
        assert scan.to_table().to_pydict() == {"name": ["n98", "n99"]}
        assert pa.table(scan).num_rows == 2


def test_anything_with_an_arrow_stream_can_be_written(tmp_path: Path) -> None:
    class Foreign:
        def __arrow_c_stream__(self, requested_schema: object = None) -> object:
            return pa.Table.from_batches([rows(0, 3), rows(3, 3)]).__arrow_c_stream__(requested_schema)

    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        table.write(Foreign())
        assert table.scan().count_rows() == 6


def test_concurrent_writers_lose_nothing(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"])

        def work(first: int) -> None:
            for offset in range(0, 50, 10):
                table.write(rows(first + offset, 10))

        threads = [threading.Thread(target=work, args=(1000 * number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
        assert table.scan().count_rows() == 8 * 50


def test_one_process_at_a_time(tmp_path: Path) -> None:
    with marble.open(tmp_path), pytest.raises(UnavailableError, match="in use"):
        marble.open(tmp_path)
    marble.open(tmp_path).close()


def test_a_directory_of_another_node_is_refused(tmp_path: Path) -> None:
    marble.open(tmp_path).close()
    identity = tmp_path / "identity.json"
    identity.write_bytes(seal({**json.loads(identity.read_bytes()), "cluster_id": "elsewhere"}))
    with pytest.raises(UsageError, match="elsewhere"):
        marble.open(tmp_path)


def test_a_log_without_identity_is_refused(tmp_path: Path) -> None:
    marble.open(tmp_path).close()
    (tmp_path / "identity.json").unlink()
    with pytest.raises(CorruptionError, match="identity"):
        marble.open(tmp_path)


@pytest.mark.slow
def test_a_log_with_a_limit_is_purged_behind_snapshots(tmp_path: Path) -> None:
    limit = 400_000
    with marble.open(tmp_path, max_log_size=limit) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        for count in range(400):
            while True:
                try:
                    table.write(rows(count % 10 * 100, 100))
                except UnavailableError:
                    continue  # The writer is faster than the snapshots: what the error says is to retry.
                break
            assert db.status()["log_bytes"] < 2 * limit
        assert db.status()["purged_index"] > 0
        before = table.scan().to_table()
    with marble.open(tmp_path, max_log_size=limit) as db:
        assert db.table("t").scan().to_table().equals(before)


@pytest.mark.parametrize("partitions", [None, 4])
def test_a_log_that_is_longer_than_its_new_limit_is_shortened(tmp_path: Path, partitions: int | None) -> None:
    limit = 400_000
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"], partitions=partitions)
        while db.status()["log_bytes"] < 2 * limit:
            table.write(rows(0, 1000))
    with marble.open(tmp_path, max_log_size=limit) as db:
        eventually(lambda: db.status()["log_bytes"] < limit, "room in the log")
        db.table("t").write(rows(1000, 1))
    with marble.open(tmp_path) as db:
        assert db.table("t").count_rows() == 1001


def test_one_write_that_fills_the_log_is_not_the_last(tmp_path: Path) -> None:
    def write(first: int) -> int:
        try:
            return table.write(rows(first, 20_000))
        except UnavailableError:
            return 0

    with marble.open(tmp_path, max_log_size=100_000) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        for first in (0, 20_000, 40_000):
            eventually(lambda first=first: write(first), "room in the log")
        assert table.count_rows() == 60_000


def test_a_purge_in_parts_goes_on_without_further_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.node.node.LogOptions", lambda *usual: LogOptions(4096, rest_bytes=0, purge_bytes=1))
    with marble.open(tmp_path, changes_bytes_max=0) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        for _ in range(50):
            table.write(rows(0, 500))
        assert len([*tmp_path.glob("log/*.arrows")]) > 30
        for group in db._router.host.catalog.node.machines:
            db._router.host.catalog.node.snapshot(group).result(DEADLINE_S)
        eventually(lambda: len([*tmp_path.glob("log/*.arrows")]) < 3, "one segment goes after the other")


def test_a_full_log_refuses_writes_and_stays_readable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: object, **options: object) -> None:
        raise OSError(28, "No space left on device")

    with marble.open(tmp_path, max_log_size=20_000) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        written = 0

        def fill() -> None:
            nonlocal written
            while table.write(rows(written * 100, 100)):
                written += 1

        with monkeypatch.context() as broken:
            broken.setattr("marble.logstore.snapshots.SnapshotStore.write", full)
            with pytest.raises(UnavailableError, match="max_log_size"):
                fill()
        assert 0 < written < 1000
        assert table.scan().count_rows() == written * 100


@pytest.mark.parametrize("nested", [False, True])
def test_columns_that_are_one_array_count_each_for_itself(tmp_path: Path, nested: bool) -> None:
    numbers = pa.array(range(1000))
    columns = dict.fromkeys("abcdefghijklmnopqrst", numbers)
    rows = pa.table({"id": numbers} | ({"all": pa.table(columns).to_struct_array()} if nested else columns))
    with marble.open(tmp_path, max_entry_size=64 * 1024) as db:
        table = db.create_table("t", rows.schema, key=["id"])
        table.write(rows)
        assert table.scan().to_table().to_pylist() == rows.to_pylist()


def test_a_row_above_the_limit_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    with marble.open(tmp_path, max_entry_size=4096) as db:
        table = db.create_table("t", pa.schema({"id": pa.int64(), "text": pa.string()}), key=["id"])
        with pytest.raises(UsageError, match="more than max_entry_size"):
            table.write(pa.table({"id": [1, 2], "text": ["x", "x" * 10_000]}))
        assert table.scan().count_rows() == 0


def test_after_a_failed_sync_nothing_is_acknowledged_any_more(tmp_path: Path) -> None:
    db = marble.open(tmp_path)
    table = db.create_table("t", SCHEMA, key=["id"])
    table.write(rows(0, 1))

    with broken_log(tmp_path), pytest.raises((InvariantError, marble.OutcomeUnknownError)):
        table.write(rows(1, 1))
    # The disk works again; the node must not: the next sync would succeed and mean nothing.
    with pytest.raises(InvariantError):
        table.write(rows(2, 1))
    db.close()
    with marble.open(tmp_path) as db:
        assert db.table("t").get(0) is not None
        assert db.table("t").get(2) is None


def test_calls_after_close_say_so(tmp_path: Path) -> None:
    db = marble.open(tmp_path)
    table = db.create_table("t", SCHEMA, key=["id"])
    db.close()
    db.close()
    with pytest.raises(UsageError, match="closed"):
        table.write(rows(0, 1))
    with pytest.raises(UsageError, match="closed"):
        table.get(1)


def test_no_thread_is_left_behind(tmp_path: Path) -> None:
    before = {*threading.enumerate()}  # Earlier tests may have dropped databases that are not collected yet.
    with marble.open(tmp_path) as db:
        db.create_table("t", SCHEMA, key=["id"]).write(rows(0, 1))
        assert {thread.name for thread in {*threading.enumerate()} - before if thread.name.startswith("marble-")} == {
            "marble-engine-1",
            "marble-log-1",
            "marble-replica-1-sync",
            "marble-apply-1",
            "marble-snapshot-1",
            "marble-compact-1",
            "marble-replies",
        }
    assert not [thread for thread in {*threading.enumerate()} - before if thread.name.startswith("marble-")]


@pytest.mark.parametrize(
    "call",
    [lambda table: table.write(rows(0, 1)), lambda table: table.get(0), lambda table: table.get_many([0])],
    ids=["write", "get", "get_many"],
)
def test_a_forked_child_is_told_instead_of_hanging(tmp_path: Path, call: Callable[[Table], object]) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        table.write(rows(0, 1))
        assert table.get(0) is not None
        child = os.fork()
        if child == 0:
            # In the child: leave without pytest's or the parent's clean-up, whatever happens.
            try:
                call(table)
            except UsageError as error:
                os._exit(7 if "fork" in str(error) else 8)
            finally:
                os._exit(9)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        table.write(rows(0, 1))


def test_a_node_that_stopped_by_itself_answers_nothing_any_more(tmp_path: Path) -> None:
    with marble.open(tmp_path) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        assert table.get(1) is None
        node = db._router.host.catalog.node
        node.fail(RuntimeError("the sky fell"))
        assert node.stopped.wait(DEADLINE_S)
        for read in (lambda: table.get(1), lambda: table.get_many([1])):
            with pytest.raises(InvariantError, match="the sky fell"):
                read()


def test_a_database_that_is_dropped_gives_its_directory_back(tmp_path: Path) -> None:
    db = marble.open(tmp_path)
    table = db.create_table("t", SCHEMA, key=["id"])
    del db
    gc.collect()
    # The table is in use still, and with it the database.
    table.write(rows(0, 1))
    del table
    gc.collect()
    with marble.open(tmp_path) as again:
        assert again.table("t").count_rows() == 1


def test_a_directory_that_was_moved_belongs_to_whoever_opens_its_name_next(tmp_path: Path) -> None:
    place = tmp_path / "data"
    with marble.open(place) as old:
        kept = old.create_table("t", SCHEMA, key=["id"])
        for first in range(20):
            kept.write(rows(first, first + 1))
        place.rename(tmp_path / "moved")
        with marble.open(place) as new:
            table = new.create_table("t", SCHEMA, key=["id"])
            # It may still be written where the directory is now; then the node finds out.
            with contextlib.suppress(MarbleError):
                kept.write(rows(0, 1))
            assert old._router.host.catalog.node.stopped.wait(DEADLINE_S)
            with pytest.raises(MarbleError, match="was moved or replaced while this process used it"):
                kept.write(rows(0, 1))
            table.write(rows(0, 1))
        with pytest.raises(UnavailableError, match="in use"):
            marble.open(tmp_path / "moved")
    for name, count in (("data", 1), ("moved", 20)):
        with marble.open(tmp_path / name) as db:
            assert db.table("t").count_rows() >= count


def test_who_holds_a_directory_is_named_and_closing_leaves_nothing_behind(tmp_path: Path) -> None:
    with (
        marble.open(tmp_path),
        pytest.raises(UnavailableError, match="in use by this very process"),
    ):
        marble.open(tmp_path)

    def held() -> tuple[int, int]:
        gc.collect()
        return len(os.listdir("/proc/self/fd")), threading.active_count()

    before = held()
    for _ in range(10):
        marble.open(tmp_path).close()
    assert held() == before


def test_a_directory_whose_lock_file_was_replaced_is_in_use_still(tmp_path: Path) -> None:
    with marble.open(tmp_path):
        (tmp_path / LOCK_FILE).unlink()
        with pytest.raises(UnavailableError, match="in use"):
            marble.open(tmp_path)


def test_a_key_s_moment_has_a_time_zone_where_its_column_has_one(tmp_path: Path) -> None:
    moment = datetime.datetime(2026, 1, 1, 12)
    with marble.open(tmp_path) as db:
        for zone, right, wrong in (
            ("UTC", moment.replace(tzinfo=datetime.UTC), moment),
            (None, moment, moment.replace(tzinfo=datetime.UTC)),
        ):
            schema = pa.schema([("at", pa.timestamp("us", zone))])
            table = db.create_table(f"t{zone}", schema, key=["at"])
            table.write(pa.record_batch({"at": pa.array([right], schema.field(0).type)}))
            for use in (
                table.get,
                table.delete,
                lambda at, table=table: table.get_many([at]),
                lambda at, table=table: table.scan(between=(at, None)).count_rows(),
                lambda at, table=table: table.scan(prefix=at).count_rows(),
            ):
                with pytest.raises(UsageError, match="time zone") as caught:
                    use(wrong)
                advice = re.search(r"value\.replace\(.*\)", str(caught.value))
                assert advice is not None
                assert eval(advice[0], {"datetime": datetime, "value": wrong}) == right
            assert table.get(right) == {"at": right}
            assert table.scan(between=(right, right)).count_rows() == 1


def test_an_impossible_directory_is_the_callers_mistake(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(UsageError, match="cannot be a data directory"):
        marble.open(tmp_path / "file" / "data")


def test_what_is_no_directory_is_not_made_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match=r"use marble\.connect"):
        marble.open("grpc://127.0.0.1:5001")
    assert not list(tmp_path.iterdir())
