"""What one group does for transactions that are spread over several: it holds, decides, makes and forgets."""

from __future__ import annotations

from collections.abc import Sequence

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries
from marble.errors import ConditionError, UnavailableError, UsageError
from marble.lsm import payload
from marble.lsm.joint_changes import with_parts
from marble.lsm.machine import TableMachine
from marble.model.conditions import ConditionKind
from marble.model.joint_changes import DECIDE_US, JointStep, StepKind
from marble.model.leases import LEASES, LeaseAction, LeaseRequest
from marble.model.requests import TableChange, TableCondition
from marble.model.table_options import TableOptions
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), ("n", pa.int64())])
OTHER = 77
T, T2 = 2**63 + 1, 5


class Group:
    """A machine, to which entries come one by one, each a microsecond after the last."""

    def __init__(self, options: TableOptions | None = None) -> None:
        self.machine = TableMachine()
        self.now = 1_000
        self.apply(EntryKind.CREATE_TABLE, payload.encode_create_table("t", SCHEMA, ["k"], options or TableOptions()))
        self.table = self.machine.table("t")

    def apply(self, kind: EntryKind, body: pa.Buffer, table: int = 0, stamp: tuple[int, int] = (0, 0)) -> int:
        self.now += 1
        proposal = Proposal(kind, table, body, *stamp)
        (result,) = self.machine.apply(build_entries(0, self.machine.applied_index + 1, 1, [proposal], self.now))
        return result.raise_for_error()

    def step(
        self, step: JointStep, changes: Sequence[TableChange] = (), conditions: Sequence[TableCondition] = ()
    ) -> int:
        return self.apply(*payload.encode_together(changes, conditions, step))

    def write(self, k: int, n: int, stamp: tuple[int, int] = (0, 0)) -> int:
        return self.apply(EntryKind.WRITE, payload.encode_rows(rows(k, n)), self.table.id, stamp)

    def hold(self, change: TableChange, conditions: Sequence[TableCondition] = (), transaction: int = T) -> int:
        return self.step(JointStep(StepKind.HOLD, transaction, OTHER), [change], conditions)

    def make(self, change: TableChange, decided: int = 0, transaction: int = T) -> int:
        return self.step(JointStep(StepKind.MAKE, transaction, times=(decided,)), [change])

    def rows(self) -> dict[int, int]:
        return {row["k"]: row["n"] for row in self.machine.read("t").scan().read_all().to_pylist()}

    def restart(self) -> None:
        state = self.machine.capture()
        self.machine = TableMachine()
        self.machine.restore(state.applied_index, state.batches())


def rows(k: int, n: int) -> pa.RecordBatch:
    return pa.RecordBatch.from_pylist([{"k": k, "n": n}], SCHEMA)


@pytest.fixture(params=[False, True], ids=["", "restarted"])
def group(request: pytest.FixtureRequest) -> Group:
    """One that, for half of the tests, begins anew from a snapshot before each entry."""
    made = Group()
    if request.param:
        apply = made.apply

        def restart_first(*arguments: object) -> int:
            made.restart()
            return apply(*arguments)  # type: ignore[arg-type]

        made.apply = restart_first  # type: ignore[method-assign]
    return made


def writing(group: Group, k: int, n: int) -> TableChange:
    return TableChange(EntryKind.WRITE, group.table, rows(k, n))


def test_what_is_held_changes_with_the_transaction_alone(group: Group) -> None:
    group.write(1, 10)
    group.write(2, 20)
    change = writing(group, 1, 11)
    assert group.hold(change) == group.now
    assert group.rows() == {1: 10, 2: 20}
    deleted = payload.encode_rows(pa.RecordBatch.from_pylist([{"k": 1}], group.table.key_schema))
    there = TableCondition(ConditionKind.EXISTS, group.table, rows(1, 0).select(["k"]))
    for refused in (
        lambda: group.write(1, 12),
        lambda: group.apply(EntryKind.DELETE, deleted, group.table.id),
        lambda: group.apply(EntryKind.DELETE_RANGE, payload.encode_range(b"", None), group.table.id),
        lambda: group.apply(*payload.encode_together([writing(group, 3, 1)], [there])),
        lambda: group.hold(change, transaction=T2),
        lambda: group.apply(EntryKind.DROP_TABLE, payload.encode_drop_table("t")),
    ):
        with pytest.raises(UnavailableError, match="has locked these rows"):
            refused()
    group.write(2, 21)
    group.write(3, 30)
    assert group.make(change) == 1
    assert group.rows() == {1: 11, 2: 21, 3: 30}
    group.write(1, 12)
    with pytest.raises(UsageError, match="has been made, or was given up"):
        group.make(change)
    assert group.rows()[1] == 12


def test_it_may_be_let_go_and_held_again(group: Group) -> None:
    change = writing(group, 1, 1)
    assert group.hold(change) == group.hold(change)
    group.step(JointStep(StepKind.DROP, T))
    group.step(JointStep(StepKind.DROP, T))
    group.write(1, 2)
    assert group.rows() == {1: 2}
    with pytest.raises(UsageError):
        group.make(change)


def test_what_is_made_is_what_was_held(group: Group) -> None:
    group.hold(writing(group, 1, 1))
    with pytest.raises(UsageError, match="held something else"):
        group.make(writing(group, 1, 2))
    assert group.make(writing(group, 1, 1)) == 1


def test_a_condition_is_judged_when_its_row_is_held(group: Group) -> None:
    absent = TableCondition(ConditionKind.ABSENT, group.table, rows(1, 0).select(["k"]))
    group.hold(writing(group, 2, 2), [absent])
    with pytest.raises(UnavailableError):
        group.write(1, 1)
    group.make(writing(group, 2, 2))
    group.write(1, 1)
    with pytest.raises(ConditionError):
        group.hold(writing(group, 2, 3), [absent], T2)
    group.write(2, 4)


def test_a_refusal_for_now_is_not_what_a_repeat_gets(group: Group) -> None:
    session = group.apply(EntryKind.OPEN_SESSION, None)  # type: ignore[arg-type]
    group.hold(writing(group, 1, 1))
    with pytest.raises(UnavailableError):
        group.write(1, 2, (session, 1))
    group.step(JointStep(StepKind.DROP, T))
    for _ in range(2):
        assert group.write(1, 2, (session, 1)) == 1
    assert group.rows() == {1: 2}


def test_one_decision_stands(group: Group) -> None:
    held = group.now
    decide = JointStep(StepKind.DECIDE, T, times=(held, held), numbers=(3, 4))
    decided = group.step(decide, [writing(group, 1, 1)])
    assert decided == group.now
    group.write(1, 2)
    assert group.step(decide, [writing(group, 1, 1)]) == decided
    assert group.step(JointStep(StepKind.ASK, T)) == decided
    assert group.rows() == {1: 2}
    assert group.machine.joint.decided[T].groups == (3, 4)
    group.step(JointStep(StepKind.FORGET, numbers=(T,)))
    assert not group.machine.joint.decided


def test_who_asks_first_has_it_given_up(group: Group) -> None:
    decide = JointStep(StepKind.DECIDE, T, times=(group.now, group.now), numbers=(3,))
    assert group.step(JointStep(StepKind.ASK, T)) == 0
    assert group.step(decide, [writing(group, 1, 1)]) == 0
    group.now += DECIDE_US  # After this nobody needs the note.
    assert group.step(decide, [writing(group, 1, 1)]) == 0
    group.step(JointStep(StepKind.FORGET))
    assert group.rows() == {}
    assert not group.machine.joint.decided


def test_a_decision_that_does_nothing_is_no_change() -> None:
    """One that comes again, after it was given up, or too late."""
    group = Group()
    steps = [JointStep(StepKind.DECIDE, each, times=(group.now, group.now), numbers=(3,)) for each in (T, T, T2, 6)]
    group.step(JointStep(StepKind.ASK, T2))
    first = group.machine.applied_index + 1
    for step in steps:
        group.now += DECIDE_US * (step is steps[-1])
        group.step(step, [writing(group, 1, 1)])
    assert group.machine.outcomes.known(first, first + 4).refused == {first + 1, first + 2, first + 3}


def test_no_group_is_earlier_than_the_one_before(group: Group) -> None:
    later = group.now + 3
    decide = JointStep(StepKind.DECIDE, T, times=(group.now, later), numbers=(3,))
    with pytest.raises(UnavailableError, match="the clocks of two partitions differ"):
        group.step(decide, [writing(group, 1, 1)])
    group.now = later
    assert group.step(decide, [writing(group, 1, 1)])
    group.hold(writing(group, 2, 2), transaction=T2)
    with pytest.raises(UnavailableError, match="the clocks"):
        group.make(writing(group, 2, 2), group.now + 10, T2)
    group.now += 10
    group.make(writing(group, 2, 2), group.now, T2)
    assert group.rows() == {1: 1, 2: 2}


def test_nobody_gets_a_lease_that_is_still_demanded(group: Group) -> None:
    def ask(action: LeaseAction, holder: int) -> int:
        return group.apply(EntryKind.LEASE, payload.encode_lease(LeaseRequest(action, "l", holder)))

    token = ask(LeaseAction.TAKE, 1)
    name = pa.record_batch([pa.array(["l"]), pa.array([token], pa.uint64())], LEASES.schema)
    held = TableCondition(ConditionKind.EQUALS, LEASES, name)
    group.hold(writing(group, 1, 1), [held])
    assert ask(LeaseAction.RELEASE, 1) == token
    assert ask(LeaseAction.TAKE, 2) < 0
    group.make(writing(group, 1, 1))
    assert ask(LeaseAction.TAKE, 2) > token


def test_a_moment_is_shown_with_what_was_decided_by_then(group: Group) -> None:
    group.write(1, 10)
    group.write(2, 20)
    group.hold(writing(group, 1, 11))
    state = group.machine._history.present
    gone = TableChange(EntryKind.DELETE_RANGE, group.table, lower=b"", upper=None)
    info = group.machine.table("t")
    shown = with_parts(state.tables[info.id], info, info.held, 9, group.now)
    assert {row["k"]: row["n"] for batch in shown.reader.scan() for row in batch.to_pylist()} == {1: 11, 2: 20}
    assert group.rows() == {1: 10, 2: 20}
    group.make(writing(group, 1, 11))
    group.hold(gone)
    info = group.machine.table("t")
    shown = with_parts(group.machine._history.present.tables[info.id], info, info.held, 9, group.now)
    assert not [batch for batch in shown.reader.scan() if batch.num_rows]


def test_sums_are_those_of_when_they_are_made() -> None:
    group = Group(TableOptions(merge=(("n", "sum"),)))
    group.write(1, 1)
    group.hold(writing(group, 1, 1))
    group.make(writing(group, 1, 1))
    assert group.rows() == {1: 2}


def test_rows_that_expire_are_not_added_to() -> None:
    group = Group()
    schema = pa.schema([*SCHEMA, ("at", pa.timestamp("us"))])
    options = TableOptions(ttl_column="at", ttl_us=10**9, merge=(("n", "sum"),))
    group.apply(EntryKind.CREATE_TABLE, payload.encode_create_table("dated", schema, ["k"], options))
    row = pa.RecordBatch.from_pylist([{"k": 1, "n": 1, "at": None}], schema)
    with pytest.raises(UsageError, match="cannot add to rows that expire"):
        group.hold(TableChange(EntryKind.WRITE, group.machine.table("dated"), row))
