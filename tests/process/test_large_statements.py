"""A client is killed in the middle of a statement of 500 MB, which leaves all of its rows or none."""

from __future__ import annotations

import subprocess
import sys

import pyarrow as pa
import pytest
from process.test_kill import Cluster, cluster, wait_for

import marble

__all__ = ["cluster"]

ROWS = 500_000
SCHEMA = pa.schema([("id", pa.int64()), ("text", pa.string())])

CLIENT = f"""
import sys
import marble
with marble.connect(sys.argv[1]) as db:
    db.sql("insert or replace into t select range, repeat(md5(range::text), 32)[:1000] from range({ROWS})")
"""


@pytest.mark.timeout(600)
def test_a_statement_whose_client_is_killed_leaves_nothing(cluster: Cluster) -> None:
    command = [sys.executable, "-P", "-c", CLIENT, cluster.url]
    with marble.connect(cluster.url, timeout_s=120) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        begun = table.write({"id": 0, "text": "old"})
        with subprocess.Popen(command) as client:
            wait_for(lambda: db.status()["applied_index"] > begun + 50 or client.poll() is not None)  # Stages of 4 MiB.
            client.kill()
        assert client.returncode < 0
        assert table.scan().to_table().to_pylist() == [{"id": 0, "text": "old"}]
        table.write({"id": -1, "text": "waits for the abort"})
        assert (table.count_rows(), table.get(0)["text"]) == (2, "old")

        with subprocess.Popen(command) as client:
            counts = set()
            wait_for(lambda: counts.add(table.count_rows()) or client.poll() is not None)
        assert (client.returncode, counts | {table.count_rows()}) == (0, {2, ROWS + 1})
