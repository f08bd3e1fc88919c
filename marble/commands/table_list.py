"""What ``marble tables`` shows: all tables, or the partitions of one.

Rule 1: what nobody answers for is left open after a few seconds, and the reason stands below the list: a partition without a leader hides
no other table.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from marble.commands.columns import as_lines
from marble.database import Table
from marble.errors import MarbleError, UsageError
from marble.router.router import Router

if TYPE_CHECKING:
    from marble.database import Database
    from marble.model.schema import TableInfo

ANSWER_S: Final = 4.0
"""For how long nobody may answer for a table, or one of its partitions. A leader is elected in less, and a long count goes on answering."""

COUNTS_MAX: Final = 8
"""So many tables are counted at a time."""

UNKNOWN: Final = "?"


@dataclass(frozen=True, slots=True)
class TableList:
    """The list, and below it why something in it is not known."""

    lines: list[str]
    problems: list[str]


def list_tables(db: Database, url: str) -> TableList:
    """All tables of `db`, which was opened at `url`."""
    status = db.status()
    known = status.get("table_bytes")
    sizes = known if isinstance(known, dict) else {}
    infos = db.tables()
    problems: dict[str, MarbleError] = {}
    with _impatient(db, url) as tables, ThreadPoolExecutor(COUNTS_MAX, "marble-count") as threads:

        def measure(info: TableInfo) -> tuple[str, str]:
            try:
                return f"{Table(tables, info).count_rows():,}", _bytes(tables, info, sizes)
            except MarbleError as error:
                problems[info.name] = error
                return UNKNOWN, UNKNOWN if info.partitioning is not None else _bytes(tables, info, sizes)

        measured = dict(zip((info.name for info in infos), threads.map(measure, infos), strict=True))
    if any(isinstance(error, UsageError) for error in problems.values()):  # It may have been dropped meanwhile.
        now = db.tables()
        infos = [info for info in infos if info.name not in problems or any(map(info.is_same_table, now))]
    heads = ["table", "key", "columns", "rows", "bytes"]
    if any(info.partitioning is not None for info in infos):
        heads.append("partitions")
    rows = [
        (
            info.name,
            ", ".join(info.key),
            ", ".join(f"{field.name} {field.type}" for field in info.schema),
            *measured[info.name],
            _partitions(info, infos),
        )[: len(heads)]
        for info in infos
    ]
    lines = list(as_lines(heads, rows, [name in ("rows", "bytes", "partitions") for name in heads]))
    return TableList(
        lines,
        [f"the rows of {info.name!r} are not known: {problems[info.name]}" for info in infos if info.name in problems],
    )


def _partitions(info: TableInfo, infos: Sequence[TableInfo]) -> str:
    """How many there are, and with which other table it shares them."""
    if info.partitioning is None:
        return ""
    first = min((each for each in infos if each.lies_with(info)), key=lambda each: each.origin)
    count = f"{info.partitioning.count:,}"
    return count if first is info else f"{count} with {first.name}"


def _bytes(tables: Router, info: TableInfo, sizes: Mapping[str, int]) -> str:
    if info.partitioning is not None:
        found = [nbytes for _, nbytes in tables.partitions(info).places(info.partitioning)]
        return UNKNOWN if None in found else f"{sum(filter(None, found)):,}"
    return "" if info.local or str(info.id) not in sizes else f"{sizes[str(info.id)]:,}"


def list_partitions(db: Database, url: str, name: str) -> Iterator[str]:
    """Where the partitions of a table are."""
    info = db.table(name).info
    if info.partitioning is None:
        raise UsageError(f"table {name!r} has no partitions: every node has all of its rows")
    with _impatient(db, url) as tables:
        found = tables.partitions(info).places(info.partitioning)
    rows = [
        (
            str(place.number),
            "none" if place.leader is None else f"node {place.leader}",
            ", ".join(map(str, place.nodes)),
            "" if nbytes is None else f"{nbytes:,}",
        )
        for place, nbytes in found
    ]
    return as_lines(("partition", "leader", "nodes", "bytes"), rows, (True, False, False, True))


@contextlib.contextmanager
def _impatient(db: Database, url: str) -> Iterator[Router]:
    """The tables of `db` through a connection that gives up after `ANSWER_S` without an answer."""
    import marble

    if "://" not in url:
        yield db._router
        return
    with marble.connect(url, timeout_s=ANSWER_S) as brief:
        brief._router.ready_s = ANSWER_S / 2  # Looked for so long, a partition is not asked a second time.
        yield brief._router
