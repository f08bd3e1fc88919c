"""docs/examples/worker: whichever processes are killed, paused, added and removed, its totals are those of a plain loop over the sales."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
from confluent_kafka import Consumer, Producer
from process.test_kill import DEADLINE_S, SEED, wait_for

import marble
from marble.client.admin import ClusterAdmin
from marble.commands.demo.processes import NodeProcess, Nodes, find_free_ports

WORKER = Path(__file__).resolve().parents[2] / "docs/examples/worker/worker.py"
EXAMPLE = SimpleNamespace(**runpy.run_path(str(WORKER)))

CHAOS_S = float(os.environ.get("MARBLE_TEST_WORKER_S", "6"))
"""How long processes are killed, paused, added and removed, beside what it takes to add and remove them. A whole minute finds more."""

STEPS = (2, 3, 3, 2, 1) if CHAOS_S >= 60 else (2, 3, 2)
"""How many processes there are, one after the other. Each that goes hands over its partitions first, which takes longest."""

SALES_MAX = 40
"""So many are sold at a time."""

CONFIG = """
[cluster]
cluster_id = "sales"
election_timeout_ms = 1500
heartbeat_interval_ms = 100
[cluster.node_endpoints]
{places}
"""

Totals = Counter[tuple[str, str, str]]
"""Sales and cents by minute and city."""


def make_sales(random: Random, name: str, count: int) -> list[dict[str, Any]]:
    """Of any moment of an hour: most come long after others of later minutes."""
    return [
        {
            "id": f"{name}-{number}",
            "time": f"2024-05-01T12:{random.randrange(60):02}:{random.randrange(60):02}Z",
            "city": random.choice(["Bern", "Oslo", "Roma"]),
            "cents": random.randrange(-500, 10_000),
        }
        for number in range(count)
    ]


def in_a_loop(sales: Iterable[dict[str, Any]]) -> Totals:
    totals: Totals = Counter()
    for sale in sales:
        minute = sale["time"][:16]
        totals[minute, sale["city"], "sales"] += 1
        totals[minute, sale["city"], "cents"] += sale["cents"]
    return totals


def counted(db: marble.Database) -> Totals:
    """What the workers have made of them. Where all that was sold was taken back nothing is left."""
    totals: Totals = Counter()
    for row in db.table("totals").scan().to_table().to_pylist():
        for what in ("sales", "cents"):
            totals[row["minute"], row["city"], what] += row[what]
    return totals


class Workers:
    """The processes of the example, each with its node."""

    def __init__(self, directory: Path, *source: str) -> None:
        self.places: dict[int, str] = {}
        self.nodes = Nodes({})
        self._numbers = itertools.count(1)
        self._directory = directory
        self._source = source

    @property
    def url(self) -> str:
        return "grpc://" + ",".join(self.places.values())

    def add(self) -> None:
        number = next(self._numbers)
        self.places[number] = f"127.0.0.1:{find_free_ports(1)[0]}"
        self._configure()
        command = ["setpriv", "--pdeathsig", "KILL", "env", "-C", str(self._directory), sys.executable, "-P"]
        command += [str(WORKER), "cluster.toml", str(number), *self._source]
        self.nodes.processes[number] = NodeProcess(f"worker {number}", command, self._directory / f"{number}.log")
        self.nodes.processes[number].start()

    def logs(self) -> Iterator[Path]:
        return self._directory.glob("*.log")

    def remove(self, number: int) -> None:
        """Once its node is there: it may have been killed a moment ago."""
        command = [sys.executable, "-P", "-m", "marble.commands.cli", "members", self.url]
        command += ["--drain", str(number), "--remove", str(number)]
        with ClusterAdmin(self.url, timeout_s=DEADLINE_S) as admin:
            wait_for(lambda: number in admin.members().members.voters)
            while number in admin.members().members.all:
                done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
                print(done.stdout, done.stderr)
        worker = self.nodes.processes.pop(number)
        worker.request_stop()
        assert worker.wait_stopped(DEADLINE_S) == 0  # A call that waits for others ends first.
        del self.places[number]
        self._configure()

    def _configure(self) -> None:
        places = "\n".join(f'{node} = "{place}"' for node, place in self.places.items())
        (self._directory / "cluster.toml").write_text(CONFIG.format(places=places))


class Seller(threading.Thread):
    """Sells all the time."""

    def __init__(self, random: Random, sell: Callable[[str, Random], object]) -> None:
        super().__init__(name="seller")
        self.stop = threading.Event()
        self.failure: BaseException | None = None
        self._random = random
        self._sell = sell

    def run(self) -> None:
        try:
            for number in itertools.count():
                if self.stop.wait(self._random.random() * 0.02):
                    return
                self._sell(str(number), self._random)
        except BaseException as error:
            self.failure = error


def disturb(workers: Workers, random: Random) -> Counter[str]:
    """Scale from one process to three and down again, and kill or pause one after the other meanwhile."""
    done: Counter[str] = Counter()
    pause = threading.Event()
    running = workers.nodes.processes
    for wanted in STEPS:
        if wanted > len(running):
            workers.add()
        elif wanted < len(running):
            workers.remove(random.choice([*running]))
        end = time.monotonic() + CHAOS_S / len(STEPS)
        while time.monotonic() < end:
            victim = random.choice([*running.values()])
            if random.random() < 0.5:
                done["killed"] += 1
                victim.kill()
                pause.wait(random.random())
                victim.start()
            elif (pid := victim.pid) is not None:
                done["paused"] += 1
                os.kill(pid, signal.SIGSTOP)
                pause.wait(random.random() * 3)
                os.kill(pid, signal.SIGCONT)
            pause.wait(random.random() * 2)
    return done


def check(workers: Workers, sell: Callable[[str, Random], object], total: Callable[[], Totals]) -> None:
    """Whatever happens to the workers while somebody sells, they come to `total`."""
    print(f"seed {SEED}: repeat with MARBLE_TEST_SEED={SEED}")
    seller = Seller(Random(f"{SEED} seller"), sell)
    seller.start()
    try:
        print(dict(disturb(workers, Random(SEED))))
    finally:
        seller.stop.set()
        seller.join(DEADLINE_S)
    assert seller.failure is None, repr(seller.failure)
    wanted = total()
    assert sum(wanted.values()) > 0
    with marble.connect(workers.url, timeout_s=DEADLINE_S) as db:
        wait_for(lambda: counted(db) == wanted)
    for log in workers.logs():
        assert "Traceback" not in log.read_text(), log.read_text()


@pytest.mark.timeout(600 + CHAOS_S)
def test_totals_of_a_topic_are_exact_whatever_happens_to_the_workers(tmp_path: Path) -> None:
    sold: list[dict[str, Any]] = []
    kafka = Producer({"test.mock.num.brokers": 3})  # They are in this process.
    brokers = ",".join(f"{each.host}:{each.port}" for each in kafka.list_topics(timeout=DEADLINE_S).brokers.values())

    def sell(name: str, random: Random) -> None:
        for sale in make_sales(random, name, random.randrange(1, SALES_MAX)):
            kafka.produce("sales", json.dumps(sale), key=sale["id"])
            sold.append(sale)
        kafka.poll(0)

    def total() -> Totals:
        assert kafka.flush(DEADLINE_S) == 0
        return in_a_loop(sold)

    workers = Workers(tmp_path, "sales", brokers)
    with workers.nodes:
        workers.add()
        check(workers, sell, total)


@pytest.mark.timeout(600 + CHAOS_S)
def test_totals_of_a_table_are_exact_whatever_happens_to_the_workers(tmp_path: Path) -> None:
    """Sales are written again when it is not known whether they are there, and some are corrected or deleted."""
    there: dict[str, dict[str, Any]] = {}
    workers = Workers(tmp_path, "sales")

    def until_done(change: Callable[[], object]) -> None:
        while True:
            with contextlib.suppress(marble.OutcomeUnknownError, marble.UnavailableError):
                change()
                return

    with workers.nodes:
        workers.add()
        with marble.connect(workers.url, timeout_s=DEADLINE_S) as db:
            table = EXAMPLE.create_sales(db, "sales")

            def sell(name: str, random: Random) -> None:
                sales = make_sales(random, name, random.randrange(1, SALES_MAX))
                for sale in random.choices([*there.values()], k=3) if there else ():
                    sales.append(sale | {"cents": random.randrange(10_000)})
                sales = [*{sale["id"]: sale for sale in sales}.values()]
                until_done(lambda: table.write(sales))
                there.update({sale["id"]: sale for sale in sales})
                gone = random.choice([*there])
                until_done(lambda: table.delete(gone))
                del there[gone]

            check(workers, sell, lambda: in_a_loop(table.scan().to_table().to_pylist()))


def test_a_worker_ends_in_order_while_kafka_assigns_it_partitions() -> None:
    """A signal's handler runs in that callback, if no other Python runs before."""
    kafka = Producer({"test.mock.num.brokers": 1})
    [broker] = kafka.list_topics(timeout=DEADLINE_S).brokers.values()
    kafka.produce("sales", "{}")
    assert kafka.flush(DEADLINE_S) == 0
    settings = {"bootstrap.servers": f"{broker.host}:{broker.port}", "group.id": "totals"}
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.subscribe(["sales"], on_assign=EXAMPLE.stop)
        with pytest.raises(SystemExit) as ended:
            wait_for(lambda: consumer.consume(1, timeout=0.1))
    assert not ended.value.code


def test_sales_count_by_minute_and_city_also_without_one() -> None:
    sale = {"id": "a", "time": "2026-01-01T10:30:05", "city": "Oslo", "cents": 5}
    found = EXAMPLE.summed(0, pa.Table.from_pylist([*[sale] * 5000, dict.fromkeys(sale)])).sort_by("city")
    assert found.select(["city", "sales", "cents"]).to_pydict() == {
        "city": ["", "Oslo"],
        "sales": [1, 5000],
        "cents": [0, 25_000],
    }


@pytest.mark.parametrize("was_away", [False, True])
def test_a_worker_begins_with_all_sales_that_there_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_away: bool
) -> None:
    """The log has forgotten how they came. They are given in parts, and count together."""
    monkeypatch.setattr("marble.node.changes.READ_BYTES_MAX", 2000)
    with marble.open(tmp_path, snapshot_distance=10, changes_bytes_max=0) as db:
        sales = [sale for number in range(20) for sale in make_sales(Random(number), str(number), 100)]
        table = EXAMPLE.create_sales(db, "sales")
        for number in range(table.partitions) if was_away else ():
            EXAMPLE.Totals(db).add(number, 0, 1, [EXAMPLE.summed(number, pa.Table.from_pylist(sales[:3]))], False)
        for start in range(0, len(sales), 100):
            table.write(sales[start : start + 100])
        for number in range(table.partitions):
            db._router.host.catalog.node.snapshot(table.info.group(number)).result(DEADLINE_S)
        with pytest.raises(marble.UsageError, match="not kept"):
            table.partition(0).changes(since=0)

        def follow() -> None:
            with contextlib.suppress(marble.MarbleError):  # The database is closed meanwhile.
                EXAMPLE.follow_table(EXAMPLE.Totals(db), "sales")

        worker = threading.Thread(target=follow)
        worker.start()
        wait_for(lambda: "totals" in [info.name for info in db.tables()] and counted(db) == in_a_loop(sales))
    worker.join(DEADLINE_S)
    assert not worker.is_alive()
