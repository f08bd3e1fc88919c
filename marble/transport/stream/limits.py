"""How much a client's stream of writes has under way, and for how long it waits for what."""

from __future__ import annotations

from typing import Final

IN_FLIGHT_BATCHES_MAX: Final = 1024
"""Writes of one stream that wait for their answer; a further `write` waits for room."""

IN_FLIGHT_BYTES_MAX: Final = 64 * 1024 * 1024
"""The same in bytes of Arrow buffers; a single larger batch is let through alone."""

REFUSED_PAUSE_MIN_S: Final = 0.01
REFUSED_PAUSE_MAX_S: Final = 0.5
"""Before what was refused, or could not be sent, is sent again; doubling while that goes on."""

FIRST_ATTEMPT_S: Final = 2.0
"""How long who led a moment ago may take for what a stream begins with, or for a short call, before it is asked who leads now: it may have
passed that on to a node that is gone."""

HASTY_S: Final = 0.5
"""That a try with less time has no answer says nothing of the node: the reason of the one before it is told."""

SILENCE_MAX_S: Final = 8.0
"""A stream that owes answers and gives none for so long is given up, and what it had goes to whoever leads then."""

PROBE_AFTER_S: Final = 1.0
"""Who owes an answer for so long is asked whether it is there, and again after so long."""

SLOW_BYTES_PER_S: Final = 256 * 1024
"""What was written may take so long to arrive before its answer counts as owed: the question would wait behind it."""


def longer(pause_s: float) -> float:
    """The pause after one of `pause_s` that was for nothing."""
    return min(max(2 * pause_s, REFUSED_PAUSE_MIN_S), REFUSED_PAUSE_MAX_S)
