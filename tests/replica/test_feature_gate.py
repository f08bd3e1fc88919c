"""An entry of a new kind is proposed only once all members know it, and who does not know it cannot join after that."""

from __future__ import annotations

from random import Random

import pyarrow as pa
import pytest
from replica.test_driver import turn

from marble._core.entry_batch import Proposal, build
from marble._core.term_index import TermIndex
from marble.database.window import told
from marble.errors import UnavailableError, UsageError
from marble.logstore.log import Log
from marble.logstore.options import LogOptions
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.conditions import ConditionKind
from marble.model.features import LATEST_LEVEL, LEVEL_OF, FeatureLevel
from marble.raft.core import Raft, RaftConfig
from marble.raft.messages import Message, MessageKind
from marble.replica.driver import Driver
from marble.replica.recovery import DurableState
from marble.testing.disk import SimulatedFiles
from marble.transport.wire.codec import Envelope
from marble.types import Change, ChangeKind, EntryKind, HardState, Members

MEMBERS = Members((1, 2), learners=(3,))


class Leader:
    """Node 1 of two voters and a learner; `levels` is what the others have said."""

    def __init__(self, **levels: int) -> None:
        self.levels = {int(name[1:]): level for name, level in levels.items()}
        self.log = Log.open(SimulatedFiles(Random(1)), LogOptions())
        config = RaftConfig(1, 10, 2, random=Random(1), pre_vote=False)
        raft = Raft(config, DurableState(HardState(), MEMBERS, TermIndex()))
        self.machine = TableMachine()
        self.driver = Driver(0, raft, self.log, self.machine, lambda to, envelopes: True, level_of=self.levels.get)
        raft.campaign()
        self.turn()
        self.hear(MessageKind.REQUEST_VOTE_RESPONSE)
        self.commit()

    def turn(self) -> None:
        turn([self.driver], self.log)

    def hear(self, kind: MessageKind, **fields: int) -> None:
        self.driver.receive(Envelope(0, Message(kind, 2, 1, 1, **fields)))
        self.turn()

    def commit(self) -> None:
        self.hear(MessageKind.APPEND_ENTRIES_RESPONSE, log_index=self.driver.raft.last_index)

    def propose(self) -> None:
        self.driver.propose([CONDITIONAL])
        self.turn()
        self.commit()


def conditional() -> Proposal:
    keys = payload.encode_command(b"any")  # apply finds that there is no such table
    return Proposal(
        EntryKind.CONDITIONAL, 0, payload.encode_conditional([payload.Condition(ConditionKind.EXISTS, 1, keys)], [])
    )


CONDITIONAL = conditional()


@pytest.mark.parametrize(
    ("levels", "error", "words"),
    [
        ({}, UnavailableError, "node 2 has not said"),
        ({"n2": LATEST_LEVEL}, UnavailableError, "node 3 has not said"),
        ({"n2": 0, "n3": LATEST_LEVEL}, UsageError, "node 2 runs an older marble: upgrade it"),
        ({"n2": LATEST_LEVEL, "n3": 0}, UsageError, "node 3 runs an older marble: upgrade it"),
    ],
)
def test_one_member_that_does_not_know_it_is_enough(levels: dict[str, int], error: type[Exception], words: str) -> None:
    leader = Leader(**levels)
    with pytest.raises(error, match=words):
        leader.driver.gate.check(EntryKind.CONDITIONAL)
    leader.driver.gate.check(EntryKind.TRANSACTION)
    leader.levels.update({2: LATEST_LEVEL, 3: LATEST_LEVEL})
    leader.driver.gate.check(EntryKind.CONDITIONAL)


def test_what_can_be_done_otherwise_is_refused_at_once() -> None:
    """SQL goes another way then, and a transaction says that it may be repeated."""
    leader = Leader(n2=LATEST_LEVEL)
    with pytest.raises(UsageError, match="node 3 has not said") as caught:
        leader.driver.gate.check(EntryKind.ADJUSTMENT)
    assert isinstance(told(caught.value, []), UnavailableError)
    leader.levels[3] = LATEST_LEVEL
    leader.driver.gate.check(EntryKind.ADJUSTMENT)


def test_what_was_used_needs_no_word_of_those_who_are_away() -> None:
    """A member that is down for a while must not end what worked before, whoever leads then."""
    leader = Leader(n2=LATEST_LEVEL, n3=LATEST_LEVEL)
    leader.driver.gate.check(EntryKind.CONDITIONAL)
    leader.propose()
    assert leader.machine.feature_level == LEVEL_OF[EntryKind.CONDITIONAL]
    later = Leader()
    state = leader.machine.capture()
    later.machine.restore(state.applied_index, state.batches())
    later.driver.gate.check(EntryKind.CONDITIONAL)


def test_an_older_marble_cannot_join_any_more() -> None:
    leader = Leader(n2=LATEST_LEVEL, n3=LATEST_LEVEL, n4=0)
    add = [Change(ChangeKind.ADD_LEARNER, 4)]
    leader.driver.gate.check(EntryKind.CONDITIONAL)
    for _ in range(2):  # while the entry is on its way, and when it has been applied
        with pytest.raises(UsageError, match="node 4 runs an older marble, which does not know the conditions"):
            leader.driver.propose_membership(add)
        leader.propose()
    leader.levels[4] = LATEST_LEVEL
    leader.driver.propose_membership(add)


def test_a_partition_goes_on_without_a_node_that_is_away_and_takes_it_in_only_when_it_has_told_its_level() -> None:
    leader = Leader(n2=LATEST_LEVEL, n3=LATEST_LEVEL, n4=0)
    gate, joining = leader.driver.gate, [Change(ChangeKind.ADD_LEARNER, 4)]
    gate.others = lambda: (1, 2, 3, 4)
    with pytest.raises(UsageError, match="node 4 runs an older marble"):
        gate.check(EntryKind.CONDITIONAL)
    del leader.levels[4]
    gate.check(EntryKind.CONDITIONAL)
    with pytest.raises(UnavailableError, match="node 4 has not said"):
        gate.check_changes(joining)
    leader.levels[4] = LATEST_LEVEL
    gate.check_changes(joining)


def test_nobody_who_is_about_to_join_is_forgotten() -> None:
    leader = Leader(n2=LATEST_LEVEL, n3=LATEST_LEVEL, n4=0)
    leader.driver.propose_membership([Change(ChangeKind.ADD_LEARNER, 4)])
    leader.turn()
    with pytest.raises(UnavailableError, match="while the members change"):
        leader.driver.gate.check(EntryKind.CONDITIONAL)
    leader.commit()
    with pytest.raises(UsageError, match="node 4 runs an older marble"):
        leader.driver.gate.check(EntryKind.CONDITIONAL)


def test_a_snapshot_says_what_its_entries_needed() -> None:
    machine = TableMachine()
    before = list(machine.capture().batches())
    assert "level" not in {section for batch in before for section in batch["section"].to_pylist()}, (
        "older ones read it"
    )
    machine.apply(build(0, 1, 1, [CONDITIONAL]))
    other = TableMachine()
    state = machine.capture()
    other.restore(1, state.batches())
    assert other.feature_level == machine.feature_level == 1


def test_what_begins_with_this_marble_needs_no_time_of_transition() -> None:
    """The first table says so. Whoever creates it with an older member around, or later, says nothing."""
    create = Proposal(
        EntryKind.CREATE_TABLE, 0, payload.encode_create_table("t", pa.schema([("k", pa.int64())]), ["k"])
    )
    for levels, level in (({}, 0), ({"n2": LATEST_LEVEL, "n3": 0}, 0), ({"n2": LATEST_LEVEL, "n3": LATEST_LEVEL}, 1)):
        leader = Leader(**levels)
        for _ in range(2):
            leader.driver.propose([leader.driver.gate.admit(create)])
            leader.turn()
            leader.commit()
            leader.levels.update({2: LATEST_LEVEL, 3: LATEST_LEVEL})
            assert leader.machine.feature_level == level


def test_there_are_more_tables_than_an_older_marble_allows_only_when_no_member_runs_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in ("lsm.catalog", "replica.feature_gate"):
        monkeypatch.setattr(f"marble.{module}.FEW_TABLES_MAX", 3)
    monkeypatch.setattr("marble.replica.feature_gate.CREATIONS_AHEAD", 1)

    def creation(name: str) -> Proposal:
        definition = payload.encode_create_table(name, pa.schema([("k", pa.int64())]), ["k"])
        return Proposal(EntryKind.CREATE_TABLE, 0, definition)

    def tables_after(leader: Leader, names: str) -> int:
        for name in names:
            leader.driver.propose([leader.driver.gate.admit(creation(name))])
            leader.turn()
            leader.commit()
        return leader.machine.table_count

    mixed = Leader(n2=LATEST_LEVEL, n3=FeatureLevel.MANY_TABLES - 1)
    assert tables_after(mixed, "abcde") == 3
    mixed.levels[3] = LATEST_LEVEL
    mixed.driver.gate.admit(creation("lost"))  # Nothing comes of this one.
    assert tables_after(mixed, "de") == 5
    assert mixed.driver.gate.needed == FeatureLevel.MANY_TABLES

    # Older nodes may join for as long as there are few.
    new = Leader(n2=LATEST_LEVEL, n3=LATEST_LEVEL)
    assert tables_after(new, "ab") == 2
    assert new.driver.gate.needed < FeatureLevel.MANY_TABLES


def test_what_a_lost_leadership_let_in_counts_no_more() -> None:
    """The next leader may have thrown it out of the log, and let in a member that does not know it."""
    leader = Leader(n2=LATEST_LEVEL, n3=LATEST_LEVEL)
    leader.driver.gate.check(EntryKind.CONDITIONAL)
    assert leader.driver.gate.needed == LEVEL_OF[EntryKind.CONDITIONAL]
    leader.driver.receive(Envelope(0, Message(MessageKind.HEARTBEAT, 2, 1, 2)))
    leader.turn()
    assert leader.driver.gate.needed == 0
    leader.levels[3] = 0
    with pytest.raises(UsageError, match="node 3 runs an older marble"):
        leader.driver.gate.check(EntryKind.CONDITIONAL)
