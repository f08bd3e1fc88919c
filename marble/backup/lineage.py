"""Identifies the history that a data directory or backup belongs to.

A *timeline* is the life of one cluster, from its first start or from a restore. A *lineage* is a timeline and all that descend from it by
restores. Names cannot identify either: all embedded databases share one, and a node that restarts empty keeps its own. So they are
identified by the incarnations of their data directories, which are random (`marble.replica.identity`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from marble.errors import UsageError
from marble.replica.identity import IDENTITY_FILE, INCARNATIONS_FILE, ORIGIN, read_incarnations, unseal
from marble.runtime.env import Files

ANCESTORS_MAX: Final = 1024
"""Older ones are forgotten, so that an identity file stays small."""

LABEL_DIGITS: Final = 8


class OtherHistoryError(UsageError):
    """The data do not continue the backups of a repository. Asking another node does not help."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The restore that started a timeline."""

    ancestors: tuple[str, ...]
    """Incarnations of the timelines that it descends from, oldest first."""
    time_us: int
    index: int
    """The last log index of group 0 that the restore wrote. The cluster first ran after it."""

    @classmethod
    def of(cls, holder: Mapping[str, Any]) -> Self | None:
        """The origin in an identity file or an encoded `Timeline`; None if the cluster was not restored."""
        found = holder.get(ORIGIN)
        return None if found is None else cls(tuple(found["ancestors"]), found["time_us"], found["index"])

    def encode(self) -> dict[str, Any]:
        return {"ancestors": list(self.ancestors), "time_us": self.time_us, "index": self.index}


@dataclass(frozen=True, slots=True)
class Timeline:
    """What a node or a backup knows about its timeline."""

    directories: frozenset[tuple[int, str]]
    """Node ids with their incarnations."""
    origin: Origin | None = None

    @classmethod
    def of_identity(cls, identity: Mapping[str, Any]) -> Self:
        return cls(frozenset({(identity["node_id"], identity["incarnation"])}), Origin.of(identity))

    @classmethod
    def of_directory(cls, files: Files) -> Self:
        """Includes the peers that the directory's node has met."""
        own = cls.of_identity(read_identity(files))
        met = read_incarnations(files) if files.exists(INCARNATIONS_FILE) else {}
        return cls(own.directories | {(node, f"{number:016x}") for node, number in met.items()}, own.origin)

    @classmethod
    def decode(cls, found: Mapping[str, Any]) -> Self:
        return cls(frozenset((int(node), text) for node, text in found["directories"].items()), Origin.of(found))

    def encode(self) -> dict[str, Any]:
        directories = {str(node): text for node, text in sorted(self.directories)}
        return {"directories": directories, ORIGIN: None if self.origin is None else self.origin.encode()}

    @property
    def label(self) -> str:
        """A short name for users."""
        return min(self.directories)[1][-LABEL_DIGITS:]

    def is_same(self, other: Timeline) -> bool:
        """Whether both know a common directory, and no node by different ones.

        Nodes that restarted empty and formed a new cluster may have met a surviving node of the old one.
        """
        both = self.directories | other.directories
        return not self.directories.isdisjoint(other.directories) and len(dict(both)) == len(both)

    def is_related(self, other: Timeline) -> bool:
        """Whether one was restored from the other, or both from a common ancestor."""
        return any({*one._ancestors()} & {*two._with_ancestors()} for one, two in ((self, other), (other, self)))

    def merged(self, other: Timeline) -> Timeline:
        """Combine what two nodes of one timeline know. A node that joined a restored cluster does not know its origin."""
        origins = [each for each in (self.origin, other.origin) if each is not None]
        return Timeline(self.directories | other.directories, min(origins, key=lambda each: each.time_us, default=None))

    def restored(self, time_us: int, index: int) -> Origin:
        """The origin of a timeline that is restored from this one."""
        return Origin(self._with_ancestors()[-ANCESTORS_MAX:], time_us, index)

    def _ancestors(self) -> tuple[str, ...]:
        return () if self.origin is None else self.origin.ancestors

    def _with_ancestors(self) -> tuple[str, ...]:
        return (*self._ancestors(), *(text for _, text in sorted(self.directories)))


def read_identity(files: Files) -> dict[str, Any]:
    """The contents of a directory's identity file. Raises CorruptionError."""
    return unseal(files.read(IDENTITY_FILE), "identity file", files.describe(IDENTITY_FILE))
