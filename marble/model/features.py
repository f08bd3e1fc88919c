"""Feature levels: replicated state that records which kinds of entries a log has held.

Logs and snapshots store the level, and applying depends on it in two ways. Below `MANY_TABLES` the catalog holds at most
`FEW_TABLES_MAX` tables, and ``unchanged_since`` works only from the first entry that has a level. Replaying a stored log therefore
refuses exactly what was refused when it was written. A new kind of entry needs no level: raise ``HELLO_VERSION`` instead.
"""

from __future__ import annotations

import enum
from typing import Final

from marble.model.machine import FeatureMachine
from marble.types import EntryKind


class FeatureLevel(enum.IntEnum):
    """The numbers are stored in logs and snapshots, and must not change."""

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
"""The highest level that a log or a snapshot may have."""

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
"""The level to which an entry of each kind raises the log."""

FIRST_TABLE_LEVEL: Final = FeatureLevel.CONDITIONS_AND_LEASES
"""The level that the first table's creation sets, so that ``unchanged_since`` works for all rows of a new database."""

FEW_TABLES_MAX: Final = 4096
"""How many tables there can be below the level `MANY_TABLES`."""

CREATIONS_AHEAD: Final = 256
"""How many tables before `FEW_TABLES_MAX` the level is raised. The leader does not see creations that are not yet applied."""


def creation_level(machine: FeatureMachine) -> FeatureLevel:
    """The level that the leader writes into the ``table`` field of a CREATE_TABLE entry. Replicas read it from the entry."""
    if machine.feature_level < FeatureLevel.MANY_TABLES and machine.table_count >= FEW_TABLES_MAX - CREATIONS_AHEAD:
        return FeatureLevel.MANY_TABLES
    return FIRST_TABLE_LEVEL if machine.is_blank and not machine.feature_level else FeatureLevel.FIRST
