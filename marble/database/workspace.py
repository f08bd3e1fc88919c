"""A transaction until it commits: its changes and conditions in order, and what it has read.

Nothing is sent or locked before the commit. Blocks, SQL statements and atomic writes all collect here.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Final

import pyarrow as pa

from marble._core.router import Pending, Procedure
from marble._core.rows import bytes_of_buffers
from marble.database.arguments import absence
from marble.database.entries import fits
from marble.database.own_reads import OwnReads
from marble.database.read_set import ReadSet
from marble.database.spill import Spill
from marble.database.window import noted, told
from marble.errors import ConditionError, MarbleError, Reason, UsageError
from marble.model.conditions import ConditionKind
from marble.model.leases import LEASES
from marble.model.requests import TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.router.route import Route
from marble.router.router import Router
from marble.router.staged import StagedTransaction, fits_entry
from marble.types import EntryKind

TRANSACTION_BYTES_MAX: Final = 3 << 29
"""Of the rows and keys that one transaction changes: 1.5 GiB. A subscriber gets them as one batch, whose columns hold 2 GiB."""

_SMALL_BYTES: Final = 16 << 10
"""Up to here the size of a batch's buffers will do for its size."""

type Part = TableChange | TableCondition


class Workspace:
    """One thread at a time adds; any may read.

    Parameters
    ----------
    previous
        The caller's last transaction, if that may still be committing.
    spill_directory
        Where a large one keeps its rows. None: the system's temporary directory.

    Attributes
    ----------
    is_open
        Whether it still takes changes.
    before_look_up
        Is called with the table and the keys of the first look-up.
    """

    def __init__(self, router: Router, previous: Workspace | None = None, spill_directory: str | None = None) -> None:
        self.router = router
        self.is_open = True
        self.changes: list[TableChange] = []
        self.reads = ReadSet()
        self.before_look_up: Callable[[TableInfo, pa.RecordBatch], object] | None = None
        self.commit: Pending | None = None
        self.previous = previous
        self.previous_error: Exception | None = None
        self._previous_index = 0
        self._conditions: list[tuple[TableCondition, int | None]] = []
        """Each with its number for `ConditionError.condition`."""
        self._required = self.nbytes = 0
        self._is_local: bool | None = None
        self._by_table: dict[Hashable, list[TableChange]] = {}
        self._watermarks: list[TableChange] = []
        self._spill_directory = spill_directory
        self._spill: Spill | None = None
        self._own_reads: OwnReads | None = None
        self._route: Route | None = None
        self._staged: StagedTransaction | None = None
        self._sent: list[tuple[TableCondition, int | None]] = []
        self._validating = 0
        """How many of these validate reads."""

    # -- collecting ------------------------------------------------------------------------------------------------------

    def join(self, table: TableInfo) -> None:
        """Raise UsageError unless `table` may take part."""
        if not self.is_open:
            raise UsageError("a transaction is used inside of its block: with db.transaction() as t: ...")
        if self._is_local is None:
            self._is_local = table.local
        elif table.local != self._is_local:
            what = "a lease" if table is LEASES else f"table {table.name!r}"
            raise UsageError(
                f"{what}: replicated tables and local ones cannot be in one transaction. Change one kind outside of the block, "
                "and read it with validate=False"
            )

    def add(
        self, parts: Iterable[Part], route: Route | None = None, *, is_numbered: bool = True, if_absent: bool = False
    ) -> None:
        """Add all `parts`, or none if they raise. The caller cannot change their memory any more.

        Their conditions count as one, unless not `is_numbered`. `route`: to the table of the changes. `if_absent`: they are
        writes, and none of their keys may have a row before the first.
        """
        kept, nbytes = list[Part](), self.nbytes
        for part in parts:
            self.join(part.table)
            size = 0 if part.batch is None else bytes_of_buffers(part.batch)
            if part.batch is not None and size > _SMALL_BYTES:
                size = min(size, part.batch.nbytes)
                self._spill = self._spill or Spill(self._spill_directory)
                part.batch = self._spill.keep(part.batch, size)
            if isinstance(part, TableChange) and (nbytes := nbytes + size) > TRANSACTION_BYTES_MAX:
                raise too_many_changes()
            kept.append(part)
        if if_absent:
            kept[:0] = [absence(each.table, each.batch) for each in kept]
        number, conditions = self._required if is_numbered else None, len(self._conditions)
        for part in kept:
            if isinstance(part, TableChange):
                self._note(part)
            else:
                # The transaction's own changes are not among those that `unchanged_since` rules out.
                part.after = 0 if part.kind is ConditionKind.UNCHANGED else len(self.changes)
                self._conditions.append((part, number))
        self._required += is_numbered and len(self._conditions) > conditions
        self.nbytes, self._route = nbytes, route

    def advance(self, watermark: TableChange) -> None:
        """It takes effect after all other changes, so no read of this transaction sees it."""
        self.join(watermark.table)
        self._watermarks.append(watermark)

    def _note(self, change: TableChange) -> None:
        self.changes.append(change)
        self._by_table.setdefault((change.table.local, change.table.origin), []).append(change)

    @property
    def last_condition(self) -> TableCondition | None:
        """The one that no change has followed, if there is one."""
        last = self._conditions[-1][0] if self._conditions else None
        return last if last is not None and last.after == len(self.changes) else None

    @property
    def tables(self) -> list[TableInfo]:
        """Those that it changes or has conditions on."""
        changes = [*(each[0] for each in self._by_table.values()), *self._watermarks]
        return [*(each.table for each in changes), *(each.table for each, _ in self._conditions)]

    def changes_of(self, table: TableInfo) -> Sequence[TableChange]:
        return self._by_table.get((table.local, table.origin), ())

    @property
    def own_reads(self) -> OwnReads:
        """Reads that see the changes so far."""
        if self._own_reads is None:
            self._own_reads = OwnReads(self)
        return self._own_reads

    def lock(self, tables: Sequence[TableInfo]) -> None:
        """Keep other writers out of `tables` from now on, so that they cannot make it conflict. `close` must follow."""
        self._staged = self.router.lock(tables)

    # -- committing ------------------------------------------------------------------------------------------------------

    def await_previous(self) -> None:
        """Wait until the previous transaction has committed, and raise its error if it has not."""
        if (previous := self.previous) is not None:
            try:
                self._previous_index = previous.result() or 0
            except MarbleError as error:
                self.previous_error = noted(
                    error, "in the previous transaction, which had wait=False; this one was not sent"
                )
                raise self.previous_error from None
            self.previous = None

    def finish(self, *, is_shared: bool = True) -> Pending | None:
        """Its commit, which is not started; None if there is nothing to do. `is_shared`: it may share its entry with other writes."""
        self.is_open = False
        self.await_previous()
        while self._watermarks:
            self._note(self._watermarks.pop())
        changes, conditions = self.changes, self._conditions
        if not changes and not conditions and self.reads.is_one_snapshot:
            return None
        checks = self.reads.conditions(self._previous_index) if self.reads.keys or self.reads.ranges else ()
        self._sent = [*((each, None) for each in checks), *sorted(conditions, key=lambda each: each[0].after)]
        self._validating = len(checks)
        if not changes and not self._sent:
            return None
        if is_shared and self._is_one_write():
            assert self._route is not None
            self.commit = self._route.change_rows(changes[0].kind, changes[0].batch)
        else:
            self.commit = self.router.change(changes, [each for each, _ in self._sent], self._staged)
        return self.commit

    def run(self) -> int | None:
        """Commit, and return the log index; None if there was nothing to do."""
        if (commit := self.finish()) is None:
            return None
        try:
            return self.router.run(commit)
        except ConditionError as error:
            raise self.explained(error) from None

    def result(self) -> int | None:
        """As `run`, of a commit that has been started."""
        if self.commit is None:
            return None
        self.commit.join()
        try:
            index: int = self.commit.result()
        except ConditionError as error:
            raise self.explained(error) from None
        return index

    def reads_only(self) -> Workspace:
        """A transaction that has read the same and changes nothing. It commits if the reads were consistent."""
        other = Workspace(self.router)
        other.reads = self.reads
        return other

    def close(self) -> None:
        """Release what it holds. A commit that has been started goes on."""
        self.is_open = False
        if self._spill is not None:
            self._spill.close()
        if (staged := self._staged) is not None and staged.is_open and (self.commit is None or self.commit.done):
            try:
                self.router.run(Procedure(staged.abort()))
            except MarbleError:
                staged.abandon()

    @property
    def is_staged(self) -> bool:
        """Whether its commit may take several log entries."""
        return not fits_entry(self.changes, [each for each, _ in self._sent], self.router.entry_bytes_max)

    def explained(self, failed: ConditionError) -> MarbleError:
        """`failed` with its table and key, counting conditions as the caller does."""
        error = told(failed, [each for each, _ in self._sent])
        if not isinstance(error, ConditionError):
            return error
        if (position := error.condition or 0) < self._validating:
            text = f"another writer has changed what the transaction read ({error}): nothing was written; run it again"
            return ConditionError(text, None, error.row).because(Reason.CONFLICT)
        error.condition = self._sent[position][1]
        return error

    def _is_one_write(self) -> bool:
        if len(self.changes) != 1 or self._sent or self._route is None or self._staged is not None:
            return False
        [change] = self.changes
        is_plain = change.kind in (EntryKind.WRITE, EntryKind.DELETE) and change.table.partitioning is None
        return is_plain and self._route.table is change.table and fits(change.batch, self.router.entry_bytes_max)


def too_many_changes() -> UsageError:
    return UsageError(
        f"a transaction or statement changes at most {TRANSACTION_BYTES_MAX / 2**30:g} GiB: nothing was written. Go in steps: "
        "commit a part of the rows at a time, give a statement a range of keys, or use `marble load --in-steps`"
    )
