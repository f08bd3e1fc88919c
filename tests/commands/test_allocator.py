"""A node begins anew with an allocator that gives back what threads free for each other (`marble.commands.allocator`)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from marble.commands.allocator import JEMALLOC_VARIABLE, VARIABLE, WANTED

PROGRAM = """
import json, os, sys
import pyarrow as pa
from marble.commands.allocator import take_allocator

take_allocator()
print(json.dumps([os.getpid(), pa.default_memory_pool().backend_name, sys.argv[1:], sys.flags.safe_path]))
"""


def run(program: Path, **environment: str) -> tuple[int, list[Any]]:
    clean = {key: value for key, value in os.environ.items() if key not in (VARIABLE, JEMALLOC_VARIABLE)}
    command = [sys.executable, "-P", str(program), "serve", "--config", "a b"]
    with subprocess.Popen(command, env=clean | environment, stdout=subprocess.PIPE, text=True) as process:
        said, _ = process.communicate(timeout=60)
    assert process.returncode == 0
    return process.pid, json.loads(said)


@pytest.fixture
def program(tmp_path: Path) -> Path:
    path = tmp_path / "program.py"
    path.write_text(PROGRAM)
    return path


def test_it_is_the_same_process_with_the_same_arguments(program: Path) -> None:
    pid, (own, backend, arguments, safe) = run(program)
    assert backend in WANTED
    assert (own, arguments, safe) == (pid, ["serve", "--config", "a b"], True)


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(("own", "kept_ms"), [({}, 10_000), ({JEMALLOC_VARIABLE: "dirty_decay_ms:7"}, 7)])
def test_jemalloc_keeps_freed_pages(program: Path, own: dict[str, str], kept_ms: int) -> None:
    program.write_text(PROGRAM.replace("sys.flags.safe_path", f"os.environ['{JEMALLOC_VARIABLE}']"))
    options = run(program, **own)[1][3]
    environment = os.environ | {VARIABLE: "jemalloc", JEMALLOC_VARIABLE: f"{options},stats_print:true"}
    command = [sys.executable, "-c", "import pyarrow as pa; pa.allocate_buffer(1)"]
    said = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60).stderr
    assert f"opt.dirty_decay_ms: {kept_ms} " in said


def test_who_has_chosen_one_keeps_it(program: Path) -> None:
    assert run(program, **{VARIABLE: "mimalloc"})[1][1] == "mimalloc"
