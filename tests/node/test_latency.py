"""What the callers of a group waited for is measured, and a status says how a node is."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa

import marble
from marble.web.sampling import COUNTERS, LATENCIES, take


def test_a_node_measures_what_it_does(tmp_path: Path) -> None:
    with marble.open(tmp_path) as database:
        table = database.create_table("t", pa.schema([("id", pa.int64())]), key=["id"])
        for each in range(3):
            table.write(pa.record_batch({"id": [each]}))
        assert table.scan().count_rows() == 3
        database.status()  # Counters of the engine are updated after its turn.
        status = database.status()
    metrics = status["metrics"]
    assert metrics["writes_committed"] == 4
    assert metrics["reads_confirmed"] == 0  # Whoever is alone need not ask whether it still leads.
    assert metrics["entries_applied"] >= 4
    assert metrics["bytes_applied"] > metrics["write_bytes_committed"] / 2 > 0
    assert metrics["write_seconds"]["count"] == metrics["commit_seconds"]["count"] == 4
    assert metrics["log_sync_seconds"]["count"] >= 4
    assert metrics["leader_changes"] == 0  # Whoever is alone leads before anybody looks.
    sample = take(status, 0.0)
    assert sum(sample.counts.values()) > 0
    assert {*COUNTERS.values(), *LATENCIES.values()} - metrics.keys() <= {
        "transport_messages_sent",
        "transport_messages_received",
    }
    assert status["wall_us"] >= status["entry_time_us"] > 1e15
