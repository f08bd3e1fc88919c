"""Small calls beside etcd: three nodes each on this machine, durable on a majority before a write is answered.

    python bench/etcd.py [--only get,aio] [--callers 1,16] [--seconds 3] [--rounds 5] [--secure] [--before PYTHON]

Both have 100,000 rows of 1 KiB before, and take turns. Each turn has a client process of its own, marble's in Python, etcd's in Go.
Printed are medians over the rounds: calls a second, how long one takes, and for each call the processor time and the changes of threads
of the client and of all nodes; then the ratios of the rates, with their range. ``others`` is what somebody else used of the machine
meanwhile, in cores.

It needs etcd (Debian: ``etcd-server``), and says so where that is missing. For etcd's client it needs Debian's ``golang-go`` and
``golang-etcd-server-dev``; without them, or with ``--client python``, it takes a slower one in Python.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import importlib.util
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from marble.commands.demo.processes import find_free_ports

HERE: Final = Path(__file__).parent
TURN_TIMEOUT_S: Final = 120.0
TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
AS_CHILD: Final = ("setpriv", "--pdeathsig", "KILL")
"""So a process ends with the script, also if that is killed."""
SECURE_LEAST: Final = 0.85
"""Of the rate without TLS and tokens, for ``--check``."""
COLUMNS: Final = {
    "rate": "8.0f",
    "p50_ms": "8.3f",
    "p99_ms": "8.3f",
    "client_us": "9.0f",
    "nodes_us": "9.0f",
    "client_switches": "15.1f",
    "nodes_switches": "14.1f",
    "others": "6.2f",
}
"""What is printed of the turns, and how."""

Processes = Sequence[subprocess.Popen[Any]]


class Work(NamedTuple):
    """One kind of call: what it is, by how many callers at a time, and which ratio ``--check`` demands of each number of them."""

    what: str
    callers: Mapping[int, float]
    beside: str = "etcd"
    """Or another work of marble's."""


WORK: Final = {
    "get": Work("linearizable look-ups, a thread each", {1: 3, 16: 2, 64: 8, 1000: 0}),
    "aio": Work("linearizable look-ups by marble.aio, a task each", {1000: 6}),
    "get_many": Work("look-ups of 1,000 keys", {1: 0}),
    "get_local": Work("look-ups of what one node has", {1: 0, 16: 0}),
    "between": Work("linearizable scans of ten rows", {1: 0, 16: 0}),
    "mixed": Work("as get, but every tenth call is a write", {1: 0, 16: 0}),
    "write": Work("a row of 1 KiB, a thread each", {1: 2, 16: 0, 64: 6, 1000: 0}),
    "write_async": Work("rows of 1 KiB, so many in flight", {1: 0, 64: 0, 1000: 0}),
    "batch": Work("1,000 rows a write, a thread each", {1: 0, 8: 0}),
    "delete": Work("of one row", {1: 0.9, 16: 0.9}, beside="write"),
    "row": Work("a transaction that writes one row", {1: 0.9, 16: 0.9}, beside="write"),
    "pair": Work("a transaction that writes a row into each of two tables", {1: 0, 16: 0}, beside="write"),
    "merge": Work("a row that is summed, counted and stamped", {1: 0, 16: 0}, beside="write"),
    "merge_float": Work("as merge, where the sum is a float and cannot be refused", {1: 0, 16: 0}, beside="write"),
    "stamped": Work("as write, of a row that is stamped with the time", {1: 0, 16: 0}, beside="write"),
    "merge_of_8": Work("as merge, into 8 partitions", {1: 0, 64: 0}, beside="merge"),
    "write_former": Work("as write, by a Table from before an alteration", {1: 0, 16: 0}, beside="write"),
    "get_expiring": Work("as get, of rows with a time to live", {1: 0, 16: 0}, beside="get"),
    "delete_range": Work("of ten rows, which are written again in the same transaction", {1: 0, 16: 0}, beside="txn"),
    "get_of_64": Work("as get, in 64 partitions", {1: 0, 16: 0}, beside="get"),
    "get_many_of_64": Work("as get_many, in 64 partitions", {1: 0}, beside="get_many"),
    "between_of_64": Work("as between, in 64 partitions", {1: 0}, beside="between"),
    "write_of_64": Work("as write, into 64 partitions", {1: 0, 16: 0}, beside="write"),
    "hundred_of_12": Work("a pyarrow Table of 100 rows, into 12 partitions", {1: 0, 16: 0}, beside="hundred"),
    "scan_of_64": Work("all rows in the order of their keys, out of 64 partitions", {1: 0}, beside="scan"),
    "txn": Work("a transaction that compares a row and writes it", {1: 1, 16: 2, 64: 3}),
    "aio_txn": Work("as txn, by marble.aio, a task each", {1: 0, 16: 0, 64: 0}),
    "aio_txn_of_8": Work("as aio_txn, in 8 partitions", {1: 0, 64: 0}, beside="aio_txn"),
    "txn_by_name": Work("as txn, with the name of the table", {1: 0, 16: 0}, beside="txn"),
    "txn_kept": Work("as txn, with an index and keep_before", {1: 0, 16: 0}, beside="txn"),
    "txn_refused": Work("a write if_absent of a row that is there", {1: 0, 16: 0}, beside="txn"),
    "order": Work("ten items leave their stock for an order, a tenth of them with one from elsewhere", {1: 0, 16: 0}),
    "transfer_of_8": Work("an amount goes from one row to another, in 8 partitions", {1: 0, 16: 0}, beside="transfer"),
    "lease": Work("taken and given back", {1: 1, 16: 2}),
    "lock": Work("as lease, but all want the same one", {4: 0, 16: 0, 64: 0}),
    "live": Work("a write, then its change at a client that follows", {1: 1.5}),
    "history": Work("5,000 changes that were written one by one before", {1: 0}),
    "txn_history": Work("as history, written by transactions with a condition", {1: 0}, beside="history"),
    "embedded_get": Work("get in the process that has the data", {1: 0}),
    "embedded_mixed": Work("mixed in the process that has the data", {1: 0}),
    "embedded_write": Work("write in the process that has the data", {1: 0}),
    "embedded_pair": Work("pair in the process that has the data", {1: 0, 16: 0}, beside="embedded_write"),
    "embedded_merge": Work("merge in the process that has the data", {1: 0}, beside="embedded_write"),
    "embedded_merge_float": Work("merge_float in the process that has the data", {1: 0}, beside="embedded_write"),
    "embedded_stamped": Work("stamped in the process that has the data", {1: 0}, beside="embedded_write"),
    "embedded_own": Work("as embedded_write, into a table that is not replicated", {1: 0}, beside="embedded_write"),
    "embedded_as_table": Work("as embedded_write, of a pyarrow Table", {1: 0}, beside="embedded_write"),
    "embedded_hundred_of_12": Work("hundred_of_12 in the process that has the data", {1: 0}, beside="embedded_hundred"),
}


class System(NamedTuple):
    """Nodes, where they keep their data, and how the command begins that is their client."""

    nodes: Processes
    directory: Path
    client: Sequence[str]
    environment: Mapping[str, str] = {}


# -- nodes ---------------------------------------------------------------------------------------------------------------


def start(*command: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([*AS_CHILD, *command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def start_etcd(root: Path, ports: Sequence[int], client: Sequence[str]) -> System:
    """Nodes at these 6 `ports`, with `client` for them."""
    root.mkdir()
    peers, clients = ([f"http://127.0.0.1:{port}" for port in each] for each in (ports[:3], ports[3:]))
    initial = ",".join(f"n{node}={url}" for node, url in enumerate(peers))
    nodes = []
    for node, (peer, url) in enumerate(zip(peers, clients, strict=True)):
        urls = ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        urls += ["--listen-client-urls", url, "--advertise-client-urls", url, "--initial-cluster", initial]
        limits = ["--quota-backend-bytes", str(8 << 30), "--max-txn-ops", "1000"]
        nodes.append(start("etcd", "--name", f"n{node}", "--data-dir", str(root / str(node)), *urls, *limits))
    return System(nodes, root, [*client, ",".join(f"127.0.0.1:{port}" for port in ports[3:])])


def start_marble(
    root: Path, ports: Sequence[int], python: str = sys.executable, secure: bool = False, grpc: bool = False
) -> System:
    """Nodes at these 3 `ports`, of the marble that `python` has; `secure`: with TLS, and a token for the client.

    `grpc`: without plain sockets.
    """
    root.mkdir()
    endpoints = [f"127.0.0.1:{port}" for port in ports]
    marble = [python, "-P", "-m", "marble.commands.cli"]
    environment, own, every = {}, "", ""
    if secure:
        certs = root / "certs"
        subprocess.run([*marble, "certs", str(certs), "--node", "127.0.0.1"], check=True, stdout=subprocess.DEVNULL)
        command = [*marble, "token", f"{certs}/tokens.toml", "bench", "--access", "admin"]
        (certs / "token").write_bytes(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
        environment = {"MARBLE_CA": f"{certs}/ca.pem", "MARBLE_TOKEN_FILE": f"{certs}/token"}
        own = (
            f'secret_file = "{certs}/cluster.secret"\ntokens.file = "{certs}/tokens.toml"\ntls.ca = "{certs}/ca.pem"\n'
        )
        own += f'tls.certificate = "{certs}/127.0.0.1.pem"\ntls.key = "{certs}/127.0.0.1.key"\n'
        every = "enable_ssl = true\n"
    if grpc:
        every += 'transport.sockets = "off"\n'
    nodes = []
    for node in (1, 2, 3):
        config = root / f"{node}.toml"
        config.write_text(
            f'[node]\nid = {node}\ndata_dir = "{root}/{node}"\n{own}'
            f'[cluster]\ncluster_id = "bench"\nnode_endpoints = {json.dumps(endpoints)}\n{every}'
        )
        nodes.append(start(*marble, "serve", "--config", str(config)))
    url = f"grpc{'+tls' if secure else ''}://{','.join(endpoints)}"
    return System(nodes, root, [python, str(HERE / "marble_load.py"), url], environment)


def etcd_client(root: Path, wanted: str) -> list[str]:
    """How etcd's client is called: the one in Go if it is `wanted` and can be built."""
    if wanted == "go":
        built = root / "etcd_load"
        # Debian's packages lie there, and are no modules.
        environment = os.environ | {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOFLAGS": ""}
        try:
            command = ["go", "build", "-o", str(built), str(HERE / "etcd_load.go")]
            subprocess.run(command, env=environment, check=True, capture_output=True, text=True)
            print("etcd's client: its own, in Go")
            return [str(built)]
        except FileNotFoundError:
            print("there is no Go here (Debian: golang-go)")
        except subprocess.CalledProcessError as error:
            print(f"etcd's client in Go cannot be built (Debian: golang-etcd-server-dev): {error.stderr.strip()}")
    print("etcd's client: Python and grpcio, which is slower than its own")
    return [sys.executable, str(HERE / "etcd_load.py")]


def lacking() -> str:
    """What this machine lacks to measure beside etcd; nothing if it has all."""
    if shutil.which("etcd") is None:
        return "there is no etcd here (Debian has it in the package etcd-server)"
    lacks = [name for name in ("grpc", "cryptography") if importlib.util.find_spec(name) is None]
    return f"this needs {' and '.join(lacks)}: pip install 'marbledb[bench]'" if lacks else ""


@contextlib.contextmanager
def running(options: argparse.Namespace) -> Iterator[dict[str, System]]:
    """All that are compared, with their rows; gone afterwards."""
    systems: dict[str, System] = {}
    with tempfile.TemporaryDirectory(prefix="marble-etcd-") as directory:
        root = Path(directory)
        client = etcd_client(root, options.client)
        ports = find_free_ports(15)  # All at once: one that is free may be another one's, who has not begun to listen.
        try:
            systems["etcd"] = start_etcd(root / "etcd", ports[:6], client)
            if options.before:
                systems["before"] = start_marble(root / "before", ports[6:9], options.before, grpc=options.grpc)
            systems["marble"] = start_marble(root / "marble", ports[9:12], grpc=options.grpc)
            if options.secure:
                systems["secure"] = start_marble(root / "secure", ports[12:], secure=True, grpc=options.grpc)
            for name, system in systems.items():
                with client_of(system, "fill", 1, options) as filling:
                    if filling.wait():
                        sys.exit(f"{name} could not be filled")
            yield systems
        finally:
            for system in systems.values():
                for node in system.nodes:
                    node.kill()
                    node.wait()


# -- turns ---------------------------------------------------------------------------------------------------------------


def cpu_s(processes: Processes) -> float:
    """Seconds of CPU that these have spent so far."""
    stats = [Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split() for process in processes]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / TICKS_PER_S


def switches(processes: Processes) -> collections.Counter[str]:
    """Changes of threads so far, by thread: those that end take theirs along."""
    count: collections.Counter[str] = collections.Counter()
    for process in processes:
        for task in Path(f"/proc/{process.pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                lines = (task / "status").read_text().splitlines()
                count[task.name] = sum(int(line.split()[1]) for line in lines if "ctxt_switches" in line)
    return count


def busy_s() -> float:
    """Seconds of CPU that all of the machine has spent so far."""
    user, nice, system, _, _, irq, softirq, *_ = Path("/proc/stat").read_text().split("\n")[0].split()[1:]
    return sum(map(int, (user, nice, system, irq, softirq))) / TICKS_PER_S


@contextlib.contextmanager
def client_of(system: System, call: str, callers: int, options: argparse.Namespace) -> Iterator[subprocess.Popen[str]]:
    """A client that calls without end."""
    command = [*AS_CHILD, *system.client, call, str(callers), str(options.seconds), str(options.rows)]
    environment = {**os.environ, **system.environment}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as client:
        limit = threading.Timer(TURN_TIMEOUT_S + options.seconds, client.kill)
        limit.start()
        try:
            yield client
        finally:
            limit.cancel()
            client.kill()


def measure(
    system: System, call: str, callers: int, options: argparse.Namespace, every: Sequence[System]
) -> dict[str, float]:
    """One turn: what the client finds, and what it and its nodes spend. The nodes of `every` are not somebody else."""
    with client_of(system, call, callers, options) as client:

        def told() -> str:
            assert client.stdout is not None
            return client.stdout.readline() or sys.exit(f"{call}: the client ended, or said nothing in time")

        told()
        ours: Processes = [client, *(node for each in every for node in each.nodes)]
        others, begun = busy_s() - cpu_s(ours), time.monotonic()
        parts: dict[str, Processes] = {"client": [client], "nodes": system.nodes}
        before = {part: (cpu_s(processes), switches(processes)) for part, processes in parts.items()}
        found: dict[str, float] = json.loads(told())
        for part, processes in parts.items():
            cpu, changes = before[part]
            found[f"{part}_us"] = (cpu_s(processes) - cpu) * 1e6 / found["calls"]
            found[f"{part}_switches"] = (switches(processes) - changes).total() / found["calls"]
        found["others"] = max(0.0, busy_s() - cpu_s(ours) - others) / (time.monotonic() - begun)
    return found


def entrants(name: str, systems: Mapping[str, System]) -> dict[str, tuple[System, str]]:
    """Who takes turns at a work, and what each calls; first the one that marble is compared with."""
    beside, call = WORK[name].beside, name.removeprefix("embedded_")
    found = {"etcd": (systems["etcd"], call)} if beside == "etcd" else {beside: entrant(systems["marble"], beside)}
    for label in ("before", "marble", "secure") if call == name else ("before", "marble"):
        if label in systems:
            found[label] = entrant(systems[label], name)
    return found


def entrant(system: System, name: str) -> tuple[System, str]:
    """Who does this work for a marble `system`, and what it calls: one in the process needs no nodes."""
    call = name.removeprefix("embedded_")
    _, directory, (*client, _), _ = system
    return system if call == name else System([], directory, [*client, str(directory)]), call


def ratio(ours: Sequence[Mapping[str, float]], theirs: Sequence[Mapping[str, float]]) -> tuple[float, str]:
    """Of the rates: the median over the rounds, also as a text with the range."""
    found = sorted(our["rate"] / their["rate"] for our, their in zip(ours, theirs, strict=True))
    return statistics.median(found), f"{statistics.median(found):.2f} [{found[0]:.2f} to {found[-1]:.2f}]"


def compare(name: str, callers: int, systems: Mapping[str, System], options: argparse.Namespace) -> bool:
    """Measure one work, and print it. Returns whether it reaches what ``--check`` demands."""
    who = entrants(name, systems)
    seen: dict[str, list[dict[str, float]]] = {label: [] for label in who}
    for number in range(options.rounds):
        for label in list(who)[:: -1 if number % 2 else 1]:
            seen[label].append(measure(*who[label], callers, options, list(systems.values())))
    for label, found in seen.items():
        middle = {key: statistics.median(each[key] for each in found) for key in found[0]}
        print(f"{name:14} {callers:7} {label:7}", *(f"{middle[key]:{form}}" for key, form in COLUMNS.items()))
    reached, least = True, WORK[name].callers.get(callers, 0)
    pairs = [("marble", next(iter(who)), least), ("marble", "before", 0), ("secure", "marble", SECURE_LEAST)]
    for ours, theirs, demanded in pairs:
        if ours in seen and theirs in seen:
            median, text = ratio(seen[ours], seen[theirs])
            reached = reached and median >= demanded
            print(f"{'':22} {ours} / {theirs}: {text}{f', to reach: {demanded}' if demanded else ''}", flush=True)
    return reached


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="\n".join(["work:", *(f"  {name:14} {work.what}" for name, work in WORK.items())]),
    )
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(WORK), help="some kinds of work")
    parser.add_argument(
        "--callers", type=lambda text: list(map(int, text.split(","))), help="instead of each work's own"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="of a turn")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rows", type=int, default=100_000, help="that are there before; thousands")
    parser.add_argument("--client", choices=("go", "python"), default="go", help="etcd's")
    parser.add_argument("--secure", action="store_true", help="also marble with TLS and tokens, beside it without")
    parser.add_argument("--grpc", action="store_true", help="marble without plain sockets, as behind a proxy")
    parser.add_argument("--before", metavar="PYTHON", help="also the marble of this Python, such as an earlier version")
    parser.add_argument("--check", action="store_true", help="fail where a ratio is less than is to be reached")
    options = parser.parse_args()
    if unknown := set(options.only) - set(WORK):
        parser.error(f"--only: there is no {', '.join(sorted(unknown))}")
    if lacks := lacking():
        print(f"skipped: {lacks}")
        return
    with running(options) as systems:
        print(f"{'work':14} callers {'':7}", *(f"{key:>{form.split('.')[0]}}" for key, form in COLUMNS.items()))
        reached = [
            compare(name, callers, systems, options)
            for name in options.only
            for callers in options.callers or WORK[name].callers
        ]
    if options.check and not all(reached):
        sys.exit("a ratio is less than is to be reached")


if __name__ == "__main__":
    main()
