"""A cursor over the applied entries of one Raft group, which turns them into changes of tables.

It reads the log on demand, so a slow subscriber costs no memory and does not delay purging. An entry appears only if it took effect
(`marble.lsm.outcomes`). The rows that a partition gets before its range of keys opens are copies, and do not appear. The changes of a
restored table begin after the restore. The stages of a transaction appear at its commit, with that log index.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from marble._core.raft import payload_at
from marble.errors import InvariantError, Reason, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.changes import TableChanges, changes_in
from marble.lsm.machine import TableMachine
from marble.lsm.staging import StagedCommit
from marble.lsm.view import TableView
from marble.model.changes import DROP, INDEX, ChangesRequest, ChangeStep, FeedEnded, FetchKind, check_before
from marble.model.joint_changes import StepKind
from marble.model.key_ranges import KeySpan
from marble.model.refusals import table_dropped
from marble.model.schema import TableInfo
from marble.node.entry_cache import ReadableLog
from marble.types import INDEX_MAX, EntryKind

READ_BYTES_MAX: Final = 1024 * 1024
READ_ENTRIES_MAX: Final = 2048
"""Of the entries of one step, unless a single one is larger. A client's other requests wait while a step is sent."""


class _ForgottenError(Exception):
    """The rows that an entry left or replaced are not kept any more."""


class ChangeCursor:
    """Reads what `request` asks for from the `log` of `group`, as far as `machine` has applied it. One thread; it never waits for entries.

    Attributes
    ----------
    index
        The position: that of the last step, or the start. None during a snapshot.
    span
        With ``request.spans`` and without ``since``: the partition's keys at the start.

    Raises
    ------
    UsageError
        The changes are not kept any more, or ``request.since`` is not applied yet.
    """

    def __init__(self, log: ReadableLog, group: int, machine: TableMachine, request: ChangesRequest) -> None:
        self.span: KeySpan | None = None
        self._log = log
        self._group = group
        self._machine = machine
        self._outcomes = machine.outcomes
        self._until = INDEX_MAX if request.until is None else request.until
        self._snapshot = request.snapshot
        self._spans = request.spans
        self._before = request.before
        self._resume = request.resume
        self._forgotten = 0
        """The last entry of which it has missed such rows."""
        for info in request.tables if request.before else ():
            check_before(info)
        self._is_new = request.kind is FetchKind.BEGIN
        self._resumed = bool(request.since) and not request.from_start
        since, last = request.since, machine.applied_index
        machine.notify()  # The outcomes must reach `last`.
        if since is not None and since > last:
            raise UsageError(f"there is no entry {since} yet: the last one is {last}")
        if since is None and not request.snapshot:
            since = last
            if self._spans:
                view = machine.read(request.tables[0].id)
                since, self.span = view.index, view.info.span or KeySpan()
        begin = None if since is None else self._opening(request.tables, since)
        self._tables = {
            info.id: TableChanges(known, before=request.before)
            for info in request.tables
            if (known := self._known(info, begin)) is not None
        }
        for info in request.tables if request.since is None else ():
            if info.id not in self._tables:
                raise table_dropped(info.name)  # Without a position, no `drop` would tell the subscriber.
        self._state: Iterator[ChangeStep] = iter(())
        self.index = since
        if not self._tables:
            self.index = last  # Nothing will ever come.
        elif since is None or begin is None or (begin < self._floor and self._past_idle(begin) is None):
            self._start_over()
        elif begin == since < min(last, self._until):
            self._state = self._alter(since + 1)

    @property
    def tables(self) -> list[int]:
        """The ids in the request of the tables that have not been dropped by `index`."""
        return [*self._tables]

    @property
    def ids(self) -> list[int]:
        """All ids by which entries may name these tables."""
        return [info.id for changes in self._tables.values() for info in changes.info.definitions]

    @property
    def is_complete(self) -> bool:
        """Whether no more steps follow."""
        return self.index is not None and (self.index >= self._until or not self._tables)

    @property
    def is_caught_up(self) -> bool:
        """Whether the next step needs another applied entry."""
        return self.index is not None and self.index >= self._outcomes.last

    def skip_to(self, index: int) -> None:
        """Move past the entries up to `index`, which name none of `ids`."""
        self.index = max(self.index or 0, index)

    def columns_of(self, table: TableInfo) -> TableInfo:
        """The definition of `table`, one of those that are followed, in whose columns the next step is."""
        changes = self._tables.get(table.id)
        return table if changes is None else changes.info

    def __next__(self) -> ChangeStep:
        """The next step. It is empty if the entries that were read changed nothing, or if there are none yet.

        Raises StopIteration once it `is_complete`, UsageError if the entries are purged, and UnavailableError if none will come.
        """
        while (step := next(self._state, None) or self._next_entries()) is None:
            continue
        self.index = step.index
        return step

    def _next_entries(self) -> ChangeStep | None:
        """The step after `index`; None if a snapshot comes in its place."""
        outcomes, index = self._outcomes, self.index
        assert index is not None
        if self.is_complete:
            raise StopIteration
        opening = self._opening([changes.info for changes in self._tables.values()], index)
        if opening > index:
            for changes in self._tables.values():
                changes.become(self._known(changes.info, opening) or changes.info)
            return ChangeStep({}, min(opening, self._until))
        ended = outcomes.ended  # First: more may be applied until then.
        if index < (last := outcomes.last):
            self._state = self._alter(index + 1)
            return next(self._state, None) or self._read(index + 1, min(last, self._until) + 1)
        if ended:
            raise FeedEnded("this replica applies no more entries")
        if why := outcomes.halted:
            raise UnavailableError(why)
        return ChangeStep({}, index)

    def _opening(self, tables: Sequence[TableInfo], index: int) -> int:
        """The last entry up to which the partition had no range of keys, as far as that is known; `index` if that is not before it."""
        last = self._machine.applied_index  # What is closed later was so then.
        catalog = self._machine.catalog
        if len(tables) != 1:
            return index
        if catalog.has(tables[0].id):
            info = catalog.get(tables[0].id)
        elif (dropped := self._outcomes.dropped(tables[0].id)) is not None:
            last, info = min(last, dropped[0] - 1), dropped[1]
        else:
            return index
        if info.span is not None and (info.span.closed or self._machine.begins_closed):
            return max(index, last if info.span.closed else self._outcomes.opened_with(info.origin))
        return index

    def _alter(self, index: int) -> Iterator[ChangeStep]:
        """The step of entry `index`, if that altered tables: in their new columns."""
        found = {}
        for id_, changes in self._tables.items():
            info = self._next_definition(changes.info)
            if info is not None and info.lineage is not None and info.lineage.since == index:
                changes.alter(info, index)
                found[id_] = changes.take()
        return iter([ChangeStep(found, index)] if found else [])

    def _next_definition(self, info: TableInfo) -> TableInfo | None:
        """What the table became next after it was `info`."""
        following = None
        try:
            present = self._present(info)
        except UsageError:
            return None  # It went, and its changes are not kept any more.
        for each in present.definitions:
            if each.id <= info.id:
                break
            following = each
        return following

    def _present(self, info: TableInfo) -> TableInfo:
        try:
            return self._machine.table(info.id)
        except UsageError:
            found = self._outcomes.dropped(info.id)
            if found is None:
                raise
            return found[1]

    def _read(self, first: int, end: int) -> ChangeStep | None:
        """The changes of some entries from `first` on, before `end`; None if they are gone, and the state comes in their place."""
        for changes in self._tables.values():
            info = self._next_definition(changes.info)
            if info is not None and info.lineage is not None:
                end = min(end, info.lineage.since)
        origins = {each.info.origin for each in self._tables.values()}
        if commits := [each for each in self._machine.staging.commits_in(first, end) if each.origin in origins]:
            if commits[0].commit == first:
                return self._read_staged([each for each in commits if each.commit == first])
            end = commits[0].commit
        entries, span = self._kept(first, end), None
        if entries is not None and (stage := _first_stage(entries)) is not None:
            if stage == 0:
                return ChangeStep({}, first)
            entries = entries.slice(0, stage)
        if entries is not None and self._spans:
            entries, span = _up_to_span(entries)
        found = None if entries is None else self._changes(first, entries, self._tables, resumed=self._resumed)
        if entries is None or found is None:
            if (floor := self._past_idle(first - 1)) is not None:
                return ChangeStep({}, min(floor, end - 1))
            self._start_over()
            return None
        return ChangeStep(found, first + entries.num_rows - 1, span)

    def _read_staged(self, commits: Sequence[StagedCommit]) -> ChangeStep | None:
        """The next piece of a staged transaction. Between its BEGIN and its commit, only its stages have changed its tables."""
        _, begin, commit = commits[0]
        first, self._resume = max(self._resume, begin + 1), 0
        if first >= commit:
            return ChangeStep({}, commit)
        origins = {each.origin for each in commits}
        tables = {id_: each for id_, each in self._tables.items() if each.info.origin in origins}
        entries = self._kept(first, commit)
        found = None if entries is None else self._changes(first, entries, tables, resumed=False)
        if entries is None or found is None:
            self._start_over()
            return None
        self._resume = first + entries.num_rows
        return ChangeStep(
            {id_: _at_index(batch, commit) for id_, batch in found.items()}, commit - 1, None, self._resume
        )

    def _kept(self, first: int, end: int) -> pa.RecordBatch | None:
        """Some entries from `first` on; None if they are purged."""
        try:
            return None if first <= self._floor else self._entries(first, end)
        except InvariantError, UsageError:
            if first > self._floor:
                raise
            return None

    def _changes(
        self, first: int, entries: pa.RecordBatch, tables: Mapping[int, TableChanges], *, resumed: bool
    ) -> dict[int, pa.RecordBatch] | None:
        """What `entries` did to `tables`; None if that is not known any more."""
        end, origins = first + entries.num_rows, {each.info.origin for each in tables.values()}
        known = self._outcomes.known(first, end, origins)
        replaced = self._outcomes.replaced.between(first, end, origins) if self._before else None
        if known is None or (self._before and replaced is None):
            return None
        try:
            found = changes_in(entries, tables, known, self._kept_for, resumed=resumed, replaced=replaced)
        except _ForgottenError:
            for each in tables.values():
                each.take()
            return None
        self._tables = {id_: each for id_, each in self._tables.items() if each.info.id not in known.dropped}
        return found

    def _kept_for(self, id_: int, index: int) -> Sequence[pa.RecordBatch]:
        if (found := self._outcomes.replaced.between(index, index + 1, [id_])) is None:
            self._forgotten = max(index, self._outcomes.replaced.floor)
            raise _ForgottenError
        return found[id_]

    def _entries(self, first: int, end: int) -> pa.RecordBatch:
        return self._log.read(self._group, first, min(end, first + READ_ENTRIES_MAX), READ_BYTES_MAX)

    @property
    def _floor(self) -> int:
        """All after this entry is kept."""
        replaced = self._outcomes.replaced.floor if self._before else self._forgotten
        known = max(self._outcomes.floor, replaced, self._machine.staging.floor)
        return max(known, self._restored, self._log.first_index(self._group) - 1)

    def _past_idle(self, index: int) -> int | None:
        """`_floor`, if that lies behind `index`, and nothing was done in between."""
        floor = self._floor
        return floor if index < floor and self._outcomes.are_idle(index + 1, floor + 1) else None

    @property
    def _restored(self) -> int:
        """The last entry with which one of the tables came back from a backup; 0: none did."""
        opened = self._outcomes.opened
        if not opened or self._machine.begins_closed:
            return 0
        return max((opened.get(each.info.origin, 0) for each in self._tables.values()), default=0)

    def _known(self, info: TableInfo, since: int | None) -> TableInfo | None:
        """What a table was after entry `since`; None if no changes of it come.

        Raises UsageError if it went too long ago.
        """
        found = self._outcomes.dropped(info.id)
        if found is not None and since is not None and since >= found[0]:
            return None
        try:
            present = self._present(info)
        except UsageError:
            if self._is_new or (since is not None and since >= self._outcomes.floor):
                raise
            return info  # Its drop was purged before this subscriber read it. A snapshot tells it.
        if since is None:
            return present
        return next(
            (each for each in present.definitions if each.lineage is None or each.lineage.since <= since), present
        )

    def _start_over(self) -> None:
        """Begin with the state of the tables. Raises UsageError if that is not wanted."""
        if self._machine.is_blank:  # Its tables would look dropped.
            raise FeedEnded("this replica has left its partition")
        if not self._snapshot:
            raise UsageError(
                f"changes after entry {self.index} are not kept any more, only those after entry {self._floor}: begin there, or with "
                "snapshot=True, which gives the rows that are there first; changes_bytes_max and changes_age_max_s say how much is "
                "kept, but a replica that began with a snapshot has nothing older"
            ).because(Reason.CHANGES_PURGED)
        self._state, self.index = self._steps_of(self._machine.read_all(self._tables, gone_ok=True)), None

    def _steps_of(self, views: Mapping[int, TableView]) -> Iterator[ChangeStep]:
        """All rows of one state, as if its entry had deleted what was there before, and written them."""
        index = next((view.index for view in views.values()), self._machine.applied_index)
        gone: dict[int, pa.RecordBatch] = {}
        for id_ in self._tables.keys() - views.keys():
            changes = self._tables.pop(id_)
            changes.add_range(b"", None, index, DROP)
            gone[id_] = changes.take()
        held = ChangeStep(gone, None) if gone else None
        span = None
        for id_, view in views.items():
            self._tables[id_].become(view.info)
            if self._spans:
                span = view.info.span or KeySpan()
                yield ChangeStep({}, None, span)
            for batch in _as_changes(self._tables[id_], view, span or KeySpan()):
                if held is not None:
                    yield held
                held = ChangeStep({id_: batch}, None)
        yield ChangeStep({} if held is None else held.batches, index, span)


def _first_stage(entries: pa.RecordBatch) -> int | None:
    """The first row that is a STAGE, if any is."""
    for row in np.flatnonzero(entries.column("kind").to_numpy() == EntryKind.JOINT).tolist():
        with contextlib.suppress(UsageError):  # Then it was refused.
            if payload.decode_step(payload_at(entries, row)).kind is StepKind.STAGE:
                return int(row)
    return None


def _at_index(changes: pa.RecordBatch, index: int) -> pa.RecordBatch:
    field = changes.schema.field(INDEX)
    return changes.set_column(
        changes.schema.get_field_index(INDEX), field, pa.repeat(pa.scalar(index, field.type), len(changes))
    )


def _up_to_span(entries: pa.RecordBatch) -> tuple[pa.RecordBatch, KeySpan | None]:
    """`entries` up to the first that says for which keys the partition answers, and that; all of them if none does."""
    row = pc.index(entries.column("kind"), pa.scalar(int(EntryKind.SET_SPAN), entries.column("kind").type)).as_py()
    if row < 0:
        return entries, None
    return entries.slice(0, row + 1), payload.decode_span(payload_at(entries, row))


def _as_changes(changes: TableChanges, view: TableView, span: KeySpan) -> Iterator[pa.RecordBatch]:
    changes.add_range(span.lower, span.upper, view.index)
    for rows in view.scan(batch_bytes_max=READ_BYTES_MAX):
        if rows.num_rows:
            changes.add_rows(rows, view.index)
            yield changes.take()
    rest = changes.take()
    if rest is not None:
        yield rest
