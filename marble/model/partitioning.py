"""How a table is spread over Raft groups: which rows lie in which partition, and which nodes hold it.

Invariants:
- every key is in exactly one partition, and stays there: its number depends on the values of the columns that the table is partitioned by
  and on the number of partitions, which never change; or the table has ranges of keys (`marble.model.key_ranges`);
- the group of a partition has a number that no other one ever has, since it is made of the table's id.

Rule 1: as in `marble.model.schema`: these rules are part of the replicated state machine and look at nothing but their arguments.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from marble.errors import UsageError
from marble.model.key_ranges import KeyRanges
from marble.types import NO_NODE, NODE_ID_MAX, EntryKind

PARTITION_BITS: Final = 10
PARTITIONS_MAX: Final = 1 << PARTITION_BITS
"""Each is a Raft group with a snapshot, a log and a leader of its own."""

TABLE_ID_MAX: Final = (1 << 32 - PARTITION_BITS) - 1
"""The number of a group has 32 bits."""

LOCAL_GROUP: Final = 1
"""The group that each node has for itself, of the tables that are not replicated."""

FIRST_GROUP: Final = PARTITIONS_MAX
"""Groups of partitions have numbers from here on; those below are a node's own."""

REPLICAS_MAX: Final = 15

LOAD_MAX: Final = 20
"""So much can be written into one partition that nothing is more."""

REPLICAS: Final = 3
"""How many nodes hold a partition if nobody says more, or fewer are there."""


RANGE_BYTES_MAX: Final = 128 * 1024 * 1024
"""While half of it goes elsewhere nobody can write that half: for a few seconds."""

RANGED_PARTITIONS: Final = 64
"""Over how many partitions a table with ranges can spread, unless somebody says more."""


class Ranges:
    """Selects range partitioning: ``partition_by=marble.ranges``."""

    def __repr__(self) -> str:
        return "marble.ranges"


ranges: Final = Ranges()


@dataclass(frozen=True, slots=True)
class Explicit:
    """What `explicit` returns."""

    column: str


def explicit(column: str) -> Explicit:
    """For ``partition_by``: this integer column of the key holds the number of each row's partition, counted from 0."""
    return Explicit(column)


@dataclass(frozen=True, slots=True)
class Division:
    """What is wanted of a new table: so many partitions, ``by`` these columns of its key, each on ``replicas`` nodes.

    None: on as many as the cluster's configuration says. ``ranges``: by ranges of keys. ``home``: in the groups of the table with this
    home (`marble.model.schema.TableInfo.home`), as it is divided; 0: in groups of its own.
    """

    partitions: int
    by: tuple[str, ...]
    replicas: int | None = None
    ranges: bool = False
    home: int = 0

    @property
    def creation(self) -> EntryKind:
        """The kind of the entry that creates such a table."""
        if self.home:
            return EntryKind.CREATE_TOGETHER
        return EntryKind.CREATE_RANGED if self.ranges else EntryKind.CREATE_PARTITIONED


@dataclass(frozen=True, slots=True)
class Partitioning:
    """How one table is divided. See `check_partitioning`.

    - ``by``: the key columns whose values say in which partition a row is.
    - ``founders``: for each partition the nodes that its group began with, which never change.
    - ``voters``: those that are to hold it now. The first one leads if it can.
    - ``replicas``: how many these should be.
    - ``preferred``: for each partition the node that asked last to lead it, or ``NO_NODE``; empty if there are no such wishes.
    - ``loads``: how much is written into each partition: 0 hardly anything, else each number stands for twice as much as the one before.
      Empty: nothing was told.
    - ``ranges``: which partition has which keys, if they are divided by ranges; ``by`` is the whole key then.
    - ``home``: by which table's first id the groups are numbered; 0: by its own. See `marble.model.together`.
    """

    by: tuple[str, ...]
    founders: tuple[tuple[int, ...], ...]
    voters: tuple[tuple[int, ...], ...]
    replicas: int = REPLICAS
    preferred: tuple[int, ...] = ()
    ranges: KeyRanges | None = None
    loads: tuple[int, ...] = ()
    home: int = 0

    @property
    def count(self) -> int:
        """How many partitions there are."""
        return len(self.voters)

    def moved(self, voters: Mapping[int, tuple[int, ...]]) -> Partitioning:
        """The same with other voters of some partitions, by their numbers."""
        return replace(self, voters=tuple(voters.get(number, old) for number, old in enumerate(self.voters)))

    def loaded(self, loads: Mapping[int, int]) -> Partitioning:
        """The same with other loads of some partitions, by their numbers."""
        known = self.loads or (0,) * self.count
        found = tuple(loads.get(number, load) for number, load in enumerate(known))
        return replace(self, loads=found if any(found) else ())

    def wished(self, node: int, numbers: Collection[int]) -> Partitioning:
        """The same when `node` wants to lead the partitions with these `numbers`, whoever else did, and no others."""
        old = self.preferred or (NO_NODE,) * self.count
        preferred = tuple(
            node if number in numbers else NO_NODE if wanted == node else wanted for number, wanted in enumerate(old)
        )
        return replace(self, preferred=preferred if any(preferred) else ())


def is_divided_so(found: Partitioning | None, wanted: Partitioning | Division | None) -> bool:
    """Whether a table that is divided as `found` has the rows of one as `wanted` in the same partitions, wherever those are."""
    if found is None or wanted is None:
        return found is wanted
    if isinstance(wanted, Division):
        count, ranged = wanted.partitions, wanted.ranges
    else:
        count, ranged = wanted.count, wanted.ranges is not None
    return (found.by, found.count, found.ranges is not None) == (wanted.by, count, ranged)


def group_of(home: int, partition: int) -> int:
    """The Raft group of a partition of the tables with this home (`marble.model.schema.TableInfo.home`)."""
    return home << PARTITION_BITS | partition


def partition_of(group: int) -> tuple[int, int]:
    """The inverse of `group_of`: home of the tables and number of the partition."""
    return group >> PARTITION_BITS, group & PARTITIONS_MAX - 1


def check_partitioning(name: str, key: Sequence[str], partitioning: Partitioning) -> Partitioning:
    """Return `partitioning` if a table `name` with this `key` can be divided so, else raise UsageError."""
    check_count(name, partitioning.count)
    _check_columns(name, key, partitioning.by)
    _check_replicas(name, partitioning.replicas)
    if len(partitioning.founders) != partitioning.count:
        raise UsageError(f"table {name!r}: of some partitions it is not said where they began")
    for voters in (*partitioning.voters, *partitioning.founders):
        check_voters(name, voters)
    return partitioning


def check_voters(name: str, voters: Sequence[int]) -> None:
    """Raise UsageError unless `voters` can hold a partition of table `name`."""
    if not 1 <= len(voters) <= REPLICAS_MAX or len(set(voters)) < len(voters) or not all(map(_is_node, voters)):
        raise UsageError(
            f"table {name!r}: a partition is on 1 to {REPLICAS_MAX} nodes, each once, not on {list(voters)!a}"
        )


def _check_replicas(name: str, replicas: object) -> None:
    if type(replicas) is not int or not 1 <= replicas <= REPLICAS_MAX:
        raise UsageError(f"table {name!r}: a partition has 1 to {REPLICAS_MAX} replicas, not {replicas!r}")


def _check_columns(name: str, key: Sequence[str], by: Sequence[str]) -> None:
    if not by or len(set(by)) < len(by):
        raise UsageError(
            f"table {name!r}: rows are partitioned by at least one column of the key {list(key)}, each once, not by {list(by)!a}"
        )
    for column in by:
        if column not in key:
            raise UsageError(
                f"table {name!r}: rows are partitioned by columns of the key {list(key)}, and {column!a} is none of them"
            )


def _is_node(node: object) -> bool:
    return type(node) is int and 1 <= node <= NODE_ID_MAX


def check_count(name: str, partitions: object) -> int:
    """Return `partitions` if a table `name` can have so many, else raise UsageError."""
    if type(partitions) is not int or not 1 <= partitions <= PARTITIONS_MAX:
        raise UsageError(f"table {name!r}: there are 1 to {PARTITIONS_MAX:,} partitions, not {partitions!r}")
    return partitions


def check_division(name: str, key: Sequence[str], division: Division) -> Division:
    """Return `division` if a table `name` with this `key` can be divided so, else raise UsageError."""
    check_count(name, division.partitions)
    _check_columns(name, key, division.by)
    if division.replicas is not None:
        _check_replicas(name, division.replicas)
    if not 0 <= division.home <= TABLE_ID_MAX:
        raise UsageError(f"table {name!r}: no table with partitions has the id {division.home}")
    return division
