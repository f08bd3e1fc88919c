"""Keeps pyarrow from importing pandas in marble's own processes."""

from __future__ import annotations

import importlib.abc
import sys

import pyarrow as pa


def leave_out_pandas() -> None:
    """pyarrow imports pandas with its first array, which takes a third of a second and 35 MB. Call this before that.

    pyarrow tries only once. Code that needs pandas later can still import it.
    """
    without = _WithoutPandas()
    sys.meta_path.insert(0, without)
    pa.array([0])
    sys.meta_path.remove(without)


class _WithoutPandas(importlib.abc.MetaPathFinder):
    def find_spec(self, fullname: str, *_: object) -> None:
        if fullname == "pandas":
            raise ModuleNotFoundError(fullname)
