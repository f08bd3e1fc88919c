"""What carries a stream, and how fast: gRPC, plain sockets and UCX, each between two processes, and its floor beside it.

::

    python bench/links.py --rounds 5                 # all links of this machine
    python bench/links.py --serve 0.0.0.0:7000       # on a machine with RDMA, and then
    python bench/links.py --to HOST:7000             # on another one

Floors are a bare socket, and UCX's own `ucx_perftest`, of the wheel `libucx-cu12`. For RDMA take that of your distribution (Debian's
`ucx-utils`) by hand: `ucx_perftest` on one machine, and on the other `ucx_perftest HOST -t ucp_am_lat -s 96 -E sleep`, which shows one
way's time, or `-t ucp_am_bw -s 1048576`.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.flight as fl

from marble._core.net import spin_ucx
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN

QUESTION_BYTES, BULK_BYTES, BULK_COUNT = 96, 1 << 20, 1000
QUESTIONS = 5000


class Link(NamedTuple):
    sockets: str = "off"
    ucx: str = "off"
    transports: str = ""
    """Of UCX, as its `UCX_TLS` names them."""


class Figures(NamedTuple):
    round_trip_us: float
    late_us: float
    """99 % are quicker."""
    bulk_mib_s: float
    processor_us: float = 0.0
    """Of the asking process, for a question."""


LINKS = {
    "gRPC": Link(),
    "TCP socket": Link("tcp"),
    "Unix socket": Link("auto"),
    "UCX, TCP": Link("auto", "on", "tcp,self"),
    "UCX, shared memory": Link("auto", "on", "posix,self"),
}


class Echo(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    """Gives metadata back, and takes batches."""

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        for chunk in reader:
            if chunk.app_metadata is not None:
                writer.write_metadata(chunk.app_metadata)


def serve(endpoint: str, link: Link, spin_us: int, wait: Callable[[], object]) -> None:
    limits = ServerLimits(1 << 30, sockets=link.sockets, ucx=link.ucx, ucx_spin_us=spin_us)
    with Echo(limits.location(endpoint, tls=False)) as server:
        print(server.port, flush=True)
        wait()


def measured(ask: Callable[[], object], send: Callable[[], object], finish: Callable[[], object]) -> Figures:
    """`ask` is a question and its answer, `send` sends `BULK_BYTES`, and `finish` waits until `BULK_COUNT` of these have come."""
    for _ in range(QUESTIONS // 10):
        ask()
    times, used = [], time.process_time()
    for _ in range(QUESTIONS):
        begin = time.perf_counter()
        ask()
        times.append(time.perf_counter() - begin)
    used = time.process_time() - used
    begin = time.perf_counter()
    for _ in range(BULK_COUNT):
        send()
    finish()
    bulk = BULK_COUNT * BULK_BYTES / (time.perf_counter() - begin) / 2**20
    return Figures(median(times) * 1e6, sorted(times)[-QUESTIONS // 100] * 1e6, bulk, used / QUESTIONS * 1e6)


def ask_marble(endpoint: str) -> tuple[str, Figures]:
    """What carried the stream, and how fast."""
    batch = pa.record_batch({"a": np.arange(BULK_BYTES // 8)})
    with PLAIN.client(endpoint) as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_path("x"))
        writer.begin(batch.schema)
        question = bytes(QUESTION_BYTES)

        def ask() -> None:
            writer.write_metadata(question)
            reader.read_chunk()

        figures = measured(ask, lambda: writer.write_batch(batch), ask)
        writer.close()
        return ": ".join(filter(None, PLAIN.way_to(endpoint))), figures


def ask_socket(family: socket.AddressFamily) -> Figures:
    """The same over bare ones: one for questions, one for bulk. Their other ends are a process of its own."""
    with socket.socket(family) as listener:
        listener.bind(("127.0.0.1", 0) if family == socket.AF_INET else "")
        listener.listen()
        if os.fork() == 0:
            (questions, _), (bulk, _) = listener.accept(), listener.accept()
            while question := questions.recv(QUESTION_BYTES):
                questions.sendall(question)
            room, left = bytearray(BULK_BYTES), BULK_COUNT * BULK_BYTES
            while left:
                left -= bulk.recv_into(room)
            bulk.sendall(b"x")
            os._exit(0)
        with socket.socket(family) as questions, socket.socket(family) as bulk:
            for each in (questions, bulk):
                each.connect(listener.getsockname())
            if family == socket.AF_INET:
                questions.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            question, large = bytes(QUESTION_BYTES), bytes(BULK_BYTES)

            def ask() -> None:
                questions.sendall(question)
                questions.recv(QUESTION_BYTES)

            def send() -> None:
                questions.shutdown(socket.SHUT_WR)  # no more of them
                bulk.sendall(large)

            figures = measured(ask, send, lambda: bulk.recv(1))
        os.wait()
        return figures


def ask_perftest(transports: str, port: int) -> Figures | None:
    """UCX's own program, which sleeps, too, while it waits. None if it is not there."""
    found = find_spec("libucx")
    if found is None or found.origin is None:
        return None
    home = Path(found.origin).parent
    environment = os.environ | {
        "UCX_TLS": transports,
        "LD_LIBRARY_PATH": str(home / "lib"),
        "UCX_WARN_UNUSED_ENV_VARS": "n",
    }
    seen = []
    for offset, test in enumerate(
        (
            ["ucp_am_lat", "-s", str(QUESTION_BYTES), "-n", str(QUESTIONS)],
            ["ucp_am_bw", "-s", str(BULK_BYTES), "-n", str(BULK_COUNT)],
        )
    ):
        command = [str(home / "bin" / "ucx_perftest"), "-p", str(port + offset), "-E", "sleep"]
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as other:
            time.sleep(0.5)  # It does not say when it listens.
            done = subprocess.run([*command, "127.0.0.1", "-t", *test], env=environment, capture_output=True, text=True)
            other.wait()
        final = next(line.split() for line in done.stdout.splitlines() if line.startswith("Final:"))
        seen.append(final)
    # Its latency is that of one way.
    return Figures(2 * float(seen[0][2]), float("nan"), float(seen[1][6]))


def run_link(link: Link, spin_us: int) -> tuple[str, Figures]:
    """Both ends of a link, in processes of their own, since UCX reads its settings once."""
    environment = os.environ | ({"UCX_TLS": link.transports} if link.transports else {})
    command = [sys.executable, __file__, "--child", "--spin-us", str(spin_us)]
    there = [*command, "--serve", "127.0.0.1:0", "--sockets", link.sockets, "--ucx", link.ucx]
    with subprocess.Popen(there, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        here = [*command, "--to", f"127.0.0.1:{int(server.stdout.readline())}"]
        done = subprocess.run(here, env=environment, stdout=subprocess.PIPE, text=True, check=True)
        server.kill()
    way, figures = json.loads(done.stdout)
    return way, Figures(*figures)


def show(name: str, rounds: list[Figures]) -> None:
    middle = Figures(*(median(column) for column in zip(*rounds, strict=True)))
    low, high = min(each.bulk_mib_s for each in rounds), max(each.bulk_mib_s for each in rounds)
    print(
        f"{name:42} {middle.round_trip_us:7.1f} µs, 99 %: {middle.late_us:7.1f} µs, processor {middle.processor_us:5.1f} µs;"
        f" bulk {middle.bulk_mib_s:6,.0f} MiB/s ({low:,.0f} to {high:,.0f})",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", metavar="HOST:PORT", help="be the other end")
    parser.add_argument("--to", metavar="HOST:PORT", help="ask the other end there")
    parser.add_argument("--sockets", default="auto", help="of who serves, as in [cluster.transport]")
    parser.add_argument("--ucx", default="auto", help="the same")
    parser.add_argument("--spin-us", type=int, default=0, help="ucx_spin_us, of this end")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.serve:
        # A child ends with its parent's pipe. Under nohup or a batch system there is no input from the start.
        wait = sys.stdin.read if asked.child else threading.Event().wait
        serve(asked.serve, Link(asked.sockets, asked.ucx), asked.spin_us, wait)
        return
    if asked.to:
        spin_ucx(asked.spin_us)
        way, figures = ask_marble(asked.to)
        print(json.dumps([way, figures])) if asked.child else show(way, [figures])
        return
    seen: dict[str, list[Figures]] = {}
    for number in range(asked.rounds):
        for name, link in LINKS.items():
            way, figures = run_link(link, asked.spin_us)
            seen.setdefault(f"{name} ({way})", []).append(figures)
        seen.setdefault("floor: bare TCP socket", []).append(ask_socket(socket.AF_INET))
        seen.setdefault("floor: bare Unix socket", []).append(ask_socket(socket.AF_UNIX))
        for transports in ("tcp,self", "posix,self"):
            floor = ask_perftest(transports, 13400 + 4 * number)
            if floor is not None:
                seen.setdefault(f"floor: ucx_perftest, {transports}", []).append(floor)
    for name, rounds in seen.items():
        show(name, rounds)


if __name__ == "__main__":
    main()
