"""Reads a Kafka topic exactly once, as Arrow batches. It needs the extra ``kafka``."""

from marble.kafka.source import Batch, Source

__all__ = ["Batch", "Source"]
