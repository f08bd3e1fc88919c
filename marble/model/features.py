"""What nodes of different versions of marble understand, so that they can work in one cluster while it is upgraded.

To add a kind of entries: give it a number in `marble.types.EntryKind`, a level here, and a line in `LEVEL_OF`. It is then proposed only
when all members know it (`marble.replica.feature_gate`); until then callers get an error that names the member to upgrade.
"""

from __future__ import annotations

import enum
from typing import Final

from marble.types import EntryKind


class FeatureLevel(enum.IntEnum):
    """What a node understands of entries and snapshots. Each level has all that is in the ones before. Never reuse a number.

    The name says what came with it, as messages do.
    """

    FIRST = 0
    CONDITIONS_AND_LEASES = 1
    ALTERED_TABLES = 2
    PARTITIONED_TABLES = 3
    ALTERED_PARTITIONS = 4
    PREFERRED_LEADERS = 5
    RANGES_OF_KEYS = 6
    LOADS_OF_PARTITIONS = 7
    FLOATS_OF_INTEGERS = 8
    BOUNDS_AND_ADDITIONS = 9
    INDEXES = 10
    ROWS_BEFORE_CHANGES = 11
    TABLES_THAT_LIE_TOGETHER = 12
    FLOATS_IN_PARTITIONS = 13
    TRANSACTIONS_OVER_PARTITIONS = 14
    MANY_TABLES = 15


LATEST_LEVEL: Final = max(FeatureLevel)
"""What this marble understands."""

LEVEL_OF: Final = {
    EntryKind.CONDITIONAL: FeatureLevel.CONDITIONS_AND_LEASES,
    EntryKind.LEASE: FeatureLevel.CONDITIONS_AND_LEASES,
    EntryKind.ALTER_TABLE: FeatureLevel.ALTERED_TABLES,
    EntryKind.CREATE_PARTITIONED: FeatureLevel.PARTITIONED_TABLES,
    EntryKind.MOVE_PARTITIONS: FeatureLevel.PARTITIONED_TABLES,
    EntryKind.ALTER_PARTITIONED: FeatureLevel.ALTERED_PARTITIONS,
    EntryKind.PREFER_PARTITIONS: FeatureLevel.PREFERRED_LEADERS,
    EntryKind.CREATE_RANGED: FeatureLevel.RANGES_OF_KEYS,
    EntryKind.SPLIT_RANGE: FeatureLevel.RANGES_OF_KEYS,
    EntryKind.SET_SPAN: FeatureLevel.RANGES_OF_KEYS,
    EntryKind.FILL_SPAN: FeatureLevel.RANGES_OF_KEYS,
    EntryKind.PARTITION_LOADS: FeatureLevel.LOADS_OF_PARTITIONS,
    EntryKind.ALTER_TO_FLOATS: FeatureLevel.FLOATS_OF_INTEGERS,
    EntryKind.ADJUSTMENT: FeatureLevel.BOUNDS_AND_ADDITIONS,
    EntryKind.INDEX_TABLE: FeatureLevel.INDEXES,
    EntryKind.CREATE_KEEPING: FeatureLevel.ROWS_BEFORE_CHANGES,
    EntryKind.CREATE_TOGETHER: FeatureLevel.TABLES_THAT_LIE_TOGETHER,
    EntryKind.ALTER_JOINTLY: FeatureLevel.FLOATS_IN_PARTITIONS,
    EntryKind.JOINT: FeatureLevel.TRANSACTIONS_OVER_PARTITIONS,
}
"""Which level an entry of a kind needs, if it is not the first."""

SPARED: Final = frozenset({EntryKind.ADJUSTMENT})
"""Kinds for which there is another way. So whoever proposes one hears at once that a node has not said what it knows, and need not wait."""

NOT_SAID: Final = "has not said whether it does"
"""Stands in the error that a `SPARED` kind gives then: it may be another matter a moment later."""

FIRST_TABLE_LEVEL: Final = FeatureLevel.CONDITIONS_AND_LEASES
"""What the creation of the first table asks for, if all members have it: see `marble.replica.feature_gate`."""

FEW_TABLES_MAX: Final = 4096
"""How many tables there can be below the level `MANY_TABLES`. It is part of the state machine, so the same on all."""

GATED: Final = frozenset({*LEVEL_OF, EntryKind.CREATE_TABLE})
"""Kinds of which the leader has to say something before they are proposed: see `marble.replica.feature_gate.FeatureGate.admit`."""

ADVICE: Final = "upgrade it to the marble of the other nodes"
"""Ends each refusal of what a node is too old for, in all versions."""


def needs_upgrade(error: Exception) -> bool:
    """Whether it is such a refusal."""
    return str(error).endswith(ADVICE)


def named(level: int) -> str:
    """What came with `level`, for a message."""
    return FeatureLevel(level).name.lower().replace("_", " ")


def too_old(node: int, needed: int) -> str:
    """Why `node`, which does not have the level `needed`, cannot take part."""
    return f"node {node} runs an older marble, which does not know the {named(needed)} that this cluster uses: {ADVICE}"
