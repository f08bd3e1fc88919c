"""Files that nobody needs go also while one snapshot follows the other."""

from __future__ import annotations

from marble.commands.cli import main


def test_the_history_in_which_three_come_in_a_row() -> None:
    assert main(["simulate", "--plan", "swarm-files", "--first-seed", "444505232", "--seeds", "1", "--jobs", "1"]) == 0
