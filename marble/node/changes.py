"""Changes of tables, read out of the log of a node in this process.

Rule 1: entries are read when somebody asks for them, some MiB at a time, and given out whole: who is slow costs the log's files, which
stay no longer for it.
Rule 2: only what was applied here is given out, and only if it took effect (`marble.lsm.outcomes`).
Rule 3: the rows that a partition is given before its range of keys opens are no changes, nor is anything else up to then. Those of a
restored table nobody has had from elsewhere: its changes are kept from then on.
Rule 4: a partition that has ended with the drop of its tables is read as one that runs, and has nothing to be confirmed.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol

import pyarrow as pa
import pyarrow.compute as pc

from marble._core.raft import payload_at
from marble.errors import InvariantError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.changes import TableChanges, changes_in
from marble.lsm.machine import TableMachine
from marble.lsm.view import TableView
from marble.model.changes import DROP, NOT_KEPT, ChangesRequest, ChangeStep, check_before
from marble.model.key_ranges import KeySpan
from marble.model.refusals import table_dropped
from marble.model.schema import TableInfo
from marble.node.shared_reads import ReadableLog, SharedReads
from marble.types import INDEX_MAX, EntryKind

READ_BYTES_MAX: Final = 4 * 1024 * 1024
"""Of payloads that are read at a time, unless a single entry has more."""

FIRST_BEAT_S: Final = 0.02
"""The first beats come sooner: most clients go on by a call at once, and only a message shows that their stream's thread may end."""

READ_ENTRIES_MAX: Final = 2048
TRANSACTIONS_BYTES_MAX: Final = 256 * 1024
"""Some small changes are decoded one by one, and a client that hears nothing meanwhile asks for the same again. So less is read at first,
and where there are transactions."""


class FollowedNode(Protocol):
    """What `LocalChanges` needs of a `marble.node.node.Node`."""

    @property
    def log(self) -> ReadableLog: ...

    @property
    def failure(self) -> BaseException | None: ...

    @property
    def is_elsewhere(self) -> bool: ...

    def decides_alone(self, group: int) -> bool: ...

    def attentive(self, group: int) -> contextlib.AbstractContextManager[None]: ...

    def catch_up(self, group: int) -> None: ...

    def dropped_machine(self, group: int) -> TableMachine | None: ...


class LocalChanges:
    """A `marble.model.changes.ChangeStream` of a node in this process.

    Parameters
    ----------
    node, group, machine
        Whose log is read, which group of it, and what it is applied to.
    request
        What is wanted.
    confirm
        Waits until this node has applied all that was acknowledged anywhere.
    beat_s
        There is an empty step when nothing happened for so long. None: steps come with news only.
    check_end
        Raises if the log has ended for a reason that is not to look like the end of the changes.

    Raises
    ------
    UsageError
        What is wanted is not kept any more, or not there yet.
    UnavailableError
        The node has stopped, or `confirm` raised it.
    """

    def __init__(
        self,
        node: FollowedNode,
        group: int,
        machine: TableMachine,
        request: ChangesRequest,
        confirm: Callable[[], None],
        *,
        beat_s: float | None = None,
        check_end: Callable[[], None] = lambda: None,
    ) -> None:
        self.complete = False
        """Whether it ended because there is no more to come, as the request says."""
        self.span: KeySpan | None = None
        self.shared: SharedReads | None = None
        """What others have read of the group, if there may be many."""
        self._node = node
        self._group = group
        self._machine = machine
        self._outcomes = machine.outcomes
        self._outcomes.followed = True
        self._beat_s = beat_s
        self._pause_s = FIRST_BEAT_S
        self._check_end = check_end
        # Without any time to wait, it has just been confirmed.
        self._catch_up = confirm if request.timeout_s else lambda: node.catch_up(group)
        self._closed = False
        self._attention: deque[contextlib.AbstractContextManager[None]] = deque()
        """What is entered while it rests. Whoever takes it out leaves it."""
        self._until = INDEX_MAX if request.until is None else request.until
        self.deadline = math.inf if request.timeout_s is None else time.monotonic() + request.timeout_s
        self._snapshot = request.snapshot
        self._spans = request.spans
        self._before = request.before
        for info in request.tables if request.before else ():
            check_before(info)
        self._resumed = bool(request.since)
        self._reads_little = True
        since = request.since
        self._unless_dropped(lambda: node.decides_alone(group))  # raises if it has stopped
        with node.attentive(group):  # So that what is written from now on comes at once.
            if since is None or request.timeout_s is not None or since > machine.applied_index:
                self._unless_dropped(confirm)
        last = machine.applied_index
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
                raise table_dropped(info.name)  # Who names no entry has not seen it go, and no `drop` would tell him.
        self._state: Iterator[ChangeStep] = iter(())
        self.index = since
        if not self._tables:
            self.index = last  # Nothing will ever come.
        elif since is None or begin is None or (begin < self._floor and self._past_idle(begin) is None):
            self._start_over()
        elif begin == since < last:
            self._state = self._alter(since + 1)

    def columns_of(self, table: TableInfo) -> TableInfo:
        """The definition of `table`, one of those that are followed, in whose columns the next step is."""
        changes = self._tables.get(table.id)
        return table if changes is None else changes.info

    def __next__(self) -> ChangeStep:
        while not self._closed:
            step = next(self._state, None) or self._next_entries()
            if step is not None:
                self.index = step.index
                return step
        raise StopIteration

    @property
    def is_behind(self) -> bool:
        if self.index is None or self.index >= self._until or time.monotonic() >= self.deadline:
            return True
        outcomes = self._outcomes
        return self._closed or outcomes.ended or bool(outcomes.halted) or not self._tables or self._node.is_elsewhere

    def rest(self, wake: Callable[[], None]) -> bool:
        if self.index is None or self.is_behind:
            return False
        attentive = self._node.attentive(self._group)
        attentive.__enter__()
        self._attention.append(attentive)
        if self._closed:
            self._leave_attention()
        self._outcomes.call_after(self.index, wake)
        return True

    def take_ready(self) -> ChangeStep | None:
        if not self._node.is_elsewhere:
            self._leave_attention()
        if self.index is None or self.is_behind:
            return None
        if self._outcomes.last <= self.index:
            return ChangeStep({}, self.index)
        try:
            step = next(self._state, None) or self._next_entries()
        except StopIteration:
            return None
        if step is not None:
            self.index = step.index
        return step

    def close(self) -> None:
        self._closed = True
        if not self._node.is_elsewhere:  # A lock that a forked child has may never be given back.
            self._leave_attention()
            self._outcomes.wake()

    @property
    def _is_cut_off(self) -> bool:
        """Whether no more of the log can be read here."""
        return self._outcomes.ended and self._node.dropped_machine(self._group) is not self._machine

    def _unless_dropped(self, ask: Callable[[], object]) -> None:
        """`ask` the group, which may have ended by Rule 4."""
        try:
            ask()
        except UnavailableError:
            if self._node.dropped_machine(self._group) is not self._machine:
                raise

    def _leave_attention(self) -> None:
        with contextlib.suppress(IndexError):
            self._attention.pop().__exit__(None, None, None)

    def _next_entries(self) -> ChangeStep | None:
        """The step after `index`, once there is one; None if there was another reason to wake up. Raises StopIteration at the end."""
        if self._node.is_elsewhere:
            self._node.decides_alone(self._group)  # raises: nothing will ever come in a forked child
        outcomes, index = self._outcomes, self.index
        assert index is not None
        if time.monotonic() >= self.deadline:
            if not outcomes.ended:
                self._unless_dropped(self._catch_up)  # All that was acknowledged by now is to come.
            self._until, self.deadline = min(self._until, self._machine.applied_index), math.inf
        if index >= self._until or not self._tables:
            self.complete = True
            raise StopIteration
        opening = self._opening([changes.info for changes in self._tables.values()], index)
        if opening > index:
            for changes in self._tables.values():
                changes.become(self._known(changes.info, opening) or changes.info)
            return ChangeStep({}, min(opening, self._until))
        if self._is_cut_off or (outcomes.ended and index >= outcomes.last):
            if self._node.failure is not None:
                self._node.decides_alone(self._group)  # raises it
            self._check_end()
            raise StopIteration
        if index < (last := outcomes.last):
            self._state = self._alter(index + 1)
            return next(self._state, None) or self._read(index + 1, min(last, self._until) + 1)
        if why := outcomes.halted:
            raise UnavailableError(why)
        left_s = None if self.deadline == math.inf else max(0.0, self.deadline - time.monotonic())
        beat_s = None if self._beat_s is None else min(self._beat_s, self._pause_s)
        beats = beat_s is not None and (left_s is None or beat_s < left_s)
        with self._node.attentive(self._group):
            news = outcomes.wait(index, beat_s if beats else left_s, lambda: self._closed)
        if news or not beats:
            return None
        self._pause_s = 4 * (beat_s or 0.0)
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
        try:
            entries = None if first <= self._floor else self._entries(first, end)
        except InvariantError, UsageError:
            if not self._is_cut_off and first > self._floor:
                raise
            entries = None
        span = None
        if entries is not None and self._spans:
            entries, span = _up_to_span(entries)
        origins = {each.info.origin for each in self._tables.values()}
        known = None if entries is None else self._outcomes.known(first, first + entries.num_rows, origins)
        replaced = None
        if entries is not None and known is not None and self._before:
            replaced = self._outcomes.replaced.between(first, first + entries.num_rows, origins)
        if entries is None or known is None or (self._before and replaced is None):
            if self._is_cut_off:
                return None
            if (floor := self._past_idle(first - 1)) is not None:
                return ChangeStep({}, min(floor, end - 1))
            self._start_over()
            return None
        found = changes_in(entries, self._tables, known, resumed=self._resumed, replaced=replaced)
        self._tables = {id_: each for id_, each in self._tables.items() if each.info.id not in known.dropped}
        return ChangeStep(found, first + entries.num_rows - 1, span)

    def _entries(self, first: int, end: int) -> pa.RecordBatch:
        """As many as make a step soon."""
        bytes_max = min(READ_BYTES_MAX, TRANSACTIONS_BYTES_MAX) if self._reads_little else READ_BYTES_MAX
        log, asked = self._node.log, (self._group, first, min(end, first + READ_ENTRIES_MAX), bytes_max)
        entries = log.read(*asked) if self.shared is None else self.shared.read(log, *asked)
        self._reads_little = first + entries.num_rows == end or any(
            kind in payload.TOGETHER for kind in entries.column("kind").unique().to_pylist()
        )
        return entries

    @property
    def _floor(self) -> int:
        """All after this entry is kept."""
        replaced = self._outcomes.replaced.floor if self._before else 0
        return max(self._outcomes.floor, replaced, self._restored, self._node.log.first_index(self._group) - 1)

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

        Raises UsageError if it went too long ago for anybody to know.
        """
        found = self._outcomes.dropped(info.id)
        if found is not None and since is not None and since >= found[0]:
            return None
        present = self._present(info)
        if since is None:
            return present
        return next(
            (each for each in present.definitions if each.lineage is None or each.lineage.since <= since), present
        )

    def _start_over(self) -> None:
        """Begin with the state of the tables. Raises UsageError if that is not wanted."""
        if not self._snapshot:
            raise UsageError(
                f"changes after entry {self.index} {NOT_KEPT}, only those after entry {self._floor}: begin there, or with "
                "snapshot=True, which gives the rows that are there first; changes_bytes_max and changes_age_max_s say how much is "
                "kept, but a replica that began with a snapshot has nothing older"
            )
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
