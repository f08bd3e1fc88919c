"""Runs SQL statements over a database's tables. A query reads one snapshot, and a change is one transaction."""

from __future__ import annotations

import contextlib
import itertools
import re
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple, cast

import pyarrow as pa
import pyarrow.compute as pc

from marble.database.attempts import attempted
from marble.database.rows import OtherTypeError
from marble.database.sql_adjustments import NoIncrementError, increment
from marble.database.sql_changes import AlteredError, Asking, check_not_altered, delete, name_among, update
from marble.database.sql_columns import alike, in_sql, scan_for_sql
from marble.database.sql_inserts import RepeatedKeyError, appended, duplicate_key, insert
from marble.database.sql_returning import Returned
from marble.database.table import Table
from marble.database.values import ENTRY_BYTES_MAX, is_text, pieces
from marble.database.workspace import Part, Workspace
from marble.errors import ConditionError, InvariantError, MarbleError, UsageError
from marble.model.batches import Batches, BrokenScanError
from marble.model.requests import ScanRequest, TableChange
from marble.model.schema import TableInfo, nearest
from marble.router.connections import Read
from marble.router.router import Router
from marble.sql.calls import begin_change
from marble.sql.clock import one_time
from marble.sql.engine import Ask, Parameters, Session, query
from marble.sql.naming import named_tables
from marble.sql.parameters import exact, places_in_row
from marble.sql.pivots import PIVOT
from marble.sql.row_order import ignores_order
from marble.sql.statements import Delete, Insert, Select, Update, read_statement
from marble.types import EntryKind

ATTEMPTS: Final = 5
"""To read one snapshot while nodes go; and to change a table that others alter."""

SESSIONS_MAX: Final = 8
"""Kept for the next queries over the same tables of a database: as many as threads mostly ask at a time."""

SAMPLE_ROWS: Final = 4096
"""Of a table, to see whether the texts of a column repeat."""

TOGETHER_BYTES_MAX: Final = ENTRY_BYTES_MAX // 16
"""Of parameters that are inserted in one run. They grow in the table's columns."""

type Change = Insert | Update | Delete

_NO_TABLE: Final = re.compile(r"(?P<said>Table with name (?P<name>.+) does not exist)!(\nDid you mean .*)?")
"""What DuckDB says."""


class Outcome(NamedTuple):
    """Of a change: what it is ``returning``, if it says so; and how many rows it changes, or -1 if that is not known."""

    returned: pa.Table | None
    row_count: int


@dataclass(frozen=True, slots=True)
class Statements:
    """Runs them for one caller.

    Attributes
    ----------
    tables
        Gives those that the caller may read.
    ask
        Answers queries.
    returned_bytes_max
        A change that would return more is refused.
    check_change
        Raises if the caller may not change a table now.
    spill_directory
        See `Workspace`.
    """

    router: Router
    tables: Callable[[], Sequence[TableInfo]]
    ask: Ask = query
    returned_bytes_max: int | None = None
    check_change: Callable[[TableInfo], object] = lambda table: None
    spill_directory: str | None = None

    def run(
        self, text: str, parameters: Parameters, block: Workspace | None = None, *, validate: bool = True
    ) -> pa.Table:
        """What `marble.database.Database.sql` returns. `block`: the transaction that the statement belongs to."""
        parameters = exact(parameters)
        statement = read_statement(text, parameters)
        if isinstance(statement, Select):
            return self._query(statement.text, parameters, block, validate)
        with one_time():
            if block is not None:
                outcome = self._change(block, statement, parameters, is_alone=False, validate=validate)
                return _answer(outcome, None)
            self.router.drain()  # It reads first, and must see this thread's pending writes.
            known = self.tables()
            if isinstance(statement, Update) and statement.returning is None:
                with contextlib.suppress(NoIncrementError):
                    return _answer(Outcome(None, 1), increment(self.router, _target(known, statement), statement))
            listed = [known]
            return _answer(*self.atomically(lambda work: self._change(work, statement, parameters, listed=listed)))

    def atomically[T](self, act: Callable[[Workspace], T]) -> tuple[T, int | None]:
        """What `act` returns, and the log index at which the changes that it has made are committed together."""
        is_committing = False

        def attempt(work: Workspace) -> T:
            nonlocal is_committing
            is_committing = False
            found = act(work)
            for table in {change.table.id: change.table for change in work.changes}.values():
                self.check_change(table)
            is_committing = True
            return found

        try:
            return attempted(self.router, attempt, may_lock=True, spill_directory=self.spill_directory)
        except ConditionError as error:
            raise (duplicate_key(error) if is_committing and not error.is_conflict else error) from None

    @one_time()
    def change_each(self, work: Workspace, text: str, rows: pa.Table | None) -> list[Outcome]:
        """Add a change to `work`, once for each of `rows` of parameters. Where these are what is inserted, many share a run."""

        def one_by_one(some: pa.Table | None) -> list[Outcome]:
            each = map(exact, zip(*some.columns, strict=True)) if some else [None]
            return [self._change(work, _as_change(text, row), row) for row in each]

        unknown = [None] * (rows.num_columns if rows else 0)
        statement = read_statement(text, unknown) if rows else None
        if not rows or not isinstance(statement, Insert) or (places := places_in_row(statement, len(unknown))) is None:
            return one_by_one(rows)
        found = []
        for piece in map(pa.table, pieces(rows.schema, rows.combine_chunks().to_batches(), TOGETHER_BYTES_MAX)):
            try:
                found.append(self._change(work, statement, unknown, inserted=piece.select(places)))
            except RepeatedKeyError, OtherTypeError:
                # Nothing was added. Alone, a row follows the one before, and DuckDB chooses the types of its values.
                found += one_by_one(piece)
        return found

    def ingest(self, table: TableInfo, batches: Iterable[pa.RecordBatch], *, replaces: bool) -> None:
        """Insert `batches`, which fit `table`, in one transaction. `replaces`: they are its only rows afterwards."""
        self.check_change(table)
        emptying = [TableChange(EntryKind.DELETE_RANGE, table)] if replaces else []
        # It reads nothing, so it has one attempt.
        self.atomically(lambda work: work.add(itertools.chain(emptying, appended(table, batches))))

    def described(self, text: str, parameters: Parameters) -> pa.Schema:
        """The columns that a change answers with, which is not made."""
        statement = _as_change(text, parameters)
        returned = self._returned(_target(self.tables(), statement), statement)
        return _answer(Outcome(returned and returned.table(), 0), None).schema

    def _query(self, text: str, parameters: Parameters, block: Workspace | None, validate: bool) -> pa.Table:
        """Once more if a table was altered between the look at its columns and its scan."""
        tables = self.tables()
        ask = partial(read, text=text, parameters=parameters, ask=self.ask, work=block, validate=validate)
        try:
            return ask(self.router, tables)
        except UsageError:
            ids = {table.origin: table.id for table in tables}
            tables = self.tables()
            if all(ids.get(table.origin, table.id) == table.id for table in tables):
                raise
        return ask(self.router, tables)

    def _change(
        self,
        work: Workspace,
        statement: Change,
        parameters: Parameters,
        *,
        is_alone: bool = True,
        validate: bool = False,
        inserted: pa.Table | None = None,
        listed: list[Sequence[TableInfo]] | None = None,
    ) -> Outcome:
        """Add all of a change to `work`, or nothing.

        `inserted`: the rows of its query, if they are known. `listed`: may hold the tables, if they have just been asked for.
        """
        for _ in range(ATTEMPTS):
            known = listed.pop() if listed else self.tables()
            table = Table(self.router, _target(known, statement))
            self.check_change(table.info)
            work.join(table.info)
            returned = self._returned(table.info, statement)
            all_tables = partial(read, self.router, known, ask=self.ask, work=work, validate=validate)
            source = all_tables if inserted is None else lambda *_: inserted
            asking = Asking(work, source, parameters, self.ask, returned, inserted is not None, is_alone)
            with contextlib.suppress(AlteredError):
                work.add(_parts(table, statement, asking), table._route, is_numbered=False)
                return Outcome(returned and returned.table(), asking.row_count)
        raise UsageError(f"table {table.name!r} was altered again and again while the statement ran: run it again")

    def _returned(self, info: TableInfo, statement: Change) -> Returned | None:
        return (
            None
            if statement.returning is None
            else Returned(info, statement.returning, self.ask, self.returned_bytes_max)
        )


def _parts(table: Table, statement: Change, asking: Asking) -> Iterator[Part]:
    if isinstance(statement, Delete):
        yield from delete(table, statement, asking)
    elif isinstance(statement, Update):
        yield from update(table, statement, asking)
    else:
        yield from insert(table, statement, asking)
    if asking.writes_back:
        check_not_altered(asking.work.router, table.info)
    begin_change()


def _answer(outcome: Outcome, index: int | None) -> pa.Table:
    return pa.table({"index": pa.array([index], pa.int64())}) if outcome.returned is None else outcome.returned


def _as_change(text: str, parameters: Parameters) -> Change:
    statement = read_statement(text, parameters)
    assert not isinstance(statement, Select)
    return statement


def _target(known: Sequence[TableInfo], statement: Change) -> TableInfo:
    name = name_among(statement.table, [info.name for info in known], "there is no table")
    return next(info for info in known if info.name == name)


# -- reading -----------------------------------------------------------------------------------------------------------


class _ReadRoute(NamedTuple):
    """The part of a `Route` that a dataset needs."""

    table: TableInfo
    scan: Callable[[ScanRequest], Batches]
    plain: None = None


def _scan(router: Router, table: TableInfo, request: ScanRequest) -> Batches:
    return router.route(table).scan(request)


class _Reads:
    """The part of a `Router` that queries need: scans. For one query at a time."""

    entry_bytes_max = 0
    timeout_s = None

    def __init__(self, tables: Sequence[TableInfo]) -> None:
        self._tables = {info.name: info for info in tables}  # Local tables count ids by themselves.
        self._read: Read | None = None
        self.failure: MarbleError | None = None
        """The first error of a read: DuckDB raises its own."""
        self._repeatable = self._ordered_if_few = False

    @contextlib.contextmanager
    def of(self, read: Read, *, repeatable: bool, ordered_if_few: bool) -> Iterator[None]:
        """One attempt at a query."""
        self.failure, self._repeatable, self._ordered_if_few, self._read = None, repeatable, ordered_if_few, read
        try:
            yield
        finally:
            self._read = None

    def route(self, table: TableInfo) -> _ReadRoute:
        return _ReadRoute(table, partial(self._scan, table))

    def _scan(self, table: TableInfo, request: ScanRequest) -> Batches:
        if self._read is None:
            raise UsageError("the query whose tables these are is over")
        request = replace(request, repeatable=self._repeatable, ordered_if_few=self._ordered_if_few)
        try:
            batches = scan_for_sql(self._read, self._tables[table.name], request)
        except MarbleError as error:
            raise self._note(error) from None
        return Batches(batches.schema, self._noting(batches))

    def _noting(self, batches: Batches) -> Iterator[pa.RecordBatch]:
        try:
            yield from batches
        except MarbleError as error:
            raise self._note(error) from None

    def _note(self, error: MarbleError) -> MarbleError:
        self.failure = self.failure or error
        return error


class _Asker:
    """Answers queries that may know `tables` of one database, and read those of them that are `meant`, one at a time."""

    def __init__(self, router: Router, tables: Sequence[TableInfo], meant: Sequence[TableInfo], ask: Ask) -> None:
        self.tables, self.meant = list(tables), list(meant)
        self.reads = _Reads(tables)
        self._datasets = {
            info.name: Table(cast(Router, self.reads), in_sql(info)).dataset(
                dictionary_columns=_repeating(router, info) if info in self.meant else []
            )
            for info in tables
        }
        self._ask = ask
        self._session = Session(self._datasets) if ask is query else None

    @property
    def is_usable(self) -> bool:
        return self._session is None or self._session.is_usable

    def ask(self, text: str, parameters: Parameters) -> pa.Table:
        if self._session is None:
            return self._ask(text, parameters, self._datasets)
        return self._session.query(text, parameters)


def _repeating(router: Router, table: TableInfo) -> list[str]:
    """Columns whose texts repeat, going by the table's first rows: DuckDB groups and joins by dictionaries several times as fast.

    None where asking takes a journey.
    """
    texts = [field.name for field in table.schema if is_text(field.type) and field.name not in table.key]
    if not texts or not router.route(table).is_prompt("local"):
        return []
    rows = Table(router, table).scan(texts, limit=SAMPLE_ROWS, consistency="local").to_table()
    few = len(rows) // 8
    return [name for name in texts if pc.count_distinct(rows.column(name)).as_py() < few]


_idle: weakref.WeakKeyDictionary[Router, list[_Asker]] = weakref.WeakKeyDictionary()
"""Without a lock, which a forked child could find taken for ever: each step on a list is one for the interpreter."""


def _take(router: Router, tables: Sequence[TableInfo], meant: Sequence[TableInfo], ask: Ask) -> _Asker:
    """One that nobody uses, for these tables."""
    idle = _idle.get(router, []) if ask is query else []
    for asker in list(idle):
        if (asker.tables, asker.meant) == (tables, meant) and asker.is_usable:
            with contextlib.suppress(ValueError):  # Another thread was faster.
                idle.remove(asker)
                return asker
    return _Asker(router, tables, meant, ask)


def _give_back(router: Router, asker: _Asker) -> None:
    idle = _idle.setdefault(router, [])
    idle.append(asker)
    del idle[:-SESSIONS_MAX]


def _check_cases(names: Sequence[str]) -> None:
    """Raise UsageError if SQL, which does not tell upper from lower case, cannot tell `names` apart."""
    doubtful = alike(names)
    if doubtful:
        raise UsageError(
            f"tables {doubtful} differ only in upper and lower case, which SQL does not tell apart: use Table.scan"
        )


def _with_nearest(error: UsageError, tables: Sequence[TableInfo]) -> UsageError:
    """`error`, which names one of `tables` if DuckDB missed a table: it would name one of its own."""

    def hint(found: re.Match[str]) -> str:
        return found["said"] + nearest(found["name"].lower(), [info.name for info in tables])

    return UsageError(_NO_TABLE.sub(hint, str(error)))


def read(
    router: Router,
    tables: Sequence[TableInfo],
    text: str,
    parameters: Parameters,
    ask: Ask,
    work: Workspace | None = None,
    validate: bool = False,
) -> pa.Table:
    """The rows of a query over one snapshot of `tables`, with the changes of the transaction `work`."""
    named = named_tables(text, [info.name for info in tables])
    meant = tables if named.tables is None else [info for info in tables if info.name.lower() in named.tables]
    known = tables if named.lists else meant
    _check_cases([info.name for info in known])
    # One scan is a snapshot by itself. Several need their states held.
    once = (
        named.tables is not None and not named.repeats and sum(named.tables[info.name.lower()] for info in meant) <= 1
    )
    ordered_if_few = any(info.partitioning is not None for info in meant) and ignores_order(text)
    asker = _take(router, known, meant, ask)

    def answer(is_first: bool, scan: Read) -> pa.Table:
        seen = scan if work is None else partial(work.own_reads.scan, scan, validate=validate)
        with asker.reads.of(seen, repeatable=is_first, ordered_if_few=ordered_if_few):
            try:
                return asker.ask(text, parameters)
            except UsageError as error:
                # Where a query lists tables, DuckDB knows all of them, and its own ones may be meant.
                raise asker.reads.failure or (error if named.lists else _with_nearest(error, tables)) from None

    for attempt in range(1, ATTEMPTS + 1):
        use = partial(answer, attempt == 1)
        try:
            found = use(partial(_scan, router)) if once else router.snapshot(meant, use)
        except (UsageError, BrokenScanError) as error:
            # Another node may have answered than the one that holds the state.
            is_past = not once and error is asker.reads.failure
            if attempt == ATTEMPTS or not (is_past or isinstance(error, BrokenScanError)):
                raise
            continue
        # A pivot leaves a temporary type in its connection.
        if ask is query and PIVOT.search(text) is None:
            _give_back(router, asker)  # Only now: the next query may take it at once.
        return found
    raise InvariantError("the last attempt returns or raises")
