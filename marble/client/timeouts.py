"""How long a client waits for a node before it asks another one."""

from __future__ import annotations

from typing import Final

FIRST_ATTEMPT_S: Final = 2.0
"""For a short call to the last known leader, which may have forwarded it to a node that is gone."""

HASTY_S: Final = 0.5
"""That an attempt with less time has no answer says nothing about the node, so the reason of the one before it stands."""

SILENCE_MAX_S: Final = 8.0
"""A stream that owes answers and gives none for so long is given up, and its requests go to the leader of that time."""

PROBE_AFTER_S: Final = 1.0
"""A node that owes an answer is pinged at this interval."""

SLOW_BYTES_PER_S: Final = 256 * 1024
"""The time that a request takes at this rate does not count as silence: a ping would wait behind it."""
