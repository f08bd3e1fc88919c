"""Queries by DuckDB: one engine for the process, a connection for each query at a time.

Rule 1: a query sees the datasets that it is given, and no variable of the program. Nothing is fetched from a network: DuckDB's
extensions that would are neither installed nor loaded.

Thread safety: any number of threads.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa

from marble.errors import UnavailableError, UsageError
from marble.sql import calls, clock
from marble.sql.delegation import delegated

if TYPE_CHECKING:
    import duckdb

Parameters = Sequence[object] | Mapping[str, object] | None
"""Values for ``?`` and ``$1``, or for ``$name``."""

Ask = Callable[[str, Parameters, Mapping[str, object]], pa.Table]
"""Runs a query over these datasets."""

SETTINGS: Final = {
    "autoinstall_known_extensions": "false",
    "autoload_known_extensions": "false",
    "python_enable_replacements": "false",
}

_WITHOUT_FILES: Final = {"enable_external_access": "false", "temp_directory": ""}

_lock = threading.Lock()
_engines: dict[int, Any] = {}
"""By process, since a forked child has none of its parent's threads."""

_restricted = False


def restrict() -> None:
    """Deny this process's queries all files and all changes of settings. Call it before the first query."""
    global _restricted
    _restricted = True


def load_duckdb() -> Any:
    """The module `duckdb`, imported on first use."""
    import duckdb

    return duckdb


def _cursor() -> tuple[duckdb.DuckDBPyConnection, object]:
    """A new connection, and its engine."""
    module = load_duckdb()
    with _lock:
        key = os.getpid()
        engine = _engines.get(key)
        if engine is None:
            engine = module.connect(config=SETTINGS | (_WITHOUT_FILES if _restricted else {}))
            # Else the day of a moment would be another one on another machine.
            engine.execute("set global timezone = 'UTC'")
            engine.execute(f"set global lock_configuration = {_restricted}")
            _engines[key] = engine
        return engine.cursor(), engine


def _forget_broken_engines() -> None:
    """After an internal error DuckDB refuses all queries of that engine. The next one gets a new engine."""
    for key, engine in [*_engines.items()]:
        try:
            if key == os.getpid():
                with engine.cursor() as probe:
                    probe.execute("select 1")
        except load_duckdb().FatalException:
            with _lock:
                if _engines.get(key) is engine:
                    del _engines[key]


def _renew_lock() -> None:
    global _lock
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_renew_lock)


@contextlib.contextmanager
def _refusals() -> Iterator[None]:
    """What DuckDB raises comes out as a UsageError."""
    module = load_duckdb()
    try:
        yield
    except pa.ArrowException, OSError:  # As a reader of its answer raises it.
        if not calls.is_exiting():
            _forget_broken_engines()
        raise
    except module.Error as error:
        if calls.is_exiting() and isinstance(error, module.InterruptException):
            raise UnavailableError("the program ends") from None
        if isinstance(error, module.InternalException | module.FatalException):
            _forget_broken_engines()
        raise UsageError(str(error).partition("\n\nStack Trace:")[0]) from None


@contextlib.contextmanager
def connection() -> Iterator[duckdb.DuckDBPyConnection]:
    """A connection with views of its own. What DuckDB raises comes out as a UsageError."""
    own, _ = _cursor()
    try:
        with calls.under_way(own), _refusals():
            yield own
    finally:
        own.close()


class Session:
    """A connection for many queries over the same tables: telling DuckDB of them takes as long as a small query.

    Thread safety: for one thread at a time.

    Parameters
    ----------
    tables
        Datasets, or anything else that DuckDB reads, by name.
    """

    def __init__(self, tables: Mapping[str, object]) -> None:
        self._own, self._engine = _cursor()
        self._untold = dict(tables)

    @property
    def is_usable(self) -> bool:
        """False in a forked child, and when a query has broken the engine."""
        return _engines.get(os.getpid()) is self._engine

    def query(self, text: str, parameters: Parameters) -> pa.Table:
        """The rows of a query."""
        values, time = given(parameters), clock.statement_time.get()

        def ask() -> pa.Table:
            with _refusals(), clock.pinned(self._own, text, time):
                # Not on the main thread: DuckDB calls Python for this, and would make an error of its own of Ctrl-C.
                for name, table in self._untold.items():
                    self._own.register(name, table)
                self._untold = {}
                return self._own.sql(text, params=values).to_arrow_table()

        return calls.wait_for(self._own, ask)

    def close(self) -> None:
        """Idempotent."""
        # A query that was left behind has the connection, and it ends with that.
        if not calls.is_used(self._own):
            self._own.close()


def query(text: str, parameters: Parameters, tables: Mapping[str, object]) -> pa.Table:
    """The rows of one query over `tables`, as for `Session`."""
    with contextlib.closing(Session(tables)) as session:
        return session.query(text, parameters)


@delegated
def type_name(type_: pa.DataType) -> str:
    """What SQL calls the type that it has such values in."""
    with connection() as own:
        return str(own.from_arrow(pa.schema([("value", type_)]).empty_table()).types[0])


def given(parameters: Parameters) -> Any:
    """`parameters` as DuckDB takes them."""
    if parameters is None or isinstance(parameters, Mapping):
        return None if parameters is None else dict(parameters)
    if isinstance(parameters, str | bytes) or not isinstance(parameters, Sequence):
        raise UsageError(f"parameters are a list of values, or a dict of them by name, not {parameters!r}")
    return list(parameters)


def value_of(parameters: Parameters, identifier: str) -> object:
    """The parameter that a statement calls `identifier`: a name, or a number from 1."""
    # Not a copy: each of many thousand may be asked for.
    values = parameters if isinstance(parameters, list | tuple | Mapping) else given(parameters) or ()
    try:
        return values[identifier] if isinstance(values, Mapping) else values[int(identifier) - 1]
    except KeyError, IndexError, ValueError:
        raise UsageError(f"there is no parameter ${identifier}") from None
