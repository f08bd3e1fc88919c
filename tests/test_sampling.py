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
    chooses = ("MARBLE_TEST_ALL", "MARBLE_TEST_ONE_IN", "PYTEST_ADDOPTS")
    inherited = {name: value for name, value in os.environ.items() if name not in chooses}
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


@pytest.mark.long
def test_seeds_give_long_tests_their_turns() -> None:
    words = ("-o", "testpaths=tests/process/test_flood.py tests/test_style.py")
    even, odd = (collected(*words, MARBLE_TEST_ONE_IN="2", MARBLE_TEST_SEED=seed) for seed in "67")
    assert even | odd == collected(*words, MARBLE_TEST_ALL="1")
    assert even & odd == collected("tests/test_style.py")
    assert even - odd
    assert odd - even
