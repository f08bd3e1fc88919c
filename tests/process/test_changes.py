"""SIGKILL for whoever serves a follower of changes, under load: nothing comes twice, nothing is left out."""

from __future__ import annotations

import json
import signal
import subprocess
import threading
from pathlib import Path

import pytest
from process.test_kill import DEADLINE_S, ROWS_PER_BATCH, SCHEMA, Cluster, Load, cluster, make_batch

import marble
from marble.commands.demo.processes import serve_command
from marble.model.changes import INDEX

__all__ = ["cluster"]

KILLS = 4
READERS = 4


@pytest.mark.timeout(300)
def test_changes_are_whole_over_the_end_of_every_node_that_gives_them(cluster: Cluster) -> None:
    with marble.connect(cluster.url, timeout_s=DEADLINE_S) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        changes = table.changes(0)
        found: list[tuple[int, int]] = []

        def follow() -> None:
            for batch in changes:
                found.extend(zip(batch[INDEX].to_pylist(), batch["id"].to_pylist(), strict=True))

        reader = threading.Thread(target=follow)
        load = Load(cluster.url, 1)
        writer = threading.Thread(target=load.run)
        for thread in (reader, writer):
            thread.start()
        try:
            for _ in range(KILLS):
                load.wait_for_more(15)
                serving = getattr(changes._stream._fetch, "endpoint", "")
                victim = 1 + cluster.endpoints.index(serving) if serving else 1
                cluster.nodes.processes[victim].kill()
                load.wait_for_more(15)
                cluster.nodes.processes[victim].start()
                cluster.nodes.processes[victim].wait_ready()
        finally:
            load.stop.set()
            writer.join(DEADLINE_S)
        assert load.failure is None
        last = db.status()["applied_index"]
        everything = [
            pair
            for batch in table.changes(0, timeout_s=0)
            for pair in zip(batch[INDEX].to_pylist(), batch["id"].to_pylist(), strict=True)
        ]
        # The reader gets there too, and then has the same.
        for _ in range(int(DEADLINE_S * 20)):
            if (changes.index or 0) >= last and len(found) >= len(everything):
                break
            reader.join(0.05)
        changes.close()
        reader.join(DEADLINE_S)
        assert not reader.is_alive()
        assert found == everything
        assert sorted(key for _, key in found) == table.scan(["id"]).to_table()["id"].to_pylist()


def test_a_reader_that_is_killed_goes_on_from_what_it_has_dealt_with(cluster: Cluster) -> None:
    with marble.connect(cluster.url, timeout_s=DEADLINE_S) as db:
        table = db.create_table("t", SCHEMA, key=["id"])
        written = [table.write(make_batch(number)) for number in range(3)]
        dealt_with: list[int] = []
        since = 0
        for number in range(READERS):
            command = [*serve_command(Path())[:4], "changes", cluster.url, "t", "--since", str(since)]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as reader:
                written += [table.write(make_batch(10 * number + each)) for each in (4, 5)]
                assert reader.stdout is not None
                while since < written[-1]:
                    change = json.loads(reader.stdout.readline())
                    dealt_with.append(change["id"])
                    # Each entry has five rows, and is dealt with when all of them are.
                    since = change["_marble_index"] if len(dealt_with) % ROWS_PER_BATCH == 0 else since
                last = number == READERS - 1
                reader.send_signal(signal.SIGINT if last else signal.SIGKILL)
                assert reader.wait(DEADLINE_S) == (128 + signal.SIGINT if last else -signal.SIGKILL)
        everything = [key for batch in table.changes(0, timeout_s=0) for key in batch["id"].to_pylist()]
        assert dealt_with == everything
        assert len(everything) == ROWS_PER_BATCH * len(written)
