"""Which of the rows written with one key a table keeps: the argument ``keep`` of `create_table`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Keep:
    """Stored as the merge ``operator`` of ``column``."""

    column: str
    operator: str


def largest(column: str) -> Keep:
    """Keep the row with the largest value in `column`, such as a version or an event time. Of equal ones the later wins."""
    return Keep(column, "keep_largest")


def smallest(column: str) -> Keep:
    """Keep the row with the smallest value in `column`. Of equal ones the later wins."""
    return Keep(column, "keep_smallest")
