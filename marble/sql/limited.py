"""Queries of strangers: no files, no functions that change or tell of the engine, and limits on time and memory.

Rule 1: all of them share an engine, so none may leave anything there for another. What a query may call in place of a table is a short
list; DuckDB's own parser says what it calls.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa

from marble.errors import UnavailableError, UsageError
from marble.runtime.threads import Event
from marble.sql.engine import Limits, Parameters, connection, given
from marble.sql.statements import explained, remembered, syntax_tree

if TYPE_CHECKING:
    import duckdb

CANCEL_CHECK_S: Final = 0.05
"""How often a query is asked whether anybody still waits for it."""

RESULT_BATCH_ROWS: Final = 65_536

TABLE_FUNCTIONS: Final = frozenset({"generate_series", "json_each", "json_tree", "range", "repeat", "unnest"})
"""They compute, and nothing else."""


def limited_query(
    text: str, parameters: Parameters, tables: Mapping[str, object], limits: Limits, cancelled: Callable[[], bool]
) -> pa.Table:
    """As `marble.sql.engine.query`, within `limits`, as long as it is not `cancelled`.

    Raises UnavailableError when it took too long or nobody waits any more, UsageError when it took too much.
    """
    ended, why = Event(), ""

    def watch(own: duckdb.DuckDBPyConnection) -> None:
        nonlocal why
        deadline = time.monotonic() + limits.timeout_s
        while not ended.wait(CANCEL_CHECK_S):
            if cancelled():
                why = "the query was cancelled"
            elif time.monotonic() > deadline:
                why = f"the query took longer than {limits.timeout_s:g} s, which is what this node allows"
            if why:
                # Again and again: it may not have begun when the first call came.
                own.interrupt()

    if cancelled():  # Each of many short ones ends before its watcher looks.
        raise UnavailableError("the query was cancelled")
    try:
        _check_functions(text)
        with connection(limits) as own:
            watcher = threading.Thread(target=watch, args=(own,), name="marble-query", daemon=True)
            watcher.start()
            try:
                for name, table in tables.items():
                    own.register(name, table)
                found = own.sql(text, params=given(parameters)).to_arrow_reader(RESULT_BATCH_ROWS)
                batches, nbytes = [], 0
                for batch in found:
                    nbytes += batch.nbytes
                    if nbytes > limits.result_bytes:
                        raise UsageError(
                            f"the answer has more than {limits.result_bytes:,} bytes, which is what this node allows: ask for fewer rows"
                        )
                    batches.append(batch)
                return pa.Table.from_batches(batches, found.schema)
            finally:
                ended.set()
                watcher.join()
    except (UsageError, pa.ArrowException, OSError) as error:
        if why:
            raise UnavailableError(why) from None
        raise error if isinstance(error, UsageError) else UsageError(str(error)) from None


def _check_functions(text: str) -> None:
    """Raise UsageError for a query that calls what is not in `TABLE_FUNCTIONS`, or that cannot be looked into."""
    for name in _functions_of(text):
        if name not in TABLE_FUNCTIONS:
            raise UsageError(
                f"{name} is disabled at a node: there are its tables, and {', '.join(sorted(TABLE_FUNCTIONS))}"
            )


@remembered
def _functions_of(text: str) -> tuple[str, ...]:
    """What a query calls in the place of a table. Raises UsageError if it cannot be looked into."""
    return tuple(_called(syntax_tree(explained(text))))


def _called(tree: Any) -> Iterator[str]:
    """Functions that stand in the place of a table."""
    pending = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, list):
            pending.extend(node)
        elif isinstance(node, dict):
            if node.get("type") == "TABLE_FUNCTION":
                function = node.get("function") or {}
                yield str(function.get("function_name", "this function")).lower()
            pending.extend(node.values())
