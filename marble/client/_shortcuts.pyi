"""Look-ups and small writes that take the way which Python chose a moment ago. Invariants: head of ``_shortcuts.pyx``."""

from collections.abc import Callable
from typing import Any, Literal, Self, final

import pyarrow as pa

from marble._core.plain_table import PlainTable
from marble.model.schema import TableInfo
from marble.transport.stream._calls import CallStream

def forget_choices() -> None:
    """Have every shortcut of this process choose anew: a client is closed."""

@final
class ReadShortcut:
    """A `marble.database.backend.InProcessBackend` for who reads one table again and again.

    `choose` is given the table, the consistency and `patience_s`. It returns a place, whose ``table`` is a `CallTable`, and the stream,
    if there is one. `refused` is given that place when a look-up got no answer within `patience_s` seconds.
    """

    def __new__(
        cls,
        choose: Callable[[TableInfo, str, float], tuple[Any, CallStream | None]],
        refused: Callable[[Any], None],
        patience_s: float,
    ) -> Self: ...
    def get_row(
        self, table: TableInfo, names: tuple[str, ...], key: tuple[object, ...], consistency: str
    ) -> dict[str, Any] | Literal[False] | None: ...

@final
class WriteShortcut:
    """A `marble.database.backend.FirstWriter` of `table` in `database`.

    `choose` returns the ``write_plain`` of a pipeline; None: there is no shortcut for now.
    """

    def __new__(
        cls,
        choose: Callable[[], Callable[[PlainTable, pa.RecordBatch, float], int] | None],
        table: PlainTable,
        database: object,
        patience_s: float,
    ) -> Self: ...
    def write(self, data: object) -> int: ...
