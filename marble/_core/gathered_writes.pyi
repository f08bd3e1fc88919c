"""Small writes of this process on their way to the log: those that wait at the same time share an entry."""

from collections.abc import Callable
from typing import Any, Self, final

import pyarrow as pa

from marble._core.plain_table import PlainTable

@final
class GatheredWrites[F]:
    """Writes in the order in which they came. `future` makes the answer of each.

    At most `bytes_max` bytes in all, and `entry_bytes_max` in an entry.
    """

    nbytes: int

    def __new__(cls, bytes_max: int, entry_bytes_max: int, future: Callable[[], F]) -> Self: ...
    def add(
        self,
        group: int,
        table: PlainTable,
        batch: object,
        term: int | None = None,
        lane: object = None,
    ) -> F | None:
        """Take in a write, and return its future. None: it is not small and right, there is no
        room, or all was taken; nothing has changed then. Only those of one `lane`, which has one `term`, share an entry;
        and none has a key of one before it."""

    def join(self, batch: object, future: object) -> bool:
        """As `add`, into the entry of the last write, whose `future` stands for both. False: that is another one, or as None there."""

    def take(self) -> list[tuple[int, int, pa.RecordBatch, list[F], int | None, Any]]:
        """For each entry: the group, the table's id, the rows, the futures that share its fate, their term and their lane."""

    @property
    def taken(self) -> bool:
        """Whether nothing can be added any more."""
