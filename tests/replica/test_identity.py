"""To whom a data directory belongs, and whose the others are, on a disk that loses power in the middle of saying so."""

from __future__ import annotations

import contextlib
import json
import logging

import pyarrow as pa
import pytest

from marble.errors import CorruptionError, InvariantError, ProtocolError, UsageError
from marble.replica.identity import (
    ACQUAINTANCES_MAX,
    IDENTITY_FILE,
    INCARNATIONS_FILE,
    PeerIncarnations,
    bind,
    make_identity,
    read_incarnations,
    seal,
    unseal,
)
from marble.runtime.env import SystemRandom
from marble.runtime.metrics import Metrics
from marble.testing.disk import DiskCrash, SimulatedFiles
from marble.transport.link.handshake import Handshake
from marble.transport.wire.codec import Codec


def disk(seed: int = 0) -> SimulatedFiles:
    return SimulatedFiles(SystemRandom(seed))


def test_a_directory_is_bound_at_first_use_and_for_good() -> None:
    files = disk()
    bind(files, "c", 1)
    bound = files.read(IDENTITY_FILE)
    bind(files, "c", 1)
    for cluster_id, node_id in (("c", 2), ("d", 1)):
        with pytest.raises(UsageError, match="choose another directory"):
            bind(files, cluster_id, node_id)
    assert files.read(IDENTITY_FILE) == bound


@pytest.mark.parametrize("depth", [40, 10_000, 30_000, 50_000, 1_000_000])
@pytest.mark.parametrize("checksum", [b"", b', "checksum": "0"'])
def test_json_that_nests_without_end_is_damage(depth: int, checksum: bytes) -> None:
    data = b'{"cluster_id": ' + b"[" * depth + b"]" * depth + checksum + b"}"
    files = disk()
    bind(files, "c", 1)
    files.put(IDENTITY_FILE, data)
    with pytest.raises(CorruptionError, match="the identity file cannot be read"):
        bind(files, "c", 1)
    with pytest.raises(CorruptionError, match="the manifest cannot be read"):
        unseal(data, "manifest", "there")


def test_who_votes_first_is_bound_too_and_no_configuration_changes_it() -> None:
    files = disk()
    assert bind(files, "c", 1, (1, 2, 3)).voters == (1, 2, 3)
    assert bind(files, "c", 1, (1, 2, 3, 4)).voters == (1, 2, 3)
    waiting = disk()
    assert bind(waiting, "c", 4).voters == ()
    assert bind(waiting, "c", 4, (1, 2, 3, 4)).voters == ()


def test_each_directory_is_another_incarnation_and_stays_it() -> None:
    one, other = disk(), disk()
    first = bind(one, "c", 1).incarnation
    assert 1 <= first < 2**64
    assert bind(one, "c", 1).incarnation == first
    assert bind(other, "c", 1).incarnation != first
    assert json.loads(one.read(IDENTITY_FILE))["incarnation"] == f"{first:016x}"


@pytest.mark.parametrize("wrong", [None, 7, "7", "0" * 16, "x" * 16, "0x" + "1" * 14, "F" * 16])
def test_an_identity_without_an_incarnation_is_damage(wrong: object) -> None:
    files = disk()
    identity = {"format": 1, "cluster_id": "c", "node_id": 1, "voters": [1]}
    files.put(IDENTITY_FILE, json.dumps(identity if wrong is None else {**identity, "incarnation": wrong}).encode())
    with pytest.raises(CorruptionError, match="which incarnation"):
        bind(files, "c", 1, (1,))


def test_an_identity_without_voters_is_damage() -> None:
    files = disk()
    files.put(IDENTITY_FILE, b'{"format": 1, "cluster_id": "c", "node_id": 1}')
    with pytest.raises(CorruptionError, match="initial voters"):
        bind(files, "c", 1, (1,))


@pytest.mark.parametrize("damaged", [b"", b"{", b"\xff\xfe\xfd"])
def test_an_identity_that_cannot_be_read_is_damage(damaged: bytes) -> None:
    files = disk()
    files.put(IDENTITY_FILE, damaged)
    with pytest.raises(CorruptionError, match="cannot be read") as caught:
        bind(files, "c", 1)
    assert caught.value.path == "simulated:" + IDENTITY_FILE
    assert files.read(IDENTITY_FILE) == damaged


def test_an_identity_that_is_no_object_belongs_to_somebody_else() -> None:
    files = disk()
    files.put(IDENTITY_FILE, b"7")
    with pytest.raises(UsageError, match="belongs to 7"):
        bind(files, "c", 1)


@pytest.mark.parametrize("seed", range(5))
def test_power_lost_at_every_operation_leaves_the_directory_unbound_or_bound_whole(seed: int) -> None:
    # 1 create, 2 write, 3 sync, 4 rename, 5 sync of the directory; the next operation is not ours.
    for operation in range(1, 6):
        files = disk(seed)
        files.lose_power_at = operation
        with pytest.raises(DiskCrash):
            bind(files, "c", 1)
        files.crash()
        bind(files, "c", 1)
        with pytest.raises(UsageError):
            bind(files, "c", 2)


def test_what_a_killed_process_left_unfinished_is_made_anew() -> None:
    files = disk()
    files.put(IDENTITY_FILE + ".tmp", b'{"form')
    bind(files, "c", 1)
    assert files.list("") == [IDENTITY_FILE]
    bind(files, "c", 1)


def incarnations(files: SimulatedFiles, metrics: Metrics | None = None) -> PeerIncarnations:
    return PeerIncarnations(files, 99, metrics or Metrics())


def test_a_node_is_known_by_the_directory_with_which_it_was_met_first() -> None:
    files, metrics = disk(), Metrics()
    for known in (incarnations(files, metrics), incarnations(files, metrics)):
        known.meet(2, 2**64 - 1)
        known.meet(3, 1)
        with pytest.raises(
            ProtocolError, match=r"directory of node 2 was replaced.* under a new id \(`marble members`\)"
        ):
            known.meet(2, 5)
        known.meet(2, 2**64 - 1)
    assert metrics.counter("transport_incarnations_refused").value == 2
    with pytest.raises(ProtocolError, match="node 4 does not say"):
        known.meet(4, 0)
    # Another disk is another node's memory, or that of a cluster that is new as a whole.
    incarnations(disk()).meet(2, 5)


def test_a_replaced_directory_is_logged_once_each(caplog: pytest.LogCaptureFixture) -> None:
    known = incarnations(disk())
    known.meet(2, 1)
    with caplog.at_level(logging.ERROR, "marble.replica.identity"):
        for incarnation in (5, 5, 6, 6):
            with pytest.raises(ProtocolError):
                known.meet(2, incarnation)
    assert [record.getMessage().rpartition("; ")[2] for record in caplog.records] == [
        f"it was {1:016x} and is {new:016x}" for new in (5, 6)
    ]


@pytest.mark.parametrize("seed", range(5))
def test_who_was_let_pass_is_known_after_any_crash(seed: int) -> None:
    # Two nodes are met: 5 operations for the first, as in `bind`, and 5 for the second.
    for operation in range(1, 12):
        files = disk(seed)
        files.lose_power_at = operation
        passed: list[int] = []
        try:
            known = incarnations(files)
            for node in (2, 3):
                known.meet(node, node)
                passed.append(node)
        except DiskCrash:
            assert operation <= 10
        else:
            assert operation == 11
            files.lose_power_at = None
        files.crash()
        known = incarnations(files)
        for node in passed:
            with pytest.raises(ProtocolError, match="replaced"):
                known.meet(node, 77)
        for node in (2, 3):
            known.meet(node, node)


def test_a_disk_that_fails_lets_nobody_pass_from_then_on() -> None:
    files = disk()
    known = incarnations(files)
    known.meet(2, 2)
    files.create = _fail  # type: ignore[method-assign]
    with pytest.raises(InvariantError, match=r"acquaintances\.json cannot be written: .*no sync"):
        known.meet(3, 3)
    del files.create  # type: ignore[method-assign]
    # The disk is well again, and what it has lost meanwhile nobody knows.
    with pytest.raises(InvariantError, match="failed before"):
        known.meet(3, 3)
    known.meet(2, 2)


def test_a_full_disk_lets_nobody_new_pass_until_it_has_space() -> None:
    files = disk()
    known = incarnations(files)
    files.full = True
    with pytest.raises(ProtocolError, match="disk is full"):
        known.meet(3, 3)
    assert not known.knows(3)
    files.full = False
    known.meet(3, 3)
    assert incarnations(files).knows(3)


def test_who_was_restored_together_must_have_been_to_the_same_state() -> None:
    files = disk()
    own = make_identity(files, "c", 1, (1, 2, 3), restored=b"one").incarnation
    same, other = (make_identity(disk(), "c", 2, (1, 2, 3), restored=each).incarnation for each in (b"one", b"two"))
    assert same != own
    PeerIncarnations(files, own, Metrics()).meet(2, same)
    known = PeerIncarnations(files, own, Metrics(), 1, (1, 2, 3))
    with pytest.raises(ProtocolError, match="node 3 was restored from another backup"):
        known.meet(3, other)
    with pytest.raises(ProtocolError, match="node 4 begins another cluster"):
        known.meet(4, other)
    known.meet(4, 78)  # It has joined, and begins with nothing.
    known.meet(3, 77)  # An older marble has restored it, and says nothing.


def first_voter(files: SimulatedFiles) -> PeerIncarnations:
    return PeerIncarnations(files, 11, Metrics(), 1, (1, 2, 3))


def test_only_other_first_voters_are_taken_over_and_only_from_one() -> None:
    files = disk()
    first_voter(files).meet(4, 44, founders={3: 30})
    first_voter(files).meet(2, 22, founders={1: 10, 2: 20, 3: 33, 5: 55})
    assert read_incarnations(files) == {2: 22, 3: 33, 4: 44}
    assert first_voter(files).founders() == {2: 22}


@pytest.mark.parametrize(
    ("own", "theirs", "apart"),
    [((3, 4), (3, 5), True), ((3,), (3, 4, 5), False), ((3, 4, 5), (3,), False), ((3, 4), (3, 4), False)],
)
def test_of_five_only_two_majorities_stay_apart(own: tuple[int, ...], theirs: tuple[int, ...], apart: bool) -> None:
    known = PeerIncarnations(disk(), 11, Metrics(), 1, (1, 2, 3, 4, 5))
    for node in (2, 3, 4, 5):  # All have called; only its own side was called, too.
        known.meet(node, 11 * node, founders={} if node in own else None)
    with pytest.raises(ProtocolError, match="know node 3 by different") if apart else contextlib.nullcontext():
        known.meet(2, 22, founders={node: 11 * node for node in theirs} | {3: 34})
    assert (2 in known.founders()) != apart


@pytest.mark.parametrize("by", ["this version", "an older one"])
def test_nodes_that_began_together_stay_so_whomever_each_meets_later(by: str) -> None:
    files = disk()
    if by == "this version":
        first_voter(files).meet(2, 22, founders={})
    else:
        files.put(INCARNATIONS_FILE, seal({"met": {"2": f"{22:016x}"}}))
    first_voter(files).meet(3, 33)
    first_voter(files).meet(2, 22, founders={3: 34})
    assert read_incarnations(files) == {2: 22, 3: 33}


def test_the_answer_to_a_hello_names_the_initial_members() -> None:
    called, caller = Handshake(Codec("c", 1, 1), "", 1, Metrics()), Codec("c", 2, 1)
    called.incarnations = first_voter(disk())
    called.incarnations.meet(3, 33, founders={})
    peer = called.greet(iter([(pa.py_buffer(caller.hello(1, incarnation=22)), None)]))
    assert caller.check_hello(called.reply(peer)).founders == ((3, 33),)


def _fail(path: str) -> None:
    raise OSError("no sync")


def test_strangers_with_invented_ids_fill_a_bounded_file() -> None:
    files = disk()
    known = incarnations(files)
    known._kept.met.update(dict.fromkeys(range(2, ACQUAINTANCES_MAX + 1), 1))
    known.meet(ACQUAINTANCES_MAX + 1, 1)
    with pytest.raises(ProtocolError, match="one more than"):
        known.meet(ACQUAINTANCES_MAX + 2, 1)
    known.meet(2, 1)
    incarnations(files).meet(2, 1)


@pytest.mark.parametrize(
    "damaged", [b"", b"7", b"{}", b'{"met": 5, "checksum": ""}', b'{"met": {"2": 5}, "checksum": ""}']
)
def test_damage_to_what_is_known_of_others_is_found(damaged: bytes) -> None:
    files = disk()
    files.put(INCARNATIONS_FILE, damaged)
    with pytest.raises(CorruptionError, match=r"cannot be read|is corrupt"):
        incarnations(files)


def test_a_changed_digit_in_what_is_known_of_others_is_found() -> None:
    files = disk()
    incarnations(files).meet(2, 0xABC)
    files.put(INCARNATIONS_FILE, files.read(INCARNATIONS_FILE).replace(b"abc", b"abd"))
    with pytest.raises(CorruptionError, match=r"cannot be read|is corrupt"):
        incarnations(files)
