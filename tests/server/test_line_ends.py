"""A line of writes is told of its refusal behind the answers to all that it has had done."""

from __future__ import annotations

import struct
from collections.abc import Callable

import pyarrow as pa
import pyarrow.flight as flight
from server.cluster import SCHEMA, Cluster, rows
from server.test_clocks import connect

from marble.transport.wire.tables import UPSERT_PARTS

WRITE = struct.Struct("<QQQIIII")
ANSWER = struct.Struct("<QQ")
REFUSED = 2**64 - 1


def test_a_slow_write_has_its_answer_although_the_next_of_its_message_is_refused(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(1)
    with connect(cluster) as db:
        table = db.create_table("orders", SCHEMA, ["id"])
        session = int(cluster.act(1, "open_session")["session"])
        writer, reader = cluster.client(1).do_exchange(flight.FlightDescriptor.for_path("orders", UPSERT_PARTS))
        writer.begin(SCHEMA)
        reader.read_chunk()  # That it begins.

        def write(*stamps: tuple[int, int]) -> None:
            said = [WRITE.pack(5, session, at, group, table.info.id, 1, at == 1) for at, group in stamps]
            writer.write_with_metadata(rows(stamps[0][0], stamps[-1][0] + 1), pa.py_buffer(b"".join(said)))

        write((1, 0))
        told = reader.read_chunk().app_metadata.to_pybytes()
        db.create_table("other", SCHEMA, ["id"])  # What the line knows of tables is old now.
        write((2, 0), (3, 7777))
        while not told.endswith(ANSWER.pack(5, REFUSED)):
            told += reader.read_chunk().app_metadata.to_pybytes()
        writer.close()
        assert len(list(ANSWER.iter_unpack(told))) == 3
        assert table.scan().to_table().column("id").to_pylist() == [1, 2]
