"""A Kafka consumer whose offsets are stored in marble, in the transactions that hold its results.

Invariant: a batch commits only if the stored offset is the one at which it begins. So the consumer group merely spreads the work, and
after any doubt the source seeks to the stored offsets.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Self

import confluent_kafka as kafka
import pyarrow as pa
from confluent_kafka import admin

from marble.database import Database, Table, Transaction
from marble.errors import ConditionError, OutcomeUnknownError, UnavailableError, UsageError
from marble.kafka.decoding import JsonDecoder

POLL_S: Final = 0.1
"""The longest that a batch waits for more messages."""

REQUEST_S: Final = 10.0
"""The timeout of a request for Kafka's metadata."""

_OFFSETS: Final = pa.schema({"source": pa.int64(), "topic_id": pa.string(), "offset": pa.int64()})
_REJECTED: Final = pa.schema({"offset": pa.int64(), "value": pa.binary(), "error": pa.string()})
_REQUIRED: Final = {"enable.auto.commit": False, "auto.offset.reset": "error", "partition.assignment.strategy": "range"}
_DENIED: Final = (kafka.KafkaError.TOPIC_AUTHORIZATION_FAILED, kafka.KafkaError.GROUP_AUTHORIZATION_FAILED)

_log = logging.getLogger("marble.kafka")


class Batch:
    """Consecutive messages of one Kafka partition.

    Attributes
    ----------
    partition
        Its number in the topic.
    rows
        One for each valid message, in order.
    deleted
        The keys, as bytes, whose last message in the batch is a tombstone. Delete them after you have written `rows`.
    rejected
        ``offset``, ``value`` and ``error`` of each message that does not fit the schema.
    is_committed
        Whether `transaction` is known to have committed.
    """

    def __init__(self, source: Source, partition: int, messages: Sequence[Any]) -> None:
        self.partition, self.is_committed = partition, False
        self._source, self._end, self._is_begun = source, messages[-1].offset() + 1, False
        values = [message.value() for message in messages]
        self.deleted: list[bytes] = []
        if None in values:
            last = {message.key(): value for message, value in zip(messages, values, strict=True)}
            self.deleted = [key for key, value in last.items() if value is None and key is not None]
            messages = [message for message, value in zip(messages, values, strict=True) if value is not None]
            values = [value for value in values if value is not None]
        self.rows, errors = source._decoder.decode(values)
        rejected = [{"offset": messages[at].offset(), "value": values[at], "error": errors[at]} for at in errors]
        self.rejected = pa.Table.from_pylist(rejected, _REJECTED)
        if rejected:
            first = rejected[0]["offset"], rejected[0]["error"]
            _log.warning(
                "partition %d: %d invalid messages, the first at offset %d: %s", partition, len(rejected), *first
            )

    @contextlib.contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """A transaction that also advances the offset past this batch.

        A conflict, a timeout or another worker's commit of these messages raises nothing. After these and any other error, the source
        continues from the stored offset.
        """
        if self._is_begun or self._source._batch is not self:
            raise UsageError("a batch has one transaction, before the next batch is read")
        self._is_begun, source = True, self._source
        key, offset = (self.partition, source._topic_id), source._positions[self.partition]
        try:
            with source._db.transaction() as t:
                t.require(source.offsets, key, absent=not offset, equals={"offset": offset} if offset else None)
                t.write(source.offsets, dict(zip(_OFFSETS.names, (*key, self._end), strict=True)))
                yield t
            source._positions[self.partition], self.is_committed = self._end, True
        except (ConditionError, OutcomeUnknownError, UnavailableError) as error:
            with contextlib.suppress(UnavailableError):
                if (
                    isinstance(error, ConditionError)
                    and not error.is_conflict
                    and source._stored(self.partition) == offset
                ):
                    raise  # One of the caller's own conditions has failed.
            _log.warning("partition %d continues from the stored offset: %s", self.partition, error)


class Source:
    """Iterate over it for a `Batch` at a time, and commit each::

        with marble.kafka.Source(db, "kafka:9092", "sales", schema, group="totals") as source:
            for batch in source:
                with batch.transaction() as t:
                    t.write("totals", batch.rows)

    Processes with the same `group` share the topic's partitions. One thread uses a source.

    Parameters
    ----------
    brokers
        ``host:port``, separated by commas.
    schema
        The fields to read of each message, which is a JSON object.
    offsets
        The name of the table of offsets, which is created if needed. None: ``<group>_offsets``.
    together_with
        A table that is partitioned by an int64 column with `Batch.partition`. Offsets are co-located with it, and an embedded node asks
        to lead the partitions that this source reads.
    batch_rows_max
        The most messages in one batch.
    timeout_s
        Iteration ends after so long without a message, once the group has assigned the partitions. None: never.
    settings
        More of librdkafka's configuration, such as ``security.protocol``.

    Raises
    ------
    UsageError
        From the iteration, if Kafka no longer has the stored offset, or the previous batch had no transaction.
    confluent_kafka.KafkaException
        From the iteration, if the error is fatal or access is denied. Other errors are logged and retried.
    """

    def __init__(
        self,
        db: Database,
        brokers: str,
        topic: str,
        schema: pa.Schema,
        *,
        group: str,
        offsets: str | None = None,
        together_with: Table | None = None,
        batch_rows_max: int = 10_000,
        timeout_s: float | None = None,
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        if fixed := sorted(_REQUIRED.keys() & (settings or {})):
            raise UsageError(f"the source sets {', '.join(fixed)} itself: remove that from settings")
        self._db, self._topic, self._decoder = db, topic, JsonDecoder(schema)
        self._batch_rows_max, self._timeout_s = batch_rows_max, math.inf if timeout_s is None else timeout_s
        name, key = offsets or f"{group}_offsets", _OFFSETS.names[:2]
        self.offsets = db.create_table(name, _OFFSETS, key, together_with=together_with, exist_ok=True)
        self._assigned: list[int] | None = None
        self._positions: dict[int, int] = {}
        """The stored offset of each assigned partition. Empty: the consumer must seek."""
        self._batch: Batch | None = None
        self._cluster_id = self._topic_id = ""
        common = {"bootstrap.servers": brokers, **(settings or {})}
        self._admin = admin.AdminClient(common, logger=_log)
        self._consumer = kafka.Consumer(
            {"session.timeout.ms": 10_000, **common, **_REQUIRED, "group.id": group}, logger=_log
        )
        self._consumer.subscribe([topic], on_assign=self._on_assign, on_revoke=self._on_revoke)

    def __iter__(self) -> Iterator[Batch]:
        self._positions.clear()  # An earlier iteration may have left messages unprocessed.
        deadline = math.inf
        while time.monotonic() <= deadline:
            found = self._fetch()
            for partition, messages in found.items():
                self._batch = batch = Batch(self, partition, messages)
                yield batch
                if not batch._is_begun:
                    raise UsageError(
                        "the previous batch was not committed: use `with batch.transaction()`, also if it has no rows"
                    )
                if not batch.is_committed:
                    self._positions.clear()
                    break
            if self._assigned is None or (self._assigned and not self._positions):
                deadline = math.inf
            elif found or deadline == math.inf:
                deadline = time.monotonic() + self._timeout_s

    def close(self) -> None:
        """Leave the group, whose other members take over the partitions."""
        self._consumer.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _on_assign(self, consumer: kafka.Consumer, partitions: list[kafka.TopicPartition]) -> None:
        self._assigned = [each.partition for each in partitions]
        self._positions.clear()
        consumer.assign([])  # Nothing is fetched before `_seek`.

    def _on_revoke(self, *_: object) -> None:
        self._assigned = None
        self._positions.clear()

    def _fetch(self) -> dict[int, list[Any]]:
        """Messages by partition, which follow the stored offsets."""
        found: dict[int, list[Any]] = {}
        try:
            for message in self._consumer.consume(self._batch_rows_max, timeout=POLL_S):
                if error := message.error():
                    self._check_offset(error, message.partition())
                    raise kafka.KafkaException(error)
                found.setdefault(message.partition() or 0, []).append(message)
            follow = all(self._positions.get(number, math.inf) <= found[number][0].offset() for number in found)
            if self._positions and follow and (not found or self._current_id() == self._topic_id):
                return found
            self._seek()
        except (kafka.KafkaException, UnavailableError) as error:
            if isinstance(error, kafka.KafkaException) and (error.args[0].fatal() or error.args[0].code() in _DENIED):
                raise
            _log.warning("topic %r continues from the stored offsets: %s", self._topic, error)
            self._positions.clear()
        return {}

    def _check_offset(self, error: kafka.KafkaError, partition: int | None) -> None:
        """Kafka refuses an offset after retention or data loss, and also when the topic was recreated."""
        if error.code() != kafka.KafkaError._AUTO_OFFSET_RESET or partition not in self._positions:
            return
        first, end = self._consumer.get_watermark_offsets(kafka.TopicPartition(self._topic, partition), REQUEST_S)
        if self._current_id() == self._topic_id and (offset := self._stored(partition)) and not first <= offset <= end:
            raise UsageError(
                f"Kafka has lost messages of topic {self._topic!r}, partition {partition}: it has offsets {first} to {end}, and the next "
                f"to process is {offset}. To continue without them, change that offset in table {self.offsets.name!r}"
            )

    def _seek(self) -> None:
        self._positions.clear()
        if not self._assigned:
            return
        if self.offsets.partitions and self._db._router.host is not None:
            self._db.partitions(self.offsets.name, prefer={*map(self.offsets.partition_of, self._assigned)})
        self._cluster_id = self._admin.list_topics(self._topic, timeout=REQUEST_S).cluster_id or ""
        self._topic_id = self._current_id()
        stored = {number: self._stored(number) for number in self._assigned}
        starts = [
            kafka.TopicPartition(self._topic, number, stored[number] or kafka.OFFSET_BEGINNING) for number in stored
        ]
        self._consumer.assign(starts)
        self._positions = stored

    def _stored(self, partition: int) -> int:
        row = self.offsets.get((partition, self._topic_id))
        return 0 if row is None else int(row["offset"])

    def _current_id(self) -> str:
        """A recreated topic has a new id, and so starts without offsets."""
        if self._cluster_id.startswith("mockCluster"):  # librdkafka's broker for tests cannot describe topics.
            return f"{self._cluster_id}/{self._topic}"
        found = self._admin.describe_topics(kafka.TopicCollection([self._topic]), request_timeout=REQUEST_S)
        return str(found[self._topic].result().topic_id)
