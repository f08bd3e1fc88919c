"""Tables whose files are damaged or missing: never a wrong answer, and whole again from a peer, while everything else goes on."""

from __future__ import annotations

import pyarrow as pa
import pytest
from node.ring import SCHEMA, Ring, expected, offer, write

from marble._core.raft import Proposal, build_entries
from marble._core.rows import KeyCodec
from marble.errors import CorruptionError, InvariantError
from marble.lsm import payload
from marble.lsm.files import TableFiles
from marble.lsm.machine import TableMachine
from marble.lsm.store import StorePolicy
from marble.model.machine import HealingMachine, StoredMachine
from marble.raft.messages import MessageKind
from marble.replica.jobs import Due
from marble.replica.repair import Repair
from marble.testing.disk import SimulatedFiles
from marble.types import Change, ChangeKind, EntryKind, Members

POLICY = StorePolicy(inline_table_bytes_max=0, inline_bytes_max=0)


def stored(files: SimulatedFiles, group: int) -> TableMachine:
    return TableMachine(files=TableFiles(files, group), policy=POLICY)


def stored_ring(rows: int, size: int = 3) -> Ring:
    ring = Ring(size, machine=stored)
    ring.create()
    ring.write(rows)
    return ring


def table_paths(ring: Ring, number: int) -> list[str]:
    machine = ring[number].machines[0]
    return [f"tables/00000000-{file.name}.arrow" for file in next(iter(machine._trees.values())).below.levels]


def damage_all(ring: Ring, number: int) -> list[str]:
    paths = table_paths(ring, number)
    for path in paths:
        # In the middle of the first block, which is checked when it is read.
        ring[number].files.flip_bit(path, 8 * 700)
    return paths


def rows_in_time(ring: Ring, number: int) -> dict[int, str]:
    """What a node answers once it is healed: one file after the other, as they are found damaged."""
    for _ in range(len(table_paths(ring, number))):
        try:
            return ring[number].rows()
        except CorruptionError:
            ring.tick(4)
    return ring[number].rows()


def key_of(ring: Ring, key: int) -> bytes:
    info = ring[1].machines[0].tables()[0]
    return KeyCodec(info.key_schema).encode(pa.record_batch({"k": [key]}, info.key_schema)).to_pylist()[0]


def delete(ring: Ring, *keys: int) -> None:
    batch = pa.record_batch({"k": list(keys)}, pa.schema([SCHEMA.field("k")]))
    ring[1].propose(Proposal(EntryKind.DELETE, 1, payload.encode_rows(batch)))
    ring.settle()


def test_the_machine_heals() -> None:
    machine = stored(SimulatedFiles(None), 0)  # type: ignore[arg-type]
    assert isinstance(machine, StoredMachine)
    assert isinstance(machine, HealingMachine)


def test_replicas_that_flush_alike_have_the_same_files() -> None:
    ring = stored_ring(70)
    assert table_paths(ring, 1) == table_paths(ring, 2) == table_paths(ring, 3)
    assert table_paths(ring, 1)


def test_they_flush_alike_however_entries_come_together() -> None:
    ring = Ring(machine=stored)
    ring.create()
    for start in range(0, 90, 13):
        for key in range(start, start + 13):
            offer(ring[1].driver, write(key))
        ring[1].turn()
        ring.settle()
    ring.tick(3)
    assert ring[1].raft.snapshot.index == 80
    assert table_paths(ring, 1) == table_paths(ring, 2) == table_paths(ring, 3)


def test_a_damaged_file_is_named_and_healed_while_serving() -> None:
    ring = stored_ring(50)
    (path, *_) = damage_all(ring, 2)
    machine = ring[2].machines[0]
    with pytest.raises(CorruptionError) as caught:
        ring[2].rows()
    assert caught.value.path is not None
    assert caught.value.path.endswith(".arrow")
    assert machine.damaged()
    # Others, and writes, go on.
    ring.write(5, first=50)
    assert ring[1].rows() == expected(55)
    assert rows_in_time(ring, 2) == expected(55)
    assert machine.damaged() == []
    assert any(message.kind is MessageKind.SNAPSHOT_FETCH for message in ring[2].sent)
    assert path


def test_an_entry_that_needs_a_damaged_file_waits_for_it() -> None:
    ring = stored_ring(50)
    held = True
    ring.drop = lambda sender, to, envelope: held and envelope.message.kind is MessageKind.SNAPSHOT_PIECE
    damage_all(ring, 2)
    delete(ring, 3, 5, 3, 99)
    ring.write(4, first=50)
    driver = ring[2].driver
    assert driver.snapshots.repair.stalled is not None
    assert driver.raft.applied_index < ring[1].raft.applied_index
    assert driver.raft.commit_index == ring[1].raft.commit_index
    held = False
    ring.tick(60)
    assert driver.snapshots.repair.stalled is None
    assert rows_in_time(ring, 2) == ring[1].rows() == {key: f"value {key}" for key in range(54) if key not in (3, 5)}
    assert ring[2].applied == ring[1].applied


@pytest.mark.parametrize("retention", [0, 8])
def test_entries_that_were_half_applied_come_again_whole(retention: int, monkeypatch: pytest.MonkeyPatch) -> None:
    ring = Ring(
        3, machine=lambda files, group: TableMachine(files=TableFiles(files, group), policy=POLICY, retention=retention)
    )
    ring.create()
    ring.write(50)
    held = True
    ring.drop = lambda sender, to, envelope: held and envelope.message.kind is MessageKind.SNAPSHOT_PIECE
    damage_all(ring, 2)
    keys = payload.encode_rows(pa.record_batch({"k": [3]}, pa.schema([SCHEMA.field("k")])))
    proposals = [write(50), write(51), Proposal(EntryKind.DELETE, 1, keys), write(52), write(53)]
    first = ring[1].raft.last_index + 1
    offer(ring[1].driver, *proposals)
    ring[1].turn()
    ring.tick(3)
    driver, machine = ring[2].driver, ring[2].machines[0]
    assert driver.snapshots.repair.stalled is not None
    assert driver.raft.applied_index == first - 1
    # A snapshot falls due behind the first of them, of which two are done.
    monkeypatch.setattr(driver.snapshots, "due", lambda: Due(first))
    held = False
    ring.tick(90)
    assert driver.raft.applied_index >= first + 4
    assert rows_in_time(ring, 2) == ring[1].rows() == {key: f"value {key}" for key in range(54) if key != 3}
    assert ring[2].applied == ring[1].applied
    assert machine.applied_index == driver.raft.applied_index


def test_fewer_entries_than_were_half_applied_are_refused() -> None:
    ring = stored_ring(50)
    damage_all(ring, 2)
    machine, index = ring[2].machines[0], ring[2].driver.raft.applied_index
    keys = payload.encode_rows(pa.record_batch({"k": [3]}, pa.schema([SCHEMA.field("k")])))
    batch = build_entries(0, index + 1, 9, [write(50), write(51), Proposal(EntryKind.DELETE, 1, keys)])
    with pytest.raises(CorruptionError):
        machine.apply(batch)
    with pytest.raises(InvariantError, match="more were done than come again"):
        machine.apply(batch.slice(0, 1))


@pytest.mark.parametrize("what", ["range", "transaction"])
def test_what_does_several_things_does_none_of_them_before_the_file_is_there(what: str) -> None:
    ring = stored_ring(50)
    held = True
    ring.drop = lambda sender, to, envelope: held and envelope.message.kind is MessageKind.SNAPSHOT_PIECE
    damage_all(ring, 2)
    other = pa.record_batch({"k": [100, 101], "v": ["a", "b"]}, schema=SCHEMA)
    keys = pa.record_batch({"k": [3, 100]}, pa.schema([SCHEMA.field("k")]))
    bounds = payload.encode_range(key_of(ring, 10), key_of(ring, 45))
    operations = [
        payload.Operation(EntryKind.WRITE, 1, payload.encode_rows(other)),
        payload.Operation(EntryKind.DELETE, 1, payload.encode_rows(keys)),
        payload.Operation(EntryKind.DELETE_RANGE, 1, bounds),
    ]
    proposal = (
        Proposal(EntryKind.DELETE_RANGE, 1, bounds)
        if what == "range"
        else Proposal(EntryKind.TRANSACTION, 0, payload.encode_transaction(operations))
    )
    ring[1].propose(proposal)
    ring.tick(3)
    assert ring[2].driver.snapshots.repair.stalled is not None
    held = False
    ring.tick(90)
    assert ring[2].driver.snapshots.repair.stalled is None
    assert rows_in_time(ring, 2) == ring[1].rows()
    assert len(ring[1].rows()) == 15
    assert ring[2].applied == ring[1].applied


@pytest.mark.parametrize("how", ["missing", "footer", "block", "short"])
def test_a_node_starts_with_files_missing_or_damaged_and_heals_them(how: str) -> None:
    ring = stored_ring(50)
    ring.crash(3)
    files = ring[3].files
    for path in [f"tables/{name}" for name in files.list("tables")]:
        if how == "missing":
            files.delete(path)
        elif how == "short":
            files.cut(path, files.size(path) // 2)
        else:
            files.flip_bit(path, 8 * (700 if how == "block" else files.size(path) - 40))
    delete(ring, 7)
    ring.restart(3)
    if how != "block":
        with pytest.raises(CorruptionError, match=r"tables/.*\.arrow"):
            ring[3].rows()
    ring.tick(60)
    assert rows_in_time(ring, 3) == ring[1].rows()
    assert len(ring[3].rows()) == 49
    assert ring[3].machines[0].damaged() == []
    ring.crash(3)
    ring.restart(3)
    ring.tick(4)
    assert ring[3].rows() == ring[1].rows()


def test_who_has_the_rows_stays_until_who_comes_back_has_them() -> None:
    """As when a partition moves away from a node, which removes its files, and comes straight back."""
    ring = stored_ring(50)

    def change(*changes: Change) -> Members:
        ring[1].driver.propose_membership(changes)
        ring[1].turn()
        ring.tick(20)
        return ring[1].raft.members

    assert change(Change(ChangeKind.ADD_LEARNER, 3)).voters == (1, 2)
    ring.crash(3)
    for name in ring[3].files.list("tables"):
        ring[3].files.delete(f"tables/{name}")
    held = True
    ring.drop = lambda sender, to, envelope: held and envelope.message.kind is MessageKind.SNAPSHOT_PIECE
    ring.restart(3)
    ring.tick()
    members = change(Change(ChangeKind.ADD_VOTER, 3), Change(ChangeKind.ADD_LEARNER, 2))
    assert members.outgoing == (1, 2), "node 2 has a vote until most of the others have the rows"
    held = False
    ring.tick(100)
    assert ring[1].raft.members == Members((1, 3), learners=(2,))
    assert ring[3].rows() == expected(50)


def test_who_comes_back_without_files_acknowledges_the_snapshot_that_brings_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its leader sent it nothing more until it gave that snapshot up."""
    ring = stored_ring(50)
    ring[1].driver.propose_membership([Change(ChangeKind.ADD_LEARNER, 3)])
    ring[1].turn()
    ring.tick(20)
    ring.crash(3)
    for name in ring[3].files.list("tables"):
        ring[3].files.delete(f"tables/{name}")
    monkeypatch.setattr(Repair, "_fetch_damaged", lambda *_: None)
    ring.restart(3)
    ring.tick(3)
    ring[1].driver.propose_membership([Change(ChangeKind.ADD_VOTER, 3)])
    ring[1].turn()
    ring.tick(3)
    assert ring[1].raft.progress[3].match_index < ring[3].raft.last_index
    ring.drop = lambda sender, to, envelope: to == 3
    ring.write(50, first=50)
    assert ring[1].raft.log.first_index > ring[3].raft.last_index + 1
    ring.drop = lambda *_: False
    ring.tick(20)
    assert ring[1].raft.progress[3].match_index == ring[1].raft.last_index
    assert ring[3].rows() == expected(100)


def test_a_node_alone_says_what_is_damaged_and_serves_the_rest() -> None:
    ring = stored_ring(50, size=1)
    paths = damage_all(ring, 1)
    ring[1].propose(Proposal(EntryKind.CREATE_TABLE, 0, payload.encode_create_table("other", SCHEMA, ["k"])))
    ring.tick(30)
    with pytest.raises(CorruptionError, match="|".join(path.split("/")[1][:20] for path in paths)):
        ring[1].rows()
    assert ring[1].machines[0].read("other").row_count == 0
    for path in paths:
        ring[1].files.flip_bit(path, 8 * 700)
    # Somebody put the file back.
    ring.crash(1)
    ring.restart(1)
    assert ring[1].rows() == expected(50)
    assert ring[1].machines[0].damaged() == []


def test_an_error_that_names_no_file_of_the_machine_is_not_its_own() -> None:
    machine = stored_ring(50)[1].machines[0]
    assert not machine.blame(CorruptionError("x"))
    assert not machine.blame(CorruptionError("x", "log/0000000000000001.arrows", 5))
    assert machine.damaged() == []


@pytest.mark.parametrize("number", [1, 2])
def test_a_damaged_file_is_healed_while_the_group_sleeps(number: int) -> None:
    ring = Ring(machine=stored, quiesce_ticks=6)
    ring.create()
    ring.write(50)
    ring.tick(20)
    assert not any(peer.groups.awake for peer in ring.peers.values())
    damage_all(ring, number)
    with pytest.raises(CorruptionError):
        ring[number].rows()
    ring.tick(40)
    assert ring[number].machines[0].damaged() == []
    assert not any(peer.groups.awake for peer in ring.peers.values())


def tick_with_checks(ring: Ring, count: int) -> None:
    for _ in range(count):
        ring.tick()
        for peer in ring.peers.values():
            if (job := peer.driver.compactor.take_job()) is not None:
                job.run()
                peer.groups.finish_compaction(job)


def spoil_snapshot(ring: Ring, number: int, how: str) -> None:
    files = ring[number].files
    path = f"snapshots/{max(files.list('snapshots'))}"
    if how == "flipped":
        files.flip_bit(path, 8 * (files.size(path) // 2))
    else:
        files.delete(path)


@pytest.mark.parametrize("how", ["flipped", "removed"])
@pytest.mark.parametrize("rows", [50, 53], ids=["at the last entry", "before it"])
def test_a_peer_catches_up_although_the_leader_s_snapshot_is_damaged(how: str, rows: int) -> None:
    ring = stored_ring(0)
    ring.crash(3)
    ring.write(50)
    ring[1].driver.snapshots.want()
    ring[1].turn()
    ring.write(rows - 50, first=50)
    assert ring[1].raft.log.first_index > ring[3].raft.last_index + 1
    spoil_snapshot(ring, 1, how)
    ring.restart(3)
    tick_with_checks(ring, 100)
    assert ring[3].rows() == expected(rows)
    assert len(ring[1].files.list("snapshots")) == 1
