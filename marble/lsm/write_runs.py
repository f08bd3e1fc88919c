"""Small entries that follow each other, applied together: what each of them says and leaves behind is as if it were alone.

Rule 1: only writes and other changes that kernels can judge (`marble._core.plain`, ``small_changes.hpp``). Any other entry ends a run, a
wrong one too, and is applied by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import pyarrow as pa

from marble._core.lsm import ChangedTable, TableOutcome, apply_small_changes
from marble._core.raft import write_run
from marble.errors import ConditionError, check
from marble.lsm.conditions import Breach
from marble.lsm.replaced import before_write
from marble.lsm.replaced_store import ReplacedStore
from marble.lsm.tree import Tree
from marble.model.leases import Leases
from marble.model.machine import Result
from marble.model.sessions import SESSION_ANSWERS_MAX, Head, Sessions
from marble.types import EntryKind

SMALL_KINDS: Final = frozenset(
    {EntryKind.WRITE, EntryKind.DELETE, EntryKind.TRANSACTION, EntryKind.CONDITIONAL, EntryKind.ADJUSTMENT}
)
"""What `apply_changes` takes."""

RUN_MAX: Final = 64
"""Changes at a time: those behind one that is applied by itself are looked at anew."""

_ONE_ROW: Final = Result(1)


def begins_run(heads: Sequence[Head], row: int) -> bool:
    """Whether the entry at `row` and the one behind it write into one table."""
    if row + 1 >= len(heads) or heads[row][1] != EntryKind.WRITE:
        return False
    return heads[row + 1][1] == EntryKind.WRITE and heads[row + 1][5] == heads[row][5]


def apply_run(
    entries: pa.RecordBatch,
    heads: Sequence[Head],
    row: int,
    tree: Tree,
    sessions: Sessions,
    time_us: int,
    store: ReplacedStore,
) -> list[Result]:
    """Apply the small writes into `tree` from `row` on. Returns the result of each: none, if the first is not one.

    Parameters
    ----------
    time_us
        The highest time of any entry before.
    store
        Keeps what they replace, if the table wants that.

    Raises
    ------
    CorruptionError
        That cannot be read. Nothing has changed.
    """
    if tree.plain is None:
        return []
    counts, rows, indexes = write_run(entries, row, tree.plain)
    replaced = None
    if tree.info.options.keep_before and counts:
        assert rows is not None
        replaced = before_write(tree.view(0, time_us).get_many, rows, tree.info)
    results = _answers(heads[row : row + len(counts)], counts, {}, sessions, time_us)
    if not results:
        return results
    assert rows is not None
    assert indexes is not None
    if (taken := sum(counts[: len(results)])) < rows.num_rows:
        rows, indexes = rows.slice(0, taken), indexes.slice(0, 8 * taken)
    last = heads[row + len(results) - 1][0]
    if replaced is not None:
        store.note_run(last, [(tree.info.origin, indexes, replaced.slice(0, rows.num_rows))])
    elif tree.info.options.keep_before:
        store.note(last, [(tree.info.origin, None)])
    tree.write(rows, last, indexes)
    return results


def apply_changes(
    entries: pa.RecordBatch,
    heads: Sequence[Head],
    row: int,
    end: int,
    find: Callable[[int], ChangedTable | None],
    trees: Mapping[int, Tree],
    sessions: Sessions,
    time_us: int,
    dated_from: int,
    leases: Leases,
) -> tuple[list[Result], Sequence[TableOutcome]]:
    """Apply the changes from `row` on and before `end`, which are of `SMALL_KINDS`, into any tables.

    Parameters
    ----------
    find
        Gives a table by its id, if kernels can change it.
    trees
        All tables, by their ids.
    time_us
        The highest time of any entry before.
    dated_from, leases
        See `marble.lsm.conditions`.

    Returns
    -------
    tuple of list and sequence
        The result of each, up to one that is to be applied by itself; and what was done to each table that changed.
    """
    count = sessions.count_new(heads[row:end], time_us)
    if not count:
        return [], []

    def is_held(name: str, token: int) -> bool:
        # None of these entries changes a lease: one that lasts until the latest of them is held for all.
        held = leases.current(name, max(time_us, *(head[4] for head in heads[row:end])))
        return held is not None and held.token == token

    rows, done, breaches = apply_small_changes(entries, row, row + count, dated_from, time_us, find, is_held)
    errors = {at: Breach(*breach).error(trees[table].info) for at, (table, breach) in breaches.items()}
    results = _answers(heads[row : row + len(rows)], rows, errors, sessions, time_us)
    check(len(results) == len(rows), "a change was made again that is not new")
    return results, done


def _answers(
    heads: Sequence[Head], counts: Sequence[int], errors: Mapping[int, ConditionError], sessions: Sessions, time_us: int
) -> list[Result]:
    """What writes of as many rows as `counts` say give, and their sessions keep, up to one that is not new.

    `errors`: by their places, what others give.
    """
    if not heads:
        return []
    results = [_ONE_ROW if count == 1 else Result(count) for count in counts]
    for at, error in errors.items():
        results[at] = Result(error_code=error.code, message=str(error))
    indexes, _, ids, sequences, times, _ = zip(*heads, strict=True)
    if not any(ids):
        return results
    # Mostly one client writes on. Its threads may pass each other on their way.
    if min(ids) == max(ids) and all(sequences) and not errors:
        span_us = max(time_us, times[0]), max(time_us, *times)
        if len(heads) <= SESSION_ANSWERS_MAX:
            sequences, indexes, counts = zip(*sorted(zip(sequences, indexes, counts, strict=True)), strict=True)
        if sessions.remember_all(ids[0], sequences, indexes, counts, span_us):
            return results
        indexes, _, _, sequences, _, _ = zip(*heads, strict=True)
    for row, (session, sequence, entry_us) in enumerate(zip(ids, sequences, times, strict=True)):
        time_us = max(time_us, entry_us)
        if not (session and sequence):
            continue
        if sessions.recall(session, sequence, time_us) is not None:
            return results[:row]  # Asked again, it says the same.
        sessions.remember(session, sequence, indexes[row], results[row])
    return results
