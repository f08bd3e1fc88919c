"""Remote subscribers get all changes once and in order, whatever else happens to the tables, and cost a node no thread."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from unittest import mock

import pyarrow as pa
import pytest
from server.cluster import SCHEMA, WAIT_S, Cluster, eventually, rows

import marble
from marble.client.changes import RemoteSource
from marble.database import Changes, Database, Table
from marble.errors import ConditionError, MarbleError
from marble.model.changes import INDEX
from marble.node.changes import ChangeCursor


def connect(cluster: Cluster) -> Database:
    return marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=WAIT_S)


@pytest.fixture
def db(shared: Cluster) -> Iterator[Database]:
    with connect(shared) as db:
        yield db


def waits_by_call(changes: Changes) -> bool:
    fetch = changes._stream._fetch
    return fetch is not None and not fetch.done and fetch.call is not None


def parked(cluster: Cluster) -> int:
    """Fetches that wait at the nodes."""
    feeds = [server.backend.node.feed for server in cluster.servers.values()]
    return sum(fetch.is_parked for feed in feeds for fetch in feed._fetches.live())


class Follower:
    """Takes changes on a thread until it has seen those of entry `last`, or is closed."""

    def __init__(self, changes: Changes) -> None:
        self.changes = changes
        self.found: list[pa.RecordBatch] = []
        self.last = 0
        self.thread = threading.Thread(target=self._run, name="follower", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        for batch in self.changes:
            self.found.append(batch)
            self.last = batch[INDEX][-1].as_py()


def change(table: Table, other: Table, db: Database, choice: random.Random) -> None:
    """Something that is plain, or anything else that can happen to a table."""
    key = choice.randrange(50)
    what = choice.random()
    if what < 0.7:
        choice.choice([table, table, other]).write(rows(key, key + choice.randrange(1, 4), str(choice.random())))
    elif what < 0.8:
        table.delete([key])
    elif what < 0.85:
        with db.transaction() as t:
            t.write(table, rows(key, key + 1))
            t.write(other, rows(key, key + 1))
    elif what < 0.9:
        try:
            table.write(rows(key, key + 1), if_absent=True)
        except ConditionError:
            pass
    elif what < 0.95:
        table.delete_range(between=(key, key + 2))
    else:
        other.delete([key])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_all_comes_once_and_in_order_whatever_happens(shared: Cluster, db: Database, table: str, seed: int) -> None:
    followed = db.table(table)
    db.create_table(f"{table}_other", SCHEMA, key=["id"])
    begin = followed.write(rows(0, 1))
    follower = Follower(followed.changes(begin))

    def work(number: int) -> None:
        with connect(shared) as mine:
            choice = random.Random(f"{seed} {number}")
            for _ in range(100):
                change(mine.table(table), mine.table(f"{table}_other"), mine, choice)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    last = followed.write(rows(99, 100))
    eventually(lambda: follower.last == last, "the last change")
    follower.changes.close()
    expected = pa.Table.from_batches(followed.changes(begin, until=last))
    assert pa.Table.from_batches(follower.found).to_pylist() == expected.to_pylist()


def test_a_slow_subscriber_gets_what_has_gathered_in_two_batches_at_most(db: Database, table: str) -> None:
    followed = db.table(table)
    with followed.changes() as slow, followed.changes() as quick:
        for id_ in range(20):
            followed.write(rows(id_, id_ + 1))
            next(quick)
        assert next(slow).num_rows + next(slow).num_rows == 20


@pytest.mark.parametrize("partitions", [None, 2])
def test_who_has_had_the_drop_asks_nobody_again(db: Database, partitions: int | None) -> None:
    followed = db.create_table(f"dropped{partitions}", SCHEMA, ["id"], partitions=partitions)
    with followed.changes() as changes:
        db.drop_table(followed.name)
        drops = 0
        while drops < (partitions or 1):
            drops += next(changes).num_rows
        with mock.patch.object(RemoteSource, "fetch", side_effect=AssertionError("a node was asked")):
            assert not [*changes]


def test_who_is_quiet_outlasts_a_majority_that_is_away(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.server.change_streams.LEADERLESS_S", 0.0)
    cluster = make_cluster()
    cluster.create_table("t")
    with connect(cluster) as db, db.table("t").changes() as changes:
        follower = Follower(changes)
        eventually(lambda: waits_by_call(changes), "a call that waits")
        away = cluster.follower(), cluster.leader()
        for node in away:
            cluster.stop_node(node)
        fetch = changes._stream._fetch
        eventually(lambda: "knows no leader" in str(fetch.last_error), "a refusal by the last node")
        for node in away:
            cluster.start_node(node)
        last = db.table("t").write(rows(0, 1))
        eventually(lambda: follower.last == last, "the change")


def test_columns_that_change_meanwhile_come_as_from_a_stream(db: Database, table: str) -> None:
    followed = db.table(table)
    begin = followed.write(rows(0, 1))
    follower = Follower(followed.changes(begin))
    eventually(lambda: waits_by_call(follower.changes), "a call that waits")
    followed.write(rows(1, 2))
    followed.alter(add={"more": pa.int8()})
    last = followed.write([{"id": 2, "name": "y", "more": 1}])
    eventually(lambda: follower.last == last, "the last change")
    follower.changes.close()
    expected = [row for batch in followed.changes(begin, until=last) for row in batch.to_pylist()]
    assert [row for batch in follower.found for row in batch.to_pylist()] == expected


@pytest.mark.parametrize("begins", ["before", "after"])
def test_a_subscriber_with_the_previous_schema_gets_the_new_columns(db: Database, table: str, begins: str) -> None:
    former, altered = db.table(table), db.table(table)
    begin = former.write(rows(0, 1))
    follower = Follower(former.changes(begin)) if begins == "before" else None
    altered.alter(add={"more": pa.int8()}, default={"more": 7}, rename={"name": "title"})
    follower = follower or Follower(former.changes(begin := altered.write({"id": 0, "title": "", "more": 1})))
    last = former.write(rows(1, 2))
    eventually(lambda: follower.last == last, "the change")
    follower.changes.close()
    expected = [row for batch in former.changes(begin, until=follower.last) for row in batch.to_pylist()]
    assert [row for batch in follower.found for row in batch.to_pylist()] == expected
    assert (expected[-1]["title"], expected[-1]["more"]) == ("x1", 7)


def test_what_was_written_before_the_columns_changed_comes_in_those_of_its_time(db: Database, table: str) -> None:
    followed = db.table(table)
    begin = followed.write(rows(0, 1))
    followed.write(rows(1, 2))
    last = followed.alter(drop=["name"]) or followed.write([{"id": 2}])
    later = Follower(db.table(table).changes(begin))
    eventually(lambda: later.last == last, "the last change")
    assert later.found[0].schema.names[:2] == ["id", "name"]
    assert [row["id"] for batch in later.found for row in batch.to_pylist()][:1] == [1]
    later.changes.close()


def test_who_only_follows_finds_the_next_leader_and_waits_there_by_a_call(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    cluster.create_table("t")
    with connect(cluster) as db, ExitStack() as open_:
        followers = [Follower(open_.enter_context(db.table("t").changes())) for _ in range(5)]
        eventually(lambda: all(waits_by_call(each.changes) for each in followers), "calls that wait")
        cluster.stop_node(cluster.leader())
        with connect(cluster) as other:
            last = other.table("t").write(rows(0, 1))
        eventually(lambda: all(each.last == last for each in followers), "the change")
        eventually(lambda: all(waits_by_call(each.changes) for each in followers), "calls that wait again")


@pytest.mark.slow
def test_idle_subscribers_cost_no_thread_and_wake_only_for_their_table(
    make_cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster()
    with connect(cluster) as db, ExitStack() as open_:
        tables = [db.create_table(f"t{number}", SCHEMA, key=["id"]) for number in range(40)]
        threads = threading.active_count()
        idle = [open_.enter_context(table.changes()) for table in tables for _ in range(5)]
        eventually(lambda: parked(cluster) == len(tables), "one parked fetch for each table")
        eventually(lambda: threading.active_count() < threads + 10, "the end of the threads")
        read, read_for = ChangeCursor._read, set()
        monkeypatch.setattr(
            ChangeCursor, "_read", lambda cursor, *more: read_for.update(cursor.tables) or read(cursor, *more)
        )
        last = tables[0].delete_range(between=(0, 5))
        assert [next(each)[INDEX].to_pylist() for each in idle[:5]] == [[last]] * 5
        assert read_for == {tables[0].info.id}
        open_.close()
        eventually(lambda: parked(cluster) == 0, "cancelled fetches")


@pytest.mark.long
@pytest.mark.parametrize("partitions", [None, 3])
def test_a_subscriber_with_a_deadline_gets_all_by_then(
    make_cluster: Callable[..., Cluster], partitions: int | None
) -> None:
    cluster = make_cluster()
    with connect(cluster) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=partitions)
        table.write(rows(0, 20))
        begun = time.monotonic()
        follower = Follower(table.changes(timeout_s=6))
        table.write(rows(20, 40))
        eventually(lambda: follower.found, "the first change")
        assert follower.thread.is_alive()
        table.write(rows(40, 60))
        follower.thread.join(WAIT_S)
        assert not follower.thread.is_alive()
        assert time.monotonic() - begun >= 6
        assert sorted(key for batch in follower.found for key in batch["id"].to_pylist()) == [*range(20, 60)]


@pytest.mark.parametrize("then", ["its own", "nothing"])
def test_a_subscriber_with_a_last_entry_gets_none_after_it(db: Database, table: str, then: str) -> None:
    followed, other = db.table(table), db.create_table(f"{table}_other", SCHEMA, ["id"])
    written = [followed.write(rows(0, 1))]
    begin, until = written[0] - 1, written[0] + 20
    with followed.changes(begin, until=until) as changes:
        found = next(changes)[INDEX].to_pylist()
        eventually(lambda: waits_by_call(changes), "a call that waits")
        while (last := other.write(rows(0, 1))) < until:
            if last < until - 1 and then == "its own":
                written.append(followed.write(rows(0, 1)))
        for _ in range(3 if then == "its own" else 0):
            followed.write(rows(1, 2))
        found += [index for batch in changes for index in batch[INDEX].to_pylist()]
        assert (found, changes.index) == ([index for index in written if index <= until], until)


@pytest.mark.parametrize("partitions", [None, 3])
def test_who_goes_on_where_nothing_happens_begins_at_once(db: Database, table: str, partitions: int | None) -> None:
    followed = db.create_table(f"{table}_quiet", SCHEMA, ["id"], partitions=partitions)
    followed.write(rows(0, 20))
    with followed.changes() as changes:
        position = changes.index
    with followed.changes(position) as changes:
        assert changes.index == position
    with pytest.raises(marble.UsageError, match="there is no entry"):
        followed.changes(10**9 if partitions is None else dict.fromkeys(range(partitions), 10**9))


def test_a_position_moves_on_while_nothing_happens(
    shared: Cluster, db: Database, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.server.change_calls.PROGRESS_S", 0.1)
    followed, other = db.table(table), db.create_table(f"{table}_other", SCHEMA, key=["id"])
    follower = Follower(followed.changes())
    eventually(lambda: waits_by_call(follower.changes), "a call that waits")
    last = [other.write(rows(key, key + 1)) for key in range(5)][-1]
    eventually(lambda: (follower.changes.index or 0) >= last, "a later position")
    assert follower.found == []
    follower.changes.close()
    follower.thread.join(WAIT_S)
    assert not follower.thread.is_alive()


def test_followers_go_on_when_another_node_leads(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster()
    with connect(cluster) as db, ExitStack() as open_:
        table = db.create_table("t", SCHEMA, key=["id"])
        followers = [Follower(open_.enter_context(table.changes())) for _ in range(5)]
        written = []
        for first in range(0, 40, 10):
            written += [table.write(rows(key, key + 1)) for key in range(first, first + 10)]
            leader = cluster.leader()
            cluster.servers[leader].transfer_leadership(leader % 3 + 1)
        eventually(lambda: all(each.last == written[-1] for each in followers), "the last change")
        for each in followers:
            assert [index for batch in each.found for index in batch[INDEX].to_pylist()] == written


def test_a_table_that_is_dropped_ends_it(db: Database, table: str) -> None:
    followed = db.table(table)
    changes = followed.changes()
    follower = Follower(changes)
    eventually(lambda: waits_by_call(changes), "a call that waits")
    db.drop_table(table)
    follower.thread.join(WAIT_S)
    assert not follower.thread.is_alive()
    assert follower.found[-1]["_marble_operation"].to_pylist() == ["drop"]


def test_a_call_that_ended_is_forgotten(shared: Cluster, db: Database, table: str) -> None:
    followed = db.table(table)
    for _ in range(3):
        follower = Follower(followed.changes())
        eventually(lambda each=follower: waits_by_call(each.changes), "a call that waits")
        begun = time.monotonic()
        follower.changes.close()
        follower.thread.join(WAIT_S)
        assert not follower.thread.is_alive()
        assert time.monotonic() - begun < WAIT_S / 2
        with pytest.raises((StopIteration, MarbleError)):
            next(follower.changes)


def test_a_snapshot_whose_connection_breaks_begins_again(
    shared: Cluster, db: Database, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node may still have the changes, but a subscriber that was told to delete all rows needs them all."""
    monkeypatch.setattr("marble.node.changes.READ_BYTES_MAX", 64)
    followed = db.table(table)
    followed.write(rows(0, 50))
    with followed.changes(snapshot=True, timeout_s=0) as changes:
        assert (next(changes)["id"][0].as_py(), changes.index) == (None, None)
        changes._stream._fetch.stream.cancel()
        keys = [key for batch in changes for key in batch["id"].to_pylist()]
    assert keys[keys.index(None) :] == [None, *range(50)]


def test_a_node_forgets_a_snapshot_that_is_given_up(
    shared: Cluster, db: Database, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("marble.node.changes.READ_BYTES_MAX", 64)
    monkeypatch.setattr("marble.server.change_calls.SNAPSHOTS_MAX", 2)
    followed = db.table(table)
    followed.write(rows(0, 50))
    for _ in range(10):
        with followed.changes(snapshot=True) as changes:
            next(changes)
    feeds = [server.backend.node.feed for server in shared.servers.values()]
    eventually(lambda: not any(feed._fetches.live() for feed in feeds), "the end of all fetches")


def test_changes_that_the_leader_has_purged_come_from_another_node(
    shared: Cluster, db: Database, table: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    followed = db.table(table)
    since, last = followed.write(rows(0, 1)), followed.write(rows(1, 2))
    cache = shared.servers[shared.leader()].backend.node.feed.cache
    monkeypatch.setattr(cache, "first_index", lambda group: last + 1)
    assert [batch[INDEX].to_pylist() for batch in followed.changes(since, until=last)] == [[last]]
    assert db._router.cluster._tracker.leader == shared.config.endpoints[shared.leader()]
