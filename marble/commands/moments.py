"""Moments as people write them: ``2026-12-22 10:30``, in UTC unless they say otherwise."""

from __future__ import annotations

import datetime
import re
from typing import Final

from marble.errors import UsageError

_MOMENT: Final = re.compile(
    r"((?:[\d-]{8}|[\dW-]{10})(?:[ Tt]\d\d(?::?\d\d(?::?\d\d(?:[.,]\d+)?)?)?(?: ?(?:Z|[+-][\d:]+))?)?)(?: UTC)?"
)


def moment_us(text: str) -> int:
    """Microseconds since 1970 of a date and time. Raises UsageError if it is none."""
    try:
        # Python would take 10.30 for a part of a second, and a zone behind a day for its time.
        if (written := _MOMENT.fullmatch(text.strip())) is None:
            raise ValueError
        found = datetime.datetime.fromisoformat(written[1])
    except ValueError:
        raise UsageError(
            f"{text!r} is not a timestamp: write it as 2026-12-22 10:30:00, in UTC or followed by its zone"
        ) from None
    if found.tzinfo is None:
        found = found.replace(tzinfo=datetime.UTC)
    return round(found.timestamp() * 1_000_000)
