"""Each query of ``python bench/nexmark`` equals DuckDB's answer, over enough events for windows to close and state to expire."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.timeout(900)
@pytest.mark.parametrize("options", [["--batch=10000"], ["--batch=2500", "--hashed", "--workers"]], ids=" ".join)
def test_all_queries_equal_duckdb(options: list[str]) -> None:
    command = [sys.executable, Path(__file__).with_name("nexmark"), "--events=110000", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "\nas_of " in done.stdout
