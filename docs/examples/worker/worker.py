"""Totals sales by minute and city, exactly once, in any number of processes.

``python worker.py cluster.toml 1 sales`` runs node 1 and counts the rows of a table. With Kafka's
brokers at the end, it counts the messages of a topic.
"""

from __future__ import annotations

import contextlib
import json
import logging
import signal
import sys
import time
import tomllib
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa

import marble

TEXT, NUMBER = pa.string(), pa.int64()
SALES = pa.schema({"id": TEXT, "time": TEXT, "city": TEXT, "cents": NUMBER})
SUMS = {"sales": NUMBER, "cents": NUMBER}
TOTALS = pa.schema({"source": NUMBER, "minute": TEXT, "city": TEXT, **SUMS})
OFFSETS = pa.schema({"source": NUMBER, "topic_id": TEXT, "offset": NUMBER})

Sales = Iterable[Mapping[str, Any]]

PASSING = (marble.ConditionError, marble.OutcomeUnknownError, marble.UnavailableError)


def parse(value: bytes | None) -> Mapping[str, Any] | None:
    """Return the sale in a message, or None. An invalid message must not crash the workers."""
    if value is None:  # a tombstone
        return None
    try:
        sale = json.loads(value)
        time_, city, cents = sale["time"] or "", sale["city"] or "", sale["cents"] or 0
        if len(str.encode(time_) + str.encode(city)) > 1000:
            raise ValueError("time and city are too long")
        if type(cents) is not int or abs(cents) > 10**12:
            raise ValueError("cents is not an amount")
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        logging.warning("skipped an invalid message: %r: %r", value[:200], error)
        return None
    return {"time": time_, "city": city, "cents": cents}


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

    def offset(self, source: int, topic_id: str = "") -> int:
        """Return the offset to resume from."""
        row = self.offsets.get((source, topic_id))
        return 0 if row is None else int(row["offset"])

    def add(
        self,
        source: int,
        offset: int,
        end: int,
        sales: Sales,
        anew: bool = False,
        topic_id: str = "",
    ) -> int:
        """Count the sales from `offset` to `end`, unless another worker has. Returns `end`."""
        rows: dict[tuple[str, str], dict[str, Any]] = {}  # aggregated, to keep the write small
        for sale in sales:
            minute, city = (sale["time"] or "")[:16], sale["city"] or ""  # keys cannot be null
            empty = {"source": source, "minute": minute, "city": city, "sales": 0, "cents": 0}
            row, times = rows.setdefault((minute, city), empty), sale.get("sales", 1)
            row["sales"] += times
            row["cents"] += times * (sale["cents"] or 0)
        with self.db.transaction() as t:
            if offset:
                t.require(self.offsets, (source, topic_id), equals={"offset": offset})
            else:
                t.require(self.offsets, (source, topic_id), absent=True)
            if anew:  # a snapshot replaces the totals
                t.delete_range(self.totals, prefix=source)
            t.write(self.offsets, {"source": source, "topic_id": topic_id, "offset": end})
            t.write(self.totals, [*rows.values()])
        return end


def follow_topic(totals: Totals, topic: str, brokers: str) -> None:
    """Count the messages of a topic. Kafka assigns its partitions to the workers."""
    from confluent_kafka import Consumer, KafkaException, TopicCollection, TopicPartition
    from confluent_kafka.admin import AdminClient

    settings = {
        "bootstrap.servers": brokers,
        "group.id": "totals",
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "session.timeout.ms": 6000,  # other workers take over after this
    }
    admin = AdminClient({"bootstrap.servers": brokers})
    offsets: dict[int, int] = {}
    cluster = topic_id = ""

    def present_id() -> str:
        if cluster.startswith("mockCluster"):  # librdkafka's broker for tests has no topic ids
            return cluster
        found = admin.describe_topics(TopicCollection([topic]), request_timeout=10)
        return str(found[topic].result().topic_id)

    def count(number: int, messages: list[Any]) -> None:
        if messages[0].offset() < offsets[number]:
            _, end = consumer.get_watermark_offsets(TopicPartition(topic, number), 10)
            if end < offsets[number] and present_id() == topic_id:
                raise SystemExit(f"Kafka has lost messages of partition {number}")
            offsets.clear()  # nothing was lost: resume from the stored offsets
            return
        sales = [sale for message in messages if (sale := parse(message.value()))]
        end = messages[-1].offset() + 1
        offsets[number] = totals.add(number, offsets[number], end, sales, topic_id=topic_id)

    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.subscribe([topic], on_assign=lambda *_: offsets.clear())
        while True:
            try:
                found: dict[Any, list[Any]] = {}
                for message in consumer.consume(1000, timeout=0.1):
                    if message.error():
                        raise KafkaException(message.error())
                    found.setdefault(message.partition(), []).append(message)
                if offsets and present_id() != topic_id:  # validates the fetched messages
                    offsets.clear()
                for number, messages in found.items():
                    if number in offsets:
                        count(number, messages)
                if not offsets and (mine := [each.partition for each in consumer.assignment()]):
                    totals.lead(mine)
                    cluster = admin.list_topics(topic, timeout=10).cluster_id or ""
                    topic_id = present_id()
                    offsets |= {number: totals.offset(number, topic_id) for number in mine}
                    consumer.assign([TopicPartition(topic, *each) for each in offsets.items()])
            except (KafkaException, *PASSING) as error:
                if isinstance(error, KafkaException) and error.args[0].fatal():
                    raise
                logging.warning("resumes from the stored offsets: %s", error)
                offsets.clear()


def create_sales(db: marble.Database, name: str) -> marble.Table:
    """Create the source table that producers write to."""
    return db.create_table(name, SALES, key=["id"], partitions=8, keep_before=True, exist_ok=True)


def follow_table(totals: Totals, name: str) -> None:
    """Count the rows of a table. Each process reads the partitions that its node leads."""
    table = create_sales(totals.db, name)

    def follow(number: int) -> None:
        sales: list[dict[str, Any]]
        offset, sales, anew = totals.offset(number), [], False
        part = table.partition(number)
        with part.changes(offset, snapshot=True, before=True, timeout_s=2) as changes:
            for batch in changes:
                for row in batch.to_pylist():
                    if row["_marble_operation"] == "delete_range":  # a snapshot begins
                        sales, anew = [], True
                    if before := row["_marble_before"]:  # subtract the previous row
                        sales.append(before | {"sales": -1})
                    if row["_marble_operation"] == "write":
                        sales.append(row)
                if changes.index:  # otherwise a snapshot is still incomplete
                    offset = totals.add(number, offset, changes.index, sales, anew)
                    sales, anew = [], False
            if changes.index and changes.index != offset:  # keep the offset within retention
                totals.add(number, offset, changes.index, sales, anew)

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
