"""Runs one query on marble. As a program it is one of three workers, of which the leader processes the events."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import sys
from datetime import timedelta
from pathlib import Path

from events import Events, generate
from nexmark_queries import QUERIES, State

import marble

STANDBY_S = 0.1


class Job:
    """The tables and stages of the query `name`."""

    def __init__(self, db: marble.Database, name: str) -> None:
        self._db, self._query = db, QUERIES[name]
        for table, state in (self._query.tables | {"offsets": State("source", "offset")}).items():
            keep = state.keep if state.keep in (None, "first") else marble.largest(state.keep)
            options = {"merge": state.merge, "keep": keep} if state.key else {"queue_bytes_max": 1 << 30}
            if state.ttl:
                options |= {"ttl": timedelta(microseconds=state.ttl), "ttl_column": "time", "ttl_clock": "watermark"}
            db.create_table(table, state.schema, state.key.split() or None, exist_ok=True, **options)
        self._shuffled = db.consumer("shuffle", "second stage", timeout_s=0) if self._query.second_stage else ()

    def offset(self) -> int:
        return (self._db.table("offsets").get(0) or {"offset": 0})["offset"]

    def process(self, offset: int, events: Events, wait: bool = True) -> None:
        """The condition on the offset fences off any other worker."""
        with self._db.transaction(wait=wait) as t:
            t.require("offsets", 0, absent=not offset, equals={"offset": offset} if offset else None)
            self._query.process(t, events)
            t.write("offsets", {"source": 0, "offset": offset + 1})

    def second_stage(self) -> None:
        for batch in self._shuffled:
            with batch.transaction() as t:
                self._query.second_stage(t, batch.rows)


def lead(job: Job, batches: list[Events], doom: Path) -> None:
    """Process what is left. The first worker to get halfway while the file `doom` exists is killed in the middle of a commit."""
    for offset in range(job.offset(), len(batches)):
        if offset == len(batches) // 2 and doom.exists():
            doom.unlink()
            job.process(offset, batches[offset], wait=False)
            os.kill(os.getpid(), signal.SIGKILL)
        job.process(offset, batches[offset])
        job.second_stage()
    job.second_stage()


def work(name: str, generated: list, endpoints: list[str], node: int, directory: str) -> None:
    """It says "ready", begins at a line of input, says "done" if it was the one to finish, and ends with its input."""
    batches = [*generate(*generated)]
    with marble.serve(marble.RaftClusterConfig("nexmark", endpoints), directory, node=node) as db:
        job = Job(db, name)
        print("ready", flush=True)
        sys.stdin.readline()
        is_done = False
        while not select.select([sys.stdin], [], [], STANDBY_S)[0]:
            with contextlib.suppress(marble.ConditionError, marble.UnavailableError, marble.OutcomeUnknownError):
                if not is_done and db.status()["role"] == "leader":
                    lead(job, batches, Path(directory, "doom"))
                    print("done", flush=True)
                    is_done = True


if __name__ == "__main__":
    work(*json.loads(sys.argv[1]))
