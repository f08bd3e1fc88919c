"""Runs one query on RocksDB, under the Python of ``build/rocksdb``. Reads its arguments and writes its outcome as pickles."""

from __future__ import annotations

import pickle
import sys
import time

from nexmark_queries import QUERIES
from rocks_state import RocksState

if __name__ == "__main__":
    name, batches, directory = pickle.load(sys.stdin.buffer)
    state, begun = RocksState(directory, QUERIES[name].tables), time.perf_counter()
    for offset, batch in enumerate(batches):
        QUERIES[name].process(state, batch)
        state.db.put(b"offset", offset.to_bytes(8))
        state.db.flush_wal(sync=True)
        if (second_stage := QUERIES[name].second_stage) and len(rows := state.consume("shuffle")):
            second_stage(state, rows)
            state.db.flush_wal(sync=True)
    pickle.dump((time.perf_counter() - begun, state.scan("results").to_table()), sys.stdout.buffer)
