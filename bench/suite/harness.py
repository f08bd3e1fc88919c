"""Measures pairs of calls in turns, and starts what they need."""

from __future__ import annotations

import itertools
import re
import statistics
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import psutil
from partitions import nodes_of

import marble
from marble.commands.demo.processes import Nodes, running_on_free_ports

type Call = Callable[[], object]
type Timer = Callable[[], float]
"""Runs one round, and returns the seconds of one call."""


class Row(NamedTuple):
    """Medians over the rounds. ``ratios`` are marble's time over the other's, in each round."""

    operation: str
    interface: str
    seconds: float
    other: str
    other_seconds: float
    ratios: list[float]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios)


class Cluster(NamedTuple):
    url: str
    directory: Path
    nodes: Nodes

    def cpu_s(self) -> float:
        """Of the nodes and this process."""
        times = (psutil.Process(each.pid).cpu_times() for each in self.nodes.processes.values())
        return time.process_time() + sum(each.user + each.system for each in times)


@dataclass
class Bench:
    """One group of benchmarks. What it starts ends with ``stack``."""

    directory: Path
    scale: float
    rounds: int
    seconds: float
    only: re.Pattern[str]
    stack: ExitStack = field(default_factory=ExitStack)
    rows: list[Row] = field(default_factory=list)

    def scaled(self, count: int) -> int:
        return max(min(count, 100), round(count * self.scale))

    def wants(self, *operations: str) -> bool:
        return any(map(self.only.search, operations))

    def embedded(self) -> marble.Database:
        return self.stack.enter_context(marble.open(self.directory / "embedded"))

    def cluster(self, without: int | None = None, more: str = "") -> Cluster:
        """Three processes, or two. `more` is added to their configuration."""
        directory = self.directory / "cluster"
        directory.mkdir()

        def make(ports: list[int]) -> Nodes:
            processes = nodes_of(directory, ports).processes
            for config in directory.glob("*.toml"):
                config.write_text(config.read_text() + more)
            return Nodes({number: each for number, each in processes.items() if number != without})

        nodes, ports = self.stack.enter_context(running_on_free_ports(3, make))
        return Cluster("grpc://" + ",".join(f"127.0.0.1:{port}" for port in ports), directory, nodes)

    def connect(self, cluster: Cluster) -> marble.Database:
        return self.stack.enter_context(marble.connect(cluster.url, timeout_s=120))

    def timer(self, call: Call, callers: int = 1) -> Timer:
        """With several `callers`, a call's time is the inverse of their rate."""
        threads = self.stack.enter_context(ThreadPoolExecutor(callers))

        def one_round() -> float:
            calls, begun = itertools.count(), time.perf_counter()

            def repeat(_: int) -> None:
                for _ in iter(lambda: (call(), next(calls)), None):
                    if time.perf_counter() - begun > self.seconds * min(callers, 5):
                        return

            [*threads.map(repeat, range(callers))] if callers > 1 else repeat(0)
            return (time.perf_counter() - begun) / next(calls)

        return one_round

    def compare(self, operation: str, interface: str, ours: Call, other: str, theirs: Call, callers: int = 1) -> None:
        if self.wants(operation):
            self.compare_rounds(operation, interface, self.timer(ours, callers), other, self.timer(theirs, callers))

    def compare_rounds(self, operation: str, interface: str, ours: Timer, other: str, theirs: Timer) -> None:
        """The first round warms both up, and is not counted."""
        if self.wants(operation):
            self.add(operation, interface, other, [(ours(), theirs()) for _ in range(self.rounds + 1)][1:])

    def add(self, operation: str, interface: str, other: str, rounds: list[tuple[float, float]]) -> None:
        ours, theirs = map(statistics.median, zip(*rounds, strict=True))
        self.rows.append(Row(operation, interface, ours, other, theirs, [a / b for a, b in rounds]))


def table_of(rows: Iterable[Row]) -> str:
    """In Markdown, with the worst ratio first."""
    lines = [("ratio", "range", "operation", "interface", "marble", "compared with", "its time")]
    for row in sorted(rows, key=lambda row: -row.ratio):
        spread = f"{_digits(min(row.ratios))} to {_digits(max(row.ratios))}"
        times = _duration(row.seconds), row.other, _duration(row.other_seconds)
        lines.append((_digits(row.ratio), spread, row.operation, row.interface, *times))
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, tuple("-" * width for width in widths))
    return "\n".join("| " + " | ".join(map(str.ljust, line, widths, strict=True)) + " |" for line in lines)


def _digits(number: float) -> str:
    return f"{float(f'{number:.2g}'):,g}"


def _duration(seconds: float) -> str:
    unit, size = ("s", 1) if seconds >= 1 else ("ms", 1e-3) if seconds >= 1e-3 else ("µs", 1e-6)
    return f"{_digits(seconds / size)} {unit}"
