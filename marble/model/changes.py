"""Changes of tables on their way to who follows them: what is asked for, and in which form they come.

A change is a row of `change_schema`: the columns of the table, all nullable, and

====================  ========  ================================================================================================
column                type      what
====================  ========  ================================================================================================
``_marble_operation``  string   one of `WRITE`, `DELETE`, `DELETE_RANGE`, `ALTER` and `DROP`
``_marble_index``      int64    the entry of the log that did it
``_marble_key``        binary   the row's key, encoded as `marble._core.rows` does; of a range its first key
``_marble_end``        binary   of a range: the first key behind it, null if it has no end
====================  ========  ================================================================================================

Who asks for it has `BEFORE`, too, ahead of these: a struct of the table's columns, with the row that was there; null if there was none.
Then a row is what the change left, also in tables with merge operators, and a range that was deleted is a `DELETE` of each of its rows.
What is left of `DELETE_RANGE` says that everything begins anew.

A change comes in the columns that the table had when it was made. Where they change there is an `ALTER` first.

Rule 1: an entry is given out whole, in one batch. So the index up to which somebody was given everything is one to go on from.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, Protocol

import pyarrow as pa

from marble.errors import UsageError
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


NOT_KEPT: Final = "are not kept any more"
"""Stands in the `UsageError` of who does not have the changes that are wanted: another node may."""


def change_schema(table: TableInfo, before: bool = False) -> pa.Schema:
    """Of the changes of `table`."""
    former = [pa.field(BEFORE, pa.struct(list(table.lookup_schema)))] if before else []
    return pa.schema([*table.lookup_schema, *former, *_FIELDS])


def check_before(table: TableInfo) -> None:
    """Raise UsageError if nobody knows what changes of `table` replaced."""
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
        Where another stream of this request has just begun. This one may begin there, too, without asking a node.
    """

    tables: tuple[TableInfo, ...]
    since: int | None = None
    until: int | None = None
    timeout_s: float | None = None
    snapshot: bool = False
    spans: bool = False
    before: bool = False
    first: ChangeStep | None = None


@dataclass(frozen=True, slots=True, eq=False)
class ChangeStep:
    """Some changes, by id of their table, in the order of the log.

    - ``index``: everything up to this entry has been given out with this step. None: this is a part of a state that comes first.
    - ``span``: if that was asked for, what entry ``index`` made of the partition's keys. A state has them in its first step, which has
      nothing else, and in its last.
    """

    batches: Mapping[int, pa.RecordBatch]
    index: int | None
    span: KeySpan | None = None


class ChangeStream(Protocol):
    """Steps without gaps, which one thread takes one after the other. It ends as the request says, or when it is closed."""

    @property
    def index(self) -> int | None:
        """That of the last step; before the first, where it begins."""
        ...

    @property
    def span(self) -> KeySpan | None:
        """If that was asked for, and nothing but what is to come: the partition's keys where it begins."""
        ...

    def __next__(self) -> ChangeStep:
        """The next step, once there is one. It may be empty.

        Raises
        ------
        StopIteration
            There are no more.
        UsageError
            What would come next is not kept any more.
        UnavailableError
            Nobody can give more now.
        """
        ...

    def close(self) -> None:
        """End it, also for who waits for a step. Any thread; idempotent."""
        ...

    # For who follows many with few threads. All of this is the taker's, and waits for nobody.

    @property
    def is_behind(self) -> bool:
        """Whether the next step, or the end, is there already: who fetches it does not wait for news."""
        ...

    @property
    def deadline(self) -> float:
        """When it is to be woken if it rests, by ``time.monotonic()``; infinite: never."""
        ...

    def rest(self, wake: Callable[[], None]) -> bool:
        """Have `wake` called once, on any thread, when there may be a step. False: a thread has to wait for it."""
        ...

    def take_ready(self) -> ChangeStep | None:
        """The next step after `wake`, which may be empty. None: a thread has to wait for it."""
        ...
