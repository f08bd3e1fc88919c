"""When snapshots are taken, what stays of the log behind them, and how they travel."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SnapshotPolicy:
    """When snapshots are taken and what stays behind them."""

    distance: int = 10_000
    """One is due at each entry whose index is a multiple of this."""
    log_bytes: int = 256 * 1024 * 1024
    """Or when the payloads of those are so many bytes. What stays of the log behind it has no more, either."""
    memory_bytes: int = 64 * 1024 * 1024
    """Or when a machine with files has about so much in memory only."""
    tail: int | None = None
    """How many entries before a snapshot stay, for followers that lag. None: ``distance``, if there are other members, but
    no more bytes than the state has, or `TAIL_BYTES_MIN`: who lags further behind is sooner sent the state."""
    changes_bytes: int = 0
    """How much of the log stays before a snapshot for who reads changes out of it."""
    changes_age_s: float = 0
    """But nothing of it that is older than this. 0: however old it is."""
    piece_bytes_max: int = 1024 * 1024
    """What one message carries of a snapshot."""
    garbage_bytes: int = 16 * 1024 * 1024
    """Or when files that compaction has replaced take so much, and half of what those take that are in use: only snapshots need them."""
    garbage_ticks: int = 36_000
    """For how long less of them stays in a group that sleeps: until the next snapshot, what was deleted can be taken back."""
    patience_ticks: int = 10
    """How long an answer may take before a piece is asked for again."""
    window_bytes_max: int = 16 * 1024 * 1024
    """What a follower has asked for and not written yet: the product of a way's rate and its round trip fits, or bounds the rate."""
