"""What a machine does about files that are damaged or missing: it says so, leaves them alone, and takes them back healed.

Rule 1: damage is noticed where a file is opened or read, never guessed. What reads meanwhile either does without the file or
raises the error that names it.
Rule 2: a file that was said to be damaged and is sound on the disk by now is opened anew, and is no damage: whoever read it
had an old mapping.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from marble.errors import CorruptionError
from marble.lsm.store import Store
from marble.lsm.tree import ImmutableLayers, Tree
from marble.model.machine import FILES_SCHEMA, FileRef, Pace


class Damage:
    """Of one machine, as `marble.model.machine.HealingMachine` says it. Any thread.

    Parameters
    ----------
    store
        Its files.
    trees
        Gives its tables of now.
    """

    def __init__(self, store: Store, trees: Callable[[], list[Tree]]) -> None:
        self._store = store
        self._trees = trees

    def blame(self, error: CorruptionError) -> bool:
        """Note that a file of a table is damaged, if `error` says so; returns whether it does."""
        store = self._store
        name = None if error.path is None else store.files.name_of(error.path)
        if name is None:
            return False
        if name not in store.damaged:
            if store.files.is_sound(name):
                self.healed(name)
            else:
                store.damaged.add(name)
        return True

    def scrub(self, after: str, pace: Pace | None) -> tuple[str, int, CorruptionError | None]:
        """Read the file that comes after `after`, and note it if it is damaged."""
        store, names = self._store, self._names()
        name = min((each for each in names if each > after), default="")
        if not name or name in store.damaged or store.files.is_sound(name, pace) or name not in self._names():
            return name, len(names), None
        where = store.files.describe(name)
        damage = CorruptionError("a file of a table is not what it was when it was written", where)
        store.damaged.add(name)
        return name, len(names), damage

    def _names(self) -> set[str]:
        return {file.name for tree in self._trees() for file in tree.below.levels}

    def found(self) -> list[FileRef]:
        """The files of the tables that are damaged or missing."""
        if not self._store.damaged and not self._store.files.has_salvaged:
            return []  # Each tick asks, and there may be thousands of tables.
        files = [file for tree in self._trees() for file in tree.below.levels]
        damaged = {file.name: file for file in files if file.name in self._store.damaged or file.damage is not None}
        return [file.ref for file in damaged.values()]

    def healed(self, name: str) -> None:
        """The file is sound by now: use it wherever it belongs. Raises CorruptionError if it is not."""
        store = self._store
        for tree in self._trees():
            for level, files in enumerate(tree.below.levels.levels):
                for file in files:
                    if file.name == name:
                        row = {field: getattr(file, field) for field in FILES_SCHEMA.names if field != "level"}
                        opened = store.files.open(row, tree.info, file.definition)
                        store.edit(tree, partial(ImmutableLayers.reopened, level=level, file=opened))
        store.damaged.discard(name)
