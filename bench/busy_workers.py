"""A client's calls to three workers of which each has a thread that keeps Python's lock, beside the same workers without, in turns.

``python bench/busy_workers.py [--seconds 1] [--rounds 5]``

All workers follow the table. That thread sleeps with the lock, so that it takes no processor from the others.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict

from marble_load import Calls

import marble
from marble.commands.demo.processes import find_free_ports

WORKER = """
import collections, ctypes, sys, threading
import marble

def compute():
    while busy.wait():
        sleep(300)

busy, sleep = threading.Event(), ctypes.PyDLL(None).usleep
with marble.serve(marble.RaftClusterConfig("bench", sys.argv[2:]), sys.argv[1]) as db:
    input()
    with db.table("bench").changes() as changes:
        threading.Thread(target=collections.deque, args=(changes, 0), daemon=True).start()
        threading.Thread(target=compute, daemon=True).start()
        for line in sys.stdin:
            (busy.set if line == "busy\\n" else busy.clear)()
            print(flush=True)
        busy.clear()
"""


def measure(seconds: float, rounds: int) -> dict[str, dict[str, list[float]]]:
    """Calls a second in each round, by their kind and by how the workers are."""
    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    endpoints = [f"127.0.0.1:{port}" for port in find_free_ports(3)]
    with contextlib.ExitStack() as stack:
        command = [sys.executable, "-P", "-c", WORKER, stack.enter_context(tempfile.TemporaryDirectory()), *endpoints]
        workers = [
            stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
            for _ in endpoints
        ]
        calls = Calls(stack.enter_context(marble.connect("grpc://" + ",".join(endpoints))), 1000)
        calls.fill()
        steps = {"write": calls.write(0), "get": calls.get(0), "txn": calls.txn(0)}
        for worker in workers:
            print(file=worker.stdin, flush=True)
        for state in ("idle", "busy") * rounds:
            for worker in workers:
                print(state, file=worker.stdin, flush=True)
                worker.stdout.readline()
            for name, step in steps.items():
                count, begun = 0, time.perf_counter()
                while (took := time.perf_counter() - begun) < seconds:
                    step()
                    count += 1
                rates[name][state].append(count / took)
    return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    for name, rates in measure(options.seconds, options.rounds).items():
        idle, busy = (statistics.median(rates[state]) for state in ("idle", "busy"))
        print(f"{name:6} idle {idle:6.0f}/s, busy {busy:6.0f}/s: {busy / idle:.2f}")


if __name__ == "__main__":
    main()
