"""All C++ headers end up in one library, where two definitions of one name would silently replace each other."""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
from pathlib import Path

import pyarrow as pa
import pytest
from machine import machine_lacks

CORE = Path(__file__).resolve().parents[2] / "marble" / "_core"


@pytest.mark.slow
def test_all_headers_compile_together() -> None:
    compiler = shutil.which("g++") or machine_lacks("there is no g++")
    source = "".join(f'#include "{header}"\n' for header in ["Python.h", *sorted(CORE.rglob("*.hpp"))])
    folders = [CORE, pa.get_include(), sysconfig.get_paths()["include"]]
    command = [compiler, "-std=c++20", "-fsyntax-only", "-w", *(f"-I{folder}" for folder in folders), "-xc++", "-"]
    compiled = subprocess.run(command, input=source, capture_output=True, text=True)
    assert compiled.returncode == 0, compiled.stderr[:5000]
