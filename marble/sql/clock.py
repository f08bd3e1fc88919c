"""Gives all queries of one changing statement the same current time.

DuckDB fixes ``now()`` per query, and marble runs several queries for a change. Temporary macros shadow the clock functions, so DuckDB still
resolves the names: a column called ``localtime`` stays a column.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import duckdb

statement_time: ContextVar[datetime | None] = ContextVar("statement_time", default=None)
"""When the running change began; None outside a change."""

_MACROS: Final = (
    ("now", "now", "() as {now}"),
    ("transaction_timestamp", "transaction_timestamp", "() as {now}"),
    (r"\w*current_timestamp|ago|pg_\w+_time", "get_current_timestamp", "() as {now}"),
    ("today", "today", "() as {now}::date"),
    ("current_date", "current_date", "() as {now}::date"),
    (r"\w*current_time", "get_current_time", "() as {now}::timetz"),
    (r"\w*localtimestamp", "current_localtimestamp", "() as {now}::timestamp"),
    (r"\w*localtime", "current_localtime", "() as {now}::timestamp::time"),
    (
        r"age(?=\s*\()",
        "age",
        "(since) as system.main.age({now}::date::timestamp, since), (later, earlier) as system.main.age(later, earlier)",
    ),
)
"""The words that reach a clock function, the function's name, and its replacement."""

_WORDS: Final = re.compile("|".join(rf"\b({words})\b" for words, _, _ in _MACROS), re.IGNORECASE)


@contextlib.contextmanager
def one_time() -> Iterator[None]:
    """Fix the current time for the queries that this thread runs in the block."""
    with statement_time.set(datetime.now(UTC)):
        yield


@contextlib.contextmanager
def pinned(own: duckdb.DuckDBPyConnection, text: str, time: datetime | None) -> Iterator[None]:
    """Make the clock functions in `text` return `time` on this connection. After an error, do not use the connection again."""
    used = set() if time is None else {_MACROS[(found.lastindex or 0) - 1] for found in _WORDS.finditer(text)}
    for _, name, definition in used:
        own.execute(f'create temp macro "{name}"' + definition.format(now=f"('{time}'::timestamptz)"))
    yield
    for _, name, _ in used:
        own.execute(f'drop macro temp."{name}"')
