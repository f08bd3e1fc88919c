"""A firewall that starts to drop plain sockets while they are in use costs only speed."""

from __future__ import annotations

import faulthandler
import os
import subprocess
import sys
from pathlib import Path

import pyarrow.flight as fl
import pytest
from machine import machine_lacks
from process.netns import NamespacesForbidden, network
from server.cluster import SCHEMA, Cluster, Writer, eventually, rows
from transport.test_sockets import Node

import marble
from marble.commands.doctor import examine
from marble.config import TransportConfig, parse_endpoint
from marble.transport.security.files import PLAIN

DEADLINE_S = 120.0


def test_changes_go_on_over_grpc(tmp_path: Path) -> None:
    run_in_a_network(str(tmp_path))


@pytest.mark.parametrize("hook", ["input", "output"])
def test_a_socket_on_which_nothing_is_acknowledged_is_given_up(hook: str) -> None:
    run_in_a_network("--silent", hook)


def run_in_a_network(*arguments: str) -> None:
    try:
        with network(["one"]) as net:
            program = ["env", f"PYTHONPATH={Path(__file__).parents[1]}", sys.executable, "-P", __file__, *arguments]
            ended = subprocess.run(
                net.hosts["one"].command(*program), capture_output=True, text=True, timeout=2 * DEADLINE_S
            )
    except NamespacesForbidden as error:
        machine_lacks(error)
    assert ended.returncode == 0, ended.stderr[-5000:]


def play(cluster: Cluster) -> None:
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    ports = ", ".join(str(parse_endpoint(each)[1]) for each in cluster.config.endpoints.values())
    rule = f"type filter hook input priority 0; tcp dport != {{{ports}}} tcp sport != {{{ports}}} drop;"
    with marble.connect(url, timeout_s=60) as db, marble.connect(url, timeout_s=60) as listener:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows(0, 1))
        with listener.table("t").changes() as changes:
            subprocess.run(["nft", f"table inet wall {{ chain in {{ {rule} }}; }}"], check=True)
            table.write(rows(1, 2))
            assert next(changes)["id"].to_pylist() == [1]

        def streams() -> set[object]:
            """Those to the leader, of its replicator, and of its heartbeats."""
            leader = cluster.leader()
            node = cluster.servers[leader].backend.node
            found = {db._router.cluster._call_streams.at(cluster.config.endpoints[leader])}
            found |= {link._control._stream for link in node._transport._peers.links.values()}
            return {*found, *node.replication._streams.copy().values()} - {None}

        def ways() -> list[str]:
            report = examine([*cluster.config.endpoints.values()])
            return [finding.words for finding in report.findings if finding.check == "ways"]

        with Writer(table) as writer:
            writer.wait_for_more()
            # A read finds out about the streams of questions, which are idle.
            eventually(lambda: table.get(0) and len(found := streams()) == 7 and found, "streams over gRPC", 60)
            eventually(lambda: any("gRPC" in way and "a firewall" in way for way in ways()), "the doctor's word")
            subprocess.run(["nft", "delete table inet wall"], check=True)
            writer.wait_for_more()
        assert table.count_rows() == writer.written
        table.write(rows(0, 1))


def fall_silent(hook: str) -> None:
    node = Node("tcp")
    with PLAIN.client(f"127.0.0.1:{node.port}") as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b""))
        writer.write_metadata(b"1")
        assert (reader.read_chunk().app_metadata, node.way()) == (b"1", "tcp")
        rule = f"type filter hook {hook} priority 0; tcp dport {node.limits.sockets[0]} drop;"
        subprocess.run(["nft", f"table inet wall {{ chain in {{ {rule} }}; }}"], check=True)
        writer.write_metadata(b"2")
        with pytest.raises(fl.FlightUnavailableError, match="timed out"):
            reader.read_chunk()
    os._exit(0)  # The server would wait for the end of that stream.


if __name__ == "__main__":
    faulthandler.dump_traceback_later(1.5 * DEADLINE_S, exit=True)
    if sys.argv[1] == "--silent":
        fall_silent(sys.argv[2])
    three = Cluster(Path(sys.argv[1]), transport=TransportConfig(sockets="tcp"))
    try:
        play(three)
    finally:
        three.stop()
