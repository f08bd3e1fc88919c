"""Small changes applied without a look of Python's at each."""

from collections.abc import Callable, Iterable, Sequence
from typing import Literal, Self, final, overload

import pyarrow as pa

from marble._core.lsm import Reader
from marble._core.memtable import Memtable, Snapshot
from marble._core.plain_table import PlainTable

def encode_parts(
    parts: Sequence[tuple[int, int, pa.Buffer | pa.RecordBatch, Sequence[str] | int, int]], conditional: bool
) -> pa.Buffer:
    """The payload of a transaction. Raises UsageError if it is too long for an entry.

    Parameters
    ----------
    parts
        Of each condition, and then of each operation: kind, table, payload or what is in it, columns and since. Columns may be given as a
        number: then all of the batch from there on are meant.
    """

def encode_step_row(
    kind: int, transaction: int, group: int, times: Sequence[int], numbers: Sequence[int], sender: int
) -> pa.Buffer:
    """The payload of a row of `marble.lsm.payload.STEP_SCHEMA`."""

def read_step(payload: pa.Buffer) -> tuple[int, int, int, list[int], list[int], int] | None:
    """Those values, of the payload of a JOINT. None: others are to look at it."""

def have_same_operations(one: pa.Buffer, other: pa.Buffer) -> bool:
    """Of the payloads of two JOINTs. False: others are to look at them."""

def keys_of_parts(
    kind: int, table: int, payload: pa.Buffer, find: Callable[[int], PlainTable | None]
) -> list[tuple[int, list[bytes]]] | None:
    """The keys that such an entry is about, part by part, each with its table. None: others are to look at it."""

def tables_of_parts(kind: int, payload: pa.Buffer, find: Callable[[int], PlainTable | None]) -> set[int] | None:
    """The tables of a transaction whose parts are right for them. None: others are to look at it."""

def is_certain(kind: int, table: int, payload: pa.Buffer, find: Callable[[int], PlainTable | None]) -> bool:
    """Whether applying such an entry cannot fail, as the fast path judges it: for the simulator."""

@final
class ChangedTable:
    """A table that changes: its memtable, those on their way to files, newest first, what reads its files, if there are any, and the keys
    that nobody may change or ask for.

    `files_until`: no later entry has written what is in the files. `before`: where the rows that changes replace are kept, their columns.
    """

    def __new__(
        cls,
        table: PlainTable,
        memtable: Memtable,
        frozen: Sequence[Snapshot],
        files: Reader | None,
        files_until: int,
        held: Iterable[bytes],
        before: pa.Schema | None,
    ) -> Self: ...

_Dated = tuple[pa.Buffer, pa.RecordBatch] | None
"""The entry of each of some rows, and these; None: there are none."""

@final
class TableOutcome:
    """What a run has done to a table."""

    @property
    def table(self) -> int: ...
    @property
    def last(self) -> int:
        """The last entry that changed it."""
    @property
    def nbytes(self) -> int:
        """About how many it took in."""
    @property
    def written(self) -> _Dated: ...
    @property
    def sums(self) -> _Dated:
        """Those of `written` that additions left."""
    @property
    def replaced(self) -> _Dated:
        """See `marble.lsm.replaced`."""

_Breach = tuple[int, int, pa.RecordBatch, int, pa.RecordBatch | None, int, int]
"""See `marble.lsm.conditions.Breach`."""

def apply_run(
    entries: pa.RecordBatch,
    row: int,
    end: int,
    dated_from: int,
    time_us: int,
    find: Callable[[int], ChangedTable | None],
    is_held: Callable[[str, int], bool] | None = None,
) -> tuple[list[int], list[TableOutcome], dict[int, tuple[int, _Breach]]]:
    """Make the changes that `entries` has from `row` on and before `end`, up to one that others are to look at.

    Parameters
    ----------
    dated_from
        From which entry on it is known of all rows when they were written.
    time_us
        The highest time of any entry before.
    find
        Gives a table by its id; None: others are to look at its changes.
    is_held
        Whether the lease of this name has this token during all of these entries.

    Returns
    -------
    tuple of two lists and a dict
        How many rows each change has written, or were there and are no longer; what was done to each table that changed; and by
        their places in the run, of the changes whose condition did not hold, its table and why.
    """

@overload
def apply_step(
    payload: pa.Buffer, index: Literal[0], dated_from: int, time_us: int, find: Callable[[int], ChangedTable | None]
) -> list[tuple[int, list[bytes]]] | None:
    """Whether what a JOINT with this `payload` asks for can be done: then the keys that it is about, part by part, each with its table.

    None: others are to look at it.
    """

@overload
def apply_step(
    payload: pa.Buffer, index: int, dated_from: int, time_us: int, find: Callable[[int], ChangedTable | None]
) -> tuple[list[int], list[TableOutcome]] | None:
    """Do it as entry `index`, as `apply_run` does."""
