"""A plain `pytest` leaves out long tests, and nothing else does."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

FOLDER = "tests/mutants"


def collected(*words: str, **environment: str) -> set[str]:
    """The tests that a `pytest` in the project's directory would run."""
    command = [sys.executable, "-P", "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", *words]
    inherited = {name: value for name, value in os.environ.items() if name not in ("MARBLE_TEST_ALL", "PYTEST_ADDOPTS")}
    done = subprocess.run(
        command, cwd=Path(__file__).parents[1], env=inherited | environment, capture_output=True, text=True, check=True
    )
    return {line for line in done.stdout.splitlines() if "::" in line}


@pytest.mark.long
def test_only_who_names_neither_a_path_nor_the_variable_gets_a_sample() -> None:
    plain = collected("-o", f"testpaths={FOLDER}")
    everything = collected(FOLDER)
    assert collected("-o", f"testpaths={FOLDER}", MARBLE_TEST_ALL="1") == everything
    hunts = {test for test in everything if "test_a_planted_bug_is_noticed" in test}
    assert len(hunts) > 1
    assert len(plain & hunts) == 1
    assert plain - hunts == everything - hunts
