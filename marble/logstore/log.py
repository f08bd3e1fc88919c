"""The durable log of a node: appended to, synced, read back, recovered.

Rule 1: an entry or a hard state is durable when the `Log.sync` that follows its `Log.append` has returned.
Rule 2: what one sync writes is one frame as long as it fits, hard states before entries, so that a crash keeps all or
        nothing of it; of several frames a crash keeps a prefix.
Rule 3: after a write or a sync failed, nothing works any more, nor does `Log.appender`: what it covered may be gone
        although the next one succeeds.
        A disk that is full has not failed: `Log.wait_for_space`.
Rule 4: a segment is started only when all before it is durable, and is used only when its opening and name are durable.
Rule 5: a segment is purged only when a start that finds nothing but the later ones finds the same log: no entry that
        counts on the disk is in it, and what it said otherwise is in the base that opens the next one
        (`marble.logstore.repair`). Segments go in order, and the next one only when the name of the last one is durably
        gone, so that what is left has no holes.

Threads: one may append and read while another one syncs, and a third one purge. `_lock` guards what is in memory and is
never held over I/O; `_sync_lock` is held over a sync and guards the end of the log, `_purge_lock` is held over a purge
and guards its beginning. Order: `_purge_lock`, `_sync_lock`, `_lock`.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping, Sequence

import pyarrow as pa

from marble._core.raft import EntryGatherer, FrameAppender, check_entries
from marble.errors import CorruptionError, InvariantError, UsageError, check
from marble.logstore.cache import FrameCache
from marble.logstore.extents import EntryLocation, Extents, LogStart, OnDisk, Pending, term_runs
from marble.logstore.options import LogOptions
from marble.logstore.pending_write import PendingWrite, hard_state_rows
from marble.logstore.preallocation import SegmentPreallocator
from marble.logstore.reader import EntryReader
from marble.logstore.repair import create_segment, prepare_directory, repair
from marble.logstore.replay import GroupState, Replay, check_hard_state
from marble.logstore.rewriting import Rewrite, places_of, read_for_rewrite
from marble.logstore.scan import RecoveryReport, Scan, Tail
from marble.logstore.segment import WINDOW_BYTES, LogCheckpoint, LogEnd, MarkFile, segment_path
from marble.logstore.written_frames import WrittenFrames
from marble.runtime.disk_space import DiskSpace
from marble.runtime.env import Files, SystemFiles
from marble.types import INDEX_MAX, HardState

_READ_BYTES_MAX = 1024 * 1024 * 1024
"""A batch has 32-bit offsets; no read makes a larger one, whatever it was asked for."""

REST_SHARE = 4
"""While little is written, a segment ends when it has this part of what it may have: it would take long to be full, and keep all of it."""

PAUSE_FREE_SEGMENTS = 16
"""With less free space on the disk, spares go as soon as little is written: writes may wait for that space."""


class Log:
    """See the head of this module. Made by `Log.open`."""

    def __init__(self, files: Files, options: LogOptions, scan: Scan, writable: bool) -> None:
        self._files = files
        self._options = options
        self._writable = writable
        self._lock = threading.Lock()
        self._sync_lock = threading.Lock()
        self._purge_lock = threading.Lock()
        self._states: dict[int, HardState] = {}
        self._starts: set[int] = set()
        self._rewrites: set[int] = set()
        self._queue: list[tuple[Extents, Pending]] = []
        self._cache = FrameCache(options.cache_bytes_max)
        self._closed = False
        replay = Replay(files, scan)
        self._extents = replay.extents
        self._groups = replay.groups
        self._report = scan.report
        self._sealed = scan.sealed
        self._sealed_bytes = sum(scan.sealed.values())
        self._first_segment = scan.first_segment
        self._unpurged_bytes = 0
        """How long the sealed segments were when a purge left some for later; 0 if the last one did not."""
        self._space = DiskSpace()
        if isinstance(files, SystemFiles):
            self._files = files.waiting(self._space)
        self.room = SegmentPreallocator(self._files, options.segment_bytes_max, options.rest_bytes)
        """Whoever opens the log writable asks `rests` now and then, and calls `purge` if it does."""
        self._mark = MarkFile(self._files, scan.mark)
        self._unrepaired: Tail | None = scan.tail
        """The end that the scan found, until it is repaired and `appender` has the last segment."""
        self._end = LogEnd(scan.tail.segment, scan.tail.end, scan.tail.chain)
        """Assigned under `_lock`. It catches up with direct writes to `appender` at each sync."""
        self.appender = FrameAppender(options.segment_bytes_max, options.frame_bytes_max)
        """Writes all frames. Native code appends entries through it directly; they are in the log when its write has returned."""
        self._written = WrittenFrames(self.appender, self._extents, self._cache)
        # After a loss of durable bytes the files stay unchanged until the first write.
        if writable and not self._report.lost_durable_bytes:
            with self.appender:
                self._open_segment()

    @classmethod
    def open(cls, files: Files, options: LogOptions | None = None, writable: bool = True) -> Log:
        """Read the log below ``log/`` of `files` from its beginning and get ready to continue it, or start one.

        Whoever opens a log writable holds the lock of the data directory. ``writable=False`` changes nothing on disk.

        Raises
        ------
        CorruptionError
            The log is damaged; path and offset of the frame are in the error. Nothing was changed.
        InvariantError
            The disk failed.
        """
        try:
            if writable:
                prepare_directory(files)
            return cls(files, LogOptions() if options is None else options, Scan(files), writable)
        except OSError as error:
            raise InvariantError(f"the log could not be opened ({error}): repair the disk") from error

    @property
    def _rest_segment_bytes(self) -> int:
        return self._options.segment_bytes_max // REST_SHARE

    def rests(self, now: float) -> bool:
        """Say what time it is, in seconds. Always the same thread.

        Returns whether little has been written since the last look, and `purge` has something to tidy up because of that.
        """
        rests = self.room.rests(now, self._is_pause)
        return rests or (self.room.resting and self._end.offset > self._rest_segment_bytes)

    def _is_pause(self, seconds: float) -> bool:
        return seconds < self._options.pause_s and self.has_space(PAUSE_FREE_SEGMENTS * self._options.segment_bytes_max)

    @property
    def report(self) -> RecoveryReport:
        """What `open` found."""
        return self._report

    @property
    def groups(self) -> dict[int, GroupState]:
        """What `open` found of each group, by its number, ascending."""
        return self._groups

    @property
    def nbytes(self) -> int:
        """Bytes of the log on disk, without the room behind its end (`marble.logstore.preallocation`)."""
        return self._sealed_bytes + self._end.offset

    @property
    def cached_bytes(self) -> int:
        """What recent entries take in memory."""
        return self._cache.nbytes

    def sealed(self) -> list[tuple[int, int]]:
        """The segments but the last, from the first on: number and bytes. Each goes as a whole."""
        with self._lock:
            return sorted(self._sealed.items())

    def last_index(self, group: int) -> int:
        """Index of the last entry appended to `group`, synced or not; 0 if there is none."""
        with self._lock:
            extents = self._readable(group)
            return 0 if extents is None else extents.last_index

    def first_index(self, group: int) -> int:
        """Index of the first entry of `group` that can be read, once there is one."""
        with self._lock:
            extents = self._extents.get(group)
            return 1 if extents is None else extents.first_index

    def wait_for_space(self, wait: bool) -> None:
        """Whether `sync` waits from now on while the disk is full, instead of failing. Any thread; False ends a wait."""
        if wait:
            self._space.begin()
        else:
            self._space.give_up()
        self.appender.wait_for_space(wait)

    @property
    def lacks_space(self) -> bool:
        """Whether something waits to be written because the disk is full."""
        return self._space.is_short or self.appender.lacks_space

    def has_space(self, nbytes: int) -> bool:
        """Whether `nbytes` more can be written, as far as can be told."""
        return not self.lacks_space and (not isinstance(self._files, SystemFiles) or self._files.free_bytes >= nbytes)

    # -- writing -----------------------------------------------------------------------------------------------------

    def append(self, group: int, hard_state: HardState | None, entries: pa.RecordBatch | None) -> None:
        """Take over a hard state, or entries, or both. They can be read at once and are durable after the next `sync`.

        Parameters
        ----------
        group
            Number of the Raft group, a uint32.
        hard_state
            Replaces the group's; its term never goes back, its vote does not change within a term.
        entries
            Rows of `marble.model.schema.ENTRY_SCHEMA` with consecutive indexes. If the first index is in the log,
            everything from there on is replaced (truncated). The batch is kept, not copied, until it is synced.

        Raises
        ------
        UsageError
            An entry is larger than a frame may be, or the log is closed or was not opened writable. Nothing was taken
            over.
        InvariantError
            An earlier sync failed; or the arguments contradict the log: a gap, a term or a vote that changed its
            mind, a truncation below the commit index. Nothing was taken over.
        """
        with self._lock:
            self._check_writable()
            extents = self._readable(group)
            old = HardState() if extents is None else extents.hard_state
            last, purged = (0, 0) if extents is None else (extents.last_index, extents.purged_index)
            end = last
            if entries is not None:
                first, first_term, last_term, _, largest = check_entries(entries, group)
                limit = self._options.entry_bytes_max
                if largest > limit:
                    raise UsageError(
                        f"an entry of {largest} bytes does not fit a frame: at most {limit}; write smaller batches"
                    )
                check(first <= last + 1, f"entries from {first} on would leave a gap behind {last} in group {group}")
                check(
                    first > max(min(old.commit, last), purged),
                    f"entries from {first} on would replace committed ones of group {group}",
                )
                if extents is not None:
                    check(first_term >= extents.term_at(first - 1), f"terms fall at entry {first} of group {group}")
                end = first + entries.num_rows - 1
            if hard_state is not None:
                check_hard_state(group, old, hard_state)
                # A crash may keep this and not what comes after it: it must not call an older log committed.
                check(
                    hard_state.commit <= end,
                    f"commit index {hard_state.commit} of group {group} passes the log, which ends at {end}",
                )
            if extents is None:
                extents = self._extents[group] = Extents()
            if hard_state is not None:
                extents.hard_state = self._states[group] = hard_state
            if entries is not None:
                runs = term_runs(entries, first, first_term, last_term)
                pending = extents.add(first, first + entries.num_rows, runs, entries)
                self._queue.append((extents, pending))

    def roll(self, bytes_min: int = 0, *, full: int | None = None) -> None:
        """Start a new segment, unless the current one has at most `bytes_min` bytes or next to nothing.

        A caller whose write to `appender` did not fit passes the segment that it tried as `full`. Nothing happens if another
        thread has replaced that segment already. Raises InvariantError if the disk fails.
        """
        with self._sync_lock, self._exclusive():
            self._check_usable()
            if self._unrepaired is None:
                due = self.appender.begun and self._end.offset > bytes_min and full in (None, self._end.segment)
            else:
                due = self._writable and full is not None
            if due:
                with self._failing("written"):
                    self._next_segment()

    def start_after(self, group: int, index: int, term: int, hard_state: HardState | None = None) -> None:
        """Forget the entries of `group` up to `index`, whose term is `term`: a durable snapshot holds what they did.

        If entry `index` is in the log, those after it stay. Otherwise the snapshot comes from another node, all entries
        of the group go, and the log goes on behind `index`, which may be beyond its end. It takes effect at once and is
        durable after the next `sync`, before any entry appended since the last one. If the log goes on behind `index`
        already, that stays so.

        Parameters
        ----------
        group
            Number of the Raft group, a uint32.
        index, term
            Where the snapshot stands.
        hard_state
            Replaces the group's, as in `append`, in one step with the rest: the commit index that a snapshot brings must
            not be durable without it, and another thread may sync between two calls.

        Raises
        ------
        UsageError
            The log is closed or was not opened writable.
        InvariantError
            An earlier sync failed; or the log goes on behind a later entry already, or a committed entry has another
            term. Nothing was changed.
        """
        with self._lock:
            self._check_writable()
            check(0 < index <= INDEX_MAX and 0 < term <= INDEX_MAX, f"no entry is at {index} in term {term}")
            self._written.index(group)
            extents = self._extents.get(group) or Extents()
            purged, on_disk = extents.purged_index, extents.on_disk
            check(index >= purged, f"the log of group {group} begins behind {purged}, not {index}")
            if purged <= index <= min(max(purged, on_disk.hard_state.commit), extents.last_index):
                found = extents.term_at(index)
                check(found == term, f"committed entry {index} of group {group} has term {found}, not {term}")
            if hard_state is not None:
                check_hard_state(group, extents.hard_state, hard_state)
                end = max(index, extents.last_index)
                check(
                    hard_state.commit <= end,
                    f"commit index {hard_state.commit} of group {group} passes the log, which ends at {end}",
                )
            self._extents[group] = extents
            if index > purged:
                extents.start_after(index, term)
                self._starts.add(group)
            if hard_state is not None:
                extents.hard_state = self._states[group] = hard_state

    def end_group(self, group: int) -> None:
        """Nothing of `group` is needed any more, and no group will have its number again. Only its hard state stays."""
        with self._lock:
            extents = self._readable(group)
            last, term = (0, 0) if extents is None else (extents.last_index, extents.last_term)
            purged = last if extents is None else extents.purged_index
        if last > purged:
            self.start_after(group, last, term)

    def sync(self) -> None:
        """Make everything appended so far durable. Returns at once if nothing is waiting.

        Raises
        ------
        InvariantError
            The disk failed, now or earlier. The log is of no use any more; what was appended since the last sync may
            or may not come back when it is opened again.
        """
        with self._sync_lock, self._exclusive():
            with self._lock:
                self._check_writable()
                if not self._states and not self._starts and not self._queue:
                    return
                write = PendingWrite(self._extents, self._states, self._starts, self._queue)
                self._states, self._starts, self._queue = {}, set(), []
            with self._failing("written"):
                self._persist(write)

    def sync_commits(self) -> None:
        """As `sync`. If only commit indexes are waiting, they join `appender`'s group commit.

        `sync` locks other writers out, and may wait for the GIL meanwhile.
        """
        with self._sync_lock:
            synced = self._sync_commits()
        if not synced:
            self.sync()

    def _sync_commits(self) -> bool:
        with self._lock:
            self._check_writable()
            states = dict(self._states)
            others = self._starts or self._queue or any(map(self._has_new_vote, states))
            if others or self._unrepaired is not None:
                return False
        with self._failing("written"):
            if states and not self.appender.write_states(hard_state_rows(states)):
                return False
            self._take_in(LogEnd(*self.appender.durable_end()))
        with self._lock:
            PendingWrite(self._extents, states).note_durable(self._end.segment)
            self._states = {group: state for group, state in self._states.items() if state != states.get(group)}
        return not self.appender.failure

    def _has_new_vote(self, group: int) -> bool:
        state, durable = self._states[group], self._extents[group].on_disk.hard_state
        return (state.term, state.vote) != (durable.term, durable.vote)

    def close(self) -> None:
        """Sync what is waiting, unless the log has failed, and give the files back. Idempotent.

        Raises InvariantError if that sync fails; the files are given back all the same.
        """
        if self._closed:
            return
        try:
            if self._writable and not self.appender.failure:
                self.sync()
                with self._sync_lock, self._exclusive():
                    if self._unrepaired is None:
                        self._cut_room()
                        self._mark.write(*self._end, both_slots=True)
                        self.room.drop()
        except OSError as error:
            raise InvariantError(f"the log could not be closed in order: {error}") from error
        finally:
            with self._purge_lock:
                # A purge that went on after the files were given back would meet their next owner.
                self._closed = True
            with self.appender:
                self.appender.close()

    def _check_writable(self) -> None:
        self._check_usable()
        if not self._writable:
            raise UsageError("the log was opened for reading only")

    def _check_usable(self) -> None:
        if failure := self.appender.failure:
            raise InvariantError(f"the log has failed ({failure}): stop this node and repair its disk")
        if self._closed:
            raise UsageError("the log is closed")

    @contextlib.contextmanager
    def _exclusive(self) -> Iterator[None]:
        """Lock out other users of `appender`, and take in the frames that they have written. Under ``_sync_lock``."""
        with self.appender:
            if self._unrepaired is None and not self._closed and not self.appender.failure:
                with self._failing("written"):
                    self._take_in(LogEnd(*self.appender.end()))
            yield

    def _take_in(self, end: LogEnd) -> None:
        """Catch up with direct writes to `appender`, which are durable up to `end`. Under ``_sync_lock``."""
        moved = end != self._end
        with self._lock:
            self._written.index_all()
            self._advance(end)
        if moved:
            self._mark.write(*end)

    def _advance(self, end: LogEnd) -> None:
        """The current segment is durable up to `end`. Under ``_lock``."""
        self.room.wrote(end.offset - self._end.offset)
        self._end = end

    def _write(
        self,
        states: Mapping[int, HardState],
        starts: Sequence[LogStart],
        ranges: Sequence[tuple[pa.RecordBatch, int, int]],
    ) -> list[tuple[int, EntryLocation, pa.Buffer]]:
        """Write and sync, in a new segment if need be. Returns for each part of a range: the range's number, its place, its frame."""
        while (written := self.appender.write_locked(hard_state_rows(states), starts, ranges)) is None:
            self._next_segment()
        return [(source, EntryLocation(*place), frame) for source, place, frame in written]

    def _persist(self, write: PendingWrite) -> None:
        written = self._write(write.states, write.starts, write.ranges)
        with self._lock:
            self._advance(LogEnd(*self.appender.end()))
            for source, place, frame in written:
                extents, pending = write.sources[source]
                extents.settle(pending, place)
                self._cache.remember(place.segment, place.offset, frame, place.length)
            write.note_durable(self._end.segment)
        self._mark.write(*self._end)

    def _groups_on_disk(self) -> dict[int, OnDisk]:
        with self._lock:
            found = {group: extents.on_disk for group, extents in self._extents.items() if extents.on_disk.known}
        return dict(sorted(found.items()))

    def _next_segment(self) -> None:
        """Give `appender` a segment to write to. Everything before it is durable."""
        if self._unrepaired is not None:
            self._open_segment()
            return
        old = self._end
        self._cut_room()
        self.appender.close()
        create_segment(self._files, self.appender, old.segment + 1, old.chain, self._groups_on_disk(), self.room)
        with self._lock:
            self._sealed[old.segment] = old.offset
            self._sealed_bytes += old.offset
            self._end = LogEnd(*self.appender.end())
        self._mark.write(*self._end)

    def _open_segment(self) -> None:
        """Repair the end that the scan found, and continue there."""
        assert self._unrepaired is not None
        lost = self._report.lost_durable_bytes > 0
        repair(self._files, self.appender, self._unrepaired, self._groups_on_disk(), self.room, mark_is_ahead=lost)
        with self._lock:
            self._unrepaired, self._end = None, LogEnd(*self.appender.end())
        if lost:
            self._mark = MarkFile(self._files, None)  # Neither slot may refer to the lost bytes any more.
        self._mark.write(*self._end)

    def _cut_room(self) -> None:
        if self.appender.room:
            self._files.truncate(segment_path(self._end.segment), self._end.offset)

    @contextlib.contextmanager
    def checkpoint(self) -> Iterator[LogCheckpoint]:
        """Keep the log's files as they are while this is entered: nothing is synced, nothing purged. Raises as `purge`."""
        with self._purge_lock, self._sync_lock, self._exclusive():
            self._check_writable()
            check(self._unrepaired is None, "the log has lost what had been durable, and waits for its first sync")
            yield LogCheckpoint.of(sorted(self._sealed), *self._end)

    def holders(self, segment: int) -> dict[int, int]:
        """The groups of which something that is needed lies in `segment` or before it, ascending, with the last entry that they have there:
        it cannot be purged before a snapshot lets each of them begin behind that."""
        with self._lock:
            self._written.index_all()
            found = {group: each for group, each in self._extents.items() if 0 < each.on_disk.oldest_segment <= segment}
            return {group: found[group].last_in(segment) for group in sorted(found)}

    @property
    def frame_bytes_max(self) -> int:
        """What `rewrite` takes of a group."""
        return self._options.frame_bytes_max

    def rewrite(self, group: int) -> None:
        """Have the next `purge` copy the entries of `group` to the end, unless they change: see `marble.logstore.rewriting`."""
        with self._lock:
            self._rewrites.add(group)

    def _read_rewrites(self) -> list[Rewrite]:
        """Of those that are wanted, about a frame's worth: syncs will wait for them."""
        found: list[Rewrite] = []
        bytes_left = self.frame_bytes_max
        while self._rewrites and bytes_left > 0:
            with self._lock:
                group = self._rewrites.pop()
                self._written.index(group)
                extents = self._extents.get(group) or Extents()
                places = places_of(extents)
            reader = EntryReader(self._files, WINDOW_BYTES)
            if places and (read := read_for_rewrite(reader, group, extents, places, self.frame_bytes_max)):
                found.append(read)
                bytes_left -= read.nbytes
        return found

    def _write_rewrites(self, rewrites: list[Rewrite]) -> None:
        with self._sync_lock, self._exclusive():
            with self._lock:
                self._check_writable()
                rewrites = [each for each in rewrites if each.is_current]
            if rewrites:
                with self._failing("written"):
                    written = self._write({}, [], [(each.rows, 0, each.rows.num_rows) for each in rewrites])
                    with self._lock:
                        self._advance(LogEnd(*self.appender.end()))
                        for each, (_, place, _) in zip(rewrites, written, strict=True):
                            each.note_durable(place)
                    self._mark.write(*self._end)

    @property
    def purges_on(self) -> bool:
        """Whether the last `purge` has left something for the next one."""
        return self._unpurged_bytes > 0

    def purge(self, partly: bool = False) -> int:
        """Delete the first segments, up to one that holds something that is still needed, and return how many bytes
        of the log went.

        Needed is what the disk says is needed: what `start_after` or a truncation has made superfluous stays until a
        sync has covered that. The segment that is being written stays.

        `partly`: syncs wait meanwhile, so it ends when the log is shorter by ``purge_bytes``: than now, and than the part before left it.

        Raises
        ------
        UsageError
            The log is closed or was not opened writable.
        CorruptionError
            Entries that are to be rewritten are damaged.
        InvariantError
            The disk failed, now or earlier. Whatever is left of the log is whole.
        """
        with self._purge_lock:
            with self._lock:
                self._check_writable()
                if self._unrepaired is not None:
                    return 0
                enough = (self._unpurged_bytes or self._sealed_bytes) - self._options.purge_bytes if partly else 0
            freed = self._delete_unneeded(enough)
            # Only now: the disk may have been full.
            if self._rewrites and not self.purges_on:
                try:
                    rewrites = self._read_rewrites()
                except OSError as error:
                    raise InvariantError(f"the log could not be read ({error}): repair the disk") from error
                self._write_rewrites(rewrites)
                freed += self._delete_unneeded(enough)
        if self.room.resting:
            self.roll(self._rest_segment_bytes)
        return freed

    def _delete_unneeded(self, enough: int) -> int:
        """Up to where the sealed segments have `enough` bytes or fewer."""
        freed = self._unpurged_bytes = 0
        with self._lock:
            end = self._end.segment
            for extents in self._extents.values():
                end = min(end, extents.on_disk.oldest_segment or end)
        with self._failing("purged"):
            for segment in range(self._first_segment, end):
                if self._sealed_bytes <= enough:
                    self._unpurged_bytes = self._sealed_bytes
                    break
                self.room.retire(segment, self._sealed[segment])
                with self._lock:
                    self._cache.forget(segment)
                    self._first_segment = segment + 1
                    nbytes = self._sealed.pop(segment)
                    self._sealed_bytes -= nbytes
                freed += nbytes
            self.room.tidy()
        return freed

    @contextlib.contextmanager
    def _failing(self, what: str) -> Iterator[None]:
        """Whatever breaks in here ends the log, for `appender` too. So does a signal's handler: how far the writing came is not known."""
        try:
            yield
        except BaseException as error:
            self.appender.fail(failure := f"{type(error).__name__}: {error}")
            if not isinstance(error, Exception):
                raise
            raise InvariantError(f"the log could not be {what} ({failure}): this node must stop") from error

    # -- reading -----------------------------------------------------------------------------------------------------

    def read(self, group: int, first: int, end: int, bytes_max: int = INDEX_MAX) -> pa.RecordBatch:
        """Entries of `group` from `first` on: at least one, none at or beyond `end`, payloads of at most `bytes_max`
        bytes in all.

        A single entry may exceed `bytes_max`. With a large enough `bytes_max` all of ``[first, end)`` come, unless
        they are more than 1 GiB. Payloads keep their alignment of 64 bytes.

        Raises
        ------
        CorruptionError
            What is on disk is not what was written.
        InvariantError
            An index is not in the log, or a sync failed.
        """
        check(first < end, f"a read of the empty range {first} to {end}")
        entries = EntryGatherer(group, first, min(bytes_max, _READ_BYTES_MAX))
        reader = EntryReader(self._files, bytes_max)
        while (index := entries.end) < end and not entries.full:
            with self._lock:
                self._check_usable()
                found = self._find(group, index, end)
                cached = self._cache.recall(found.segment, found.offset) if isinstance(found, EntryLocation) else None
            if not isinstance(found, EntryLocation):
                entries.add(found, 0, found.num_rows)
            elif cached is not None:
                entries.add(cached, found.row, found.end - index)
            else:
                try:
                    loaded = reader.load(found, entries)
                except (CorruptionError, OSError) as error:
                    with self._lock:
                        # Whoever reads what another thread purges, and perhaps writes over, asks for what is not there.
                        now = self._find(group, index, end)
                    if not isinstance(now, EntryLocation) or now.segment != found.segment:
                        continue  # It was rewritten.
                    if isinstance(error, CorruptionError):
                        raise
                    raise InvariantError(f"the log could not be read ({error}): repair the disk") from error
                with self._lock:
                    self._cache.remember(found.segment, found.offset, loaded, found.length)
        return entries.batch()

    def clip(self, group: int, first: int, end: int, cost_max: int) -> tuple[int, int]:
        """How far a `read` of ``[first, end)`` has come when it has cost `cost_max`, and what it has cost by then.

        A frame costs its bytes and `marble.logstore.extents.FRAME_COST`; entries that are in none yet cost nothing.
        """
        with self._lock:
            extents = self._readable(group)
            return (end, 0) if extents is None else extents.clip(first, end, cost_max)

    def replay(self, group: int, first: int, end: int) -> Iterator[pa.RecordBatch]:
        """All entries ``[first, end)`` of `group` in order, some MiB at a time. Raises as `read` does."""
        while first < end:
            batch = self.read(group, first, end, WINDOW_BYTES)
            first += batch.num_rows
            yield batch

    def _readable(self, group: int) -> Extents | None:
        """The index of `group`, with everything that `appender` has written of it. Under ``_lock``."""
        self._written.index(group)
        return self._extents.get(group)

    def _find(self, group: int, index: int, end: int) -> EntryLocation | pa.RecordBatch:
        extents = self._readable(group)
        if extents is None or not extents.first_index <= index < end <= extents.last_index + 1:
            have = "nothing" if extents is None else f"{extents.first_index} to {extents.last_index}"
            raise InvariantError(f"entries {index} to {end - 1} of group {group} were asked for; the log has {have}")
        return extents.find(index, end)
