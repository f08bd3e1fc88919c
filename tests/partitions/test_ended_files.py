"""Files of groups that have ended lose their names at once, and are freed over several ticks."""

from __future__ import annotations

from pathlib import Path

from marble.node.ended_files import TICK_BYTES_MAX, EndedFiles
from marble.runtime.env import SystemFiles


def test_space_is_freed_in_parts(tmp_path: Path) -> None:
    tables = tmp_path / "tables"
    tables.mkdir()
    for name in ("00000400-a", "00000400-b", "00000401-a", "00000402-a"):
        with (tables / name).open("wb") as file:
            file.truncate(2 * TICK_BYTES_MAX)
    (tables / "00000400-small").write_bytes(b"x")
    (tables / "00000400-unreadable").symlink_to("nowhere")
    ended = EndedFiles(SystemFiles(tmp_path), wait_ticks=2)
    ended.remove([0x400, 0x401], "snapshots", "tables")
    assert [path.name for path in tables.iterdir()] == ["00000402-a"]
    held = []
    for _ in range(8):
        held.append(Path("/proc/self/maps").read_text().count(str(tables)))
        ended.tick()
    assert held == [3, 3, 3, 2, 2, 1, 1, 0]
