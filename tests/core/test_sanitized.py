"""The kernels that threads share, each in a program of its own that the compiler's sanitizers watch."""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
from pathlib import Path

import pyarrow as pa
import pytest
from machine import machine_lacks

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = {
    "a call on a socket, or over UCX": "tests/transport/socket_threads.cc",
    "a memtable and its readers": "tests/core/threads.cc",
}
OPTIMIZATION = {"thread": "-O1", "address,undefined": "-O0"}
"""Nearly all of the time goes into compiling, and to optimize what the second one weaves in would double it."""
KEEP_GARBAGE = ["--param", "ggc-min-expand=1000", "--param", "ggc-min-heapsize=2000000"]
"""The compiler would look for its own garbage again and again, an eighth of the time, to save a gigabyte."""


@pytest.mark.long(sample=1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("sanitizer", OPTIMIZATION)
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS.keys())
def test_no_sanitizer_finds_anything(tmp_path: Path, program: str, sanitizer: str) -> None:
    compiler = shutil.which("g++")
    if compiler is None:
        machine_lacks("there is no g++")
    libraries = pa.get_library_dirs()[0]
    command = [compiler, "-std=c++20", "-g1", "-w", OPTIMIZATION[sanitizer], *KEEP_GARBAGE]
    command += [f"-fsanitize={sanitizer}", "-fno-sanitize-recover=all"]
    command += [f"-I{ROOT / 'marble' / '_core'}"]
    command += ["-isystem", pa.get_include(), "-isystem", sysconfig.get_paths()["include"], str(ROOT / program)]
    command += [str(Path(__file__).with_name("stalls.cc")), "-Wl,--wrap=pthread_mutex_unlock"]
    command += ["-o", str(tmp_path / "program"), f"-L{libraries}", f"-Wl,-rpath,{libraries}", "-pthread"]
    command += [f"-l:lib{name}.so.{pa.cpp_build_info.so_version}" for name in ("arrow", "arrow_flight")]
    subprocess.run(command, check=True)
    # Arrow's own pool moves memory between threads unseen; what Arrow keeps until the end is no leak. UCX would take the place of some
    # functions of the system's that the sanitizers watch.
    environment = {
        "ARROW_DEFAULT_MEMORY_POOL": "system",
        "ASAN_OPTIONS": "detect_leaks=0:alloc_dealloc_mismatch=0",
        "UCX_MEM_MMAP_HOOK_MODE": "none",
    }
    ended = subprocess.run([tmp_path / "program"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr[-5000:]
