"""Run the simulator on marble with one planted bug: ``python -P hunt.py NAME``. Ends with 0 if the bug was noticed, else with 1.

The bug is put into the module's source while it is imported; nothing on disk changes, and nothing else in the process is different.
One in a ``header`` is put into a copy, from which the module is compiled.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

CATALOGUE = Path(__file__).with_name("mutants.toml")
ROOT = Path(__file__).resolve().parents[2]
STEPS = 5000
SEEDS = 60
LIBRARIES = ("arrow", "arrow_python", "arrow_flight", "arrow_python_flight")


def mutants() -> dict[str, dict[str, Any]]:
    """All planted bugs by name."""
    return {mutant["name"]: mutant for mutant in tomllib.loads(CATALOGUE.read_text())["mutant"]}


def header_of(mutant: dict[str, Any], root: Path = ROOT) -> Path:
    """The C++ or Cython file that has the place of the bug. It lies in its module's folder."""
    return root.joinpath(*mutant["module"].split("."), mutant["header"])


def planted(mutant: dict[str, Any], path: Path) -> str:
    """What `path` says with the bug."""
    source = path.read_text()
    if source.count(mutant["find"]) != 1:
        raise SystemExit(f"{mutant['name']}: its place does not stand exactly once in {path}")
    return source.replace(mutant["find"], mutant["replace"])


def compiled(mutant: dict[str, Any], folder: Path) -> Path:
    """An extension with the bug, made in `folder`."""
    import numpy as np
    import pyarrow as pa

    header, built = header_of(mutant, folder), folder / "mutant.so"
    core, source = header.parents[1], folder / "mutant.cpp"
    shutil.copytree(ROOT / "marble" / "_core", core, ignore=shutil.ignore_patterns("*.so"))
    header.write_text(planted(mutant, header))
    cython = [sys.executable, "-m", "cython", "--cplus", "-3", "-I", str(ROOT), "--module-name", mutant["module"]]
    subprocess.run([*cython, header.parent.with_suffix(".pyx"), "-o", source], check=True, cwd=ROOT)
    libraries = pa.get_library_dirs()[0]
    command = ["g++", "-std=c++20", "-w", "-shared", "-fPIC", "-fvisibility=hidden", str(source), "-o", str(built)]
    command += [f"-I{each}" for each in (core, pa.get_include(), np.get_include(), sysconfig.get_paths()["include"])]
    command += [f"-L{libraries}", f"-Wl,-rpath,{libraries}"]
    command += [f"-l:lib{name}.so.{pa.cpp_build_info.so_version}" for name in LIBRARIES]
    subprocess.run(command, check=True)
    return built


class Planter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports one module with its bug."""

    def __init__(self, mutant: dict[str, Any], extension: Path | None) -> None:
        self._mutant = mutant
        self._extension = extension
        self._path = ""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name != self._mutant["module"]:
            return None
        if self._extension is not None:
            return importlib.util.spec_from_file_location(name, self._extension)
        for finder in sys.meta_path:
            spec = None if finder is self else finder.find_spec(name, path, target)
            if spec is not None and spec.origin:
                self._path = spec.origin
                return importlib.util.spec_from_file_location(name, spec.origin, loader=self)
        return None

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(planted(self._mutant, Path(self._path)), self._path, "exec"), module.__dict__)


def play(mutant: dict[str, Any], seed: int) -> None:
    """One history of the kind that is to show this bug."""
    from marble.testing.cluster import simulate

    simulate(mutant.get("plan", "swarm"), seed, mutant.get("steps", STEPS), nodes=mutant.get("nodes", 0))


def hunt(mutant: dict[str, Any]) -> int:
    """Play histories until one breaks. Returns the seed that noticed the bug, or 0."""
    importlib.import_module("marble.testing.cluster")  # A module that cannot be imported has noticed nothing.
    for seed in sorted(range(1, mutant.get("seeds", SEEDS) + 1), key=lambda seed: seed != mutant.get("first")):
        try:
            play(mutant, seed)
        except Exception as error:
            print(f"{mutant['name']}: noticed by seed {seed}: {type(error).__name__}: {error}")
            return seed
    return 0


if __name__ == "__main__":
    chosen = mutants()[sys.argv[1]]
    with tempfile.TemporaryDirectory() as scratch:
        sys.meta_path.insert(0, Planter(chosen, compiled(chosen, Path(scratch)) if "header" in chosen else None))
        if not hunt(chosen):
            sys.exit(f"{chosen['name']} ({chosen['why']}) survived {chosen.get('seeds', SEEDS)} histories")
