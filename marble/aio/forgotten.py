"""Whoever forgets an ``await``, or writes ``with`` and ``for`` as without a loop, is told what is missing."""

from __future__ import annotations

from types import CoroutineType
from typing import TYPE_CHECKING, Any, NoReturn

from marble.errors import UsageError


def awaited[T](value: T) -> T:
    """`value`, which a call is given. Raises UsageError if it is one of marble's own that nobody has awaited."""
    if isinstance(value, CoroutineType):
        value.close()
        raise UsageError(f"{value.__qualname__}() was not awaited: write `await` before it")
    return value


class AsyncOnly:
    """Entered with ``async with``, and read with ``async for``, if at all. Type checkers know."""

    if not TYPE_CHECKING:

        def __enter__(self) -> NoReturn:
            raise TypeError(f"{_name(self)} is for a loop: write `async with`")

        def __exit__(self, *_: object) -> None:
            """Without it Python would not come to `__enter__`."""

        def __iter__(self) -> NoReturn:
            raise TypeError(f"{_name(self)} is for a loop: write `async for`")


def _name(value: Any) -> str:
    return f"marble.aio.{type(value).__name__}"
