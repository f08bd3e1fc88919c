"""A client does not look for the Unix socket of a node on another machine."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from machine import machine_lacks
from process.netns import NamespacesForbidden, network
from process.observed import CLIENTS, PORT, Cluster

CLIENT = """
import select, socket, sys
import marble, pyarrow as pa
with socket.create_server("\\0" + sys.argv[2], family=socket.AF_UNIX) as namesake:
    with marble.connect(sys.argv[1]) as db:
        table = db.create_table("t", pa.schema({"id": pa.int64()}), ["id"])
        table.write({"id": 1})
        print(table.get(1), len(select.select([namesake], [], [], 0)[0]))
"""


def test_a_local_socket_with_the_name_of_a_remote_one_gets_no_connection(tmp_path: Path) -> None:
    try:
        with network(["1", CLIENTS]) as net:
            cluster = Cluster(net, tmp_path, {1: f"{net.hosts['1'].address}:{PORT}"})
            with cluster.nodes:
                cluster.nodes.start()
                (name,) = {
                    word[1:] for word in net.hosts["1"].run("cat", "/proc/net/unix").split() if "@marble-" in word
                }
                command = cluster.command(CLIENTS, sys.executable, "-P", "-c", CLIENT, cluster.url, name)
                assert subprocess.check_output(command, text=True) == "{'id': 1} 0\n"
    except NamespacesForbidden as error:
        machine_lacks(error)
