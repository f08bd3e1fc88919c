"""A file that the disk says nothing about is not one that is missing."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import marble
from marble.runtime.env import SystemFiles


def hide(patch: pytest.MonkeyPatch, hidden: Path, code: int) -> None:
    real = os.stat

    def stat(path: Any, **how: Any) -> os.stat_result:
        if str(path) == str(hidden):
            raise OSError(code, os.strerror(code), str(path))
        return real(path, **how)

    patch.setattr(os, "stat", stat)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.ESTALE])
def test_only_what_is_missing_does_not_exist(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    files = SystemFiles(tmp_path)
    files.overwrite("a", b"")
    assert [files.exists(name) for name in ("a", "b", "a/b")] == [True, False, False]
    hide(monkeypatch, tmp_path / "a", code)
    with pytest.raises(OSError, match=os.strerror(code)):
        files.exists("a")


def test_a_database_opens_whole_or_not_at_all_whichever_file_is_unseen(tmp_path: Path) -> None:
    whole, copy, refused = tmp_path / "whole", tmp_path / "copy", set()
    with marble.open(whole) as db:
        db.create_table("t", pa.schema([("k", pa.int64())]), ["k"]).write(pa.table({"k": range(100)}))

    def count() -> int:
        with marble.open(copy) as db:
            return db.table("t").scan().to_table().num_rows

    for name in sorted(path.relative_to(whole) for path in whole.rglob("*")):
        shutil.copytree(whole, copy)
        with pytest.MonkeyPatch.context() as patch:
            hide(patch, copy / name, errno.EIO)
            try:
                outcome = count()
            except (OSError, marble.MarbleError) as error:
                outcome = str(error)
                refused.add(str(name))
        assert outcome == 100 or "Input/output error" in str(outcome), name
        assert count() == 100, name
        shutil.rmtree(copy)
    assert "log" in refused
