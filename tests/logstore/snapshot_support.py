"""What the tests of snapshots share: states that tell which index they are of, and what a store should give back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from marble.errors import CorruptionError
from marble.logstore.incoming import Piece, RemoteFile
from marble.logstore.snapshot_file import SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.model.machine import SNAPSHOT_SCHEMA, FileRef
from marble.replica.jobs import ReceiveJob
from marble.runtime.env import Files
from marble.types import Members, SnapshotMeta

MEMBERS = Members((1, 2, 3), (1, 2), (7,), (), True)
ENDPOINTS = {1: "a:1", 2: "b:2", 3: "[::1]:3", 7: "d:4"}
NAME = "snapshots/00000001-{:016x}-0000000000000002.arrows".format


def meta(index: int) -> SnapshotMeta:
    return SnapshotMeta(index, 2, MEMBERS)


def state(index: int, count: int = 3, size: int = 300) -> list[pa.RecordBatch]:
    """A state that tells of which index it is, in batches of two rows."""
    rows = [
        {"section": "rows", "table": row, "payload": f"{index}/{row};".encode() * (size // 8)}
        for row in range(2 * count)
    ]
    return [pa.RecordBatch.from_pylist(rows[at : at + 2], SNAPSHOT_SCHEMA) for at in range(0, len(rows), 2)]


def write(store: SnapshotStore, index: int, count: int = 3, size: int = 300) -> SnapshotInfo:
    return store.write(meta(index), ENDPOINTS, state(index, count, size))


def content(store: SnapshotStore, info: SnapshotInfo) -> list[dict[str, object]]:
    return [row for batch in store.read(info) for row in batch.to_pylist()]


def expected(index: int, count: int = 3, size: int = 300) -> list[dict[str, object]]:
    return [row for batch in state(index, count, size) for row in batch.to_pylist()]


def check_whole(files: Files, indexes: Sequence[int]) -> SnapshotStore:
    """All there is on `files` are whole snapshots of some of `indexes`."""
    store = SnapshotStore(files, 1)
    for info in store.infos():
        assert info.index in indexes
        assert info.meta == meta(info.index)
        assert content(store, info) == expected(info.index)
    return store


def transfer(source: SnapshotStore, file: RemoteFile, target: SnapshotStore, size: int = 400) -> int:
    """Bring `file` from `source` to `target`. Returns how many bytes of it were missing."""
    start = offset = target.incoming.receive(file)
    while offset < file.nbytes:
        offset = target.incoming.receive(file, [(offset, source.piece(file.key, offset, size))])
    return file.nbytes - start


def fetch_file(source: SnapshotStore, file: RemoteFile, target: SnapshotStore, size: int, **options: Any) -> ReceiveJob:
    """Run the jobs for one file as the fetcher does. Returns the last one."""
    pieces: list[Piece] = []
    resumed = True
    while True:
        job = ReceiveJob(target, file, pieces, **options)
        job.run()
        if isinstance(job.error, CorruptionError) and resumed:  # What a crash had left of it was torn.
            pieces, resumed = [], False
        elif job.error is not None:
            raise job.error
        elif job.arrived or job.missing:
            return job
        else:
            pieces = [(job.offset, source.piece(file.key, job.offset, size))]
            resumed &= job.offset > 0


def fetch_snapshot(
    source: SnapshotStore, info: SnapshotInfo, target: SnapshotStore, size: int = 400, **options: Any
) -> list[FileRef]:
    """`fetch_file` for `info` and the table files that `target` lacks. Returns those."""
    missing = fetch_file(source, info, target, size, **options).missing
    for ref in missing:
        fetch_file(source, ref, target, size, **options)
    assert not missing or fetch_file(source, info, target, size, **options).arrived
    return missing
