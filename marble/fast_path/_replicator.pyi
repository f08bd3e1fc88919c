"""Continues the logs of groups while their cores lend them.

Who may do what, and when: heads of ``replicator.hpp`` and ``peer_streams.hpp``.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Literal, Self, final

import pyarrow as pa
import pyarrow.flight as fl

from marble._core.entry_batch import Proposal
from marble._core.plain_table import PlainTable
from marble.logstore.frame_appender import FrameAppender
from marble.model.machine import Result

def join_packets(packets: Sequence[pa.Buffer]) -> pa.Buffer:
    """One message of several packets, as peers are sent them."""

def split_packets(message: pa.Buffer) -> list[pa.Buffer]:
    """The packets of such a message; none if it is no such message."""

def confirm(replicators: Iterable[Replicator], patience_s: float) -> list[int]:
    """Of each the entry that a read must see applied, once a majority has said that the leader still is one. 0: the core is to ask."""

def write_own(
    entries: Iterable[tuple[Replicator, tuple[tuple[PlainTable, pa.RecordBatch], ...], int]], entry_bytes_max: int
) -> list[tuple[int, int, bool] | None]:
    """Make these entries for a caller of this process, all with one sync.

    Parameters
    ----------
    entries
        At most one for each group: its changes, and the entry that had been applied when their tables were looked at.

    Returns
    -------
    list
        Of each its index and term, and whether it is committed and certain to take effect. If not, the core will have heard of it
        (`Replicator.take_left`) by its next turn. None: it must take another way.
    """

@final
class PeerStreams:
    """Streams between this node and its peers, on which its groups replicate.

    `owner` has the methods ``changed()``, ``receive(sender, metadata, rows)`` and ``refused(sender, error)``, called on any thread.
    Replicators that use these are to be kept until the last stream has ended.
    """

    owner: Any

    def __new__(cls, node: int, cluster: int, entry_bytes_max: int, owner: object) -> Self: ...
    def read_answers(
        self,
        node: int,
        lane: int,
        writer: fl.FlightStreamWriter,
        reader: fl.FlightStreamReader,
    ) -> None:
        """Use this stream to `node` for the groups of `lane`, and hear its answers until it ends."""

    def serve(self, sender: int, reader: fl.MetadataRecordBatchReader, writer: fl.MetadataRecordBatchWriter) -> None:
        """Take in what `sender` sends on this stream, until it ends."""

    def break_stuck(self) -> None:
        """End the streams on which one write has lasted since this was last called. For one thread."""

    def sync_for_callers(self) -> None:
        """Sync what other threads leave to this one (``callers_syncs.hpp``), until `end_syncs`."""

    def end_syncs(self) -> None: ...

@final
class Replicator:
    """A `marble.replica.lending.Borrower` with threads, files and streams.

    `owner` has the methods ``news()``, ``roll(full)`` and ``failed(error)``; they are called on any thread. No answer waits for
    Python's lock if the first is a `marble.runtime.actions.Reminder`. `streams` are those to peers, of which this uses `lane`; None:
    there are none.
    """

    owner: Any

    def __new__(
        cls,
        group: int,
        node: int,
        segment: FrameAppender,
        owner: object,
        streams: PeerStreams | None = None,
        lane: int = 0,
    ) -> Self: ...
    def hold(self) -> None: ...
    def release(self) -> None: ...
    def lead(self, term: int, last: int, commit: int, voters: int, message_bytes_max: int) -> None: ...
    def follow(self, leader: int, term: int, last: int, last_term: int, commit: int) -> None: ...
    def stop(self) -> int: ...
    def take_left(self) -> list[int]: ...
    def append(self, proposals: Sequence[Proposal], time_us: int) -> int: ...
    def add_peer(self, node: int, votes: bool, match: int) -> bool: ...
    def drop_peer(self, node: int) -> None: ...
    def matched(self, node: int, votes: bool, index: int) -> None: ...
    def take(
        self,
    ) -> tuple[list[pa.RecordBatch], int, int, dict[int, int], list[int], bool, bool] | None: ...
    def take_counts(
        self,
    ) -> tuple[list[tuple[float, int, int]], list[tuple[float, int]], dict[int, tuple[int, int]], int]:
        """Since the last call: seconds, writes and bytes of what was answered together; seconds and number of reads that were
        confirmed; messages sent to each node, and received; bytes given to who follows tables.
        """

    def applied(self, first: int, results: Sequence[Result]) -> None:
        """The entries from `first` on have been applied here: whoever called for one of them is told what it gave."""

    def reaches(self) -> bool: ...
    def take_heard(self) -> bool:
        """Whether the leader was heard since this was last asked. Any thread."""

    def accept(self, accepts: bool, time_us: int) -> None:
        """Whether clients' writes may be taken without Python for now, and what time it is for them. For who holds the state."""

    def rest(self, asleep: bool) -> None:
        """Whether the group sleeps: no tick looks then, so the engine is to hear of the next entry at once. For who holds the state."""

    def watch(self, by: int) -> None:
        """`by` more wait for whatever is committed next, so the engine is to hear of it at once; -1: one waits no longer."""

    @property
    def answered(self) -> int:
        """Up to where writes were answered that may not have been applied here."""

    def last_write(self, index: int, table: int, keys: Sequence[bytes]) -> int:
        """An entry after which the rows with these encoded keys are as after entry `index`, or that one. Not for its holder."""

    def end_clients(self) -> None:
        """The node stops: writes of clients that are under way have no answer here."""

    def take_writes(
        self,
        table: PlainTable,
        entry_bytes_max: int,
        known_at: int,
        session: int,
        sequence: int,
        used_us: int,
        term: int,
        reader: fl.MetadataRecordBatchReader,
        writer: fl.MetadataRecordBatchWriter,
    ) -> tuple[Literal["closed", "lost", "broken", "other"], pa.RecordBatch | None, pa.Buffer | None]:
        """Take a client's writes into `table` as long as nothing about them is Python's to decide.

        Parameters
        ----------
        table, known_at
            The table as it was when entry `known_at` had been applied here.
        entry_bytes_max
            What an entry may have.
        session, sequence
            The stamp of the client's last write, which was applied then.
        used_us
            When that session was last used, by the log's time.
        term
            In which this node leads.

        Returns
        -------
        tuple
            Why that ended: the client closed the stream; or the outcome of its last writes is "lost"; or the stream is "broken"; or
            another batch came, which is the rest of the tuple, with its metadata, when all before it had been answered.
        """
    def send(self) -> bool: ...
    def sync(self) -> bool: ...
