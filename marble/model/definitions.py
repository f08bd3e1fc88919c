"""Writes wait in a queue for each definition of a table. Who keeps their order needs to know which there are."""

from __future__ import annotations

from collections.abc import Callable

from marble.model.schema import TableInfo


class WrittenDefinitions:
    """Those in which a client has written. A `Table` from before an alteration knows nothing of later ones. Thread-safe."""

    def __init__(self) -> None:
        self._later: dict[int, dict[int, None]] = {}
        """By the first definition of a table, the ids of others."""
        self._forgets_at = 0

    def note(self, table: TableInfo, has_queue: Callable[[int], bool]) -> None:
        """There is a queue for `table` from now on. Under the lock without which none is made.

        Whenever it knows twice as many tables, it forgets those that have no queues left, as dropped ones.
        """
        if table.id == table.origin:
            return
        if len(self._later) >= self._forgets_at:
            self._later = {origin: later for origin, later in self._later.items() if any(map(has_queue, later))}
            self._forgets_at = 2 * len(self._later)
        self._later.setdefault(table.origin, {})[table.id] = None

    def of(self, table: TableInfo) -> tuple[int, ...]:
        """The ids of all that may have one."""
        origin = table.origin
        return origin, *self._later.get(origin, ())

    def beside(self, table: TableInfo) -> list[int]:
        """The same without that of `table` itself."""
        if table.lineage is None and table.id not in self._later:
            return []
        return [each for each in self.of(table) if each != table.id]
