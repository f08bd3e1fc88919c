"""Writes that are under way when the leader hands over."""

from __future__ import annotations

import threading

import pytest
from server.cluster import SCHEMA, Cluster, eventually, rows

import marble
from marble.client import watchdog

WAIT_S = 30.0
WRITERS = 6


@pytest.mark.long
def test_writers_hear_at_once_that_their_leader_leads_no_more(shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "SILENCE_MAX_S", 600.0)  # Nobody finds out by himself.
    url = "grpc://" + ",".join(shared.config.endpoints.values())
    written, stop, failed = [0] * WRITERS, threading.Event(), list[BaseException]()
    with marble.connect(url) as db:
        db.create_table("handover", SCHEMA, ["id"])

    def write(writer: int) -> None:
        try:
            with marble.connect(url, timeout_s=WAIT_S) as db:
                table = db.table("handover")
                while not stop.is_set():
                    key = written[writer] * WRITERS + writer
                    table.write_async(rows(key, key + 1)).result(WAIT_S)
                    written[writer] += 1
        except BaseException as error:
            failed.append(error)

    threads = [threading.Thread(target=write, args=(writer,), name=f"writer {writer}") for writer in range(WRITERS)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(8):
            before = list(written)
            eventually(
                lambda before=before: failed or all(now > then + 20 for now, then in zip(written, before, strict=True)),
                "writes of all",
            )
            shared.servers[shared.leader()].transfer_leadership(shared.follower())
    finally:
        stop.set()
        for thread in threads:
            thread.join(2 * WAIT_S)
    assert failed == []
    with marble.connect(url) as db:
        assert db.table("handover").count_rows() == sum(written)
