"""Log replication and ReadIndex of one Raft group. Each method takes the log's lock, so any thread may call it."""

from collections.abc import Buffer, Callable, Iterable, Sequence
from typing import Any, Literal, Self, final

from typing_extensions import disjoint_base

from marble.types import Members

type MessageFields = tuple[int, int, int, int, int, int, EntrySpan | None, bool, int, int, tuple[int, ...]]
"""Kind, receiver, term, log index, log term, commit, entries, reject, reject hint, context, membership indexes."""

@final
class EntrySpan:
    """A run of log entries ``[first, end)`` without payloads: terms and sizes in bytes. Immutable; may be empty."""

    @staticmethod
    def of(first: int, terms: Sequence[int], sizes: Sequence[int] | None = None) -> EntrySpan:
        """Make a span from Python integers.

        Parameters
        ----------
        first
            Index of the first entry, at least 1.
        terms
            One term per entry, each at least 1, never falling.
        sizes
            One size in bytes per entry; all 0 if None.

        Raises
        ------
        ProtocolError
            An index, term or size is out of range, terms fall, or the lengths differ.
        """

    @staticmethod
    def from_buffers(first: int, terms: Buffer, sizes: Buffer) -> EntrySpan:
        """Make a span from contiguous buffers of native uint64, which are copied. Raises ProtocolError as `of` does."""

    @property
    def first(self) -> int: ...
    @property
    def end(self) -> int: ...
    @property
    def first_term(self) -> int:
        """Raises IndexError if empty."""

    @property
    def last_term(self) -> int:
        """Raises IndexError if empty."""

    @property
    def bytes(self) -> int:
        """Sum of all sizes."""

    def term_at(self, index: int) -> int:
        """Term of entry `index`. Raises IndexError outside ``[first, end)``."""

    def size_at(self, index: int) -> int:
        """Size of entry `index` in bytes. Raises IndexError outside ``[first, end)``."""

    def slice(self, first: int, end: int) -> EntrySpan:
        """Entries ``[first, end)``. Raises IndexError unless ``self.first <= first <= end <= self.end``."""

    def terms(self) -> list[int]: ...
    def sizes(self) -> list[int]: ...
    def __len__(self) -> int: ...
    def __eq__(self, value: object, /) -> bool: ...
    def __hash__(self) -> int: ...

@final
class TermIndex:
    """Terms and sizes of the log ``[first_index, last_index]``, and the term of the entry before it. For one thread.

    Parameters
    ----------
    first_index
        Index that the first entry to be appended will have, at least 1.
    previous_term
        Term of entry ``first_index - 1``; 0 if there is none.
    """

    def __init__(self, first_index: int = 1, previous_term: int = 0) -> None: ...
    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int:
        """``first_index - 1`` when the log is empty."""

    @property
    def last_term(self) -> int: ...
    def __len__(self) -> int: ...
    def term_at(self, index: int) -> int:
        """Term of entry `index`. Raises IndexError outside ``[first_index - 1, last_index]``."""

    def append(self, span: EntrySpan) -> None:
        """Add `span` at the end.

        Raises IndexError unless it starts at ``last_index + 1``, ProtocolError if terms would fall.
        """

    def first_conflict(self, span: EntrySpan) -> int:
        """The first index of `span` whose entry this log lacks or has with another term; ``span.end`` if there is none.

        Entries below ``first_index`` count as equal. Raises IndexError if `span` starts beyond ``last_index + 1``.
        """

    def truncate(self, first: int) -> None:
        """Drop entries from `first` on. Raises IndexError outside ``[first_index, last_index + 1]``."""

    def purge(self, end: int) -> None:
        """Drop entries before `end`, but keep the term of ``end - 1``.

        Raises IndexError outside ``[first_index, last_index + 1]``.
        """

    def clip(self, first: int, end: int, bytes_max: int) -> int:
        """The largest ``e <= end`` such that ``[first, e)`` has at most `bytes_max` bytes, or else exactly one entry.

        An empty range stays empty.
        """

    def bytes(self, first: int, end: int) -> int:
        """Total size of entries ``[first, end)``."""

    def last_index_at_most_term(self, index: int, term: int) -> int:
        """The largest ``i <= index`` whose term is at most `term` (etcd's ``findConflictByTerm``).

        An `index` beyond the log counts as ``last_index``. When even entry ``first_index - 1`` has a greater term, the
        answer is ``max(first_index - 2, 0)``, of which this index knows no term. Raises IndexError if `index` is below
        ``first_index - 1``.
        """

    def span(self, first: int, end: int) -> EntrySpan:
        """Entries ``[first, end)`` as a span. Raises IndexError outside the log."""

# raft/entry_batch.pxi

def majority_of(values: Sequence[int]) -> int:
    """The highest value that a majority of `values` has reached. Raises InvariantError if there are none."""

@disjoint_base
class RaftLog:
    """Positions in the log of one group: see ``replication/log.pxi``."""

    def open(self, entries: TermIndex, commit_index: int, applied_index: int, changes: Iterable[int] = ()) -> None:
        """Start from the durable `entries`, which it takes over. `changes`: the indexes of membership entries.

        Raises CorruptionError if the indexes do not lie in the log.
        """

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def written_index(self) -> int: ...
    @property
    def persisted_index(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...
    @property
    def applicable_index(self) -> int:
        """The last entry that is committed and durable here."""

    @property
    def changes(self) -> list[int]:
        """The indexes of the membership entries in the log, ascending."""

    @property
    def writing(self) -> bool:
        """Whether a write of entries is in flight."""

    @property
    def restoring(self) -> bool:
        """Whether the log starts after a snapshot that is not loaded yet."""

    @property
    def has_change_to_apply(self) -> bool:
        """Whether the membership in use may be older than a committed one."""

    def term_at(self, index: int) -> int:
        """Raises IndexError outside ``[first_index - 1, last_index]``."""

    def term_or_zero(self, index: int) -> int: ...
    def matches(self, index: int, term: int) -> bool: ...
    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log that ends so is at least as up to date as this one (Raft §5.4.1)."""

    def span(self, first: int, end: int) -> EntrySpan: ...
    def bytes(self, first: int, end: int) -> int:
        """The size of those entries in ``[first, end)`` that are in the log."""

    def terms(self) -> list[int]: ...
    def commit_to(self, index: int) -> None:
        """Raise the commit index. Raises InvariantError if the log ends before `index`."""

    def begin_write(self) -> tuple[int, int]:
        """Start a write of all unwritten entries ``[first, end)``. `Replication.end_write` reports writes in order."""

    def snapshot_persisted(self, index: int) -> None:
        """It is durable that the log starts after the snapshot at `index`."""

    def applied(self, index: int) -> None:
        """Raises InvariantError unless `index` is committed and durable, or covered by the snapshot."""

    def purge(self, index: int) -> None:
        """Forget the entries up to `index`, which are applied. The term of `index` stays known."""

@final
class Progress:
    """What a leader knows of one member: see ``replication/progress.pxi``. Only its flags and counters are Python's to set."""

    match_index: int
    next_index: int
    sent_commit: int
    pending_snapshot: int
    backlog: int
    """The member's `Replication.backlog` when it last responded."""
    paused: bool
    """A probe is in flight, or the window was full. The next response resumes it."""
    recent_active: bool
    """It has responded since the last quorum check."""
    fed: bool
    """It has acknowledged entries on its stream since the last heartbeat."""
    unconfirmed_ticks: int
    """For how long it has lacked entries and acknowledged none."""

    def __new__(cls, node: int, next_index: int, messages_max: int, bytes_max: int) -> Self: ...
    @property
    def node(self) -> int: ...
    @property
    def state(self) -> Literal["probe", "replicate", "snapshot"]: ...
    @property
    def streamed(self) -> bool:
        """Whether its entries take a stream of the replicator, and not `Replication.take_messages`."""

    @property
    def inflight_messages(self) -> int: ...
    @property
    def inflight_bytes(self) -> int: ...
    def catches_up(self, commit: int) -> bool:
        """Whether entries up to `commit` have yet to be read back from the log and sent."""

    def become_probe(self) -> None: ...
    def become_replicate(self) -> None: ...
    def become_snapshot(self, index: int) -> None: ...
    def is_blocked(self) -> bool: ...
    def is_full(self) -> bool: ...
    def sent_entries(self, count: int, size: int) -> None: ...
    def free_inflight(self, index: int) -> None: ...
    def can_bump_commit(self, commit: int) -> bool: ...
    def maybe_update(self, index: int) -> bool: ...
    def maybe_decrease(self, rejected: int, hint: int) -> bool: ...

@disjoint_base
class Replication:
    """The replication state of one group, without payloads. `marble._core.node.Replicator` adds those."""

    @property
    def log(self) -> RaftLog: ...
    @property
    def progress(self) -> dict[int, Progress]:
        """All members, ascending, while this node leads; otherwise empty."""

    @property
    def noop_index(self) -> int:
        """The first entry of this leader's term; 0 unless it leads."""

    @property
    def uncommitted_bytes(self) -> int:
        """Of the entries that this leader has appended."""

    @property
    def backlog(self) -> int:
        """How many committed entries a follower has yet to apply, if it has fallen behind; else 0."""

    @property
    def watchers(self) -> int: ...
    def watch(self, by: int) -> None:
        """`by` more readers wait for each next entry. A follower then asks to be told of commits at once."""

    def open(self, config: Any, term: int, first_round: int) -> None:
        """Start as a follower of no leader, after `RaftLog.open`. `config` is a `marble.raft.config.RaftConfig`."""

    def follow(self, term: int, leader: int) -> None:
        """Take entries only from `leader` (0: from none) in `term`. A change fails the pending reads."""

    def lead(self, members: Members) -> None:
        """Lead the current term, and append its no-op."""

    def set_members(self, members: Members) -> None:
        """A membership in which this leader votes was applied."""

    def set_transferring(self, transferring: bool) -> None: ...
    def set_snapshot(self, index: int) -> None:
        """Peers that need purged entries are offered the snapshot at `index`."""

    def term_persisted(self, term: int) -> None: ...
    def append(self, sizes: Sequence[int]) -> int:
        """Append entries without payloads, as leader. Returns the first index."""

    def append_own(self, members: Members | None) -> int:
        """Append a membership entry, or else a no-op, as leader. Returns its index."""

    def end_write(self) -> None:
        """The oldest write in flight is durable."""

    def step(self, message: Any, rows: Any = None) -> None:
        """Handle a `marble.raft.messages.Message` of a replication kind, unless it is of another term or role.

        Raises ProtocolError if its sender is at fault, and InvariantError if it contradicts a committed entry.
        """

    def has_messages(self) -> bool: ...
    def take_messages(self, budget: Callable[[int, int, bool], int] | None = None) -> list[MessageFields]:
        """What is to be sent now, except on streams. `budget` is a `marble.raft.core.Budget`."""

    def take_commit_notices(self) -> list[MessageFields]:
        """An empty APPEND_ENTRIES for each follower that has not been told the commit index."""

    def probe(self, node: int, at_once: bool) -> None:
        """Messages to `node` were lost. Probe `at_once`, or with the next entry, commit or heartbeat response."""

    def request_append(self, node: int) -> None: ...
    def report_snapshot(self, node: int, ok: bool) -> None: ...
    def heartbeat_commit(self, node: int) -> int:
        """The commit index for a heartbeat that is now sent to `node`."""

    def on_heartbeat_response(self, node: int, backlog: int) -> None: ...
    def on_heartbeat(self, commit: int) -> int:
        """Returns the backlog for the response. Raises as `RaftLog.commit_to`."""

    def on_snapshot(self, index: int, term: int) -> bool:
        """The leader's snapshot is here. Returns whether the log has restarted after it."""

    def take_heard(self) -> bool:
        """Whether the leader has sent an APPEND_ENTRIES since the last call."""

    def withhold_changes(self, withholds: bool) -> None:
        """Whether to acknowledge nothing from the next membership entry on."""

    def begin_read(self) -> int:
        """The ReadIndex round that confirms a read which arrives now; 0 if no leader is known."""

    def read_index(self, number: int) -> int | None:
        """What the reads of round `number` must see applied. None while they wait; 0 if they have failed."""

    def retry_reads(self, after_ticks: int = 0) -> None:
        """Send the open round again once this was called more than `after_ticks` times during it."""
