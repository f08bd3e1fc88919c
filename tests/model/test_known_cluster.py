"""Which nodes take a client, by what it has heard first."""

from __future__ import annotations

import contextlib
import random
from typing import Any

import pytest

from marble.errors import UnavailableError, UsageError
from marble.model.known_cluster import KnownCluster, check_meant
from marble.types import RESTORE_GAP

FIRST = {"cluster_id": "a", "restores": 0, "incarnations": {"1": "a1"}}
RESTORED = {"cluster_id": "b", "restores": 1, "incarnations": {"1": "b1"}}
EMPTY = {"cluster_id": "typo", "restores": None, "incarnations": {"4": "x4"}}
OLDER_MARBLE = {"cluster_id": "b", "incarnations": {"1": "b1"}}


@pytest.mark.parametrize(
    ("heard", "node", "refusal"),
    [
        ([FIRST], ("a", 1, "a1", 5), None),
        ([EMPTY], ("a", 1, "a1", 5), None),
        ([FIRST], ("a", 2, "a2", 0), None),
        ([FIRST], ("a", 1, "x1", 0), UnavailableError),
        ([FIRST], ("a", 1, "x1", 5), UsageError),
        ([FIRST], ("x", 2, "x2", 5), UnavailableError),
        ([FIRST], ("b", 1, "b1", RESTORE_GAP), None),
        ([FIRST, RESTORED, FIRST], ("b", 1, "b1", RESTORE_GAP), None),
        ([RESTORED | {"incarnations": {"2": "b2"}}, FIRST], ("b", 1, "b1", RESTORE_GAP), None),
        ([FIRST, RESTORED], ("b", 2, "b2", 0), None),
        ([FIRST, RESTORED], ("a", 1, "a1", 5), UnavailableError),
        ([FIRST, RESTORED], ("c", 1, "c1", RESTORE_GAP), UsageError),
        ([FIRST, OLDER_MARBLE], ("b", 1, "b1", RESTORE_GAP), None),
    ],
)
def test_who_takes_it(heard: list[dict[str, Any]], node: tuple[str, int, str, int], refusal: Any) -> None:
    known = KnownCluster()
    for status in heard:
        known = known.after(status)
    with contextlib.nullcontext() if refusal is None else pytest.raises(refusal):
        check_meant(known.text(), *node)


def test_any_header_is_taken_or_refused() -> None:
    chance, pieces = random.Random(1), [*",,==1-²٣", "restores=", "cluster=", "9" * 5000]
    ends = set()
    for _ in range(3000):
        try:
            ends.add(check_meant("".join(chance.choices(pieces, k=chance.randrange(6))), "a", 1, "a1", 5))
        except (UnavailableError, UsageError) as error:
            ends.add(type(error))
    assert ends == {None, UnavailableError, UsageError}
