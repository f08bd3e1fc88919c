"""A node that its clients reach, and its peers do not: who follows changes there goes on where others write."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from machine import machine_lacks
from process.netns import NamespacesForbidden, Net, cut
from process.observed import CLIENTS, DEADLINE_S, running_cluster

FOLLOWER = """
import sys, threading
from concurrent.futures import ThreadPoolExecutor
import marble, marble.client.endpoints, pyarrow as pa

marble.client.endpoints.FRESH_S = 1e6  # That a node has just answered must not bring its follower back to it.
KINDS = {"by_calls": {}, "by_a_stream": {"merge": {"n": "sum"}}, "asleep": {"partitions": 3}, "with_an_end": {}}
schema = pa.schema([("id", pa.int64()), ("n", pa.int64())])
rows = [{"id": key, "n": 1} for key in range(30)]

def take(changes):
    count = 0
    while count < len(rows):
        count += next(changes).num_rows

with marble.connect(sys.argv[1], timeout_s=60) as db, ThreadPoolExecutor(len(KINDS)) as pool:
    tables = [db.create_table(name, schema, ["id"], **options) for name, options in KINDS.items()]
    followed = [table.changes(until=1 << 40 if table.name == "with_an_end" else None) for table in tables]
    for table, changes in zip(tables, followed):
        table.write(rows)
        take(changes)
    taking = [pool.submit(take, changes) for changes in followed]
    parts = [db.table("asleep").partition(number)._route.group for number in range(3)]
    for _ in range(600):
        if all(part.status()["quiesced"] for part in parts):
            break
        threading.Event().wait(0.1)
    else:
        sys.exit("the partitions do not fall asleep")
    print(db.status()["leader_id"], flush=True)
    with marble.connect(input(), timeout_s=60) as others:
        for name in KINDS:
            others.table(name).write(rows)
    for name, changes, taken in zip(KINDS, followed, taking):
        try:
            taken.result(45)
        except TimeoutError:
            print(name, "waits")
        changes.close()
"""


@pytest.mark.long
def test_changes_go_on_when_their_node_is_cut_off_from_the_others(tmp_path: Path) -> None:
    try:
        with running_cluster(tmp_path) as (cluster, _):
            if not isinstance(cluster.net, Net):
                machine_lacks("it allows no namespaces")
            command = cluster.command(CLIENTS, sys.executable, "-P", "-c", FOLLOWER, cluster.url)
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as follower:
                assert follower.stdout is not None
                leader = int(follower.stdout.readline())
                others = [node for node in cluster.endpoints if node != leader]
                cluster.net.drop(*cut([str(leader)], [str(node) for node in others]))
                url = "grpc://" + ",".join(cluster.endpoints[node] for node in others)
                said, _ = follower.communicate(url + "\n", timeout=2 * DEADLINE_S)
            assert (said, follower.returncode) == ("", 0)
    except NamespacesForbidden as error:
        machine_lacks(error)
