"""SQL over a database's tables: which there are, and the index at which they are read.

Rule 1: all reads of one query are of one index.
"""

from __future__ import annotations

import contextlib
import re
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, cast

import pyarrow as pa
import pyarrow.compute as pc

from marble.database.rows import OtherTypeError
from marble.database.sql_changes import AlteredError, Apart, Asking, delete, name_among, update
from marble.database.sql_columns import alike, in_sql, scan_for_sql
from marble.database.sql_inserts import RepeatedKeyError, append, insert
from marble.database.sql_returning import Returned
from marble.database.table import Table
from marble.database.values import ENTRY_BYTES_MAX, is_text, pieces
from marble.errors import REFUSALS, InvariantError, MarbleError, OutcomeUnknownError, UsageError
from marble.model.batches import Batches, BrokenScanError
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo, nearest
from marble.router.router import Router
from marble.sql.clock import one_time
from marble.sql.engine import Ask, Parameters, Session, query
from marble.sql.naming import named_tables
from marble.sql.parameters import exact, places_in_row
from marble.sql.pivots import PIVOT
from marble.sql.row_order import ignores_order
from marble.sql.statements import Delete, Insert, Select, Update, read_statement

ATTEMPTS: Final = 5
"""To read at one index while nodes go; and to change a table that others alter."""

SESSIONS_MAX: Final = 8
"""Kept for the next queries over the same tables of a database: as many as threads mostly ask at a time."""

SAMPLE_ROWS: Final = 4096
"""Of a table, to see whether the texts of a column repeat."""

TOGETHER_BYTES_MAX: Final = ENTRY_BYTES_MAX // 16
"""Of parameters that are inserted in one run. They grow in the table's columns, and a run of more than an entry would go in steps."""

_NO_TABLE: Final = re.compile(r"(?P<said>Table with name (?P<name>.+) does not exist)!(\nDid you mean .*)?")
"""What DuckDB says."""


def run(
    router: Router,
    text: str,
    parameters: Parameters,
    ask: Ask = query,
    returned_bytes_max: int | None = None,
    apart: Apart = None,
) -> pa.Table:
    """What `marble.database.Database.sql` returns, by way of `ask`. A change that is to return more bytes is refused."""
    parameters = exact(parameters)
    statement = read_statement(text, parameters)
    if isinstance(statement, Select):
        return _run_query(router, statement.text, parameters, ask)
    return _run_change(router, statement, parameters, ask, returned_bytes_max, apart)


def _run_query(router: Router, text: str, parameters: Parameters, ask: Ask) -> pa.Table:
    """Once more if a table was altered between the look at its columns and its scan."""
    tables = router.tables()
    try:
        return read(router, tables, text, parameters, ask)
    except UsageError:
        ids = {table.origin: table.id for table in tables}
        tables = router.tables()
        if all(ids.get(table.origin, table.id) == table.id for table in tables):
            raise
    return read(router, tables, text, parameters, ask)


def run_each(
    router: Router, text: str, rows: pa.Table, ask: Ask, returned_bytes_max: int, apart: Apart
) -> list[pa.Table]:
    """As `run`, for each of `rows` of parameters. Where these are what is inserted, many share a run and its answer."""

    def one_by_one(some: pa.Table) -> list[pa.Table]:
        return [run(router, text, row, ask, returned_bytes_max, apart) for row in zip(*some.columns, strict=True)]

    unknown = [None] * rows.num_columns
    statement = read_statement(text, unknown)
    if not isinstance(statement, Insert) or (places := places_in_row(statement, rows.num_columns)) is None:
        return one_by_one(rows)
    found = []
    for piece in map(pa.table, pieces(rows.schema, rows.combine_chunks().to_batches(), TOGETHER_BYTES_MAX)):
        try:
            found.append(_run_change(router, statement, unknown, ask, returned_bytes_max, apart, piece.select(places)))
        except RepeatedKeyError, OtherTypeError:
            # Nothing was done. Alone, a row follows the one before, and DuckDB chooses the types of its values.
            found += one_by_one(piece)
    return found


@one_time()
def _run_change(
    router: Router,
    statement: Insert | Update | Delete,
    parameters: Parameters,
    ask: Ask,
    returned_bytes_max: int | None,
    apart: Apart,
    inserted: pa.Table | None = None,
) -> pa.Table:
    """The answer of a change. `inserted`: the rows of its query, if they are known."""
    for left in reversed(range(ATTEMPTS)):
        known = router.tables()
        table = Table(router, _target(known, statement))
        returned = _returned(table.info, statement, ask, returned_bytes_max)
        all_tables = partial(read, router, known, ask=ask) if inserted is None else lambda *_: inserted
        asking = Asking(all_tables, parameters, ask, returned, one_row_each=inserted is not None, apart=apart)
        try:
            index = _change(router, table, statement, asking)
        except AlteredError:
            if asking.made or left == 0:
                raise UsageError(
                    f"table {table.name!r} was altered while the statement ran: run it again, for the rows that it has not changed"
                ) from None
        except REFUSALS as error:
            if not any(asking.made):  # 0: it is only gathered yet.
                raise
            raise OutcomeUnknownError(
                f"the statement has changed some of its rows in table {table.name!r}, and could not go on: {error}"
            ) from error
        else:
            return pa.table({"index": pa.array([index], pa.int64())}) if returned is None else returned.table()
    raise InvariantError("the last attempt returns or raises")


def _change(router: Router, table: Table, statement: Insert | Update | Delete, asking: Asking) -> int | None:
    router.drain()  # It reads first, and must see this thread's pending writes.
    if isinstance(statement, Delete):
        return delete(router, table, statement, asking)
    if isinstance(statement, Update):
        return update(router, table, statement, asking)
    return insert(router, table, statement, asking)


def ingest(router: Router, info: TableInfo, rows: pa.RecordBatch, apart: Apart) -> None:
    """Add `rows` to a table, as a plain ``insert`` does."""
    try:
        append(router, Table(router, info), pa.table(rows), Asking(lambda *_: pa.table(rows), None, query, apart=apart))
    except AlteredError:
        raise UsageError(
            f"table {info.name!r} was altered during the ingestion: ingest the remaining rows again"
        ) from None


def described(router: Router, text: str, parameters: Parameters, ask: Ask) -> pa.Schema:
    """The columns that a change answers with, which is not made."""
    statement = read_statement(text, parameters)
    assert not isinstance(statement, Select)
    returned = _returned(_target(router.tables(), statement), statement, ask, None)
    return pa.schema([("index", pa.int64())]) if returned is None else returned.table().schema


def _target(known: Sequence[TableInfo], statement: Insert | Update | Delete) -> TableInfo:
    name = name_among(statement.table, [info.name for info in known], "there is no table")
    return next(info for info in known if info.name == name)


def _returned(info: TableInfo, statement: Insert | Update | Delete, ask: Ask, bytes_max: int | None) -> Returned | None:
    return None if statement.returning is None else Returned(info, statement.returning, ask, bytes_max)


# -- reading -----------------------------------------------------------------------------------------------------------


class _ReadRoute(NamedTuple):
    """The part of a `Route` that a dataset needs."""

    table: TableInfo
    scan: Callable[[ScanRequest], Batches]
    plain: None = None


def _scan(router: Router, table: TableInfo, request: ScanRequest) -> Batches:
    return router.route(table).scan(request)


class _Reads:
    """The part of a `Router` that queries need: scans, at one index if there are several. For one query at a time."""

    entry_bytes_max = 0
    timeout_s = None

    def __init__(self, tables: Sequence[TableInfo]) -> None:
        self._tables = {info.name: info for info in tables}  # Local tables count ids by themselves.
        self._read: Callable[[TableInfo, ScanRequest], Batches] | None = None
        self.failure: MarbleError | None = None
        """The first error of a read: DuckDB raises its own."""
        self._repeatable = self._ordered_if_few = False

    @contextlib.contextmanager
    def of(
        self, router: Router, tables: Sequence[TableInfo], *, once: bool, repeatable: bool, ordered_if_few: bool
    ) -> Iterator[None]:
        """One attempt at a query."""
        self.failure, self._repeatable, self._ordered_if_few = None, repeatable, ordered_if_few
        with contextlib.ExitStack() as held:
            self._read = partial(_scan, router) if once else router.hold(tables, held)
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


def read(router: Router, tables: Sequence[TableInfo], text: str, parameters: Parameters, ask: Ask) -> pa.Table:
    """The rows of a query over `tables`, all at one index."""
    named = named_tables(text, [info.name for info in tables])
    meant = tables if named.tables is None else [info for info in tables if info.name.lower() in named.tables]
    known = tables if named.lists else meant
    _check_cases([info.name for info in known])
    # Several reads need one index, which takes asking for it.
    once = (
        named.tables is not None and not named.repeats and sum(named.tables[info.name.lower()] for info in meant) <= 1
    )
    ordered_if_few = any(info.partitioning is not None for info in meant) and ignores_order(text)
    asker = _take(router, known, meant, ask)
    for attempt in range(1, ATTEMPTS + 1):
        with asker.reads.of(router, meant, once=once, repeatable=attempt == 1, ordered_if_few=ordered_if_few):
            try:
                found = asker.ask(text, parameters)
            except UsageError as error:
                failure = asker.reads.failure
                if failure is None:
                    if named.lists:
                        # DuckDB knows all tables, and its own ones may be meant.
                        raise
                    raise _with_nearest(error, tables) from None
                # Another node may have answered than the one that holds the state.
                is_past = not once and isinstance(failure, UsageError)
                if attempt == ATTEMPTS or not (is_past or isinstance(failure, BrokenScanError)):
                    raise failure from None
                continue
        # A pivot leaves a temporary type in its connection.
        if ask is query and PIVOT.search(text) is None:
            _give_back(router, asker)  # Only now: the next query may take it at once.
        return found
    raise InvariantError("the last attempt returns or raises")
