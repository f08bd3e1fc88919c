"""Files of a process that has reached one of its limits."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from marble.runtime import descriptors

PROGRAM = """
import contextlib, os, resource, sys
from marble.runtime import descriptors
from marble.runtime.env import SystemFiles

files, taken = SystemFiles(sys.argv[1]), []
files.make_directory("tree/below")
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))

def take_all():
    with contextlib.suppress(OSError):
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))

descriptors.relievers.append(lambda: os.close(taken.pop()))
for call in (
    lambda: files.create("a").close(),
    lambda: files.overwrite("a", b"abc"),
    lambda: files.open_append("a").close(),
    lambda: os.close(files.open_segment("a")),
    lambda: files.truncate("a", 2),
    lambda: files.sync_directory("tree"),
    lambda: files.remove_tree("tree"),
    lambda: print(files.list(""), files.read("a"), files.map("a").to_pybytes(), descriptors.count() > 60),
    lambda: files.read("a"),
    lambda: files.map("a"),
):
    take_all()
    call()

descriptors.relievers.clear()
descriptors.WAIT_S = 0.05
take_all()
try:
    files.read("a")
except OSError as error:
    print(error.strerror)

os.close(taken.pop())
files.truncate("a", 2**40)
resource.setrlimit(resource.RLIMIT_AS, (2**39, 2**39))
try:
    files.map("a")
except OSError as error:
    print(error.strerror)
"""


def test_all_that_opens_a_file_waits_for_a_descriptor_and_errors_name_the_limit(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-P", "-c", PROGRAM, tmp_path], capture_output=True, text=True, timeout=60)
    (tmp_path / "a").unlink(missing_ok=True)
    assert done.stdout.splitlines() == [
        "['a'] b'ab' b'ab' True",
        "Too many open files for 0.05 s: this process may have 64 open files and connections: raise `ulimit -n`",
        "no more files can be mapped: raise `sysctl vm.max_map_count`, or `ulimit -v`",
    ], done.stderr


def test_a_file_in_memory_needs_no_help_of_python_and_stays_from_other_programs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(descriptors.in_memory("rows"), "r+b", buffering=0) as file:
        file.write(b"abc")
        assert os.pread(file.fileno(), 9, 0) == b"abc"
        assert not os.get_inheritable(file.fileno())
    with pytest.raises(OSError, match="Invalid argument"):
        descriptors.in_memory("long" * 100)
