"""The change feed's requests, and the form in which changes come.

A change is a row of `change_schema`: the columns of the table, all nullable, and

====================  ========  ================================================================================================
column                type      what
====================  ========  ================================================================================================
``_marble_operation``  string   one of `WRITE`, `DELETE`, `DELETE_RANGE`, `ALTER` and `DROP`
``_marble_index``      int64    the entry of the log that did it
``_marble_key``        binary   the row's key, encoded as `marble._core.rows` does; of a range its first key
``_marble_end``        binary   of a range: the first key behind it, null if it has no end
====================  ========  ================================================================================================

With ``before``, `BEFORE` comes ahead of these: a struct of the table's columns, with the row that was there; null if there was none.
Then a row is what the change left, also in tables with merge operators, and a range that was deleted is a `DELETE` of each of its rows.
What is left of `DELETE_RANGE` says that everything begins anew.

A change comes in the columns that the table had when it was made. Where they change there is an `ALTER` first.

Invariant: an entry is never split over two steps. So the log index of a step is a position to resume from.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

import pyarrow as pa

from marble.errors import UnavailableError, UsageError
from marble.model.key_ranges import KeySpan
from marble.model.schema import TableInfo

OPERATION: Final = "_marble_operation"
INDEX: Final = "_marble_index"
KEY: Final = "_marble_key"
END: Final = "_marble_end"
BEFORE: Final = "_marble_before"

WRITE: Final = "write"
DELETE: Final = "delete"
DELETE_RANGE: Final = "delete_range"
ALTER: Final = "alter"
"""From here on the table has the columns of this batch; the row has what rows that were there have in new ones."""
DROP: Final = "drop"
"""The table has gone, and with it all rows: nothing follows."""

_FIELDS: Final = (
    pa.field(OPERATION, pa.string(), nullable=False),
    pa.field(INDEX, pa.int64(), nullable=False),
    pa.field(KEY, pa.binary(), nullable=False),
    pa.field(END, pa.binary()),
)


class FeedEnded(UnavailableError):
    """The node or the connection that served a subscription was closed."""


class FetchKind(IntEnum):
    """What one request of a subscription asks for."""

    STEP = 0
    """The next changes after ``since``, once there are any."""
    BEGIN = 1
    """The position at which the subscription starts, at once. If it has no index, a snapshot follows."""
    SNAPSHOT = 2
    """The next part of a snapshot, or the start of one for a subscriber that has fallen too far behind."""
    HEAD = 3
    """The last committed log index, confirmed by the leader."""


def change_schema(table: TableInfo, before: bool = False) -> pa.Schema:
    """Of the changes of `table`."""
    former = [pa.field(BEFORE, pa.struct(list(table.lookup_schema)))] if before else []
    return pa.schema([*table.lookup_schema, *former, *_FIELDS])


def check_before(table: TableInfo) -> None:
    """Raise UsageError if `table` keeps no before-images."""
    if not table.options.keep_before:
        raise UsageError(
            f"table {table.name!r} does not keep what its changes replace: make it with create_table(..., keep_before=True) to follow it "
            "with before=True"
        )


@dataclass(frozen=True, slots=True, eq=False)
class ChangesRequest:
    """Which changes are wanted.

    Attributes
    ----------
    tables
        Of which tables: all replicated, or all of one node.
    since
        Those after this entry. None: those to come, or with `snapshot` those after the state that comes first.
    until
        Those up to this entry. None: without end.
    timeout_s
        Wait so long for more, then end with those that there are. None: without end.
    snapshot
        Begin with the state of the tables where `since` is None, or lies before what is kept.
    spans
        Say for which keys the partition answers, where that changes: see `marble.model.followed_ranges`. Of one table.
    before
        Say what each change replaced, as `change_schema` does.
    first
        Where another subscription with this request has just begun. This one begins there, too, without asking a node.
    kind, from_start
        Set by a subscription in its fetches. ``from_start``: it began at entry 0, so it has no rows of an earlier table of the same name.
    resume
        Also set by a subscription: `ChangeStep.resume` of its last step.
    """

    tables: tuple[TableInfo, ...]
    since: int | None = None
    until: int | None = None
    timeout_s: float | None = None
    snapshot: bool = False
    spans: bool = False
    before: bool = False
    first: ChangeStep | None = None
    kind: FetchKind = FetchKind.STEP
    from_start: bool = False
    resume: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class ChangeStep:
    """Some changes, by id of their table, in the order of the log.

    - ``index``: everything up to this entry has been given out with this step. None: this is a part of a state that comes first.
    - ``span``: if that was asked for, what entry ``index`` made of the partition's keys. A state has them in its first step, which has
      nothing else, and in its last.
    - ``resume``: if not 0, this is one piece of the staged transaction that commits at ``index + 1``, and the next piece begins at this
      log index. A subscription joins the pieces.
    """

    batches: Mapping[int, pa.RecordBatch]
    index: int | None
    span: KeySpan | None = None
    resume: int = 0
