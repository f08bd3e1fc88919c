"""In which form entries go to a peer: small ones packed, to who has said that it unpacks them."""

from __future__ import annotations

import queue
import threading
from pathlib import Path

import pyarrow as pa
import pyarrow.flight as fl
from fast_path.test_native_log import WAIT_S, Owner, command, open_log

from marble._core.net import PeerStreams, Replicator, confirm, split_packets
from marble._core.raft import payload_at, unpack_entries
from marble.fast_path.replication import QUESTIONS
from marble.model.schema import ENTRY_SCHEMA

PACKET_BYTES = 96


class Peer(fl.FlightServerBase):
    """Takes what comes on one stream, and says nothing."""

    def __init__(self) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self.chunks: queue.SimpleQueue[tuple[bytes, pa.RecordBatch | None]] = queue.SimpleQueue()

    def do_exchange(
        self,
        context: fl.ServerCallContext,
        descriptor: fl.FlightDescriptor,
        reader: fl.MetadataRecordBatchReader,
        writer: fl.MetadataRecordBatchWriter,
    ) -> None:
        while True:
            try:
                chunk = reader.read_chunk()
            except StopIteration:
                return
            self.chunks.put((chunk.app_metadata.to_pybytes(), chunk.data))


class Streams:
    """What `PeerStreams` ask for."""

    def __init__(self) -> None:
        self.open = threading.Event()

    def changed(self) -> None:
        self.open.set()


def test_small_entries_go_packed(tmp_path: Path) -> None:
    log, owner = open_log(tmp_path), Streams()
    streams = PeerStreams(1, 77, 1 << 20, owner)
    replicator = Replicator(0, 1, log.appender, Owner(log), streams)
    with Peer() as peer, fl.connect(f"grpc://127.0.0.1:{peer.port}") as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b"entries"))
        writer.begin(ENTRY_SCHEMA)
        thread = threading.Thread(target=streams.read_answers, args=(2, 0, writer, reader), name="answers")
        thread.start()
        try:
            assert owner.open.wait(WAIT_S)
            replicator.hold()
            replicator.lead(1, 0, 0, 2, 1 << 20)
            assert replicator.add_peer(2, True, 0)
            replicator.release()
            for size in (64, 64 * 1024 + 64):
                replicator.hold()
                replicator.append([command(size, size)], 5)
                replicator.release()
                replicator.send()
                metadata, rows = peer.chunks.get(timeout=WAIT_S)
                packed = size == 64
                assert packed == (rows is None) == (len(metadata) > PACKET_BYTES)
                if rows is None:
                    rows = unpack_entries(metadata[PACKET_BYTES:], 1, 1 << 20)
                assert int.from_bytes(payload_at(rows, 0).to_pybytes(), "little") == size
        finally:
            reader.cancel()
            thread.join(WAIT_S)
    assert not thread.is_alive()
    log.close()


def test_questions_of_several_groups_share_a_message(tmp_path: Path) -> None:
    log, owner = open_log(tmp_path), Streams()
    streams = PeerStreams(1, 77, 1 << 20, owner)
    groups = [Replicator(group, 1, log.appender, Owner(log), streams) for group in range(4)]
    with Peer() as peer, fl.connect(f"grpc://127.0.0.1:{peer.port}") as client:
        writer, reader = client.do_exchange(fl.FlightDescriptor.for_command(b"entries"))
        writer.begin(ENTRY_SCHEMA)
        thread = threading.Thread(target=streams.read_answers, args=(2, QUESTIONS, writer, reader))
        thread.start()
        try:
            assert owner.open.wait(WAIT_S)
            for group in groups[1:]:  # The first has no log to go on with.
                group.hold()
                group.follow(2, 1, 1, 1, 1)
                group.release()
            assert confirm(groups, 0.01) == [0] * 4, "nobody has answered"
            assert len(split_packets(pa.py_buffer(peer.chunks.get(timeout=WAIT_S)[0]))) == 3
        finally:
            reader.cancel()
            thread.join(WAIT_S)
    log.close()
