"""The simulator is proven by what it notices: every planted bug must break a history within its number of seeds.

All of them take minutes, so a run takes some, drawn anew each time; ``MARBLE_TEST_MUTANTS=all`` takes all.
"""

from __future__ import annotations

import importlib.util
import os
import random
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from machine import machine_lacks
from mutants.hunt import header_of, mutants, play

HUNT = Path(__file__).with_name("hunt.py")
ALL = os.environ.get("MARBLE_TEST_MUTANTS") == "all"
FRESH_SEED = int(os.environ.get("MARBLE_TEST_SEED", "0")) or int.from_bytes(os.urandom(4), "big")
NAMES = sorted(mutants())
PLACES = len(NAMES) if ALL else 4


@pytest.mark.long(sample=1)
@pytest.mark.parametrize("place", range(PLACES))
def test_a_planted_bug_is_noticed(place: int) -> None:
    # Which ones is decided in here: the names of tests must be the same in every process of a run.
    order = NAMES if ALL else random.Random(f"{FRESH_SEED} {place}").sample(NAMES, 1) * PLACES
    name = order[place]
    print(f"{name}: repeat with MARBLE_TEST_SEED={FRESH_SEED}")
    if "header" in mutants()[name] and not (shutil.which("g++") and importlib.util.find_spec("Cython")):
        machine_lacks("a bug in C++ needs g++ and Cython")
    done = subprocess.run(
        [sys.executable, "-P", str(HUNT), name], capture_output=True, text=True, timeout=280, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    noticed = re.search(r"noticed by seed (\d+)", done.stdout)
    assert noticed
    play(mutants()[name], int(noticed[1]))  # Without the bug it must hold.


def test_there_are_enough_of_them() -> None:
    assert len(NAMES) >= 25
    assert all(mutant["why"] and mutant["find"] != mutant["replace"] for mutant in mutants().values())


@pytest.mark.parametrize("name", NAMES)
def test_its_place_stands_exactly_once(name: str) -> None:
    mutant = mutants()[name]
    spec = importlib.util.find_spec(mutant["module"])
    assert spec is not None
    assert spec.origin is not None
    path = header_of(mutant) if "header" in mutant else Path(spec.origin)
    assert path.read_text().count(mutant["find"]) == 1
