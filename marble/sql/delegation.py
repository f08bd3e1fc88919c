"""Moves DuckDB's work on a remote client's statement out of the node's process.

Every function that hands the text of a statement to DuckDB is `delegated`, or is only called by one that is. Parsing counts too: a syntax
tree takes hundreds of bytes per character.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple


class Call(NamedTuple):
    """A call of a module's function, to be made in a query process."""

    module: str
    name: str
    arguments: tuple[Any, ...]


delegate: ContextVar[Callable[[Call, Mapping[str, Any]], Any] | None] = ContextVar("delegate", default=None)
"""Makes a call in a query process, which may scan the given datasets. None: the statement is the program's own, and runs here."""


def delegated[*Ts, T](function: Callable[[*Ts], T]) -> Callable[[*Ts], T]:
    """Run `function` in a query process while the thread serves a remote client. See `marble.sql.channel` for the types it may use."""

    @functools.wraps(function)
    def call(*arguments: *Ts) -> T:
        if (remote := delegate.get()) is None:
            return function(*arguments)
        result: T = remote(Call(function.__module__, function.__name__, arguments), {})
        return result

    return call
