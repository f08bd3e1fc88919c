"""Nobody waits for a paused node beyond his `timeout_s`, or while others have what he wants."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from process import test_descriptors
from process.test_descriptors import SCHEMA, limited
from process.test_kill import DEADLINE_S, wait_for

import marble
import marble.aio
from marble.aio.patience import Patience
from marble.client import group_nodes, watchdog
from marble.client.changes import RemoteSource
from marble.client.client import ClientOptions, ClusterClient
from marble.client.moving_scan import MovingScan
from marble.errors import UnavailableError
from marble.node.host import NodeHost
from marble.router.router import Router
from marble.transport.port.relay import WATCH_WAIT_S

CONNECT_S = 2.0
"""What an attempt to connect may take otherwise."""


def test_a_look_up_ends_in_time(tmp_path: Path) -> None:
    with limited(tmp_path, 1, "1000") as (nodes, url), marble.connect(url, timeout_s=0.3) as hasty:
        with marble.connect(url, timeout_s=DEADLINE_S) as db:
            db.create_table("t", SCHEMA, ["id"])

        def used() -> marble.Table | None:
            with contextlib.suppress(UnavailableError):
                table = hasty.table("t")
                table.get(1)
                return table
            return None

        table, node, took = wait_for(used), nodes.processes[1].pid, []
        os.kill(node, signal.SIGSTOP)
        os.waitpid(node, os.WUNTRACED)  # Its threads may answer until they have all stopped.
        try:
            for _ in range(3):
                begun = time.monotonic()
                with pytest.raises(UnavailableError):
                    table.get(1)
                took.append(time.monotonic() - begun)
        finally:
            os.kill(node, signal.SIGCONT)
    assert min(took) < CONNECT_S


def test_a_worker_that_only_follows_a_partition_goes_on_with_its_next_leader(tmp_path: Path) -> None:
    """One for which no node is free."""
    with limited(tmp_path, 3, "1000") as (nodes, url), marble.connect(url, timeout_s=DEADLINE_S) as db:
        table = db.create_table("t", SCHEMA, ["id"], partitions=3)
        cluster = ClusterClient(url.removeprefix("grpc://").split(","), ClientOptions(DEADLINE_S), members=list)
        rows = [{"id": key, "value": b""} for key in range(30)]
        with (
            marble.Database(Router(NodeHost(None, 1 << 24, is_guest=True), cluster, DEADLINE_S)) as worker,
            ThreadPoolExecutor(1) as pool,
            worker.table("t").changes() as changes,
        ):

            def follow() -> None:
                count = 0
                while count < len(rows):
                    count += next(changes).num_rows

            for _ in range(20):  # Until it waits by calls.
                table.write(rows)
                follow()
            node = nodes.processes[wait_for(lambda: db.partitions("t")[0].leader)].pid
            os.kill(node, signal.SIGSTOP)
            try:
                table.write(rows)
                pool.submit(follow).result(DEADLINE_S)
            finally:
                os.kill(node, signal.SIGCONT)


def test_one_thread_finds_a_node_for_all_subscribers_of_a_paused_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    searching, counts, follow = set(), [], RemoteSource._find_leader

    def counted(*args: Any) -> Any:
        searching.add(threading.get_ident())
        counts.append(len(searching))
        try:
            return follow(*args)
        finally:
            searching.remove(threading.get_ident())

    monkeypatch.setattr(RemoteSource, "_find_leader", counted)
    with (
        limited(tmp_path, 3, "1000") as (nodes, url),
        ThreadPoolExecutor(50) as pool,
        marble.connect(url, timeout_s=DEADLINE_S) as db,
    ):
        table = db.create_table("t", SCHEMA, ["id"])
        followers = [table.changes() for _ in range(50)]
        batches = pool.map(next, followers, timeout=DEADLINE_S)
        node = nodes.processes[wait_for(lambda: db.status()["leader_id"])].pid
        os.kill(node, signal.SIGSTOP)
        os.waitpid(node, os.WUNTRACED)
        try:
            table.write([{"id": 7, "value": b""}])
            assert [batch["id"].to_pylist() for batch in batches] == [[7]] * 50
        finally:
            os.kill(node, signal.SIGCONT)
    assert max(counts) == 1


def test_the_time_for_a_lease_holds_for_finding_its_partition(tmp_path: Path) -> None:
    with (
        limited(tmp_path, 1, "1000") as (nodes, url),
        marble.connect(url, timeout_s=DEADLINE_S) as db,
        ThreadPoolExecutor(1) as pool,
    ):
        db.create_table("t", SCHEMA, ["id"], partitions=2)
        node = nodes.processes[1].pid
        os.kill(node, signal.SIGSTOP)
        os.waitpid(node, os.WUNTRACED)
        try:
            with pytest.raises(UnavailableError):
                pool.submit(db.lease("a", table="t", partition=1, timeout_s=0.1).__enter__).result(DEADLINE_S / 3)
        finally:
            os.kill(node, signal.SIGCONT)


def test_closing_does_not_wait_for_reads_that_were_cancelled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_nodes, "ATTEMPT_TIMEOUT_S", 10 * DEADLINE_S)
    asking, act = threading.Semaphore(0), group_nodes.act

    async def main(url: str, node: int) -> None:
        db = await marble.aio.connect(url, timeout_s=10 * DEADLINE_S)
        table = await db.table("t")
        monkeypatch.setattr(group_nodes, "act", lambda *args, **named: (asking.release(), act(*args, **named))[1])
        os.kill(node, signal.SIGSTOP)
        os.waitpid(node, os.WUNTRACED)
        try:
            # One on a thread of the loop's, and one for each partition on others.
            reads = [asyncio.create_task(db.tables()), asyncio.create_task(table.count_rows())]
            for _ in range(3):
                assert await asyncio.to_thread(asking.acquire, timeout=DEADLINE_S)
            for read in reads:
                read.cancel()
            await asyncio.wait_for(db.close(), DEADLINE_S)
        finally:
            os.kill(node, signal.SIGCONT)

    with limited(tmp_path, 1, "1000") as (nodes, url):
        with marble.connect(url, timeout_s=DEADLINE_S) as db:
            db.create_table("t", SCHEMA, ["id"], partitions=2)
        before = {*threading.enumerate()}
        asyncio.run(main(url, nodes.processes[1].pid))
        wait_for(lambda: {*threading.enumerate()} <= before)


def test_a_large_write_leaves_a_paused_leader_when_another_is_elected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Neither its silence nor a question to it ends the wait.
    monkeypatch.setattr(watchdog, "SILENCE_MAX_S", 10 * DEADLINE_S)
    monkeypatch.setattr(watchdog, "SLOW_BYTES_PER_S", 1)
    rows = [{"id": key, "value": bytes(1 << 20)} for key in range(3)]
    with limited(tmp_path, 3, "1000") as (nodes, url), marble.connect(url, timeout_s=DEADLINE_S) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        before = table.write(rows[:1])
        leader = nodes.processes[db.status()["leader_id"]].pid
        os.kill(leader, signal.SIGSTOP)
        os.waitpid(leader, os.WUNTRACED)
        try:
            assert table.write(rows) > before
            assert table.count_rows() == len(rows)
        finally:
            os.kill(leader, signal.SIGCONT)


def test_a_scan_leaves_a_paused_node_if_its_state_is_kept_elsewhere_and_else_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = test_descriptors.CONFIG.replace("[cluster]", "retention = 20\n[cluster]")
    monkeypatch.setattr(test_descriptors, "CONFIG", config)
    stays, move = threading.Event(), MovingScan._move

    def observed(scan: MovingScan) -> None:
        move(scan)
        if scan._is_decided and scan._elsewhere is None:
            stays.set()

    monkeypatch.setattr(MovingScan, "_move", observed)
    keys = range(32)  # More than is on its way when the node stops.
    with (
        limited(tmp_path, 3, "1000") as (nodes, url),
        ThreadPoolExecutor(2) as pool,
        marble.connect(url, timeout_s=10 * DEADLINE_S) as db,
    ):
        table = db.create_table("t", SCHEMA, ["id"])
        table.write([{"id": key, "value": bytes(1 << 20)} for key in keys])
        too_old = table.scan().to_reader()
        for _ in range(30):
            table.write({"id": 0, "value": b""})
        kept = table.scan().to_reader()
        first = kept.read_next_batch()
        table.delete(keys[-1])
        leader = nodes.processes[db.status()["leader_id"]].pid
        os.kill(leader, signal.SIGSTOP)
        os.waitpid(leader, os.WUNTRACED)
        try:
            waiting, rest = pool.submit(too_old.read_all), pool.submit(kept.read_all)
            assert first["id"].to_pylist() + rest.result(DEADLINE_S)["id"].to_pylist() == [*keys]
            assert stays.wait(DEADLINE_S)
        finally:
            os.kill(leader, signal.SIGCONT)
        assert waiting.result(DEADLINE_S)["id"].to_pylist() == [*keys]


def test_an_idle_stream_that_is_relayed_goes_on_with_the_next_leader(tmp_path: Path) -> None:
    batch = pa.RecordBatch.from_pylist([{"id": 1, "value": b""}], SCHEMA)
    with limited(tmp_path, 3, "1000") as (nodes, url), marble.connect(url, timeout_s=DEADLINE_S) as db:
        db.create_table("t", SCHEMA, ["id"])
        leader = db.status()["leader_id"]
        endpoints = url.removeprefix("grpc://").split(",")
        with fl.connect(f"grpc://{endpoints[leader % 3]}") as follower:
            writer, reader = follower.do_put(fl.FlightDescriptor.for_path("t"), SCHEMA)

            def written() -> bool:
                writer.write_batch(batch)
                return "index" in json.loads(reader.read().to_pybytes())

            def led_by() -> int | None:
                found: int | None = json.loads(next(follower.do_action("status")).body.to_pybytes())["leader_id"]
                return found

            assert written()
            os.kill(nodes.processes[leader].pid, signal.SIGSTOP)
            try:
                wait_for(lambda: led_by() not in (0, None, leader))
                threading.Event().wait(8 * WATCH_WAIT_S)  # Nothing shows that the node has looked.
                assert written()
                writer.close()
            finally:
                os.kill(nodes.processes[leader].pid, signal.SIGCONT)


def test_tasks_that_begin_to_follow_many_tables_share_one_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not one for each turn at the threads."""
    note, late = Patience.note, threading.Event()

    def note_late(patience: Patience, error: BaseException | None) -> None:
        # Tasks that started a little after the first ones would still have time left, and fail with another message.
        if error is not None:
            late.wait(1.0)
            late.set()
        note(patience, error)

    monkeypatch.setattr(Patience, "note", note_late)

    async def main(url: str, node: int) -> None:
        async with marble.aio.connect(url, timeout_s=DEADLINE_S) as db:
            names = [(await db.create_table(f"t{number}", SCHEMA, ["id"])).name for number in range(80)]
        async with marble.aio.connect(url, timeout_s=2) as db:
            tables = [await db.table(name) for name in names]
            followers = [await table.changes().__aenter__() for table in tables[:40]]
            os.kill(node, signal.SIGSTOP)
            os.waitpid(node, os.WUNTRACED)
            try:
                errors = await asyncio.gather(*(each.changes().__aenter__() for each in tables), return_exceptions=True)
            finally:
                os.kill(node, signal.SIGCONT)
            assert {type(error) for error in errors} == {UnavailableError}
            for some in (errors[:40], errors[40:]):
                assert any("calls before this one" in str(error) for error in some)
            del followers

    with limited(tmp_path, 1, "1000") as (nodes, url):
        asyncio.run(main(url, nodes.processes[1].pid))
