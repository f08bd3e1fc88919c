"""CPU time of applying entries, without log or network: ``python bench/apply.py [NAME...]``.

Each line is one kind of entry. "one" is a call with one small entry, followed by `TableMachine.read`. "further" is each further entry
in a call with 64. "no GIL" is a call of the native applier alone. "large" is an entry of 10,000 rows. The table has 100,000 rows, of
which half are in a file.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable
from typing import Final

import numpy as np
import pyarrow as pa

from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.lsm import payload
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.conditions import ConditionKind
from marble.model.joint_changes import JointStep, StepKind
from marble.model.table_options import TableOptions
from marble.runtime.memory_files import MemoryFiles
from marble.types import EntryKind

SCHEMA: Final = pa.schema([pa.field("id", pa.int64(), nullable=False), ("n", pa.int64()), ("text", pa.string())])
ROWS: Final = 100_000
LARGE: Final = 10_000
SESSION: Final = 2

Keys = np.ndarray
Entry = tuple[EntryKind, int, pa.Buffer]


def rows(keys: Keys) -> pa.Buffer:
    """Those with these keys."""
    return payload.encode_rows(pa.record_batch([keys, np.ones_like(keys), ["some text"] * len(keys)], schema=SCHEMA))


def columns(keys: Keys, *names: str) -> pa.Buffer:
    """The keys, and a 1 for each of `names`."""
    return payload.encode_rows(pa.record_batch({"id": keys} | {name: np.ones_like(keys) for name in names}))


def write(keys: Keys) -> list[Entry]:
    """An upsert, or a merge."""
    return [(EntryKind.WRITE, 1, rows(keys))]


def delete(keys: Keys) -> list[Entry]:
    """By keys."""
    return [(EntryKind.DELETE, 1, columns(keys))]


def delete_range(keys: Keys) -> list[Entry]:
    """Of as many rows as `keys` has."""
    ends = pa.record_batch([[keys[0], keys[0] + len(keys)]], pa.schema([SCHEMA.field(0)]))
    operation = payload.Operation(
        EntryKind.DELETE_RANGE, 1, payload.encode_range(*KeyCodec(ends.schema).encode(ends).to_pylist())
    )
    return [(EntryKind.TRANSACTION, 0, payload.encode_transaction([operation]))]


def compare_and_set(keys: Keys) -> list[Entry]:
    """With a condition that holds."""
    condition = payload.Condition(ConditionKind.EQUALS, 1, columns(keys, "n"), ("n",))
    operation = payload.Operation(EntryKind.WRITE, 1, rows(keys))
    return [(EntryKind.CONDITIONAL, 0, payload.encode_conditional([condition], [operation]))]


def add(keys: Keys) -> list[Entry]:
    """To at most 1,000 rows, each by an operation of its own."""
    operations = [payload.Operation(EntryKind.ADD, 1, columns(key, "n"), ("n",)) for key in keys[:1000].reshape(-1, 1)]
    return [(EntryKind.ADJUSTMENT, 0, payload.encode_conditional([], operations))]


def two_phases(keys: Keys) -> list[Entry]:
    """The prepare and the commit step of a distributed transaction."""
    operations = [payload.Operation(EntryKind.WRITE, 1, rows(keys))]
    steps = JointStep(StepKind.HOLD, 1, 7), JointStep(StepKind.MAKE, 1, times=(1,))
    return [(EntryKind.JOINT, 0, payload.encode_step(step, operations)) for step in steps]


MERGE: Final = TableOptions(merge=(("n", "sum"),))
BEFORE: Final = TableOptions(keep_before=True)
CASES: Final[dict[str, tuple[Callable[[Keys], list[Entry]], TableOptions]]] = {
    "write": (write, TableOptions()),
    "previous schema": (write, TableOptions()),
    "indexed": (write, TableOptions()),
    "before-images": (write, BEFORE),
    "merge": (write, MERGE),
    "delete": (delete, TableOptions()),
    "range": (delete_range, TableOptions()),
    "range, before-images": (delete_range, BEFORE),
    "condition": (compare_and_set, TableOptions()),
    "add": (add, TableOptions()),
    "prepare, commit": (two_phases, TableOptions()),
}


def filled(name: str) -> TableMachine:
    """With the table of this case, and a session."""
    machine = TableMachine(files=TableFiles(MemoryFiles()))

    def apply(*proposals: Proposal) -> None:
        for result in machine.apply(build_entries(0, machine.applied_index + 1, 1, proposals, 1)):
            result.raise_for_error()

    create = payload.encode_create_table("t", SCHEMA, ["id"], CASES[name][1])
    apply(Proposal(*payload.creation_of(create), create), Proposal(EntryKind.OPEN_SESSION))
    apply(Proposal(EntryKind.WRITE, 1, rows(np.arange(0, ROWS, 2))))
    machine.spill = True
    list(machine.capture().batches())
    apply(Proposal(EntryKind.WRITE, 1, rows(np.arange(1, ROWS, 2))))
    if name == "previous schema":
        change = Alteration(add=pa.record_batch({"more": [7]}))
        apply(Proposal(EntryKind.ALTER_TABLE, 1, payload.encode_alter_table(change)))
    if name == "indexed":
        apply(Proposal(EntryKind.INDEX_TABLE, 1, payload.encode_index(["n"])))
    return machine


def measure(name: str, size: int, together: int, calls: int, *, native: bool = False) -> float:
    """Microseconds for a call with `together` entries of `size` rows."""
    machine, rng = filled(name), np.random.default_rng(1)
    keys = rng.permutation(ROWS).reshape(-1, size)
    if name.startswith("range"):
        keys = np.arange(ROWS).reshape(-1, size)[rng.permutation(len(keys))]
    entries = itertools.chain.from_iterable(map(CASES[name][0], keys))
    proposals = [
        Proposal(*entry, SESSION, at) for at, entry in enumerate(itertools.islice(entries, together * calls), 1)
    ]
    first = machine.applied_index + 1
    batches = [
        build_entries(0, first + at, 1, proposals[at : at + together], 1) for at in range(0, len(proposals), together)
    ]
    machine.apply(batches[0])
    begun = time.thread_time()
    for batch in batches[1:]:
        if not (native and machine.applier.apply_without_gil(batch)):
            machine.apply(batch)
            machine.read(1)
    return (time.thread_time() - begun) / (len(batches) - 1) * 1e6


def main() -> None:
    """Print the best of three runs of each case."""
    print(f"{'us of CPU':22}{'one':>9}{'further':>9}{'no GIL':>9}{'large':>9}")
    for name in sys.argv[1:] or CASES:
        one, many, large = (
            min(measure(name, *each) for _ in range(3)) for each in ((1, 1, 1000), (1, 64, 30), (LARGE, 1, 9))
        )
        native = min(measure(name, 1, 1, 1000, native=hasattr(TableMachine, "applier")) for _ in range(3))
        print(f"{name:22}{one:9.1f}{(many - one) / 63:9.1f}{native:9.1f}{large:9.0f}", flush=True)


if __name__ == "__main__":
    main()
