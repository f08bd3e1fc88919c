"""The program of a query process: it runs DuckDB for a node's remote clients, one call at a time. See `marble.sql.processes`.

The node sends a `Call`. The process answers with any number of ``scan``, ``next`` and ``rows`` messages, and then ``result`` or ``error``.
The node replies to ``scan`` and ``next`` with rows of a table.

Invariant: a query leaves nothing behind for the next one, which may be another client's. It has its own connection, cannot reach files or
settings, and may call only pure table functions.
"""

from __future__ import annotations

import contextlib
import fcntl
import importlib
import itertools
import os
import re
import resource
import signal
import socket
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from marble.errors import MarbleError, UsageError
from marble.model.batches import Batches
from marble.sql import clock, engine
from marble.sql.channel import OUT_OF_MEMORY, Channel
from marble.sql.statements import explained, remembered, syntax_tree
from marble.sql.syntax_nodes import PURE_TABLE_FUNCTIONS, impure_table_functions

RESULT_BATCH_ROWS: Final = 65_536

_NO_MEMORY: Final = re.compile("Out of Memory Error|bad_alloc|MemoryError|malloc of size|memory allocation failed")
"""How a failed allocation reads after it has passed through DuckDB or Arrow. Later lines of an error quote the query."""

_result_bytes_max: int
_node: Channel
_lock = threading.Lock()
"""Guards `_node`: DuckDB scans tables from several threads."""


def main() -> None:
    """Serve the node at the socket whose descriptor is the program's argument."""
    global _node
    _die_with_node()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with contextlib.suppress(OSError):  # A machine that runs out of memory should end a query, not the node.
        Path("/proc/self/oom_score_adj").write_text("1000")
    end = socket.socket(fileno=int(sys.argv[1]))
    end.setblocking(True)
    _node = Channel(end)
    engine.restrict()
    with contextlib.suppress(ConnectionError):
        while True:
            try:
                _node.send(_answer(*_node.receive()))
            except MemoryError:
                os._exit(OUT_OF_MEMORY)


def _die_with_node() -> None:
    """Have the kernel kill this process when the node's end of stdin closes. No thread, and so no GIL, is needed for that."""
    fcntl.fcntl(0, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(0, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(0, fcntl.F_SETFL, os.O_ASYNC)


def _answer(module: str, name: str, arguments: Sequence[object]) -> tuple[str, object]:
    try:
        return "result", getattr(importlib.import_module(module), name)(*arguments)
    except Exception as error:
        if isinstance(error, MemoryError) or _NO_MEMORY.search(str(error).partition("\n")[0]):
            raise MemoryError from None
        return "error", error if isinstance(error, MarbleError) else UsageError(str(error))


def warm_up(result_bytes_max: int) -> None:
    """Take the limit on results, load DuckDB and start its threads. After this the node measures what an idle process needs."""
    global _result_bytes_max
    _result_bytes_max = result_bytes_max
    query("select count(*) from t", None, {"t": pa.table({"n": [1]})}, None)


def query(
    text: str,
    parameters: engine.Parameters,
    tables: Mapping[str, pa.Table | pa.Schema],
    time: datetime | None,
) -> pa.Table:
    """Run a query, send the node its rows and return the last ones. A schema in `tables` stands for a table that the node scans."""
    _check_functions(text)
    scans = _Scans()
    with contextlib.closing(scans), engine.connection() as own, clock.pinned(own, text, time):
        for name, table in tables.items():
            own.register(name, _NodeTable(name, table, scans) if isinstance(table, pa.Schema) else table)
        with own.sql(text, params=engine.given(parameters)).to_arrow_reader(RESULT_BATCH_ROWS) as reader:
            last, nbytes = reader.schema.empty_table(), 0
            for batch in reader:
                if (nbytes := nbytes + batch.nbytes) > _result_bytes_max:
                    raise UsageError(
                        f"the result has more than {_result_bytes_max:,} bytes, the node's [node.sql] result_bytes_max: ask for fewer rows"
                    )
                if last.num_rows:
                    with _exchange():
                        _node.send(("rows", last))
                last = pa.Table.from_batches([batch])
            return last


@remembered
def _check_functions(text: str) -> None:
    for name in impure_table_functions(syntax_tree(explained(text))):
        allowed = ", ".join(sorted(PURE_TABLE_FUNCTIONS))
        raise UsageError(f"{name} is disabled at a node: a query may read its tables, and call {allowed}")


@contextlib.contextmanager
def _exchange() -> Iterator[None]:
    """Use the channel during a query. Half a message would leave it unusable, so a failed allocation ends the process."""
    with _lock:
        try:
            yield
        except MemoryError:
            os._exit(OUT_OF_MEMORY)


class _Scans:
    """The scans of one query."""

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._closed = False

    def close(self) -> None:
        """DuckDB may still be reading ahead when it has the result. From here on such reads leave the channel alone."""
        with _lock:
            self._closed = True

    def batches(
        self, table: str, columns: Sequence[str] | None, where: pc.Expression | None
    ) -> Iterator[pa.RecordBatch]:
        number = next(self._numbers)
        request: tuple[str, object] = "scan", (number, table, columns, where)
        has_more = True
        while has_more:
            with _exchange():
                if self._closed:
                    raise UsageError("the query is over")
                _node.send(request)
                rows, has_more = _node.receive()
            if isinstance(rows, str):
                raise UsageError(rows)
            yield from rows.to_batches()
            request = "next", number


class _NodeTable(ds.Dataset):  # type: ignore[misc]
    """A table that the node scans. DuckDB pushes columns and filters down only into a pyarrow dataset."""

    def __init__(self, name: str, schema: pa.Schema, scans: _Scans) -> None:
        self._name, self._schema, self._scans = name, schema, scans

    @property
    def schema(self) -> pa.Schema:
        return self._schema

    def scanner(self, columns: Sequence[str] | None = None, filter: pc.Expression | None = None) -> Any:  # noqa: A002
        schema = self._schema if columns is None else pa.schema(map(self._schema.field, columns))
        return Batches(schema, self._scans.batches(self._name, columns, filter))
