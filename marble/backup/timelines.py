"""Groups the backups of a repository by timeline, and finds the backup that has the state of a given time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from marble.backup.lineage import Origin, Timeline
from marble.backup.past import OutOfReachError, shown


class Dated(Protocol):
    """A backup, as far as it matters here."""

    @property
    def name(self) -> str: ...

    @property
    def timeline(self) -> Timeline: ...

    @property
    def until_us(self) -> int: ...


@dataclass(frozen=True, slots=True)
class History[B: Dated]:
    """The backups of one timeline, oldest first."""

    backups: Sequence[B]

    @property
    def label(self) -> str:
        return self.backups[-1].timeline.label

    @property
    def origin(self) -> Origin | None:
        return next((each.timeline.origin for each in self.backups if each.timeline.origin is not None), None)


def histories_of[B: Dated](backups: Sequence[B]) -> list[History[B]]:
    """Group `backups`, which are ordered by name. Members change over time, so a backup in between may connect two others."""
    groups: list[set[Timeline]] = []
    for timeline in dict.fromkeys(each.timeline for each in backups):
        same = [group for group in groups if any(map(timeline.is_same, group))]
        groups = [group for group in groups if group not in same] + [{timeline}.union(*same)]
    found = [History([each for each in backups if each.timeline in group]) for group in groups]
    return sorted(found, key=lambda history: history.backups[0].name)


def backup_at[B: Dated](histories: Sequence[History[B]], time_us: int) -> B:
    """The first backup after `time_us` of the timeline that was running then.

    A timeline may go on after its last backup, and also after another one was restored from it. Raises OutOfReachError unless the
    backups leave only one answer.
    """
    first = next((each for each in histories if each.origin is None), None)

    def start_us(history: History[B]) -> int:
        if history.origin is not None:
            return history.origin.time_us
        # Earlier versions did not record restores, and accepted any database.
        return 0 if history is first else history.backups[0].until_us

    started = sorted((each for each in histories if start_us(each) <= max(time_us, 0)), key=start_us)
    if not started:
        raise OutOfReachError(f"these backups begin at {shown(min(map(start_us, histories)))}, after that time")
    covering = [
        (history, backup)
        for history in started
        if (backup := next((each for each in history.backups if each.until_us >= time_us), None)) is not None
    ]
    latest = started[-1]
    if not covering:
        last = max(latest.backups, key=lambda each: each.until_us)
        raise OutOfReachError(
            f"no backup shows the state at {shown(time_us)}: those of timeline {latest.label}, which was the latest then, end at "
            f"{shown(last.until_us)}. Back that database up once more, or leave out --at and restore --backup {last.name}"
        )
    if covering[0][0] is not latest:
        choices = " or ".join(f"--backup {backup.name} for timeline {history.label}" for history, backup in covering)
        raise OutOfReachError(
            f"timelines {covering[0][0].label} and {latest.label} may both have been running at {shown(time_us)}: add {choices}"
        )
    return covering[0][1]
