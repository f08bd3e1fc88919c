"""Moments as people write them mean what they say, or are refused."""

from __future__ import annotations

import datetime

import pytest

from marble.commands.moments import moment_us
from marble.errors import UsageError

HALF_PAST_TEN_US = datetime.datetime(2026, 12, 22, 10, 30, tzinfo=datetime.UTC).timestamp() * 1_000_000


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-22 10:30",
        "2026-12-22T10:30:00.0Z",
        "2026-12-22 12:30+02:00",
        "2026-12-22 10:30:00 UTC",
        "20261222T103000.000000Z",
    ],
)
def test_each_spelling_is_the_same_moment(text: str) -> None:
    assert moment_us(text) == HALF_PAST_TEN_US


@pytest.mark.parametrize("text", ["2026-12-22 10.30", "2026-12-22+02:00", "2026-12-22 10:30.5", "22.12.2026 10:30", ""])
def test_what_could_mean_another_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="is not a timestamp"):
        moment_us(text)
