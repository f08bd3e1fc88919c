"""`marble.kafka.Source` against librdkafka's mock cluster. Workers that are killed are in ``tests/process/test_worker.py``."""

from __future__ import annotations

import contextlib
import json
from concurrent.futures import Future
from types import SimpleNamespace

import confluent_kafka
import pyarrow as pa
import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer

import marble
from marble.kafka import Source

SCHEMA = pa.schema([pa.field("city", pa.string(), nullable=False), ("cents", pa.int64())])


class Topic:
    """The topic "sales" at a broker in this process, and a table of its sums."""

    def __init__(self, db):
        self.db, self.kafka = db, Producer({"test.mock.num.brokers": 1, "log_level": 0})
        [broker] = self.kafka.list_topics(timeout=30).brokers.values()
        self.broker = f"{broker.host}:{broker.port}"
        self.totals = db.create_table("totals", SCHEMA, ["city"], merge={"cents": "sum"})

    def send(self, *values, key=None, partition=0):
        for value in values:
            value = json.dumps({"city": "Oslo", "cents": value}) if isinstance(value, int) else value
            self.kafka.produce("sales", value, key=key, partition=partition)
        assert self.kafka.flush(30) == 0

    def source(self, **options):
        return Source(self.db, self.broker, "sales", SCHEMA, group="totals", timeout_s=60, **options)

    def add(self, batch):
        with batch.transaction() as t:
            t.write(self.totals, batch.rows)

    def total(self):
        return (self.totals.get("Oslo") or {"cents": 0})["cents"]

    def read_until(self, source, total):
        for batch in source:
            self.add(batch)
            if self.total() >= total:
                break
        assert self.total() == total


@pytest.fixture
def topic():
    with marble.open(":memory:") as db:
        yield Topic(db)


def test_each_message_counts_once_whatever_interrupts_its_batch(topic):
    topic.send(1, 10)
    topic.send(100, partition=1)
    with topic.source(batch_rows_max=1) as source:
        batches = iter(source)
        with pytest.raises(ZeroDivisionError), next(batches).transaction() as t:
            _ = t.write(topic.totals, {"city": "Oslo", "cents": 5000}), 1 / 0
        with pytest.raises(marble.ConditionError), next(batches).transaction() as t:
            t.require(topic.totals, "nowhere")
        with (batch := next(batches)).transaction():
            raise marble.UnavailableError("no leader")
        assert not batch.is_committed
        next(batches)
        with pytest.raises(marble.UsageError, match="was not committed"):
            next(batches)
        topic.read_until(source, 111)
        topic.send(1000)
        topic.read_until(source, 1111)


def test_a_batch_that_another_worker_has_committed_is_dropped(topic):
    topic.send(1)
    with topic.source() as source:
        batches = iter(source)
        topic.add(next(batches))
        topic.send(10)
        late = next(batches)
        topic.db.sql('update totals_offsets set "offset" = 2')
        topic.add(late)
        assert not late.is_committed
        with pytest.raises(marble.UsageError, match="one transaction"):
            topic.add(late)
        topic.send(100)
        topic.read_until(batches, 101)


def test_invalid_messages_and_tombstones_are_listed(topic):
    topic.send(1, None, key=b"gone")
    topic.send(None, 10, key=b"back")
    topic.send("not json", '{"cents": 5}', None, 100)
    deleted, rejected = set(), []
    with topic.source() as source:
        for batch in source:
            topic.add(batch)
            deleted |= {*batch.deleted}
            rejected += batch.rejected.select(["offset", "value"]).to_pylist()
            if topic.total() == 111:
                break
    assert deleted == {b"gone"}
    assert rejected == [{"offset": 4, "value": b"not json"}, {"offset": 5, "value": b'{"cents": 5}'}]


def test_lost_messages_are_an_error(topic):
    topic.send(1)
    with topic.source() as source:
        topic.read_until(source, 1)
        topic.db.sql('update totals_offsets set "offset" = 100')
        with pytest.raises(marble.UsageError, match=r"has lost messages.*0 to 1.* is 100"):
            next(iter(source))


def test_a_recreated_topic_is_read_from_its_start(topic, monkeypatch):
    """The mock can neither delete a topic nor tell its id, so the id changes here after three messages."""

    def describe_topics(*_, **__):
        found = Future()
        found.set_result(SimpleNamespace(topic_id=topic.total() >= 3))
        return {"sales": found}

    admin = SimpleNamespace(
        list_topics=lambda *_, **__: SimpleNamespace(cluster_id="real"), describe_topics=describe_topics
    )
    monkeypatch.setattr("confluent_kafka.admin.AdminClient", lambda *_, **__: admin)
    topic.send(1, 1, 1, 10)
    with topic.source(batch_rows_max=1) as source:
        topic.read_until(source, 16)


@pytest.mark.parametrize("is_fatal", [False, True])
def test_only_a_fatal_error_of_kafka_is_raised(topic, monkeypatch, is_fatal):
    error = KafkaError(KafkaError._MAX_POLL_EXCEEDED, fatal=is_fatal)
    errors = [SimpleNamespace(error=lambda: error, partition=lambda: None)]

    class Failing(Consumer):
        def consume(self, count, timeout):
            messages = super().consume(count, timeout=timeout)
            return [*messages, errors.pop()] if messages and errors else messages

    monkeypatch.setattr(confluent_kafka, "Consumer", Failing)
    topic.send(1, 10)
    with topic.source() as source, pytest.raises(KafkaException) if is_fatal else contextlib.nullcontext():
        topic.read_until(source, 11)
    assert not errors


def test_settings_that_would_lose_messages_are_refused(topic):
    with pytest.raises(marble.UsageError, match=r"auto\.offset\.reset"):
        topic.source(settings={"auto.offset.reset": "latest"})
