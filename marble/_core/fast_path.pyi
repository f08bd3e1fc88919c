"""Replication while nothing changes: positions of a log, without threads, links or disks. Invariants: head of ``fast_path.hpp``."""

from collections.abc import Sequence
from typing import Self, final

import pyarrow as pa

from marble._core.entry_batch import Proposal
from marble._core.plain_table import PlainTable
from marble.model.schema import TableInfo

def slots_of_change(table: PlainTable, rows: pa.RecordBatch | None = None) -> list[int]:
    """What a write of `rows`, which are right for `table`, shares with the reads that depend on it. None: any rows may change."""

def slots_of_read(table: int, keys: Sequence[bytes] | None = None) -> list[int]:
    """The same of a look-up of encoded `keys`. None: of a scan."""

def followed_ids(table: TableInfo) -> list[int]:
    """What entries may call `table`: who follows it hears of those."""

@final
class FastPathLeader:
    """The log of a leader while nothing changes: it ends at `last` when that begins, and is committed up to `commit`.

    `last_question`: that of whoever asked on the same streams before, for reads.
    """

    def __new__(
        cls, group: int, term: int, last: int, commit: int, voters: int, message_bytes_max: int, last_question: int = 0
    ) -> Self: ...
    def add_peer(self, node: int, votes: bool, match: int) -> None:
        """`node` is to get what comes from now on; all before has been sent to it. `votes`: it counts for the majority."""

    def drop_peer(self, node: int) -> None:
        """`node` gets nothing from here any more: the core looks after it."""

    def append(self, proposal: Proposal, time_us: int, certain: bool = False, slots: Sequence[int] = ()) -> int:
        """Take an entry in; its index. `certain`: nothing can keep it from taking effect, once it is committed.

        `slots`: all that it changes; none: that is not known.
        """

    def is_next(self, session: int, sequence: int, applied: int) -> bool:
        """Whether a write with this stamp would be no repeat, of a session whose writes come in order; see ``stamps.hpp``."""

    def is_first(self, session: int, sequence: int, applied: int) -> bool:
        """The same of a first attempt, in a session whose changes overtake each other."""

    def lasts(self, used_us: int, now_us: int) -> bool:
        """Whether a session that was used at `used_us` is there for an entry of `now_us`."""

    def last_write(self, index: int, slots: Sequence[int]) -> int:
        """The entry that must be applied for a read with these slots to find all up to entry `index`."""

    def keep_recent(self) -> None:
        """Keep what is committed from now on, as far as it is not much, for `recent`."""

    def recent(self, since: int, tables: Sequence[int]) -> tuple[int, pa.RecordBatch | None] | None:
        """The entries behind `since` that change one of `tables`, if there are any, and the index up to which that is all.

        None: that is not known here.
        """

    def next_append(self, node: int) -> pa.RecordBatch | None:
        """What `node` is to be sent next, if it is in step and has answered enough."""

    def matched(self, node: int, votes: bool, index: int) -> None:
        """`node` has everything up to `index` on its disk."""

    def owes(self, node: int) -> bool:
        """Whether `node` waits to be told of more that is committed, and no entries will tell it."""

    def told(self, node: int) -> None:
        """`node` is told so now."""

    def answered(self, node: int, index: int, waits: bool = False) -> bool:
        """The same as the answer of `node`, which may wait for word of what is committed.

        False: it is not in step, or cannot know of so much, and the core is to hear of it.
        """

    def take_slow(self) -> list[int]:
        """Peers that were left to the core since the last call, as too much was kept for them."""

    def advance(self) -> bool:
        """Commit what a majority has. Returns whether that is news."""

    def add_read(self) -> int:
        """A read has come: the number of the question that confirms it."""

    def next_question(self, node: int) -> int:
        """What `node` is to be asked now; 0: nothing."""

    def take_word(self, node: int, question: int, follows: bool) -> bool:
        """The answer of `node`: it `follows` this leader still, or not. Returns whether this decides about reads."""

    def lose_word(self, node: int) -> bool:
        """The way on which `node` was asked has ended: it may be asked again. Returns whether this decides about reads."""

    def add_asker(self, node: int, question: int) -> bool:
        """`node` follows this leader, and asks for its own reads. Returns whether this decides about others."""

    def give_up(self) -> None:
        """Nobody is to confirm the reads that wait."""

    def take_replies(self) -> list[tuple[int, int, int]]:
        """Of those who are to be told now: node, question, and the entry that its reads must see applied; 0: others are to confirm them."""

    def confirms(self, question: int) -> bool:
        """Whether the reads of `question` are confirmed."""

    def gave_up(self, question: int) -> bool:
        """Whether they never will be."""

    def next_write(self) -> list[tuple[int, pa.RecordBatch]]:
        """Bytes and entries of what the disk is to have next, in order; nothing while it has not reported the last."""

    def take_back(self) -> None:
        """What the disk was given last could not be written: it is to be given again."""

    def persisted(self, index: int) -> None:
        """The disk here has everything up to `index`."""

    def take_new(self) -> list[pa.RecordBatch]:
        """What the core has not heard of."""

    @property
    def matches(self) -> dict[int, int]: ...
    @property
    def last_question(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def given_index(self) -> int: ...
    @property
    def persisted_index(self) -> int: ...
    @property
    def commit_index(self) -> int: ...

@final
class FastPathFollower:
    """The log of a follower while nothing changes: it ends at `last`, an entry of `last_term`, when that begins."""

    def __new__(
        cls, group: int, leader: int, term: int, last: int, last_term: int, commit: int, last_question: int = 0
    ) -> Self: ...
    def follows(self, leader: int, term: int, previous: int, previous_term: int) -> bool:
        """Whether entries that `leader` sends in `term`, behind entry `previous`, follow directly on what is here."""

    def append(self, first: int, batch: pa.RecordBatch, nbytes: int) -> None:
        """Take in such entries, from index `first` on."""

    def commit(self, index: int) -> bool:
        """The leader has committed up to `index`, which may lie beyond what is here. Returns whether that is news."""

    def add_read(self) -> int:
        """See `FastPathLeader.add_read`."""

    def next_question(self) -> int:
        """What the leader is to be asked now; 0: nothing."""

    def take_word(self, node: int, question: int, read_index: int) -> bool:
        """The answer of `node`: see `FastPathLeader.take_replies`. Returns whether this decides about reads."""

    def give_up(self) -> None:
        """Nobody is to confirm the reads that wait."""

    def confirms(self, question: int) -> bool:
        """See `FastPathLeader.confirms`."""

    def gave_up(self, question: int) -> bool:
        """See `FastPathLeader.gave_up`."""

    @property
    def read_index(self) -> int:
        """What the reads that are confirmed must see applied."""

    @property
    def leader(self) -> int: ...
    @property
    def last_question(self) -> int: ...
    def next_write(self) -> list[tuple[int, pa.RecordBatch]]:
        """See `FastPathLeader.next_write`."""

    def take_back(self) -> None:
        """What the disk was given last could not be written: it is to be given again."""

    def persisted(self, index: int) -> None:
        """The disk here has everything up to `index`."""

    def take_new(self) -> list[pa.RecordBatch]:
        """See `FastPathLeader.take_new`."""

    @property
    def term(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def given_index(self) -> int: ...
    @property
    def persisted_index(self) -> int: ...
    @property
    def commit_index(self) -> int: ...

@final
class LineOrder:
    """What a node decides about a line of writes; see ``line_order.hpp``."""

    @property
    def takes(self) -> bool: ...
    @property
    def may_go_quickly(self) -> bool: ...
    def refuse(self) -> None: ...
    def went_quickly(self) -> None: ...
    def goes_slowly(self) -> None: ...
    def written(self, index: int) -> None: ...
    def tell(self, quick: Sequence[int]) -> list[int]: ...
    def end(self, owes_quick: bool, lost: bool) -> int | None: ...
