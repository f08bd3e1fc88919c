"""The words of marble: positions, entries and the limits that all rooms share.

Rule 1: nothing here does anything. These are names and values; whoever needs behaviour looks in the rooms above.

Positions are Raft indexes and start at 1; 0 means "before the first entry". Ranges are half-open ``[first, end)``.
``purged_index <= snapshot_index <= applied_index <= commit_index <= last_index`` and ``persisted_index <= last_index``.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final

NO_NODE: Final = 0
"""A node id that no node has: "nobody" in a vote or as leader. Node ids are 1 to ``NODE_ID_MAX``."""

NODE_ID_MAX: Final = 2**32 - 1
"""Node ids travel as uint32."""

MEMBERS_MAX: Final = 63
"""Nodes of one group, learners included: each costs its leader a window of messages and every commit a comparison."""

RESTORE_GAP: Final = 1 << 40
"""What a restore adds to indexes: more entries than any cluster writes between a backup and its end, 35 years of a thousand a second."""

INDEX_MAX: Final = 2**63 - 1
"""Indexes and terms travel as uint64 but must fit a signed 64-bit integer, so that any Arrow tool can query them."""

PAYLOAD_ALIGNMENT_BYTES: Final = 64
"""Every payload is a whole number of these, so that the payloads of a batch all start aligned and decode without a copy."""


class Role(enum.Enum):
    """What a node is in its group at this moment (Raft §5.1; pre-candidate: thesis §9.6)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class EntryKind(enum.IntEnum):
    """What a row of the log means. The numbers are on disk and on the wire: never reuse one."""

    HARD_STATE = 1
    """Not an entry: term in ``term``, commit index in ``index``, vote in ``session``. Only in a node's own log, never on the wire."""
    NOOP = 2
    """What a new leader appends first (Raft §8). No payload."""
    WRITE = 3
    """Upsert of the rows in the payload into ``table``."""
    DELETE = 4
    """Delete from ``table`` the rows whose keys are in the payload."""
    CREATE_TABLE = 5
    DROP_TABLE = 6
    COMMAND = 7
    """Bytes that belong to the user (``propose_operation``)."""
    MEMBERSHIP = 8
    """From here on the group consists of the members in the payload (`marble.config.members`): all of them, not the difference."""
    OPEN_SESSION = 9
    """A client registers; its session's id is the entry's ``session``, or the entry's index if that is 0. No payload."""
    CLOSE_SESSION = 10
    """The session in ``session`` ends, and its answers are forgotten. No payload."""
    SNAPSHOT = 11
    """Not an entry. In a node's own log: everything up to ``index``, whose term is ``term``, is in a snapshot, and the log of
    the group goes on after it. Between nodes: one row that carries a snapshot's description or a piece of it."""
    DELETE_RANGE = 12
    """Delete from ``table`` all rows whose keys lie in the range in the payload."""
    TRANSACTION = 13
    """Several WRITE, DELETE and DELETE_RANGE of any tables, in the payload: all of them take effect, or none."""
    CONDITIONAL = 14
    """A TRANSACTION that takes effect only if all conditions in its payload hold when it is applied."""
    LEASE = 15
    """Takes, renews or gives back the lease that the payload names."""
    ALTER_TABLE = 16
    """Changes the columns of ``table``, which gets another number by that."""
    CREATE_PARTITIONED = 17
    """As CREATE_TABLE, of a table whose rows are in groups of their own, which the payload tells."""
    MOVE_PARTITIONS = 18
    """Other nodes are to hold some partitions of any tables."""
    ALTER_PARTITIONED = 19
    """As ALTER_TABLE, of a table with partitions: in group 0, and after that in the group of each, where the payload says the number."""
    PREFER_PARTITIONS = 20
    """A node wants to lead these partitions of a table, and no others of it any more."""
    CREATE_RANGED = 21
    """As CREATE_PARTITIONED, of a table whose partitions have ranges of keys."""
    SPLIT_RANGE = 22
    """A partition begins to give a part of its range to another one, or has ended that. In group 0."""
    SET_SPAN = 23
    """The group of a partition answers for other keys from here on."""
    FILL_SPAN = 24
    """Rows that another partition gives to this one, before it answers for them."""
    PARTITION_LOADS = 25
    """How much is written into some partitions of any tables."""
    ALTER_TO_FLOATS = 26
    """As ALTER_PARTITIONED, of any table, where columns of integers become ones of floats."""
    ADJUSTMENT = 27
    """As CONDITIONAL, or without conditions, which may set bounds to values here; its changes may be ADD, UPDATE or WATERMARK, too."""
    INDEX_TABLE = 28
    """Adds an index to ``table``, or drops one."""
    CREATE_KEEPING = 29
    """As an entry of the kind that ``table`` says, of a table that keeps what its changes replace."""
    CREATE_TOGETHER = 30
    """Makes a table whose rows lie in the groups of another one's partitions: in group 0, and after that in each of these groups."""
    ALTER_JOINTLY = 31
    """A step of an ALTER_TO_FLOATS to which all partitions must agree: see `marble.model.whole_numbers`."""
    JOINT = 32
    """A step of a transaction whose rows are in several groups: see `marble.model.joint_changes`."""
    EXPIRE = 33
    """Deletes from ``table`` those of the keys in the payload whose rows have expired. Leaders propose it: see `marble.lsm.expiry`."""
    ADD = 71
    """No entry, and numbered behind `marble.model.conditions.ConditionKind`: a part of an ADJUSTMENT that adds to numbers of one row."""
    STEP = 72
    """No entry either: the first part of a JOINT, which says what it does."""
    UPDATE = 74
    """A part of an ADJUSTMENT or JOINT that sets some columns of rows."""
    WATERMARK = 75
    """Such a part that advances a table's watermark."""


CREATIONS: Final = frozenset({EntryKind.CREATE_TABLE, EntryKind.CREATE_PARTITIONED, EntryKind.CREATE_RANGED})
"""What a CREATE_KEEPING may stand for."""


@dataclass(frozen=True, slots=True)
class HardState:
    """What a node must remember over a crash (Raft figure 2, "persistent state on all servers").

    - ``term`` never goes back; ``vote`` changes at most once in a term, from ``NO_NODE``.
    - ``commit`` is a hint that spares work after a restart; losing it loses nothing.
    """

    term: int = 0
    vote: int = NO_NODE
    commit: int = 0


@dataclass(frozen=True, slots=True)
class Members:
    """The members of a Raft group: etcd's ``ConfState``. All tuples ascend and name no node twice.

    - While ``outgoing`` is not empty the group is joint (Raft §6): a majority of ``voters`` and one of ``outgoing`` decide.
    - ``learners`` get the log and have no vote; none of them is in ``voters`` or ``outgoing``.
    - ``learners_next`` are in ``outgoing``, not in ``voters``: they become learners when the joint group is left.
    - ``auto_leave``: the leader leaves the joint group by itself as soon as it has been applied.
    """

    voters: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False
    all: tuple[int, ...] = field(init=False, repr=False, compare=False)
    """Every node that takes part in any way, ascending. With each message somebody asks for it."""

    def __post_init__(self) -> None:
        everybody = {*self.voters, *self.outgoing, *self.learners, *self.learners_next}
        object.__setattr__(self, "all", tuple(sorted(everybody)))

    @property
    def joint(self) -> bool:
        """Whether two majorities are needed."""
        return bool(self.outgoing)


class ChangeKind(enum.Enum):
    """What a change of the membership does with a node."""

    ADD_VOTER = "add-voter"
    """Make it a voter, whether it is new or a learner."""
    ADD_LEARNER = "add-learner"
    """Make it a learner, whether it is new or a voter."""
    REMOVE = "remove"


@dataclass(frozen=True, slots=True)
class Change:
    """One change of the membership; several make one step (Raft §6)."""

    kind: ChangeKind
    node: int


class Transition(enum.Enum):
    """How a change of the membership takes effect (etcd's ``ConfChangeTransition``)."""

    AUTO = "auto"
    """At once if at most one voter changes, else joint and left by itself."""
    JOINT = "joint"
    """Through a joint group that the leader leaves by itself."""
    EXPLICIT = "explicit"
    """Through a joint group that stays until somebody asks to leave it."""


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """What a snapshot stands for: the state after entry ``index`` of ``term``, and who the members were then."""

    index: int
    term: int
    members: Members


@dataclass(frozen=True, slots=True)
class Position:
    """Where an entry stands in the log of its group: the pair that names it for ever."""

    index: int
    term: int
