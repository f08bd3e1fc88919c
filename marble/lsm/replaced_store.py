"""Keeps before-images, the rows that changes replaced, for as long as the log has their entries.

Tables with ``keep_before`` have them, in the columns of `TableInfo.lookup_schema`. A row of nulls means that there was none.

- A write, an update or a delete has one for each of its rows. A repeated key has what its previous row left.
- A merging write has one for each distinct key: first those that existed, then nulls.
- A range delete has all rows of the range, and then one null.
- Expired rows that an entry deletes or overwrites are kept apart, under `EXPIRY`. To the operation itself they are missing.

Every table also keeps here, under `UPDATED`, the whole row that each row of an update left.

They lie in *parts*, each of a range of entries. A part is written to a file of its own before a snapshot that covers it, as
`marble.lsm.outcomes` are, and read again when somebody asks for it. So a snapshot writes what is new, and memory holds little more.

Rule 1: all of it is a function of the committed entries: where files overlap, they say the same.
Rule 2: a file that is missing or damaged costs nothing but reach.
Rule 3: without files parts stay in memory, and the oldest go sooner.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import pyarrow as pa

from marble._core.raft import decode_payload, encode_payload
from marble.lsm.files import TableFiles
from marble.lsm.kept_rows import KeptRows
from marble.lsm.sealed import seal, unseal

PART_BYTES: Final = 4 * 1024 * 1024
"""A part that has so much is followed by another one."""

MEMORY_BYTES_MAX: Final = 128 * 1024 * 1024
"""Of parts that are not in files, and of the before-images of one operation. More never refuse a change: they are not kept."""

RANGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Of the before-images of one range delete."""

BYTES_MAX: Final = 1024 * 1024 * 1024
"""Of all parts of a Raft group."""

_PART_SCHEMA: Final = pa.schema([("table", pa.uint32()), ("indexes", pa.list_(pa.uint64())), ("rows", pa.binary())])

_Rows = dict[int, KeptRows]
"""By the first id of their table."""


@dataclass(eq=False, slots=True)
class _Part:
    """Of the entries after ``after`` up to ``last``. ``rows`` is None while they are only in the file that is called ``name``, which has
    those up to entry ``written``.
    """

    after: int
    last: int
    rows: _Rows | None = field(default_factory=dict)
    name: str = ""
    nbytes: int = 0
    written: int = 0


@dataclass(frozen=True, slots=True)
class Unwritten:
    """A part, and what was in it when the state was captured."""

    part: _Part
    last: int
    rows: _Rows


class ReplacedStore:
    """That of one machine, which notes them on its applying thread. `write` on one thread, everything else on any.

    Attributes
    ----------
    floor
        It knows about the entries after this one.
    noted_bytes
        What came since the state was captured last.
    in_files
        Whether there may be files, so that nobody looks for them where no table keeps such rows.
    """

    def __init__(self) -> None:
        self.floor = 0
        self.noted_bytes = 0
        self.in_files = False
        self._lock = threading.Lock()
        self._parts = [_Part(0, 0)]
        """One behind the other, without gaps. The last one is added to."""
        self._files: TableFiles | None = None
        self._loaded: tuple[_Part, _Rows] | None = None

    # -- the machine -------------------------------------------------------------------------------------------------

    def note(self, replaced: Sequence[tuple[int, pa.Buffer, pa.RecordBatch]]) -> None:
        """New entries replaced these rows. Each item has a table's original id, the log index of each row, and the rows."""
        with self._lock:
            last, nbytes = self._parts[-1].last, 0
            for table, indexes, rows in replaced:
                kept = self._kept(table)
                nbytes += kept.add_run(indexes, rows)
                last = max(last, kept.last)
            self._added(last, nbytes)

    def note_lost(self, index: int) -> None:
        """Entry `index` replaced more rows than can be kept, so nothing is known up to it."""
        with self._lock:
            self._begin(index)

    def capture(self, index: int, *, used: bool) -> list[Unwritten]:
        """What `write` is to write before a snapshot of entry `index`. `used`: there is a table that keeps such rows."""
        with self._lock:
            newest = self._parts[-1]
            newest.last = max(newest.last, index)
            self.noted_bytes = 0
            if not (used or newest.rows or len(self._parts) > 1):
                return []
            self.in_files = True
            return [
                Unwritten(part, part.last, {table: each.copy() for table, each in part.rows.items()})
                for part in self._parts
                if part.rows is not None
            ]

    def write(self, files: TableFiles, unwritten: Sequence[Unwritten]) -> None:
        """Bring `unwritten` into files, and remove those that nobody needs."""
        if not self.in_files:
            return
        for each in unwritten:
            part, name = each.part, f"{each.part.after:016x}-{each.last:016x}"
            newest = max((rows.last for rows in each.rows.values()), default=0)
            is_there = part.name and newest == part.written and files.rename_part(part.name, name)
            if not is_there:
                files.keep_outcomes(_encode(each.rows), name)
            with self._lock:
                part.name, part.written = name, newest
                if part is not self._parts[-1] and part.last == each.last:
                    self._loaded, part.rows = (part, each.rows), None
        with self._lock:
            self._files, needed = files, {part.name for part in self._parts}
        for name in files.kept_parts():
            if name not in needed:
                files.forget_part(name)
        self.in_files = needed != {""}

    def restart(self, index: int, files: TableFiles | None) -> None:
        """The state is that after entry `index` now. `files` may have what led to it."""
        there: list[_Part] = []
        for name in sorted(files.kept_parts()) if files is not None and self.in_files else ():
            after, last = (int(number, 16) for number in name.split("-"))
            if there and there[-1].after == after:
                there.pop()
            if after < index:
                there.append(_Part(after, last, None, name, PART_BYTES))
        with self._lock:
            self._files, self._loaded, self.noted_bytes = files, None, 0
            self._begin(index)
            while there and there[-1].last >= self.floor:
                part = there.pop()
                part.last, self.floor = self.floor, part.after
                self._parts.insert(0, part)

    def _kept(self, table: int) -> KeptRows:
        rows = self._parts[-1].rows
        assert rows is not None
        return rows.setdefault(table, KeptRows())

    def _added(self, last: int, nbytes: int) -> None:
        newest = self._parts[-1]
        newest.last = last
        newest.nbytes += nbytes
        self.noted_bytes += nbytes
        if newest.nbytes >= PART_BYTES:
            self._parts.append(_Part(last, last))
            memory = sum(part.nbytes for part in self._parts if part.rows is not None)
            everything = sum(part.nbytes for part in self._parts)
            while memory > MEMORY_BYTES_MAX or everything > BYTES_MAX:
                gone = self._parts.pop(0)
                memory -= 0 if gone.rows is None else gone.nbytes
                everything -= gone.nbytes
                self.floor = gone.last

    def _begin(self, index: int) -> None:
        self._parts, self.floor = [_Part(index, index)], index

    # -- the log, and who follows ------------------------------------------------------------------------------------

    def forget(self, index: int) -> None:
        """The log does not have the entries up to `index` any more."""
        with self._lock:
            while len(self._parts) > 1 and self._parts[0].last <= index:
                self.floor = self._parts.pop(0).last

    def between(self, first: int, end: int, tables: Collection[int]) -> Mapping[int, Sequence[pa.RecordBatch]] | None:
        """The rows that the entries ``[first, end)`` replaced, by the first id of their table; None if some of them are forgotten."""
        found: dict[int, list[pa.RecordBatch]] = {table: [] for table in tables}
        with self._lock:
            if first <= self.floor:
                return None
            parts = [part for part in self._parts if part.after < end - 1 and part.last >= first]
        for part in parts:
            rows = part.rows
            if rows is None and (rows := self._load(part)) is None:
                with self._lock:
                    self.floor = max(self.floor, part.last)
                return None
            with self._lock:
                for table in found.keys() & rows.keys():
                    found[table] += rows[table].between(first, min(end, part.last + 1))
        return found

    def _load(self, part: _Part) -> _Rows | None:
        """What is in the file of `part`; None if that is not to be had."""
        loaded = self._loaded
        if loaded is not None and loaded[0] is part:
            return loaded[1]
        rows = None if self._files is None else _decode(self._files.kept_outcomes(part.name), part.last)
        if rows is not None:
            self._loaded = part, rows
        return rows


def _encode(rows: _Rows) -> bytes:
    parts = [(table, *each.encode()) for table, each in rows.items()]
    tables, indexes, data = zip(*parts, strict=True) if parts else ((), (), ())
    columns = [pa.array(each, field_.type) for each, field_ in zip((tables, indexes, data), _PART_SCHEMA, strict=True)]
    return seal(encode_payload(pa.RecordBatch.from_arrays(columns, schema=_PART_SCHEMA)).to_pybytes())


def _decode(kept: bytes, last: int) -> _Rows | None:
    """The inverse of `_encode`, up to entry `last`; None if it is damaged, or nothing."""
    data = unseal(kept)
    if not data:
        return None
    tables, indexes, rows = decode_payload(pa.py_buffer(data), _PART_SCHEMA).columns
    return {
        table.as_py(): KeptRows.decode(each.values.to_numpy(), found.as_buffer(), last)
        for table, each, found in zip(tables, indexes, rows, strict=True)
    }
