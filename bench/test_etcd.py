"""The benchmark beside etcd runs, once and small: ``pytest bench -k etcd``. What it finds is read by people."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from etcd import WORK, lacking

RUNS = [("python", [], len(WORK)), ("go", ["--only", "get", "--secure", "--before", sys.executable], 3)]
"""etcd's client, what else is said, and how many ratios come of it."""


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("client", "arguments", "ratios"), RUNS)
def test_beside_etcd(client: str, arguments: list[str], ratios: int) -> None:
    if lacks := lacking():
        pytest.skip(lacks)
    command = [sys.executable, str(Path(__file__).with_name("etcd.py")), "--client", client, "--callers", "2"]
    command += ["--rounds", "1", "--seconds", "0.4", "--rows", "2000", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=580, check=False)
    assert done.returncode == 0, done.stderr
    found = [float(line.split("[")[0].split()[-1]) for line in done.stdout.splitlines() if "[" in line]
    assert len(found) == ratios, done.stdout
    assert min(found) > 0, done.stdout
