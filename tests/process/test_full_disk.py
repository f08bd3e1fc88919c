"""Nodes on a disk that fills up: they say so, lose nothing, hold nobody else up, and go on as soon as there is space."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from machine import machine_lacks
from process.netns import NamespacesForbidden, SmallDisk, network

DEADLINE_S = 120.0

PROGRAM = """
import sys, time
import marble
import pyarrow as pa
from marble.errors import MarbleError, OutcomeUnknownError, UnavailableError

def batch(number):
    return pa.table({"id": [number], "text": [f"{number:04}" * 50_000]})

def ask(word):
    print(word, flush=True)
    assert sys.stdin.readline() == "done\\n"

db = marble.open(sys.argv[1])
table = db.create_table("t", pa.schema([("id", pa.int64()), ("text", pa.string())]), key=["id"])
written = 0
ask("fill")
unknown = None
while True:
    try:
        future = table.write_async(batch(written))
        future.result(3)
        written += 1
    except TimeoutError:
        unknown = future
    except UnavailableError as error:
        assert "is full: free some space there, and writes go on by themselves" in str(error), error
        break
assert table.count_rows() == written, "reads go on"
ask("empty")
unknown.result(60)
written += 1
deadline = time.monotonic() + 60
while True:
    try:
        table.write(batch(written))
        break
    except UnavailableError:
        assert time.monotonic() < deadline
written += 1
assert [row["text"][:4] for row in table.scan().to_table().to_pylist()] == [f"{number:04}" for number in range(written)]
ask("fill")
try:
    while True:
        table.write_async(batch(written)).result(3)
        written += 1
except (TimeoutError, UnavailableError):
    pass
try:
    db.close()  # nobody frees space now, and it ends all the same
except MarbleError:
    pass
ask("empty")
with marble.open(sys.argv[1]) as db:
    assert db.table("t").count_rows() in (written, written + 1)
print("whole")
"""

OWN_WRITES = """
import random, sys
from unittest import mock
import pyarrow as pa
from marble._core.apply import Applier
from marble._core.node import LocalConnection, LocalLink, Replicators
from marble._core.raft import Proposal
from marble._core.router import WAITS
from marble.raft.config import RaftConfig
from marble.types import EntryKind, Members
from marble.logstore.log import Log
from marble.runtime.env import SystemFiles

def ask(word):
    print(word, flush=True)
    assert sys.stdin.readline() == "done\\n"

class Owner:
    lane_of = time_us = staticmethod(lambda *_: 0)
    notifier = staticmethod(lambda group: lambda: None)
    own_entry = staticmethod(lambda members: (Proposal(EntryKind.NOOP, 0, None), None))
    roll = staticmethod(lambda full: log.roll(full=full))

def write(nbytes):
    rows = pa.record_batch({"id": [1], "text": ["x" * nbytes]})
    link = LocalLink(LocalConnection(replicators, 16 << 20, None), replicator, 0, False, lambda *_: 1)
    assert link.send(mock.Mock(is_quiet=False), EntryKind.WRITE, 1, 0, 0, rows) is None
    link.flush(WAITS)
    return replicator.log.persisted_index == replicator.log.last_index

files = SystemFiles(sys.argv[1])
files.make_directory("")
log = Log.open(files)
log.appender.wait_for_space(True)
replicators = Replicators(1, log.appender, Owner)
replicator = replicators.get(0)
replicator.open(RaftConfig(1, 10, 1, random=random.Random(1)), 1, 1)
replicator.start(Owner, Applier())
replicator.lead(Members((1,)))
replicator.settle(1, 1 << 30, lambda: 5, False, None)
"""

TORN_FRAME = (
    OWN_WRITES
    + """
assert write(2 << 20)  # So large that the segment ends with it.
log.sync()
ask("fill")
assert not write(4 << 20)  # Its caller gives up when a part is written.
ask("empty")
log.roll()
assert replicators.sync([replicator])
log.close()
assert Log.open(files).last_index(0) == 3
print("whole")
"""
)

TORN_IN_THE_ROOM = (
    OWN_WRITES
    + """
import contextlib, pathlib
assert write(10)  # So small that room is made behind it.
(segment,) = pathlib.Path(sys.argv[1]).rglob("*.arrows")
ask("fill")
with open(sys.argv[1] + ".rest", "wb", buffering=0) as rest, contextlib.suppress(OSError):
    while rest.write(bytes(1024)):
        pass
assert not write(1 << 20)
assert b"x" * 100 not in segment.read_bytes()  # Behind shorter frames it would look like damage.
ask("empty")
replicators.sync([replicator])
log.close()
assert Log.open(files).last_index(0) == 3
print("whole")
"""
)

LATE_ERROR = (
    OWN_WRITES
    + """
assert write(110_000)  # The zeros behind it are in the file, although its writer goes on without them.
log.roll()
log.close()
assert Log.open(files).last_index(0) == 2
"""
)

CLUSTER = """
import contextlib, pathlib, sys, time
import marble
import pyarrow as pa
from marble.errors import OutcomeUnknownError, UnavailableError

def ask(word):
    print(word, flush=True)
    assert sys.stdin.readline() == "done\\n"

def eventually(holds):
    deadline = time.monotonic() + 60
    while True:
        with contextlib.suppress(UnavailableError, OutcomeUnknownError):
            if holds():
                return
        assert time.monotonic() < deadline

def is_full(worker):
    return worker._router.host.catalog.node.lacks_space

config = marble.RaftClusterConfig("c", [f"127.0.0.1:{7000 + node}" for node in (1, 2, 3)])
url = "grpc://" + ",".join(config.endpoints.values())
small, large = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[1]).parent.parent / "large"
schema = pa.schema([("id", pa.int64()), ("text", pa.string())])
rows = [{"id": number, "text": ""} for number in range(50)]
workers = {node: marble.serve(config, small if node in FULL else large, node=node, timeout_s=10) for node in (1, 2, 3)}
db = marble.connect(url, timeout_s=60)
ballast, parts = db.create_table("ballast", schema, ["id"]), db.create_table("parts", schema, ["id"], partitions=6)
parts.write(rows)
eventually(lambda: {each.leader for each in db.partitions("parts")} == {1, 2, 3})
ask("fill")
filling = ballast.write_async([{"id": number, "text": "x" * 100_000} for number in range(100)])
eventually(lambda: all(is_full(workers[node]) for node in FULL))
"""

ONE_FULL = f"""
FULL = (3,)
{CLUSTER}
filling.result(60)
with marble.connect(url, timeout_s=60) as new:  # Nothing has been written into the partitions since.
    new.table("parts").write(rows)
assert workers[3]._router.catalog.reader(None, "linearizable") is None
assert workers[3].table("ballast").count_rows() == 100
workers[3].close()
workers[3] = marble.serve(config, small, node=3)  # As a client, if its node cannot start.
assert workers[3].table("parts").count_rows() == len(rows)
ask("empty")
eventually(lambda: workers[3]._router.host.catalog is not None and not is_full(workers[3]))
for each in (db, *workers.values()):
    each.close()
print("whole")
"""

ALL_FULL = f"""
FULL = (1, 2, 3)
{CLUSTER}
end = time.monotonic() + 4 * config.election_timeout_ms / 1000
while time.monotonic() < end:
    assert (ballast.count_rows(), parts.count_rows()) == (0, len(rows))
try:
    with marble.connect(url, timeout_s=3) as hasty:
        hasty.create_table("more", schema, ["id"])
except UnavailableError as error:
    assert "is full" in str(error), error
else:
    sys.exit("a table was made")
ask("empty")
eventually(lambda: ballast.count_rows() == 100)
eventually(lambda: parts.write(rows))
for each in (db, *workers.values()):
    each.close()
print("whole")
"""


@pytest.mark.parametrize(
    "program",
    [PROGRAM, TORN_FRAME, TORN_IN_THE_ROOM, ONE_FULL, ALL_FULL],
    ids=["a database", "a torn frame", "one torn in the room", "one of three nodes", "all nodes"],
)
def test_they_go_on_when_there_is_space_again(tmp_path: Path, program: str) -> None:
    try:
        with network(["one"]) as net:
            host = net.hosts["one"]
            disk = SmallDisk(host, tmp_path / "image", tmp_path / "disk", 160)
            process = subprocess.Popen(
                host.command(sys.executable, "-P", "-c", program, str(disk.directory / "data")),
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            )  # fmt: skip
            assert process.stdin is not None
            assert process.stdout is not None
            with process, process.stdin, process.stdout:
                for line in process.stdout:
                    if line == "fill\n":
                        disk.fill(leave_kib=1024)
                    elif line == "empty\n":
                        disk.empty()
                    else:
                        break
                    process.stdin.write("done\n")
                    process.stdin.flush()
                assert line == "whole\n"
            assert process.wait(DEADLINE_S) == 0
    except NamespacesForbidden as error:
        machine_lacks(error)


def test_a_write_that_fails_after_its_bytes_leaves_none_behind_the_segment(tmp_path: Path) -> None:
    compiler, library = shutil.which("g++") or machine_lacks("there is no g++"), tmp_path / "late_full_disk.so"
    subprocess.run(
        [compiler, "-shared", "-fPIC", "-o", library, Path(__file__).with_name("late_full_disk.cc")], check=True
    )
    command = [sys.executable, "-P", "-c", LATE_ERROR, tmp_path / "data"]
    ended = subprocess.run(
        command, env=os.environ | {"LD_PRELOAD": str(library)}, capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert ended.returncode == 0, ended.stderr[-5000:]
