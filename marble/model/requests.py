"""What is asked of tables, in the words that a backend, a node and the wire share.

Rule 1: these are values; they do nothing, and nobody has vouched for what is in them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from marble.model.conditions import ConditionKind
from marble.model.schema import TableInfo
from marble.types import EntryKind


@dataclass(frozen=True, slots=True)
class EntryRanges:
    """Entries of one index of a table, ``lower <= entry < upper`` in each range, encoded as keys are.

    ``index`` is the `marble.lsm.indexes.IndexShape.id`.
    """

    index: str
    ranges: tuple[tuple[bytes, bytes | None], ...]


@dataclass(frozen=True, slots=True, eq=False)
class ScanRequest:
    """Which rows of a table are wanted, and of which of its states.

    Attributes
    ----------
    columns
        Names of columns, in the order wanted. None: all.
    filter
        Only rows for which it is true.
    lower, upper
        Only rows with ``lower <= key < upper``, encoded as `marble._core.rows.KeyCodec` does. None: no bound.
    reverse
        From the largest key down.
    limit
        At most so many rows.
    at_index
        The state after this entry of the log. None: the present one.
    consistency
        How present: see `marble.database.Consistency`.
    ordered
        Whether the rows must come in key order.
    moment
        The state when the log's time was so many microseconds since 1970, which is still to come. None: as soon as it can be.
    dictionaries
        Columns of texts that may come as ``dictionary<int32, T>``, each or not, as is quicker. No message says so: other nodes send texts.
    entries
        Only rows that have an entry there are wanted; others may come too, as where there is no such index any more.
    holder
        Endpoint of a node that holds the state of `at_index`, and so is asked first.
    repeatable
        Who reads can begin anew, and would rather than wait for a node that has fallen silent.
    ranges
        If there are any, only rows in them are wanted; others may come too. Disjoint and ascending; not with `filter` or `entries`.
    limit_each
        Only the first so many rows of each of `ranges` are wanted; more may come.
    ordered_if_few
        Many rows need no order: their reader groups or sorts them. Few still give the same floats and ties as in any table.
    """

    columns: tuple[str, ...] | None = None
    filter: pc.Expression | None = None
    lower: bytes | None = None
    upper: bytes | None = None
    reverse: bool = False
    limit: int | None = None
    at_index: int | None = None
    consistency: str = "linearizable"
    ordered: bool = True
    moment: int | None = None
    dictionaries: tuple[str, ...] = ()
    entries: EntryRanges | None = None
    holder: str | None = None
    repeatable: bool = field(default=False, compare=False)
    ranges: tuple[tuple[bytes, bytes | None], ...] = ()
    ordered_if_few: bool = False
    limit_each: int | None = None


# Nobody changes one of these or of the next. Frozen, they would take five times as long to make.
@dataclass(slots=True, eq=False)
class TableChange:
    """One change of one table.

    Attributes
    ----------
    kind
        WRITE, DELETE, DELETE_RANGE, ADD, UPDATE or WATERMARK.
    batch
        Rows of the table's schema; or its key columns, and those to add to or set. None for a range or a watermark.
    lower, upper
        The range: ``lower <= key < upper``, encoded; None is no bound.
    partition
        The one in which the range is deleted, or the watermark advances; None: all.
    apart
        Each partition may delete its part of the range by itself: it is no transaction.
    """

    kind: EntryKind
    table: TableInfo
    batch: pa.RecordBatch | None = None
    lower: bytes | None = None
    upper: bytes | None = None
    partition: int | None = None
    apart: bool = False
    watermark_us: int = 0


@dataclass(slots=True, eq=False)
class TableCondition:
    """What must hold of rows of one table for a transaction to take effect.

    Attributes
    ----------
    batch
        Their keys, of the table's key schema; for EQUALS behind them the columns that are compared, of the table's types.
    since
        For UNCHANGED and RANGES_UNCHANGED: the log index.
    place
        For a lease that a partition keeps: the home of its tables, and its number.
    after
        How many of the transaction's changes come before it.
    partition
        For RANGES_UNCHANGED: the partition that was scanned.
    """

    kind: ConditionKind
    table: TableInfo
    batch: pa.RecordBatch
    since: int = 0
    place: tuple[int, int] | None = None
    after: int = 0
    partition: int | None = None


def in_order(
    changes: Sequence[TableChange], conditions: Sequence[TableCondition]
) -> Iterator[TableChange | TableCondition]:
    """The parts of a transaction, in the order in which they are executed. `conditions` ascend by ``after``."""
    done = 0
    for condition in conditions:
        yield from changes[done : condition.after]
        done = condition.after
        yield condition
    yield from changes[done:]
