"""A `marble.database.Backend` without Raft, log or network: each call is an entry that is applied at once."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future

import pyarrow as pa

from marble._core.raft import Proposal, build_entries
from marble.errors import ConditionError, UsageError
from marble.lsm import payload
from marble.lsm.machine import TableMachine
from marble.model.alteration import Alteration
from marble.model.requests import ScanRequest, TableChange, TableCondition
from marble.model.schema import TableInfo
from marble.model.table_options import TableOptions
from marble.node.local_replica import scan_view
from marble.types import EntryKind


class MachineBackend:
    """Keeps every entry it made in ``entries``, so that a test can apply them to another machine."""

    def __init__(self, entry_bytes_max: int = 1 << 20) -> None:
        self.machine = TableMachine()
        self.entries: list[pa.RecordBatch] = []
        self.entry_bytes_max = entry_bytes_max
        self.reads: list[str] = []
        self.closed = False

    def propose(self, kind: EntryKind, table: int, data: pa.Buffer | None) -> tuple[int, int]:
        """Apply one entry and return its index and value."""
        self._check_open()
        if data is not None:
            payload.check_entry_size(data, self.entry_bytes_max, "the batch")
        index = self.machine.applied_index + 1
        entries = build_entries(1, index, 1, [Proposal(kind, table, data)])
        self.entries.append(entries)
        (result,) = self.machine.apply(entries)
        return index, result.raise_for_error()

    def _check_open(self) -> None:
        if self.closed:
            raise UsageError("the database is closed")

    def _later(self, kind: EntryKind, table: int, data: pa.Buffer) -> Future[int]:
        future: Future[int] = Future()
        try:
            future.set_result(self.propose(kind, table, data)[0])
        except (UsageError, ConditionError) as error:
            future.set_exception(error)
        return future

    def create_table(
        self, name: str, schema: pa.Schema, key: Sequence[str], options: TableOptions, local: bool
    ) -> TableInfo:
        if local:
            raise UsageError("no local tables here")
        _, id_ = self.propose(EntryKind.CREATE_TABLE, 0, payload.encode_create_table(name, schema, key, options))
        return self.machine.table(id_)

    def alter_jointly(self, table: TableInfo, number: int, change: Alteration | None) -> int:
        data = payload.encode_alter_partitioned(change or Alteration(), number)
        return self.propose(EntryKind.ALTER_JOINTLY, table.id if change else 0, data)[1]

    def index_table(self, table: TableInfo, columns: Sequence[str], *, dropped: bool) -> bool:
        return bool(self.propose(EntryKind.INDEX_TABLE, table.id, payload.encode_index(columns, dropped=dropped))[1])

    def drop_table(self, table: TableInfo) -> int:
        return self.propose(EntryKind.DROP_TABLE, 0, payload.encode_drop_table(table.name))[0]

    def tables(self) -> Sequence[TableInfo]:
        self._check_open()
        return self.machine.tables()

    def write(self, table: TableInfo, batch: pa.RecordBatch) -> Future[int]:
        return self._later(EntryKind.WRITE, table.id, payload.encode_rows(batch))

    def delete(self, table: TableInfo, keys: pa.RecordBatch) -> Future[int]:
        return self._later(EntryKind.DELETE, table.id, payload.encode_rows(keys))

    def change(self, changes: Sequence[TableChange], conditions: Sequence[TableCondition] = ()) -> Future[int]:
        kind, table, data = payload.encode_changes(changes, conditions)
        return self._later(kind, table, data)

    def get_many(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> pa.RecordBatch:
        self._check_open()
        self.reads.append(consistency)
        return self.machine.read(table.id, at_index).get_many(keys)

    def get_many_indexed(
        self, table: TableInfo, keys: pa.RecordBatch, consistency: str, at_index: int | None
    ) -> tuple[pa.RecordBatch, int]:
        return self.get_many(table, keys, consistency, at_index), self.machine.applied_index

    def scan(self, table: TableInfo, request: ScanRequest) -> pa.RecordBatchReader:
        self._check_open()
        self.reads.append(request.consistency)
        return scan_view(self.machine.read(table.id, request.at_index), request)

    def find(self, name: str) -> TableInfo | None:
        return next((info for info in self.tables() if info.name == name), None)

    def status(self) -> dict[str, object]:
        return {"applied_index": self.machine.applied_index}

    def close(self) -> None:
        self.closed = True
