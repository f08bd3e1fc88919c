"""Named consumers of append-only tables. `marble.model.queues` says where their positions are.

Invariant: a batch commits only if the stored position is the one at which it begins. So two processes with one name never both commit
a row, and after any doubt a consumer continues from the stored position.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import pyarrow as pa

from marble.database.changes import check_timeout
from marble.database.read_arguments import check_count
from marble.database.table import Table
from marble.database.transaction import Transaction
from marble.errors import ConditionError, OutcomeUnknownError, Reason, UnavailableError, UsageError
from marble.model.queues import PURGED, Position, key_at, position_after, position_in, position_row
from marble.model.table_options import POSITION

BATCH_BYTES_MAX: Final = 64 << 20
"""A batch ends once it has so much."""

DOUBTS: Final = (ConditionError, OutcomeUnknownError, UnavailableError)
"""After these errors of a commit, a consumer continues from the stored position."""

_log = logging.getLogger("marble.client")


def check_consumer(table: Table, name: object) -> None:
    """Raise UsageError unless `table` can have a consumer of this `name`."""
    if not table.info.options.append_only:
        raise UsageError(
            f"table {table.name!r} has a key: follow it with changes(). Consumers read tables with key=None"
        )
    if table.info.options.ttl_us:
        raise UsageError(
            f"the rows of table {table.name!r} may expire unread: give it queue_bytes_max in place of a ttl"
        )
    if table.whole is not table.info:
        raise UsageError(f"give the whole table {table.name!r}, and name its partitions with partitions=")
    if not isinstance(name, str) or name == PURGED:
        raise UsageError(f"the name of a consumer is a string that is not empty, not {name!r:.80}")


class ConsumerBatch:
    """Consecutive rows of one partition.

    Attributes
    ----------
    partition
        Its number; 0 in a table without partitions.
    rows
        Without the columns ``_index`` and ``_row``.
    is_committed
        Whether `transaction` is known to have committed.
    """

    def __init__(self, consumer: Consumer, partition: int, start: Position, rows: pa.RecordBatch) -> None:
        self.partition, self.rows, self.is_committed = partition, rows.drop_columns(POSITION.names), False
        self._consumer, self._start, self._end = consumer, start, position_after(consumer._table.info, rows)
        self._is_begun = False

    @contextlib.contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """A transaction that also advances the consumer past this batch.

        A conflict, a timeout or another process's commit of these rows raises nothing. After these and any other error, the consumer
        continues from its stored position.
        """
        try:
            with self._consumer._transaction() as t:
                self._advance(t)
                yield t
            self.is_committed = True
        except DOUBTS as error:
            self._check_doubt(error)

    def _advance(self, t: Transaction) -> None:
        consumer = self._consumer
        if self._is_begun or consumer._batch is not self:
            raise UsageError("a batch has one transaction, before the next batch is read")
        self._is_begun, key = True, (self.partition, consumer.name)
        t.require(consumer.positions, key, equals=position_row(*key, self._start))
        t.write(consumer.positions, position_row(*key, self._end))

    def _check_doubt(self, error: Exception) -> None:
        """Raise `error` if one of the caller's own conditions has failed."""
        consumer = self._consumer
        with contextlib.suppress(UnavailableError):
            is_condition = isinstance(error, ConditionError) and not error.is_conflict
            if is_condition and consumer._stored(self.partition) == self._start:
                raise error
        _log.warning("consumer %r continues from its stored position: %s", consumer.name, error)


class Consumer:
    """Iterate over it for a `ConsumerBatch` at a time, and commit each. Made by `Database.consumer`. One thread uses it.

    Attributes
    ----------
    positions
        The table with the position of each consumer in each partition.

    Raises
    ------
    UsageError
        From the iteration, if the previous batch had no transaction, or a queue has purged unread rows beyond its quota.
    """

    def __init__(
        self,
        transaction: Callable[[], Transaction],
        table: Table,
        positions: Table,
        name: str,
        partitions: Sequence[int],
        batch_rows_max: int,
        timeout_s: float | None,
    ) -> None:
        if not check_count(batch_rows_max, "batch_rows_max") or not partitions:
            raise UsageError("a consumer needs at least one partition, and a batch_rows_max of at least 1")
        self.name, self.positions = name, positions
        self._transaction, self._table = transaction, table
        self._batch_rows_max, self._timeout_s = batch_rows_max, check_timeout(timeout_s)
        self._partitions = deque(partitions)
        self._batch: ConsumerBatch | None = None
        self._known: dict[int, Position] = {}
        for partition in partitions:
            self._register(partition)

    def __iter__(self) -> Iterator[ConsumerBatch]:
        self._restart()
        while batch := self._next_batch() or self._await_batch():
            yield batch

    def drop(self) -> None:
        """Delete its positions, so that a queue keeps nothing for it. Under the same name it would begin with the oldest row again."""
        with self._transaction() as t:
            t.delete(self.positions, [(partition, self.name) for partition in self._partitions])

    @property
    def _followed(self) -> Table:
        """What to follow while it waits for rows."""
        table = self._table
        return table.partition(self._partitions[0]) if table.partitions and len(self._partitions) == 1 else table

    def _restart(self) -> None:
        self._batch, self._known = None, {}

    def _await_batch(self) -> ConsumerBatch | None:
        if self._timeout_s == 0:
            return None
        with self._followed.changes(timeout_s=self._timeout_s) as changes:
            while not (batch := self._next_batch()) and next(changes, None) is not None:
                continue
        return batch

    def _next_batch(self) -> ConsumerBatch | None:
        """Of the next partition that has unread rows. It does not wait for any."""
        if (last := self._batch) is not None and not last._is_begun:
            raise UsageError("the previous batch was not committed: use `with batch.transaction()`")
        if last is not None and last.is_committed:
            self._known[last.partition] = last._end
        elif last is not None:
            del self._known[last.partition]
        self._batch = None
        for _ in range(len(self._partitions)):
            self._partitions.rotate(-1)
            if batch := self._read(self._partitions[-1]):
                self._batch = batch
                return batch
        return None

    def _read(self, partition: int) -> ConsumerBatch | None:
        if (start := self._known.get(partition) or self._stored(partition)) is None:
            raise UsageError(f"consumer {self.name!r} of table {self._table.name!r} was dropped")
        self._known[partition] = start
        key, found, nbytes = key_at(self._table.info, partition, start), [], 0
        for rows in self._table.scan(prefix=key[:-2] or None, between=(start, None), limit=self._batch_rows_max):
            found.append(rows)
            if (nbytes := nbytes + rows.nbytes) >= BATCH_BYTES_MAX:
                break
        # After the scan, so that it covers every purge that the scan has seen.
        if self._table.info.options.queue_bytes_max and position_in(self.positions.get((partition, PURGED))) > start:
            if self._stored(partition) == start:
                raise self._missed(partition)
            del self._known[partition]  # Another process has read them.
            return self._read(partition)
        if not any(map(len, found)):
            return None
        return ConsumerBatch(self, partition, start, found[0] if len(found) == 1 else pa.concat_batches(found))

    def _stored(self, partition: int) -> Position | None:
        row = self.positions.get((partition, self.name))
        return None if row is None else position_in(row)

    def _register(self, partition: int) -> None:
        while self._stored(partition) is None:
            with contextlib.suppress(ConditionError), self._transaction() as t:
                purged = position_in(t.get(self.positions, (partition, PURGED)))
                t.write(self.positions, position_row(partition, PURGED, purged))
                t.write(self.positions, position_row(partition, self.name, purged), if_absent=True)

    def _missed(self, partition: int) -> UsageError:
        where = f"partition {partition} of " if self._table.partitions else ""
        return UsageError(
            f"consumer {self.name!r} has missed rows: {where}queue {self._table.name!r} exceeded queue_bytes_max "
            f"({self._table.info.options.queue_bytes_max:,}). To continue with the oldest row that is left, call its drop() and "
            "open it again"
        ).because(Reason.CHANGES_PURGED)
