"""A cluster whose streams go over UCX, and lose it again and again: run by ``test_ucx.py``, since UCX reads its settings once."""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
from pathlib import Path

import pyarrow as pa
import pyarrow.flight as fl
from server.cluster import WAIT_S, Cluster, eventually

import marble
from marble._core.net import way_to
from marble.config import TransportConfig
from marble.transport.port.connections import sockets
from marble.transport.security.files import PLAIN
from marble.transport.wire.errors import STREAM_ERRORS

SCHEMA = pa.schema([("id", pa.int64()), ("sum", pa.int64()), ("text", pa.string())])
ROUNDS, WRITES = 4, 60


def break_ucx(known: set[int]) -> int:
    """Cut the TCP connections of this process that neither gRPC nor a plain socket uses: those of UCX."""
    cut = 0
    for _, found in sockets():
        try:
            ends = {found.getsockname()[1], found.getpeername()[1]}
            if not ends & known:
                found.shutdown(socket.SHUT_RDWR)
                cut += 1
        except OSError:
            continue
    return cut


def carrier(endpoint: str) -> str:
    """What carries a stream that begins now. On a busy machine the first ones may have gone without UCX."""
    with PLAIN.client(endpoint) as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        reader.cancel()
        with contextlib.suppress(*STREAM_ERRORS):  # It was cancelled.
            writer.close()
    return PLAIN.way_to(endpoint)[0]


def main(directory: Path) -> None:
    cluster = Cluster(directory, transport=TransportConfig(ucx="on"))
    ends = [endpoint.rpartition(":") for endpoint in cluster.config.endpoints.values()]
    known = {int(port) for _, _, port in ends}
    known |= {server._running.flight._listener._server.server_limits.sockets[0] for server in cluster.servers.values()}
    with marble.connect(cluster.url, timeout_s=WAIT_S) as database:
        table = database.create_table("t", SCHEMA, ["id"], merge={"sum": "sum", "text": "max"})
        table.write({"id": -1, "sum": 1, "text": ""})
        eventually(lambda: {*map(carrier, cluster.config.endpoints.values())} == {"ucx"}, "streams over UCX")
        end, cuts = threading.Event(), []

        def cut() -> None:
            while not end.wait(0.3):
                cuts.append(break_ucx(known))

        cutter = threading.Thread(target=cut)
        cutter.start()
        for first in range(0, ROUNDS * WRITES, WRITES):
            # What a client sends may be large, and then UCX fetches it from there.
            text = str(first) * (50_000 if first % (2 * WRITES) else 1)
            for write in [table.write_async({"id": n, "sum": 1, "text": text}) for n in range(first, first + WRITES)]:
                write.result(WAIT_S)
            end.wait(0.3)
        end.set()
        cutter.join()
        sums = table.scan(["id", "sum"]).to_table().sort_by("id")
        assert sums["id"].to_pylist() == list(range(-1, ROUNDS * WRITES))
        assert set(sums["sum"].to_pylist()) == {1}
        ways = {way_to(host, int(port)) for host, _, port in ends}
    cluster.stop()
    assert sum(cuts) > 0
    assert any(way == "unix" and "UCX broke off there a moment ago" in why for way, why in ways), ways
    print("nothing is lost or doubled")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
