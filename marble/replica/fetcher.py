"""Fetches files from peers by name, for snapshot installation, repair and rebuilding alike.

Files are named by their content, so any peer's copy will do, and a file that is here already is not fetched. A snapshot's own file
comes first, then the table files that it refers to.

The receiver drives the transfer. It requests each piece, as many ahead as `marble.replica.piece_window` allows, and repeats a
request after a timeout. So a lost message costs only a wait, and a slow receiver slows no other node. If a peer lacks a file, is
unresponsive or sends a corrupt copy, the next peer is asked.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from marble.errors import ProtocolError
from marble.logstore.incoming import Piece, RemoteFile
from marble.logstore.snapshot_file import SnapshotInfo
from marble.logstore.snapshots import SnapshotStore
from marble.model.machine import FileRef
from marble.raft.messages import Message, MessageKind
from marble.replica.jobs import ReceiveJob
from marble.replica.piece_window import PieceWindow
from marble.transport.wire.codec import Envelope
from marble.transport.wire.snapshot_rows import piece_of

ATTEMPTS_MAX: Final = 4
"""How often a piece is requested from one peer."""

AHEAD_FILES_MAX: Final = 16
"""Files with requests in flight, including the one that is being written."""


class Outcome(enum.Enum):
    """How a `Fetch` ended. In any case, what has arrived is reused by the next one."""

    FETCHED = enum.auto()
    FAILED = enum.auto()
    """No peer has a valid copy of a file, or the local disk failed."""
    TIMED_OUT = enum.auto()
    """The last peer that could be asked is unresponsive."""


@dataclass(frozen=True, slots=True)
class Fetch:
    """A request for a table file, or for a snapshot with its table files.

    Attributes
    ----------
    sources
        The peers to ask, in order; at least one. A snapshot's own file is requested from the first only.
    done
        Called when the fetch has ended, unless another one has replaced it.
    adopt
        Whether a snapshot becomes one of this node. If not, `IncomingFiles.received` reads it.
    """

    file: RemoteFile
    sources: Sequence[int]
    done: Callable[[Outcome], None]
    adopt: bool = True


@dataclass(slots=True)
class _Download:
    """The file of `fetch` that is being written.

    Attributes
    ----------
    sources
        The peer that is being asked, then those that are next.
    offset
        The first byte that has not been given to a job; None until a job has seen what the disk has.
    ticks, attempts
        Since a requested piece last arrived.
    resumed
        It may begin with bytes of an earlier transfer, so a corrupt result need not be this peer's fault.
    """

    fetch: Fetch
    file: RemoteFile
    sources: list[int]
    offset: int | None = None
    ticks: int = 0
    attempts: int = 0
    resumed: bool = True


def _sources(fetch: Fetch, file: RemoteFile) -> list[int]:
    return list(fetch.sources if isinstance(file, FileRef) else fetch.sources[:1])


class Fetcher:
    """Runs one `Fetch` at a time for one group, on the driver's thread.

    Parameters
    ----------
    node_id
        This node.
    store
        Where the files go.
    post
        Sends an envelope.
    timeout_ticks
        After how long a request is repeated.
    window
        Bounds the pieces in flight.
    healed
        Called by a job with the name of each table file that has arrived.
    """

    def __init__(
        self,
        node_id: int,
        store: SnapshotStore,
        post: Callable[[Envelope], None],
        timeout_ticks: int,
        window: PieceWindow,
        healed: Callable[[str], None] | None,
    ) -> None:
        self.job: ReceiveJob | None = None
        """The disk work that is due or running; `finish_job` follows it."""
        self._node_id = node_id
        self._store = store
        self._post = post
        self._timeout_ticks = timeout_ticks
        self._window = window
        self._healed = healed
        self._download: _Download | None = None
        self._job_for: _Download | None = None
        self._missing: list[FileRef] = []
        """The snapshot's table files that follow `_download`."""

    @property
    def busy(self) -> bool:
        """Whether a fetch is in progress."""
        return self._download is not None

    @property
    def snapshot(self) -> SnapshotInfo | None:
        """The snapshot that is being fetched, if any."""
        file = None if self._download is None else self._download.fetch.file
        return file if isinstance(file, SnapshotInfo) else None

    def start(self, fetch: Fetch) -> None:
        """Replace the current fetch. If `fetch` is for the same file, the transfer continues with the new sources."""
        download = self._download
        if download is None or (download.fetch.file, download.fetch.adopt) != (fetch.file, fetch.adopt):
            self._window.reset()
            self._missing = []
            self._next_file(fetch)
            return
        asked = download.sources[0]
        download.fetch, download.sources, download.attempts = fetch, _sources(fetch, download.file), 0
        if download.sources[0] != asked:
            self._request_again(download)

    def finish_job(self, job: ReceiveJob) -> None:
        """`job` has run."""
        self.job = None
        if (download := self._download) is None:
            return
        if download is not self._job_for:
            self._submit(download)
        elif job.error is not None:
            self._failed(download, job.error)
        elif job.missing:
            self._window.forget(download.file.key)
            self._missing = job.missing
            self._next_file(download.fetch)
        elif not job.arrived:
            download.resumed &= job.offset > 0
            download.offset, download.ticks = job.offset, 0
            self._advance(download)
        elif download.file == download.fetch.file:
            self._end(download, Outcome.FETCHED)
        else:
            self._window.forget(download.file.key)
            self._next_file(download.fetch)

    def arrived(self, envelope: Envelope) -> None:
        """Take a SNAPSHOT_PIECE. Raises ProtocolError if it contradicts itself."""
        download, message = self._download, envelope.message
        if download is None or message.sender != download.sources[0]:
            return
        key, offset = message.reject_hint, message.context
        needed = (download.file.key, -1 if download.offset is None else download.offset)
        if envelope.batch is None:
            self._window.refused(key, offset)
            # A refusal of a later piece is ignored: that piece is requested again when it is needed.
            if self.job is None and (key, offset) == needed:
                self._next_source(download, Outcome.FAILED)
            return
        piece = piece_of(envelope.batch)
        if piece.offset != offset:
            raise ProtocolError(f"a piece at offset {piece.offset} answers a request for offset {offset}")
        if self._window.keep(key, offset, piece.data, needed):
            download.ticks = download.attempts = 0
            self._advance(download)

    def tick(self) -> None:
        """A tick has passed."""
        self._window.tick()
        if (download := self._download) is None or self.job is not None:
            return
        download.ticks += 1
        if download.ticks > self._timeout_ticks:
            download.attempts += 1
            if download.attempts < ATTEMPTS_MAX:
                self._request_again(download)
            else:
                self._next_source(download, Outcome.TIMED_OUT)

    def _next_file(self, fetch: Fetch) -> None:
        # A snapshot's own file comes up again after its table files. That job checks that none is missing, and completes it.
        file = self._missing.pop(0) if self._missing else fetch.file
        self._download = _Download(fetch, file, _sources(fetch, file))
        if self.job is None:
            self._submit(self._download)

    def _submit(self, download: _Download, pieces: Sequence[Piece] = ()) -> None:
        self._job_for = download
        self.job = ReceiveJob(self._store, download.file, pieces, self._healed, adopt=download.fetch.adopt)

    def _failed(self, download: _Download, error: Exception) -> None:
        if not download.resumed:
            download.sources.pop(0)
        if isinstance(error, OSError) or not download.sources:
            self._end(download, Outcome.FAILED)
            return
        download.offset, download.attempts, download.resumed = None, 0, False
        self._window.reset()
        self._submit(download)

    def _next_source(self, download: _Download, otherwise: Outcome) -> None:
        download.sources.pop(0)
        download.attempts = 0
        if download.sources:
            self._request_again(download)
        else:
            self._end(download, otherwise)

    def _end(self, download: _Download, outcome: Outcome) -> None:
        self._download = None
        self._window.reset()
        download.fetch.done(outcome)

    def _request_again(self, download: _Download) -> None:
        self._window.lost()
        download.ticks = 0
        self._advance(download)

    def _advance(self, download: _Download) -> None:
        """Hand the pieces that are next in order to a job, and fill the window with requests."""
        if download.offset is None:
            return
        if self.job is None and (pieces := self._window.take(download.file.key, download.offset)):
            offset, data = pieces[-1]
            download.offset = offset + data.size
            self._submit(download, pieces)
        wanted = [(download.file.key, download.offset, download.file.nbytes)]
        wanted += [(ref.key, 0, ref.nbytes) for ref in self._missing[: AHEAD_FILES_MAX - 1]]
        # The position tells the peer to keep that snapshot pinned. The row of a piece needs one in any case.
        index, term = (1, 1) if (info := self.snapshot) is None else (info.index, info.term)
        for key, offset in self._window.plan(wanted):
            request = Message(
                MessageKind.SNAPSHOT_FETCH,
                self._node_id,
                download.sources[0],
                0,
                log_index=index,
                log_term=term,
                reject_hint=key,
                context=offset,
            )
            self._post(Envelope(self._store.group, request))
