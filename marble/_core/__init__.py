"""marble's native code, in Cython and C++.

It links the Arrow libraries of the pyarrow wheel, whose file names carry the version. Another version would fail with a
bare "cannot open shared object file", so it is checked here. Importing pyarrow first also loads those libraries,
wherever pyarrow is installed.
"""

from __future__ import annotations

import importlib.util
from typing import Final

import pyarrow as pa
import pyarrow.flight

ARROW_SO_VERSION: Final = "2700"
"""Arrow's libraries that marble is built with: major * 100 + minor. pyproject.toml asks for the same; CMakeLists.txt reads it here."""


def explain(so_version: str, installed: str) -> str | None:
    """What to do where pyarrow `installed`, whose libraries are called `so_version`, is not the one of the build; None if it is."""
    if so_version == ARROW_SO_VERSION:
        return None
    major, minor = divmod(int(ARROW_SO_VERSION), 100)
    return (
        f"this marble was built for pyarrow {major}.{minor}, but pyarrow {installed} is installed: "
        f"run pip install 'pyarrow~={major}.{minor}.0', or install the release of marble for pyarrow {installed}"
    )


if (_problem := explain(pa.cpp_build_info.so_version, pa.__version__)) is not None:
    raise ImportError(_problem)

# In a source tree, Python finds the folder of that name, which has no origin.
if getattr(importlib.util.find_spec("marble._core.raft"), "origin", None) is None:
    raise ImportError(
        "marble's compiled modules are missing: Python found a source tree, not an installation. Run pip install . there, "
        "and start Python elsewhere or with -P"
    )
