"""UCX beside plain sockets: what it needs of its library, who goes without it, and what is left when it breaks.

What calls do on it as on any socket is in ``test_sockets.py``.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.flight as fl
import pytest
from fuzz.socket_targets import WORDS, frame, texts
from machine import machine_lacks, need_recent_ucx, need_ucx
from server.cluster import Cluster, eventually

from marble.commands.cli import main
from marble.commands.doctor import ClientCredentials, examine
from marble.config import TransportConfig
from marble.errors import UsageError
from marble.transport.link.options import TransportOptions
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN

ROOT = Path(__file__).resolve().parents[2]
DEADLINE_S = 60.0
FOR_GOOD_US = 3_600_000_000


@pytest.fixture(autouse=True)
def ucx() -> None:
    need_ucx()


ENDS = """
import contextlib, mmap, os, resource, sys, threading
import pyarrow as pa, pyarrow.flight as fl
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN

class Echo(fl.FlightServerBase):
    def do_exchange(self, context, descriptor, reader, writer):
        try:
            for chunk in reader:
                if chunk.data is not None:
                    print("got", chunk.data[0].unique().to_pylist(), flush=True)
                writer.write_metadata(chunk.app_metadata)
        finally:
            print("over", flush=True)

def call(endpoint):
    writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
    writer.write_metadata(b"x")
    assert reader.read_chunk().app_metadata.to_pybytes() == b"x"
    return writer, reader

if len(sys.argv) == 1:
    server = Echo(ServerLimits(1 << 28, ucx="on", ucx_spin_us=int(os.environ.get("SPIN_US", 0))).location("127.0.0.1:0", tls=False))
    print(server.port, flush=True)
    sys.stdin.read()
    os._exit(0)
client = PLAIN.client(sys.argv[1])
if sys.argv[2].isdigit():
    client.wait_for_available(60)
    limit = len(os.listdir("/proc/self/fd")) + int(sys.argv[2])
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
writer, reader = call(client)
print(*PLAIN.way_to(sys.argv[1]), flush=True)
if sys.argv[2] == "dies":
    # UCX has taken a place in the server's queue when it finds that these bytes are gone.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    from marble.runtime.descriptors import in_memory
    os.ftruncate(file := in_memory("gone"), 1 << 16)
    gone = pa.Array.from_buffers(pa.uint8(), 1 << 16, [None, pa.py_buffer(mmap.mmap(file, 1 << 16))])
    batch = pa.record_batch([gone], ["gone"])
    writer.begin(batch.schema)
    os.ftruncate(file, 0)
    writer.write_batch(batch)
if sys.argv[2] == "gives up":
    values = bytearray([1]) * (1 << 22)
    batch = pa.record_batch([pa.Array.from_buffers(pa.uint8(), len(values), [None, pa.py_buffer(values)])], ["values"])
    writer.begin(batch.schema)
    writer.write_metadata(b"y")
    reader.read_chunk()
    print("ready", flush=True)
    input()
    threading.Timer(0.3, reader.cancel).start()
    with contextlib.suppress(fl.FlightError):
        writer.write_batch(batch)
    values[:] = bytes(len(values))
    print("its memory is used anew", flush=True)
    sys.stdin.read()
    os._exit(0)
if sys.argv[2] == "leaves":
    reader.cancel()
    sys.stdin.read()
if sys.argv[2] == "waits":
    try:
        reader.read_chunk()
    except (OSError, fl.FlightError):
        print("broken", flush=True)
if sys.argv[2] == "flood":
    threading.Thread(target=lambda: [reader.read_chunk() for _ in range(1 << 30)], daemon=True).start()
    while True:
        writer.write_metadata(bytes(1 << 26))
"""


UNREAD = """
import os, threading
import pyarrow.flight as fl
from marble.transport.port.limits import ServerLimits
from marble.transport.security.files import PLAIN

class Flood(fl.FlightServerBase):
    def do_exchange(self, context, descriptor, reader, writer):
        reader.read_chunk()
        for _ in range(1000):
            writer.write_metadata(bytes(1 << 19))


limits = ServerLimits(1 << 20, ucx="on", slow_reader_s=0.3)
server = Flood(limits.location("127.0.0.1:0", tls=False))
endpoint = f"127.0.0.1:{server.port}"
writer, reader = PLAIN.client(endpoint).do_exchange(fl.FlightDescriptor.for_command(b""))
writer.write_metadata(b"x")
look = threading.Event()
for _ in range(400):
    if limits.dropped:
        break
    look.wait(0.05)
print(limits.dropped, PLAIN.way_to(endpoint)[0], flush=True)
os._exit(0)
"""


class Echo(fl.FlightServerBase):  # type: ignore[misc]  # pyarrow has no type hints
    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        for chunk in reader:
            writer.write_metadata(chunk.app_metadata)


def start(*arguments: str, **environment: str) -> subprocess.Popen[str]:
    """An end of a call in a process of its own. UCX reads its settings when it begins."""
    return subprocess.Popen(
        [sys.executable, "-P", "-c", ENDS, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | environment,
    )


def said(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def test_its_words_are_those_of_the_library(tmp_path: Path) -> None:
    compiler = shutil.which("g++")
    found = find_spec("libucx")
    if compiler is None or found is None or found.origin is None:
        machine_lacks("there is no g++, or no libucx")
    includes = [Path(found.origin).parent / "include", ROOT / "marble" / "_core", Path(pa.get_include())]
    command = [compiler, "-std=c++20", "-w", "-fsyntax-only", *(f"-I{place}" for place in includes)]
    subprocess.run([*command, str(ROOT / "tests" / "transport" / "ucx_layout.cc")], check=True)


@pytest.mark.slow
def test_streams_that_lose_it_go_on_and_nothing_else_is_lost(tmp_path: Path) -> None:
    # Without an empty one, which would be the source tree.
    paths = os.pathsep.join(filter(None, [str(ROOT / "tests"), os.environ.get("PYTHONPATH")]))
    ended = subprocess.run(
        [sys.executable, "-P", str(ROOT / "tests" / "transport" / "ucx_program.py"), str(tmp_path)],
        env=os.environ | {"PYTHONPATH": paths, "UCX_TLS": "tcp,self"},
        capture_output=True,
        text=True,
        timeout=4 * DEADLINE_S,
    )
    assert ended.stdout.splitlines()[-1:] == ["nothing is lost or doubled"], ended.stdout + ended.stderr[-5000:]


@pytest.mark.slow
def test_it_ends_with_its_last_user_and_begins_anew(tmp_path: Path) -> None:
    paths = os.pathsep.join(filter(None, [str(ROOT / "tests"), os.environ.get("PYTHONPATH")]))
    ended = subprocess.run(
        [sys.executable, "-P", str(ROOT / "tests" / "transport" / "ucx_users.py"), str(tmp_path)],
        env=os.environ | {"PYTHONPATH": paths},
        capture_output=True,
        text=True,
        timeout=2 * DEADLINE_S,
    )
    assert (ended.stdout, ended.returncode) == ("nothing is left\n", 0), ended.stderr[-5000:]
    assert "UCX" not in ended.stderr


@pytest.mark.slow
def test_who_is_killed_in_the_middle_of_a_message_keeps_nobody_waiting() -> None:
    with start() as server:
        endpoint = f"127.0.0.1:{said(server)}"
        with start(endpoint, "flood") as caller:
            assert said(caller).startswith("ucx")
            caller.kill()
        assert said(server) == "over"
        with start(endpoint, "flood") as caller:
            assert said(caller).startswith("ucx")
            server.kill()
            assert caller.wait(DEADLINE_S) != 0


@pytest.mark.slow
def test_who_dies_while_he_writes_into_shared_memory_spoils_it_for_nobody() -> None:
    """All senders share one queue there, and its reader gets past no place that was left empty."""
    need_recent_ucx()
    shared = {"UCX_TLS": "posix,self", "UCX_RNDV_THRESH": "inf"}
    with start(**shared) as server:
        endpoint = f"127.0.0.1:{said(server)}"
        for _ in range(2):
            with start(endpoint, "waits", **shared) as bystander:
                try:
                    assert said(bystander).startswith("ucx posix")
                    with start(endpoint, "dies", **shared) as caller:
                        assert caller.wait(DEADLINE_S) == -signal.SIGBUS
                    assert bystander.communicate(timeout=DEADLINE_S)[0] == "broken\n"
                finally:
                    bystander.kill()
        with start(endpoint, "once", **shared) as caller:
            assert said(caller).startswith("ucx posix")


@pytest.mark.slow
def test_ends_at_a_loopback_address_listen_at_no_other() -> None:
    need_recent_ucx()
    with start(UCX_TLS="tcp,self") as server, start(f"127.0.0.1:{said(server)}", "waits", UCX_TLS="tcp,self") as caller:
        try:
            assert said(caller) == "ucx tcp on lo"
            own = {link.readlink().name for each in (server, caller) for link in Path(f"/proc/{each.pid}/fd").iterdir()}
        finally:
            table = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
            caller.kill()
    listening = {row[1].partition(":")[0] for row in table if row[3] == "0A" and f"socket:[{row[9]}]" in own}
    assert listening == {"0100007F"}


@pytest.mark.slow
@pytest.mark.parametrize("free", [7, 20])
def test_a_client_with_few_descriptors_stays_on_its_socket(free: int) -> None:
    """UCX would abort it."""
    with start() as server, start(f"127.0.0.1:{said(server)}", str(free)) as caller:
        assert said(caller).startswith("unix too few descriptors are free for UCX")
        assert caller.wait(DEADLINE_S) == 0


def test_who_does_not_read_is_dropped() -> None:
    ended = subprocess.run(
        [sys.executable, "-P", "-c", UNREAD], capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False
    )
    assert ended.stdout.split()[:2] == ["1", "ucx"], ended.stdout + ended.stderr[-5000:]


@pytest.mark.slow
@pytest.mark.parametrize("ways", ["posix,cma,self", "tcp,self"])
def test_who_pauses_gets_nothing_that_took_the_place_of_a_message(ways: str) -> None:
    if "posix" in ways:
        need_recent_ucx()
    with start(UCX_TLS=ways) as server:
        try:
            with start(f"127.0.0.1:{said(server)}", "gives up", UCX_TLS=ways) as caller:
                assert said(caller).startswith("ucx")
                assert said(caller) == "ready"
                server.send_signal(signal.SIGSTOP)
                os.waitpid(server.pid, os.WUNTRACED)
                assert caller.stdin is not None
                print(file=caller.stdin, flush=True)
                assert said(caller) == "its memory is used anew"
                server.send_signal(signal.SIGCONT)
                assert said(server) in ("over", "got [1]")
        finally:
            server.kill()


def state_of_threads(pid: int) -> list[tuple[str, int]]:
    """For each thread of a process whether it runs ("R"), and how often it has been given a processor."""
    found = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            status = dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines() if ":\t" in line)
            turns = int(status["voluntary_ctxt_switches"]) + int(status["nonvoluntary_ctxt_switches"])
            found.append((status["State"][0], turns))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("ways", ["posix,cma,self", "tcp,self"])
@pytest.mark.parametrize("spin_us", [0, 1000, FOR_GOOD_US])
def test_who_waits_sleeps_unless_a_setting_says_otherwise_and_then_no_longer(ways: str, spin_us: int) -> None:
    if "posix" in ways:
        need_recent_ucx()
    look = threading.Event()
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start(UCX_TLS=ways, SPIN_US=str(spin_us)))
        stack.callback(server.kill)
        caller = stack.enter_context(start(f"127.0.0.1:{said(server)}", "waits", UCX_TLS=ways))
        stack.callback(caller.kill)
        assert said(caller).startswith("ucx")

        def runs() -> int:
            """At how many of 20 looks a thread of the server wants a processor, whether there is one or not."""
            looks = (state_of_threads(server.pid) for _ in range(20) if not look.wait(0.01))
            return sum(any(state == "R" for state, _ in threads) for threads in looks)

        def turns() -> int:
            return sum(each for end in (server, caller) for _, each in state_of_threads(end.pid))

        if spin_us == FOR_GOOD_US:
            eventually(lambda: runs() >= 18, "its spinning")
            return
        eventually(lambda: not runs(), "its sleep")
        before, since = turns(), time.monotonic()
        look.wait(1.0)
        # Nor does it look again and again between short sleeps. The timers of gRPC and the allocator make 20 a second.
        assert (turns() - before) / (time.monotonic() - since) < 100


@pytest.mark.slow
@pytest.mark.parametrize("ways", ["posix,cma,self", "tcp,self"])
def test_who_spins_hears_that_the_other_end_has_left(ways: str) -> None:
    """Only the socket says so, and a node whose peers send heartbeats may never stop spinning."""
    if "posix" in ways:
        need_recent_ucx()
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start(UCX_TLS=ways, SPIN_US=str(FOR_GOOD_US)))
        stack.callback(server.kill)
        endpoint = f"127.0.0.1:{said(server)}"
        for does in ("waits", "leaves"):
            caller = stack.enter_context(start(endpoint, does, UCX_TLS=ways))
            stack.callback(caller.kill)
            assert said(caller).startswith("ucx")
        assert select.select([server.stdout], [], [], DEADLINE_S / 4)[0]
        assert said(server) == "over"


@pytest.mark.slow
def test_ends_that_share_no_way_stay_on_their_socket() -> None:
    with start(UCX_TLS="tcp,self") as server:
        with start(f"127.0.0.1:{said(server)}", "once", UCX_TLS="sysv,self") as caller:
            assert said(caller).startswith("unix of the node: UCX finds no way there")
            assert caller.wait(DEADLINE_S) == 0
        server.kill()


def way(ucx: str) -> tuple[str, str]:
    """What carries a stream to a node that has this setting."""
    limits = ServerLimits(1 << 20, ucx=ucx)
    with Echo(limits.location("127.0.0.1:0", tls=False)) as server, PLAIN.client(f"127.0.0.1:{server.port}") as made:
        writer, reader = made.do_exchange(fl.FlightDescriptor.for_path("x"))
        writer.write_metadata(b"1")
        assert reader.read_chunk().app_metadata.to_pybytes() == b"1"
        writer.close()
        return PLAIN.way_to(f"127.0.0.1:{server.port}")


def test_a_node_says_why_it_has_none() -> None:
    devices = Path("/sys/class/infiniband")
    if devices.is_dir() and any(devices.iterdir()):
        assert way("auto") == ("unix", "")
    else:
        assert way("auto") == ("unix", "the node has no device for RDMA")
        assert way("off") == ("unix", "")


def test_the_commands_say_what_carries_streams(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = Cluster(tmp_path, 2, transport=TransportConfig(ucx="on"))
    found: list[str] = []

    def shown() -> bool:
        """Nodes look at themselves once a second: what they show may be as old."""
        main(["status", f"grpc://{cluster.config.endpoints[1]}"])
        found[:] = capsys.readouterr().out.splitlines()[6:]
        # On a busy machine some may have begun without it.
        return any(line.startswith("streams between nodes: UCX") for line in found)

    eventually(shown, "streams over UCX")
    report = examine(list(cluster.config.endpoints.values()), ClientCredentials())
    ways = [finding.words for finding in report.findings if finding.check == "streams"]
    assert [words.startswith("streams from here go by UCX") for words in ways] == [True, True], ways
    cluster.stop()


def test_doctor_calls_no_unix_socket_slow(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, transport=TransportConfig(ucx="auto"))
    report = examine(list(cluster.config.endpoints.values()), ClientCredentials())
    cluster.stop()
    [words] = [finding.words for finding in report.findings if finding.check == "streams"]
    assert words.partition(", not by UCX: ")[0] == "streams from here go by a Unix socket"


class Silent(fl.FlightServerBase):  # type: ignore[misc]
    """Offers UCX at a plain socket that says no more than who it is."""

    def __init__(self) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.held: list[socket.socket] = []
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):  # It is closed in the end.
            while True:
                self.held.append(self.listener.accept()[0])
                self.held[-1].sendall(frame(WORDS, b"key"))

    def do_action(self, context: Any, action: Any) -> list[bytes]:
        port = str(self.listener.getsockname()[1]).encode()
        return [texts(b"tcp", port, b"name", b"who", b"key", b"key", b"ucx", b"on")]

    def do_exchange(self, context: Any, descriptor: Any, reader: Any, writer: Any) -> None:
        for chunk in reader:
            writer.write_metadata(chunk.app_metadata)


def test_who_waits_for_its_answer_in_vain_goes_on_over_grpc() -> None:
    options = [("grpc.min_reconnect_backoff_ms", 500)]
    with Silent() as server, PLAIN.client(f"127.0.0.1:{server.port}", options) as made:
        writer, reader = made.do_exchange(fl.FlightDescriptor.for_path("x"))
        writer.write_metadata(b"1")
        assert reader.read_chunk().app_metadata.to_pybytes() == b"1"
        writer.close()
        assert PLAIN.way_to(f"127.0.0.1:{server.port}")[0] == "grpc"
        server.listener.close()
        for each in server.held:
            each.close()


@pytest.mark.parametrize("make", [TransportConfig, TransportOptions])
def test_settings_that_are_none_are_refused(make: Any) -> None:
    with pytest.raises(UsageError, match=r"ucx must be one of off, auto, on, not .*'yes'"):
        make(ucx="yes")
    with pytest.raises(UsageError, match=r"ucx_spin_us .*-1"):
        make(ucx_spin_us=-1)
