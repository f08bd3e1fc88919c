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

@final
class ChangedTable:
    """A table that changes: its memtable, those on their way to files, newest first, what reads its files, if there are any, and the keys
    that nobody may change or ask for."""

    def __new__(
        cls,
        table: PlainTable,
        memtable: Memtable,
        frozen: Sequence[Snapshot],
        files: Reader | None,
        held: Iterable[bytes],
    ) -> Self: ...

_Left = tuple[int, pa.Buffer, pa.RecordBatch]
"""A table, the entry of each row that additions left there, and these rows."""

def apply_run(
    entries: pa.RecordBatch,
    row: int,
    end: int,
    dated_from: int,
    find: Callable[[int], ChangedTable | None],
    is_held: Callable[[str, int], bool] | None = None,
) -> tuple[list[int], list[tuple[int, int]], list[_Left]]:
    """Make the changes that `entries` has from `row` on and before `end`, up to one that others are to look at.

    Parameters
    ----------
    dated_from
        From which entry on it is known of all rows when they were written.
    find
        Gives a table by its id; None: others are to look at its changes.
    is_held
        Whether the lease of this name has this token during all of these entries.

    Returns
    -------
    tuple of three lists
        How many rows each change has written, or were there and are no longer; about how many bytes each table took in that changed; and of
        each table the rows that additions left, behind the entry of each.
    """

@overload
def apply_step(
    payload: pa.Buffer, index: Literal[0], dated_from: int, find: Callable[[int], ChangedTable | None]
) -> list[tuple[int, list[bytes]]] | None:
    """Whether what a JOINT with this `payload` asks for can be done: then the keys that it is about, part by part, each with its table.

    None: others are to look at it.
    """

@overload
def apply_step(
    payload: pa.Buffer, index: int, dated_from: int, find: Callable[[int], ChangedTable | None]
) -> tuple[list[int], list[tuple[int, int]], list[_Left]] | None:
    """Do it as entry `index`, as `apply_run` does."""
