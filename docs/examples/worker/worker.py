"""Totals sales by minute and city, exactly once, in any number of processes.

``python worker.py cluster.toml 1 sales`` runs node 1 and counts the rows of a table. With Kafka's
brokers at the end, it counts the messages of a topic.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import sys
import time
import tomllib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc

import marble

TEXT, NUMBER = pa.string(), pa.int64()
SALES = pa.schema({"id": TEXT, "time": TEXT, "city": TEXT, "cents": NUMBER})
SUMS = {"sales": NUMBER, "cents": NUMBER}
TOTALS = pa.schema({"source": NUMBER, "minute": TEXT, "city": TEXT, **SUMS})
OFFSETS = pa.schema({"source": NUMBER, "topic_id": TEXT, "offset": NUMBER})

PASSING = (marble.ConditionError, marble.OutcomeUnknownError, marble.UnavailableError)


def summed(source: int, sales: pa.Table, sign: int = 1) -> pa.Table:
    """Aggregate `sales` by minute and city, to keep the write small."""
    rows = pa.table(
        {
            "source": pa.repeat(source, len(sales)),
            "minute": pc.utf8_slice_codeunits(sales["time"].fill_null(""), 0, 16),
            "city": sales["city"].fill_null(""),  # keys cannot be null
            "sales": pa.repeat(sign, len(sales)),
            "cents": pc.multiply(sales["cents"].fill_null(0), sign),
        }
    )
    sums = rows.group_by(TOTALS.names[:3]).aggregate([(name, "sum") for name in SUMS])
    return sums.rename_columns(TOTALS.names)


class Totals:
    """Stores the totals and the offset of each source partition."""

    def __init__(self, db: marble.Database) -> None:
        self.db = db
        self.totals = db.create_table(
            "totals",
            TOTALS,
            key=["source", "minute", "city"],
            merge=dict.fromkeys(SUMS, "sum"),  # a write adds to the existing row
            partitions=16,
            exist_ok=True,
        )
        self.offsets = db.create_table(
            "offsets",
            OFFSETS,
            key=["source", "topic_id"],  # a recreated topic has new offsets
            together_with=self.totals,  # so that one transaction changes both
            exist_ok=True,
        )

    def lead(self, sources: Iterable[int]) -> None:
        """Request leadership of the partitions that this worker writes, as an optimization."""
        wanted = {self.totals.partition_of(source) for source in sources}
        with contextlib.suppress(marble.UnavailableError):
            self.db.partitions("totals", prefer=wanted)

    def offset(self, source: int) -> int:
        """Return the position in a partition of the source table."""
        row = self.offsets.get((source, ""))
        return 0 if row is None else int(row["offset"])

    def add(self, source: int, offset: int, end: int, sums: list[pa.Table], replaces: bool) -> int:
        """Add the sales from `offset` to `end`, unless another worker has. Returns `end`."""
        with self.db.transaction() as t:
            if offset:
                t.require(self.offsets, (source, ""), equals={"offset": offset})
            else:
                t.require(self.offsets, (source, ""), absent=True)
            if replaces:  # the sums are of a snapshot
                t.delete_range(self.totals, prefix=source)
            t.write(self.offsets, {"source": source, "topic_id": "", "offset": end})
            for each in sums:
                t.write(self.totals, each)
        return end


def follow_topic(totals: Totals, topic: str, brokers: str) -> None:
    """Count the messages of a topic. Kafka assigns its partitions to the workers."""
    db, table = totals.db, totals.totals
    with marble.kafka.Source(
        db, brokers, topic, SALES, group="totals", offsets="offsets", together_with=table
    ) as source:
        for batch in source:
            with batch.transaction() as t:
                t.write(table, summed(batch.partition, batch.rows))


def create_sales(db: marble.Database, name: str) -> marble.Table:
    """Create the source table that producers write to."""
    return db.create_table(name, SALES, key=["id"], partitions=8, keep_before=True, exist_ok=True)


def follow_table(totals: Totals, name: str) -> None:
    """Count the rows of a table. Each process reads the partitions that its node leads."""
    table = create_sales(totals.db, name)

    def follow(number: int) -> None:
        sums: list[pa.Table] = []
        offset, replaces, part = totals.offset(number), False, table.partition(number)
        with part.changes(offset, snapshot=True, before=True, timeout_s=2) as changes:
            for batch in changes:
                operations = batch["_marble_operation"]
                if pc.index(operations, "delete_range").as_py() >= 0:  # a snapshot begins
                    sums, replaces = [], True
                previous = pa.Table.from_struct_array(batch["_marble_before"].drop_null())
                written = pa.table(batch.filter(pc.equal(operations, "write")))
                sums += summed(number, previous, -1), summed(number, written)
                if changes.index:  # otherwise a snapshot is still incomplete
                    offset = totals.add(number, offset, changes.index, sums, replaces)
                    sums, replaces = [], False
            if changes.index and changes.index != offset:  # keep the offset within retention
                totals.add(number, offset, changes.index, sums, replaces)

    def attempt(number: int) -> None:
        try:
            follow(number)
        except PASSING as error:
            logging.warning("partition %d resumes from the stored offset: %s", number, error)

    with ThreadPoolExecutor(table.partitions) as threads:
        while True:
            mine = totals.db.led_partitions(name)
            totals.lead(mine)
            list(threads.map(attempt, mine))
            if not mine:
                time.sleep(1)


def stop(*_: object) -> None:
    raise SystemExit  # within a callback of Kafka's client, sys.exit() becomes a SystemError


def main(config: str, node: str, source: str, *brokers: str) -> None:
    """Run a node of the cluster, and work."""
    signal.signal(signal.SIGTERM, stop)
    settings = tomllib.loads(Path(config).read_text())["cluster"]
    cluster = marble.RaftClusterConfig.from_mapping(settings)
    with marble.serve(cluster, node=int(node), first=1) as db:  # the others join node 1
        while True:
            try:
                (follow_topic if brokers else follow_table)(Totals(db), source, *brokers)
            except PASSING as error:
                logging.warning("restarting: %s", error)


if __name__ == "__main__":
    main(*sys.argv[1:])
