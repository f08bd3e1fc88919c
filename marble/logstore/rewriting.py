"""Entries that are written once more at the end of the log, so that the segments can go in which they were.

A group without a majority does not know whether its last entries are committed: no snapshot may cover them, and they must not be lost.

Invariant: the copy has all entries that a start would find of the group, in one frame. To a start it replaces them by themselves, and a
crash keeps all of it or nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import pyarrow as pa

from marble._core.raft import FRAME_OVERHEAD_BYTES_MAX, FRAME_ROW_BYTES_MAX, EntryGatherer, check_entries
from marble.logstore.extents import EntryLocation, Extents, term_runs
from marble.logstore.reader import EntryReader
from marble.types import INDEX_MAX


def frame_bytes(entries: int, payload_bytes: int) -> int:
    """What the copy of so many entries takes at most."""
    return FRAME_OVERHEAD_BYTES_MAX + entries * FRAME_ROW_BYTES_MAX + payload_bytes


def places_of(extents: Extents) -> list[EntryLocation]:
    """Where all entries of a group are; none while the disk has others than the log's user was told."""
    on_disk, places = extents.on_disk, []
    if not extents.pending and (on_disk.purged_index, on_disk.last_index) == (extents.purged_index, extents.last_index):
        index = extents.first_index
        while index <= extents.last_index:
            places.append(extents.find(index, extents.last_index + 1))
            index = places[-1].end
    return places


class Rewrite(NamedTuple):
    """The ``rows`` that were read at ``places``. Their frame takes at most ``nbytes``."""

    extents: Extents
    places: Sequence[EntryLocation]
    rows: pa.RecordBatch
    nbytes: int

    @property
    def is_current(self) -> bool:
        """Whether the group's log is still what was read. Under the log's lock, like `note_durable`."""
        return places_of(self.extents) == self.places

    def note_durable(self, place: EntryLocation) -> None:
        """The copy is at `place`. If the group has gone on meanwhile, its former places stay in use."""
        if self.is_current:
            extents = self.extents
            runs = term_runs(self.rows, place.first, extents.term_at(place.first), extents.last_term)
            extents.recover(place, runs)
            extents.on_disk.oldest_segment = place.segment


def read_for_rewrite(
    reader: EntryReader, group: int, extents: Extents, places: Sequence[EntryLocation], frame_bytes_max: int
) -> Rewrite | None:
    """None if one frame does not hold them. Raises as `EntryReader.load`."""
    entries = EntryGatherer(group, places[0].first, INDEX_MAX)
    for place in places:
        reader.load(place, entries)
    rows = entries.batch()
    _, _, _, payload_bytes, _ = check_entries(rows, group)
    nbytes = frame_bytes(rows.num_rows, payload_bytes)
    return Rewrite(extents, places, rows, nbytes) if nbytes <= frame_bytes_max else None
