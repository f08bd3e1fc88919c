"""What is installed fits together: marble's kernels, and the pyarrow whose libraries they load."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pyarrow as pa

import marble._core as core

ROOT = Path(__file__).resolve().parents[1]


def test_the_build_asks_for_the_pyarrow_that_the_kernels_load() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    asked = [
        line for line in project["build-system"]["requires"] + project["project"]["dependencies"] if "pyarrow" in line
    ]
    major, minor = divmod(int(core.ARROW_SO_VERSION), 100)
    assert asked == [f"pyarrow~={major}.{minor}.0"] * 2


def test_another_pyarrow_is_named_with_what_to_do() -> None:
    assert core.explain(pa.cpp_build_info.so_version, pa.__version__) is None
    # libarrow.so.2701 is no libarrow.so.2700, though both are of pyarrow 27.
    problem = core.explain("2701", "27.1.0")
    assert problem is not None
    assert "pyarrow 27.1.0 is installed" in problem
    assert "pip install 'pyarrow~=27.0.0'" in problem
