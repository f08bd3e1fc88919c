"""A group's distributed transactions, as readers and snapshots see them.

`marble.model.joint_changes` has the protocol, and the applier executes its steps.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import pyarrow as pa

from marble._core.apply import PreparedTransaction
from marble._core.raft import decode_payload
from marble.errors import UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.catalog import Catalog
from marble.lsm.held_keys import keys_by_table
from marble.lsm.history import PublishedState
from marble.lsm.tree import Frozen, ImmutableLayers, TableData, Tree
from marble.lsm.working_state import WorkingState
from marble.model.joint_changes import HeldPart, JointStep, StepKind
from marble.model.leases import LEASES
from marble.model.schema import TableInfo
from marble.types import EntryKind

STATE_SCHEMA: Final = pa.schema(
    [
        pa.field("transaction", pa.uint64(), nullable=False),
        pa.field("time_us", pa.uint64(), nullable=False),
        pa.field("groups", pa.list_(pa.field("item", pa.uint32(), nullable=False)), nullable=False),
        pa.field("part", pa.binary(), nullable=False),
    ]
)
"""A row for each part that is held, with the payload of its HOLD and the time of that; and for each decision: when it was made, and which
groups hold something. Of one that was given up, until when that must be known, and no groups."""


@dataclass(frozen=True, slots=True)
class Decision:
    """``time_us``: when a transaction was decided; ``groups``: which held something then. Without any it was given up, and that is known
    until ``time_us``."""

    time_us: int
    groups: tuple[int, ...]


class JointChanges:
    """Those of one machine, whose published state `present` returns. Any thread, except for `restore`."""

    def __init__(self, working: WorkingState, present: Callable[[], PublishedState]) -> None:
        self._working = working
        self._two_phase = working.applier.two_phase
        self._present = present

    @property
    def held(self) -> Mapping[int, HeldPart]:
        """The prepared transactions, as of the applied index. The same object until they change."""
        return self._present().held

    @property
    def unsealed(self) -> set[int]:
        """The staged transactions that are not prepared yet."""
        return {number for number, part in self.held.items() if part.is_open}

    @property
    def decided(self) -> dict[int, Decision]:
        """The decisions that this group keeps as a coordinator, by transaction."""
        return {number: Decision(time_us, groups) for number, time_us, groups in self._two_phase.decisions()}

    def made_by(self, time_us: int, parts: Sequence[HeldPart]) -> list[HeldPart]:
        """Those of `parts`, which were held here and no longer are, that had been decided at `time_us`. Any thread.

        Raises UnavailableError if that is forgotten.
        """
        ended = dict(self._two_phase.ended())
        if not all(part.transaction in ended for part in parts):
            raise UnavailableError("what was decided by that timestamp is not known here: choose a later one")
        return [part for part in parts if 0 < ended[part.transaction] <= time_us]

    def rows(self) -> list[JointRow]:
        """The decisions, and then the prepared transactions."""
        decisions = [JointRow(*each, None) for each in self._two_phase.decisions()]
        return decisions + [JointRow(part.transaction, part.time_us, (), part.part) for part in self.held.values()]

    def state(self) -> Iterator[pa.RecordBatch]:
        """Rows of `STATE_SCHEMA`: all decisions in one batch, and then a batch for each prepared transaction."""
        everything = self.rows()
        pieces = [
            [row for row in everything if row.part is None],
            *([row] for row in everything if row.part is not None),
        ]
        for piece in filter(None, pieces):
            rows = [row._asdict() | {"part": b"" if row.part is None else row.part.to_pybytes()} for row in piece]
            yield pa.RecordBatch.from_pylist(rows, STATE_SCHEMA)

    def restore(self, rows: Iterable[JointRow], index: int, unsealed: Collection[int]) -> None:
        """Add `rows` to a working state that has just been reset to that after entry `index`."""
        for row in rows:
            if row.part is None:
                self._two_phase.restore_decision(row.transaction, row.time_us, row.groups)
            else:
                self._working.applier.restore_prepared(
                    row.part, index, row.time_us, row.transaction in unsealed, self._working
                )


def held_parts(prepared: Iterable[PreparedTransaction], before: PublishedState) -> dict[int, HeldPart]:
    """Wrap the `prepared` transactions. Those that were prepared in the earlier state `before` are taken from it."""
    held = {}
    for each in prepared:
        number = each.transaction
        if each.index <= before.applied_index:
            held[number] = before.held[number]
        else:
            coordinator, time_us, part, locked, is_open = each.describe()
            held[number] = HeldPart(number, coordinator, time_us, part, keys_by_table(locked), is_open)
    return held


def with_locks(catalog: Catalog, held: Mapping[int, HeldPart]) -> Catalog:
    """`catalog` with each table's ``held`` set to the prepared transactions that lock some of its keys."""
    by_table = defaultdict(list)
    for part in held.values():
        for origin in () if part.is_open else part.keys.keys() - {LEASES.id}:
            by_table[origin].append(part)
    for origin, parts in by_table.items():
        catalog = catalog.revised(catalog.get(origin).holding(tuple(parts)))
    return catalog


class JointRow(NamedTuple):
    """One of `STATE_SCHEMA`; ``part`` is None for a decision."""

    transaction: int
    time_us: int
    groups: tuple[int, ...]
    part: pa.Buffer | None


def decode_state(data: pa.Buffer) -> list[JointRow]:
    """What `JointChanges.state` gave, as a payload. Raises UsageError or ProtocolError if that is not it."""
    batch = decode_payload(data, STATE_SCHEMA)
    batch.validate(full=True)
    if any(column.null_count for column in batch.columns):
        raise UsageError("transactions over several partitions have nulls")
    rows = []
    for row in batch.to_pylist():
        part = pa.py_buffer(row["part"]) if row["part"] else None
        if part is not None:
            payload.decode_step(part)
            payload.decode_together(EntryKind.JOINT, part)
        rows.append(JointRow(row["transaction"], row["time_us"], tuple(row["groups"]), part))
    return rows


def with_parts(data: object, info: TableInfo, parts: Iterable[HeldPart], index: int, time_us: int) -> TableData:
    """What a table held at one moment, `data`, with these parts made."""
    tree = Tree(replace(info, held=()), stored=True)
    if isinstance(data, TableData):
        top = Frozen(data.active, data.active.bytes_about, dict(data.entries))
        tree.below = ImmutableLayers((top, *data.below.frozen), data.below.levels)
        tree.writer.watermark_us = data.watermark_us
    else:
        tree.below = ImmutableLayers((Frozen(data, 0),))  # type: ignore[arg-type]
    working = WorkingState.of(tree, time_us)
    ids = {each.id for each in info.definitions}
    for part in parts:
        operations = [each for each in payload.decode_together(EntryKind.JOINT, part.part)[1] if each.table in ids]
        step = payload.encode_step(JointStep(StepKind.MAKE), operations)
        working.applier.execute_operations(step, index, working)
    found = tree.data()
    assert isinstance(found, TableData)
    return found
