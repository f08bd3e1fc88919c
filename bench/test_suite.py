"""Each group of ``python bench`` runs, once and small."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

GROUPS = "embedded client worker outside features partitions transactions serializable load megabytes busy-partitions long-load"


@pytest.mark.timeout(300)
@pytest.mark.parametrize("group", GROUPS.split())
def test_a_group_prints_its_rows_worst_first(group: str, tmp_path: Path) -> None:
    command = [sys.executable, Path(__file__).parent, group, "--scale=0.01", "--rounds=1", "--seconds=0.001"]
    done = subprocess.run(
        [*command, f"--json={tmp_path}/rows", f"--plots={tmp_path}"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    ratios = [float(line.split("|")[1].replace(",", "")) for line in done.stdout.splitlines()[2:]]
    assert ratios == sorted(ratios, reverse=True)
    assert len(ratios) == len(json.loads((tmp_path / "rows").read_text())) > 1
    assert done.stdout.splitlines()[2].split("|")[3].strip() in (tmp_path / f"{group}.svg").read_text()
