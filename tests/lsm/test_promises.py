"""A partition that has promised that its integers fit into floats: whatever would break that is refused, and nothing else."""

from __future__ import annotations

import pyarrow as pa
import pytest

from marble._core.raft import Proposal, build_entries
from marble.errors import UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.lsm.payload import Operation
from marble.model.alteration import Alteration
from marble.model.key_ranges import KeySpan
from marble.model.table_options import TableOptions
from marble.types import EntryKind

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False), ("n", pa.int64()), ("total", pa.int64())])
FLOATS = Alteration(widen=pa.schema([("n", pa.float64()), ("total", pa.float64())]))
MOST = 2**53
NUMBER = 7


class Group:
    """A partition's machine, to which entries come one by one."""

    def __init__(self, *, merge: bool = False) -> None:
        self.machine = TableMachine()
        options = TableOptions(merge=(("total", "sum"),) if merge else ())
        self.apply(EntryKind.CREATE_TABLE, payload.encode_create_table("t", SCHEMA, ["k"], options), 0)

    def apply(self, kind: EntryKind, body: pa.Buffer, table: int = 1) -> int:
        entry = build_entries(0, self.machine.applied_index + 1, 1, [Proposal(kind, table, body)])
        (result,) = self.machine.apply(entry)
        return result.raise_for_error()

    def promise(self, number: int = NUMBER, change: Alteration = FLOATS) -> int:
        return self.apply(EntryKind.ALTER_JOINTLY, payload.encode_alter_partitioned(change, number))

    def write(self, n: int, total: int = 0, kind: EntryKind = EntryKind.WRITE) -> int:
        return self.apply(kind, rows(n, total))

    def restart(self) -> None:
        state = self.machine.capture()
        self.machine = TableMachine()
        self.machine.restore(state.applied_index, state.batches())


def rows(n: int, total: int = 0) -> pa.Buffer:
    return payload.encode_rows(pa.RecordBatch.from_pylist([{"k": 1, "n": n, "total": total}], SCHEMA))


def test_it_refuses_what_does_not_fit_until_the_table_is_altered() -> None:
    group = Group()
    group.write(MOST)
    group.promise()
    for _ in range(2):
        for wrong in (MOST + 1, -MOST - 1, 2**63 - 1, -(2**63)):
            with pytest.raises(
                UsageError, match=f"'n' cannot become double.*there is {wrong:,}. That change is in progress"
            ):
                group.write(wrong)
        assert group.write(-MOST) == 1
        operations = [Operation(EntryKind.WRITE, 1, rows(MOST + 1))]
        with pytest.raises(UsageError, match="cannot become double"):
            group.apply(EntryKind.TRANSACTION, payload.encode_transaction(operations), 0)
        group.restart()
    group.apply(EntryKind.ALTER_TO_FLOATS, payload.encode_alter_partitioned(FLOATS, NUMBER))
    assert group.machine.table("t").promised is None
    assert group.machine.read("t").scan().read_all()["n"].to_pylist() == [float(-MOST)]


def test_what_is_there_already_hinders_it() -> None:
    group = Group()
    group.write(MOST + 1)
    with pytest.raises(UsageError, match="there is 9,007,199,254,740,993"):
        group.promise()
    group.write(MOST + 2)  # Nothing was promised.


def test_sums_count_as_they_become() -> None:
    group = Group(merge=True)
    group.write(0, MOST)
    group.promise()
    with pytest.raises(UsageError, match=r"'total' cannot become double.*there is 9,007,199,254,740,993"):
        group.write(0, 1)
    group.write(0, -1)


def test_rows_of_another_partition_count_too() -> None:
    group = Group()
    group.apply(EntryKind.SET_SPAN, payload.encode_span(KeySpan(0, closed=True)))
    group.promise()
    with pytest.raises(UsageError, match="cannot become double"):
        group.write(MOST + 1, kind=EntryKind.FILL_SPAN)
    group.write(MOST, kind=EntryKind.FILL_SPAN)


def test_only_who_comes_later_takes_its_place() -> None:
    group = Group()
    group.promise()
    assert group.promise() == 0  # As somebody who did not hear the answer.
    other = Alteration(widen=pa.schema([("n", pa.float64())]))
    for number in (NUMBER, NUMBER - 1):
        with pytest.raises(UsageError, match="being altered by another client: try again"):
            group.promise(number, other)
    group.promise(NUMBER + 1, other)
    group.write(0, MOST + 1)
    group.promise(NUMBER, Alteration())  # That one is over already.
    with pytest.raises(UsageError, match="'n' cannot become double"):
        group.write(MOST + 1)
    group.promise(NUMBER + 1, Alteration())
    group.write(MOST + 1)


@pytest.mark.parametrize("wrong", [pa.schema([("k", pa.float64())]), pa.schema([("m", pa.float64())])])
def test_it_promises_nothing_that_cannot_be(wrong: pa.Schema) -> None:
    group = Group()
    with pytest.raises(UsageError, match=r"is in the key|has no column 'm'"):
        group.promise(change=Alteration(widen=wrong))
    assert group.machine.table("t").promised is None
