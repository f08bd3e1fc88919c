"""What became of entries, as far as the log alone does not tell: for who reads changes out of it.

An entry that was refused, that repeats one of its session, or whose condition did not hold, stands in the log like any other. Which
these are is known when entries are applied, and kept here for as long as the log has them. So are the rows that additions left.

Rule 1: all of it is a function of the committed entries. So what an earlier run has noted stays true, and a note that is lost or damaged
costs nothing but reach: changes then begin behind the snapshot that the tables were restored from.
Rule 2: an entry is `last` or before it only when all about it is noted.
Rule 3: the notes up to a snapshot are written before the snapshot is, since a restart applies only what follows it. Only a machine that
loses its power may lose them.
Rule 4: of entries that did nothing those are kept with which the forgotten log ended: who stands before them has missed nothing.
"""

from __future__ import annotations

import contextlib
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import pyarrow as pa

from marble._core.raft import decode_payload, encode_payload
from marble._core.threads import Condition
from marble.errors import ProtocolError, UsageError
from marble.lsm import payload
from marble.lsm.kept_rows import EXPIRY, KeptRows
from marble.lsm.replaced_store import ReplacedStore
from marble.lsm.sealed import seal, unseal
from marble.model.schema import TableInfo

MARK_US: Final = 10_000_000
"""How finely it is known when an entry was applied."""

MARKS_MAX: Final = 4096
"""More than these, and every other one goes: over months it is known less finely."""

SUMS_BYTES_MAX: Final = 32 * 1024 * 1024
"""Of rows that additions left. Beyond that the oldest go, and changes begin behind them."""

IDLE_MAX: Final = 65_536
"""Of entries that Rule 4 keeps. A partition in which only time passes has as many in a year."""

_NUMBERS: Final = pa.list_(pa.uint64())

OUTCOMES_SCHEMA: Final = pa.schema(
    [
        ("floor", pa.uint64()),
        ("last", pa.uint64()),
        ("refused", _NUMBERS),
        ("late", _NUMBERS),
        ("times", _NUMBERS),
        ("marks", _NUMBERS),
        ("mark_times", _NUMBERS),
        ("dropped", _NUMBERS),
        ("drops", _NUMBERS),
        ("definitions", pa.list_(pa.binary())),
        ("opened", pa.uint64()),
        ("added", _NUMBERS),
        ("added_at", pa.list_(_NUMBERS)),
        ("sums", pa.list_(pa.binary())),
        ("replaced", pa.bool_()),
        ("opened_tables", _NUMBERS),
        ("opened_at", _NUMBERS),
    ]
)
"""The one row that is kept on the disk. ``late`` and ``times``, ``marks`` and ``mark_times`` run in parallel, and so do the ids of
tables that were ``dropped``, the entries of their ``drops`` and their ``definitions`` (`marble.lsm.payload.encode_definition`). ``added``
has the first ids of tables, which run in parallel with what `marble.lsm.kept_rows.KeptRows.encode` gave for them. ``opened_tables`` and
``opened_at`` are `Outcomes.opened`; ``opened`` is of any table that is not among them. What was written before there was ``opened``, or
``added``, or ``replaced`` (`ReplacedStore.in_files`), or ``opened_tables``, does not have it."""

_FORMER_WIDTHS: Final = tuple(len(OUTCOMES_SCHEMA) - lacks for lacks in (0, 2, 3, 6, 7))

_ANY: Final = 0
"""In the place of a table's id: an older marble did not say which."""


@dataclass(frozen=True, slots=True)
class KnownOutcomes:
    """About some entries.

    - ``refused``: those that did nothing.
    - ``times``: the time of those that came late: that of an earlier one, which was higher than their own.
    - ``dropped``: which tables went, by id, with the entry that did it.
    - ``sums``: the rows that additions left, in their order, by the first id of their table.
    - ``expiry``: keys, by that id and the log index. Of an EXPIRE those that it did not delete; of any other entry those whose expired
      rows a merge replaced.
    """

    refused: frozenset[int]
    times: Mapping[int, int]
    dropped: Mapping[int, int]
    sums: Mapping[int, Sequence[pa.RecordBatch]] = field(default_factory=dict)
    expiry: Mapping[int, Mapping[int, pa.RecordBatch]] = field(default_factory=dict)


class Outcomes:
    """Those of one machine, which notes them on its applying thread. Everything else on any thread.

    - It knows about the entries after ``floor``, up to ``last``.

    Attributes
    ----------
    durable
        Whether the machine is to keep it over restarts, if it has files.
    ended
        Whether no more entries will be applied.
    followed
        Whether anybody has asked for changes since the machine was made.
    halted
        Why none come until somebody sees to it, if that is so.
    opened
        The entry with which a table began to answer for its keys, or for a range of them, by the first id of the table: all before it were
        copies. See `opened_with`.
    replaced
        What entries replaced, in tables that keep it.
    """

    def __init__(self) -> None:
        self.replaced = ReplacedStore()
        self.durable = False
        self.floor = 0
        self.last = 0
        self.ended = self.followed = False
        self.halted = ""
        self.opened: dict[int, int] = {}
        self._time_us = 0
        self._news = Condition()
        self._resting: list[Callable[[], None]] = []
        self._refused: array[int] = array("Q")
        self._late: array[int] = array("Q")
        self._times: array[int] = array("Q")
        self._marks: array[int] = array("Q")
        self._mark_times: array[int] = array("Q")
        self._dropped: dict[int, tuple[int, TableInfo]] = {}
        self._sums: dict[int, KeptRows] = {}
        """By the first id of their table."""
        self._sums_bytes = 0
        """Of all of them, which may be thousands."""

    # -- the machine -------------------------------------------------------------------------------------------------

    def note_late(self, index: int, time_us: int) -> None:
        """Entry `index` ran at `time_us`, which is later than its own timestamp. A repeat does no harm."""
        with self._news:
            if not self._late or self._late[-1] < index:
                self._late.append(index)
                self._times.append(time_us)

    def note_idle(self, index: int) -> None:
        """Entry `index` did nothing. A repeat does no harm."""
        with self._news:
            if not self._refused or self._refused[-1] < index:
                self._refused.append(index)

    def drop(self, index: int, table: TableInfo) -> None:
        """Entry `index` dropped `table`."""
        with self._news:
            self._dropped[table.id] = index, table

    def note_sums(self, left: Sequence[tuple[int, pa.Buffer | array[int], pa.RecordBatch]]) -> None:
        """Additions of new entries left these rows. Each item has a table's original id, the log index of each row, and the rows."""
        with self._news:
            for table, indexes, rows in left:
                kept = self._sums.setdefault(table, KeptRows())
                self._sums_bytes -= kept.nbytes
                kept.add_run(indexes, rows)
                self._sums_bytes += kept.nbytes
            while self._sums_bytes > SUMS_BYTES_MAX:
                self.floor = max(self.floor, max(self._sums.values(), key=lambda each: each.nbytes).early())
                self._forget_sums(self.floor)

    def _forget_sums(self, index: int) -> None:
        """Those of entries up to `index`."""
        for each in self._sums.values():
            each.forget(index)
        self._set_sums({table: each for table, each in self._sums.items() if each.last})

    def _set_sums(self, sums: dict[int, KeptRows]) -> None:
        self._sums = sums
        self._sums_bytes = sum(each.nbytes for each in sums.values())

    def reached(self, last: int, time_us: int) -> None:
        """All about the entries up to `last` is noted."""
        with self._news:
            if self._marks and self._marks[-1] < self.last and time_us - self._time_us >= MARK_US:
                self._mark()  # Or those before a pause would seem as young as those behind it.
            self.last, self._time_us = last, time_us
            if not self._marks or time_us - self._mark_times[-1] >= MARK_US:
                self._mark()
            self._tell()

    def _mark(self) -> None:
        self._marks.append(self.last)
        self._mark_times.append(self._time_us)
        if len(self._marks) > MARKS_MAX:
            del self._marks[::2], self._mark_times[::2]

    def restart(self, index: int, time_us: int, kept: bytes) -> None:
        """The state is that after entry `index` now. `kept`: what `encode` once gave, if anything."""
        found = _decode(kept)
        with self._news:
            self.floor = self.last = index
            self.opened = {}
            self._time_us = time_us
            self._clear()
            self.replaced.in_files = found is not None and found["replaced"]
            if found is not None and found["floor"] <= index <= found["last"]:
                self.floor = found["floor"]
                self._take(found, index)
            self._tell()

    def _clear(self) -> None:
        for numbers in (self._refused, self._late, self._times, self._marks, self._mark_times):
            del numbers[:]
        self._dropped.clear()
        self._set_sums({})

    def _take(self, found: Mapping[str, Any], index: int) -> None:
        """Take over what is `found` about the entries up to `index`."""
        opened = {_ANY: found["opened"], **dict(zip(found["opened_tables"], found["opened_at"], strict=True))}
        self.opened = {table: entry for table, entry in opened.items() if 0 < entry <= index}
        self._refused.extend(each for each in found["refused"] if each <= index)
        for mine, its, at, value in (
            (self._late, self._times, "late", "times"),
            (self._marks, self._mark_times, "marks", "mark_times"),
        ):
            count = bisect_right(found[at], index)
            mine.extend(found[at][:count])
            its.extend(found[value][:count])
        for id_, drop, definition in zip(found["dropped"], found["drops"], found["definitions"], strict=True):
            if drop <= index:
                self._dropped[id_] = drop, payload.decode_definition(id_, pa.py_buffer(definition))
        added = zip(found["added"], found["added_at"], found["sums"], strict=True)
        self._set_sums({table: KeptRows.decode(indexes, data, index) for table, indexes, data in added})

    def encode(self) -> bytes:
        """Everything, to be kept on the disk."""
        with self._news:
            tables = [(id_, *self._dropped[id_]) for id_ in sorted(self._dropped)]
            definitions = [payload.encode_definition(table) for _, _, table in tables]
            lists = [self._refused, self._late, self._times, self._marks, self._mark_times]
            numbers = [np.array(each, np.uint64) for each in lists]
            numbers += [np.array([row[at] for row in tables], np.uint64) for at in (0, 1)]
            columns = [pa.array([each], pa.uint64()) for each in (self.floor, self.last)]
            sums = [(table, *each.encode()) for table, each in self._sums.items()]
            opened = {table: entry for table, entry in self.opened.items() if table != _ANY}
        columns += [pa.array([each], _NUMBERS) for each in numbers]
        columns.append(pa.array([[each.to_pybytes() for each in definitions]], pa.list_(pa.binary())))
        columns.append(pa.array([self.opened.get(_ANY, 0)], pa.uint64()))
        for column, field_ in zip(
            zip(*sums, strict=True) if sums else ((), (), ()), list(OUTCOMES_SCHEMA)[-6:-3], strict=True
        ):
            columns.append(pa.array([column], field_.type))
        columns.append(pa.array([self.replaced.in_files]))
        columns += [pa.array([[*each]], _NUMBERS) for each in (opened, opened.values())]
        data: bytes = encode_payload(pa.RecordBatch.from_arrays(columns, schema=OUTCOMES_SCHEMA)).to_pybytes()
        return seal(data)

    # -- the log -----------------------------------------------------------------------------------------------------

    def forget(self, index: int) -> None:
        """The log does not have the entries up to `index` any more."""
        self.replaced.forget(min(index, self.last))
        with self._news:
            end = min(index, self.last) + 1
            idle = range(max(1, end - IDLE_MAX), end)
            self.floor = max(
                self.floor, idle.start + bisect_left(idle, True, key=lambda each: self.are_idle(each, end)) - 1
            )
            del self._refused[: bisect_right(self._refused, self.floor)]
            for mine, its in ((self._late, self._times), (self._marks, self._mark_times)):
                count = bisect_right(mine, index)
                del mine[:count], its[:count]
            self._dropped = {id_: found for id_, found in self._dropped.items() if found[0] > index}
            self._forget_sums(min(index, self.last))

    def before(self, age_s: float) -> int:
        """About the last entry that was applied `age_s` seconds before the last one, by the time of entries; 0: that is not known."""
        with self._news:
            count = bisect_right(self._mark_times, max(0, self._time_us - int(age_s * 1_000_000)))
            return self._marks[count - 1] if count else 0

    # -- who follows -------------------------------------------------------------------------------------------------

    def known(self, first: int, end: int, origins: Collection[int] | None = None) -> KnownOutcomes | None:
        """About the entries ``[first, end)``, with the sums of the tables with these first ids, or of all; None if some is forgotten."""
        with self._news:
            if first <= self.floor:
                return None
            refused = self._refused[bisect_left(self._refused, first) : bisect_left(self._refused, end)]
            late = slice(bisect_left(self._late, first), bisect_left(self._late, end))
            times = dict(zip(self._late[late], self._times[late], strict=True))
            dropped = {id_: index for id_, (index, _) in self._dropped.items() if first <= index < end}
            tables = {each & ~EXPIRY for each in self._sums} if origins is None else origins
            sums = {each: kept.between(first, end) for each in tables if (kept := self._sums.get(each))}
            expiry = {each: kept.by_entry(first, end) for each in tables if (kept := self._sums.get(each | EXPIRY))}
        return KnownOutcomes(frozenset(refused), times, dropped, sums, expiry)

    def are_idle(self, first: int, end: int) -> bool:
        """Whether each of the entries ``[first, end)`` is known to have done nothing."""
        with self._news:
            noted = bisect_left(self._refused, end) - bisect_left(self._refused, first)
        return noted == end - first

    def opened_with(self, table: int) -> int:
        """The entry in `opened` of the table with this first id; 0: that is not known."""
        opened = self.opened
        return opened.get(table, opened.get(_ANY, 0))

    def dropped(self, table: int) -> tuple[int, TableInfo] | None:
        """Which entry dropped the table that once had this id, and what it was; None if that is not known, or did not happen."""
        with self._news:
            known = self._dropped.get(table)
            return known or next(
                (found for found in self._dropped.values() if any(each.id == table for each in found[1].definitions)),
                None,
            )

    def last_dropped(self, home: int) -> TableInfo | None:
        """The last table with this home that went, as it was then; None if that is not known."""
        with self._news:
            found = [each for each in self._dropped.values() if each[1].home == home]
        return max(found, key=lambda each: each[0])[1] if found else None

    def wait(self, index: int, timeout_s: float | None, given_up: Callable[[], bool]) -> bool:
        """Wait until there is an entry after `index`, none will come any more, or `wake` finds that somebody has `given_up`.

        False if nothing of that came about within `timeout_s` seconds.
        """
        with self._news:
            return self._news.wait_for(lambda: self._is_news(index) or given_up(), timeout_s)

    def call_after(self, index: int, wake: Callable[[], None]) -> None:
        """As `wait`, without a thread: call `wake` once, which waits for nobody. It may be for nothing."""
        with self._news:
            if self._is_news(index):
                wake()
            else:
                self._resting.append(wake)

    def _is_news(self, index: int) -> bool:
        return self.last > index or self.ended or bool(self.halted)

    def _tell(self) -> None:
        self._news.notify_all()
        while self._resting:
            self._resting.pop()()

    def halt(self, why: str) -> None:
        """No entries come for now, for this reason; "": they may again."""
        with self._news:
            if why != self.halted:
                self.halted = why
                self._tell()

    def end(self) -> None:
        """No more entries will be applied."""
        with self._news:
            self.ended = True
            self._tell()


def _decode(kept: bytes) -> dict[str, Any] | None:
    """The inverse of `Outcomes.encode`; None if it is damaged, or nothing."""
    data = unseal(kept)
    if not data:
        return None
    for width in _FORMER_WIDTHS:
        with contextlib.suppress(ProtocolError, UsageError):
            schema = pa.schema(list(OUTCOMES_SCHEMA)[:width])
            row: dict[str, Any] = decode_payload(pa.py_buffer(data), schema).to_pylist()[0]
            missing: dict[str, Any] = {"opened": 0, "replaced": False}
            missing |= {name: [] for name in ("added", "added_at", "sums", "opened_tables", "opened_at")}
            return missing | row
    return None  # Of another version of marble.
