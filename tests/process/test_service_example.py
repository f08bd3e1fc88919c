"""docs/examples/service: whoever is killed, replaced or does not wait, each order that was confirmed is there, and took one from stock."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import runpy
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from process.test_kill import DEADLINE_S, SEED, wait_for

import marble
from marble.commands.demo.processes import find_free_ports

SERVICE = Path(__file__).resolve().parents[2] / "docs/examples/service"

BLOWS = int(os.environ.get("MARBLE_TEST_SERVICE_BLOWS", "4"))
"""How often workers are killed, or all replaced. More find more, and take longer."""

MORE = 10
"""Orders that must be confirmed after each of them."""

BUYERS = 4
STOCK = 1_000_000


class Service:
    """Three workers, their supervisor, and where they are reached."""

    def __init__(self, directory: Path) -> None:
        self.port, *nodes = find_free_ports(4)
        text = (SERVICE / "service.py").read_text()
        for number, port in enumerate(nodes, start=5001):
            assert f":{number}" in text
            text = text.replace(f":{number}", f":{port}")
        assert 'serve(CLUSTER, "data")' in text
        # On a busy machine workers take long to start, and uvicorn ends with the first that gives up. One that starts when all others are
        # told to end waits so long for them, and uvicorn for it.
        text = text.replace('serve(CLUSTER, "data")', f'serve(CLUSTER, "data", timeout_s={DEADLINE_S / 2})')
        (directory / "service.py").write_text(text)
        self.url = "grpc://" + ",".join(f"127.0.0.1:{port}" for port in nodes)
        self.log = directory / "service.log"
        words = f"uvicorn service:app --workers 3 --port {self.port} --timeout-graceful-shutdown 1 --timeout-worker-healthcheck 60"
        with self.log.open("wb") as log:
            self.supervisor = subprocess.Popen(
                ["setpriv", "--pdeathsig", "TERM", sys.executable, "-m", *words.split()],
                cwd=directory,
                stdout=log,
                stderr=log,
                env={name: value for name, value in os.environ.items() if name != "MARBLE_URL"},
            )

    def workers(self) -> list[int]:
        """Their process ids."""
        children = Path(f"/proc/{self.supervisor.pid}/task/{self.supervisor.pid}/children").read_text().split()
        found = []
        for each in children:
            with contextlib.suppress(OSError):  # It has ended meanwhile.
                found += [int(each)] if b"spawn_main" in Path(f"/proc/{each}/cmdline").read_bytes() else []
        return found

    def failures(self) -> list[str]:
        """What requests ended in, for which uvicorn answered 500; but for those that it cancelled when their worker was to end."""
        told = self.log.read_text().split("Exception in ASGI application")[1:]
        return [each for each in told if "CancelledError" not in each]

    def ask(self, method: str, path: str, body: object = None, timeout_s: float = DEADLINE_S) -> tuple[int, bytes]:
        """The answer's status and content. Raises OSError or HTTPException if there is none in time."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout_s)) as connection:
            connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
            answer = connection.getresponse()
            return answer.status, answer.read()


class Buyer(threading.Thread):
    """Orders one thing after the other, and repeats what was not confirmed. Now and then he does not wait for the answer."""

    def __init__(self, service: Service, number: int) -> None:
        super().__init__(name=f"buyer-{number}")
        self.bought: list[str] = []
        self.stop = threading.Event()
        self._service = service
        self._random = Random(f"{SEED} {number}")

    def run(self) -> None:
        while not self.stop.is_set():
            order = {"id": f"{self.name}-{len(self.bought)}", "item": "pen"}
            patience_s = self._random.choice([0.002, 0.02, DEADLINE_S])
            try:
                status, _ = self._service.ask("POST", "/orders", order, patience_s)
            except OSError, http.client.HTTPException:
                continue
            if status == 200:
                self.bought.append(order["id"])


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    service = Service(tmp_path)
    try:
        yield service
    finally:
        service.supervisor.terminate()
        try:
            service.supervisor.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            service.supervisor.kill()
            raise


def test_confirmed_orders_are_there_whoever_is_killed(service: Service) -> None:
    print(f"seed {SEED}: repeat with MARBLE_TEST_SEED={SEED}")

    def filled() -> bool:
        with contextlib.suppress(OSError, http.client.HTTPException):
            return service.ask("PUT", f"/stock/pen?count={STOCK}")[0] == 200
        return False

    def killed() -> bool:
        with contextlib.suppress(IndexError, ProcessLookupError):  # Workers come and go.
            os.kill(random.choice(service.workers()), signal.SIGKILL)
            return True
        return False

    random = Random(SEED)
    wait_for(filled)
    buyers = [Buyer(service, number) for number in range(BUYERS)]
    for buyer in buyers:
        buyer.start()
    try:
        for blow in range(BLOWS):
            if blow == 1:
                service.supervisor.send_signal(signal.SIGHUP)  # All workers are replaced, one after the other.
            else:
                wait_for(killed)
            goal = sum(len(buyer.bought) for buyer in buyers) + MORE
            wait_for(lambda goal=goal: sum(len(buyer.bought) for buyer in buyers) >= goal)
    finally:
        for buyer in buyers:
            buyer.stop.set()
        for buyer in buyers:
            buyer.join(DEADLINE_S)
    # Whoever listens hears of the next one.
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", service.port, timeout=DEADLINE_S)) as listening:
        listening.request("GET", "/events")
        events = listening.getresponse()
        assert int(events.readline().removeprefix(b"id: ")) > 0
        assert service.ask("POST", "/orders", {"id": "last", "item": "pen"})[0] == 200
        heard: list[dict[str, str]] = []
        while {"id": "last", "item": "pen"} not in heard:  # Orders for which nobody waited may come before it.
            assert [events.readline()[:4] for _ in range(2)] == [b"\n", b"id: "]
            heard = json.loads(events.readline().removeprefix(b"data: "))
    bought = {"last"} | {order for buyer in buyers for order in buyer.bought}
    with marble.connect(service.url, timeout_s=DEADLINE_S) as db:
        with db.transaction() as t:  # Nothing that is still under way comes between the two reads.
            t.require("stock", "pen")
        orders = db.sql("select id from orders")["id"].to_pylist()
        left = db.sql("select count from stock where item = 'pen'")["count"][0].as_py()
    assert bought <= set(orders)
    assert left == STOCK - len(orders)
    assert service.failures() == []


def test_a_browser_that_was_away_for_too_long_hears_so(tmp_path: Path) -> None:
    example = runpy.run_path(str(SERVICE / "service.py"))

    async def main() -> list[str]:
        async with marble.aio.open(tmp_path, changes_bytes_max=0) as db:
            orders = await db.create_table("orders", example["ORDERS"], key=["id"])
            seen = [await orders.write({"id": str(number), "item": "pen"}) for number in range(3)]
            await asyncio.wrap_future(db._plain._router.host.catalog.node.snapshot(0))
            answer = await example["events"](example["Shop"](db, orders, orders), seen[0])
            return [event async for event in answer.body_iterator]

    assert asyncio.run(asyncio.wait_for(main(), DEADLINE_S))[1:] == ["id:\nevent: missed\ndata:\n\n"]
