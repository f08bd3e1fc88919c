"""Writes wait in a queue for each definition of a table. Who keeps their order needs to know which there are."""

from __future__ import annotations

from marble.model.schema import TableInfo


class WrittenDefinitions:
    """Those in which a client has written. A `Table` from before an alteration knows nothing of later ones. Thread-safe."""

    def __init__(self) -> None:
        self._later: dict[int, dict[int, None]] = {}
        """By the first definition of a table, the ids of others."""

    def note(self, table: TableInfo) -> None:
        """There is a queue for `table` from now on."""
        if table.id != table.origin:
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
