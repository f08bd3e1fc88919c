"""What tests do with changes of tables: make some, of every kind, and do them again elsewhere."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any

import pyarrow as pa

import marble
from marble.database import Database, Table
from marble.errors import ConditionError, UsageError
from marble.model.changes import ALTER, BEFORE, DELETE, DELETE_RANGE, DROP, END, KEY, OPERATION, WRITE
from marble.model.requests import TableChange
from marble.model.table_options import TableOptions
from marble.transport.wire.acks import Stamp
from marble.types import EntryKind

PLAIN = pa.schema([pa.field("id", pa.int64()), pa.field("text", pa.string())])
MERGED = pa.schema(
    [
        ("id", pa.int64()),
        ("total", pa.int64()),
        ("writes", pa.int64()),
        ("tags", pa.list_(pa.string())),
        ("x", pa.int8()),
    ]
)
STAMPED = pa.schema([("id", pa.int64()), ("at", pa.timestamp("us", "UTC"))])
KEYS = 12
MERGE = {"total": "sum", "writes": "count", "tags": "append"}


def create(db: Database) -> dict[str, Table]:
    """A table of each sort."""
    return {
        "plain": db.create_table("plain", PLAIN, key=["id"], exist_ok=True),
        "merged": db.create_table("merged", MERGED, key=["id"], merge=MERGE, exist_ok=True),
        "stamped": db.create_table(
            "stamped", STAMPED, key=["id"], ttl=10**6, ttl_column="at", ttl_stamped=True, exist_ok=True
        ),
    }


def rows(name: str, random: Random) -> pa.RecordBatch:
    """A few rows for table `name`, keys more than once among them."""
    ids = [random.randrange(KEYS) for _ in range(random.randrange(1, 4))]
    if name == "plain":
        return pa.record_batch({"id": ids, "text": [random.choice(["a", "b", None]) for _ in ids]}, schema=PLAIN)
    if name == "stamped":
        return pa.record_batch({"id": ids})
    made = [{"id": i, "total": random.randrange(9), "tags": [str(i)], "x": random.choice([1, None])} for i in ids]
    return pa.RecordBatch.from_pylist(made, pa.schema([field for field in MERGED if field.name != "writes"]))


def disturb(db: Database, random: Random) -> None:
    """One write, delete, transaction, or something that must not count, of any table."""
    tables = create(db)
    name = random.choice(list(tables))
    table = tables[name]
    low = random.randrange(KEYS)
    match random.randrange(10):
        case 0 | 1 | 2:
            table.write(rows(name, random))
        case 3:
            table.delete([random.randrange(KEYS), random.randrange(KEYS)])
        case 4:
            table.delete_range(between=(low, random.choice([None, low + 3])))
        case 5:
            with db.transaction() as t:
                t.write("plain", rows("plain", random))
                t.delete_range("merged", between=(low, low + 1))
                t.write("merged", rows("merged", random))
                t.delete("plain", low)
        case 6:
            with contextlib.suppress(ConditionError):
                tables["plain"].write(rows("plain", random), if_absent=True)
        case 7:
            with contextlib.suppress(ConditionError), db.transaction() as t:
                t.require("plain", low, absent=random.random() < 0.5)
                t.delete("plain", low)
                t.write("stamped", rows("stamped", random))
        case 8:
            # The first half of it fits, the second does not: nothing of it may count.
            huge = pa.record_batch({"id": [low, low], "total": [2**62, 2**62], "x": pa.array([1, 1], pa.int8())})
            with contextlib.suppress(UsageError), db.transaction() as t:
                t.write("plain", rows("plain", random))
                t.write("merged", huge)
        case _:
            repeat(db, tables["merged"], rows("merged", random))


def repeat(db: Database, table: Table, batch: pa.RecordBatch) -> None:
    """Send a write twice under one stamp, as a client does whose answer was lost."""
    backend = db._router.host.catalog
    session = backend.propose(EntryKind.OPEN_SESSION, 0, None).result(30).value
    for _ in range(2):
        backend.write_entry(table.info, batch, stamp=Stamp(session, 1)).result(30)


class Mirror:
    """Does again what changes say, beginning with empty tables in memory."""

    def __init__(self, tables: Iterable[Table], closing: contextlib.ExitStack) -> None:
        self.db = closing.enter_context(marble.open(":memory:"))
        for table in tables:
            # Its rows come with the times that they have.
            options = TableOptions(merge=table.info.options.merge)
            self.db._router.create_table(table.name, table.schema, table.key, options)

    def do(self, name: str, batch: pa.RecordBatch) -> None:
        info = self.db.table(name).info
        operations = batch[OPERATION].to_pylist()
        first = 0
        for end in range(1, len(operations) + 1):
            if end < len(operations) and operations[end] == operations[first] in (WRITE, DELETE):
                continue
            part, operation = batch.slice(first, end - first), operations[first]
            if operation == WRITE:
                columns = [part[each] for each in info.schema.names]
                self._change(
                    TableChange(EntryKind.WRITE, info, pa.RecordBatch.from_arrays(columns, schema=info.schema))
                )
            elif operation == DELETE:
                keys = pa.RecordBatch.from_arrays([part[each] for each in info.key], schema=info.key_schema)
                self._change(TableChange(EntryKind.DELETE, info, keys))
            else:
                assert operation in (DELETE_RANGE, DROP)
                lower, upper = part[KEY][0].as_py(), part[END][0].as_py()
                self._change(TableChange(EntryKind.DELETE_RANGE, info, None, lower, upper))
            first = end

    def _change(self, change: TableChange) -> None:
        self.db._router.run(self.db._router.change([change]))

    def rows(self, name: str) -> list[dict[str, object]]:
        return self.db.table(name).scan().to_table().to_pylist()


class Ledger:
    """Knows a table by changes that say what was there before, holds each to what came before it, and keeps a total by taking back."""

    def __init__(self, column: str) -> None:
        self.rows: dict[bytes, dict[str, object]] = {}
        self.total = 0
        self.changes = 0
        self._column = column

    def take(self, batch: pa.RecordBatch) -> None:
        names = batch.schema.names[: batch.schema.names.index(BEFORE)]
        for change in batch.to_pylist():
            key, end, before, operation = (change[name] for name in (KEY, END, BEFORE, OPERATION))
            if operation in (DELETE_RANGE, DROP):
                self.rows = {each: row for each, row in self.rows.items() if each < key or (end and each >= end)}
                self.total = sum(self._value(row) for row in self.rows.values())
                continue
            if operation == ALTER:
                self.rows = {each: {n: row.get(n, change[n]) for n in names} for each, row in self.rows.items()}
                continue
            assert before == self.rows.pop(key, None), change
            self.total -= self._value(before)
            if operation == WRITE:
                self.rows[key] = {name: change[name] for name in names}
                self.total += self._value(change)
            self.changes += 1

    def _value(self, row: Mapping[str, Any] | None) -> int:
        return 0 if row is None else row[self._column] or 0

    def check(self, table: Table) -> None:
        rows = sorted(table.scan().to_table().to_pylist(), key=str)
        assert sorted(self.rows.values(), key=str) == rows
        assert self.total == sum(row[self._column] or 0 for row in rows)
