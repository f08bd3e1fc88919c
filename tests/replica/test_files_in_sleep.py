"""A group that sleeps gets no ticks, and its files are looked after all the same."""

from __future__ import annotations

import dataclasses
import errno

import pytest
from node.ring import ELECTION_TICKS, POLICY, Ring
from replica.test_healing import stored

from marble.replica.compactor import REST_TICKS, SCRUBS_MIN, Compactor
from marble.replica.groups import Groups
from marble.replica.jobs import CompactJob, ScrubJob
from marble.replica.snapshots import GARBAGE_TICKS, RETRY_TICKS

QUIESCE_TICKS = 6


def with_files(**options: object) -> Ring:
    """One node, whose group sleeps and has files to compact."""
    ring = Ring(1, machine=stored, quiesce_ticks=QUIESCE_TICKS, **options)
    ring.create()
    ring.write(150)
    ring.tick(2 * GARBAGE_TICKS)
    assert ring[1].machines[0].compaction_due
    assert not ring[1].groups.awake
    return ring


def compact(groups: Groups) -> list[CompactJob]:
    done = []
    while jobs := groups.take_compactions():
        for job in jobs:
            job.run()
            groups.finish_compaction(job)
        done += jobs
    return done


def sleep(ring: Ring, ticks: int) -> list[CompactJob]:
    """What is done with files in so many ticks, in which the group does not wake."""
    done = []
    for _ in range(ticks):
        ring[1].groups.tick()
        done += compact(ring[1].groups)
        ring[1].turn()
        assert not ring[1].groups.awake
    return done


def full(*_: object, **__: object) -> None:
    raise OSError(errno.ENOSPC, "no space is left")


@pytest.mark.parametrize("refused", ["write", "collect"])
def test_a_snapshot_or_a_removal_that_failed_is_tried_again_ever_more_seldom(
    monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    ring, tried = with_files(), []
    before = set(ring[1].files.list("tables"))
    with monkeypatch.context() as patch:
        patch.setattr(
            ring[1].stores[0] if refused == "write" else ring[1].machines[0],
            refused,
            lambda *_, **__: full(tried.append(1)),
        )
        for _ in range(5):  # What is asked for meanwhile makes no wait longer.
            ring[1].driver.snapshots.want(renew=True)
            sleep(ring, 1)
        tried.clear()
        sleep(ring, 5 * RETRY_TICKS)
    assert len(tried) == 2
    sleep(ring, 4 * RETRY_TICKS)
    assert ring[1].raft.snapshot.index == ring[1].raft.applied_index
    assert len(before & set(ring[1].files.list("tables"))) < len(before) / 2


def test_a_compaction_that_failed_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = with_files()
    with monkeypatch.context() as patch:
        patch.setattr(ring[1].machines[0], "compact", full)
        ring[1].groups.use(0)
        [failed] = compact(ring[1].groups)
    assert failed.error is not None
    sleep(ring, REST_TICKS + 2 * ELECTION_TICKS)
    assert not ring[1].machines[0].compaction_due


@pytest.mark.parametrize("nap_ticks", [1000, ELECTION_TICKS - 1])
def test_files_are_checked_as_often_as_when_it_is_awake(nap_ticks: int) -> None:
    ring = with_files()
    ring[1].driver.compactor = compactor = Compactor(0, ring[1].machines[0], None, SCRUBS_MIN * 100)
    jobs, ticks = [], 0
    while ticks < 1000:
        jobs += sleep(ring, nap_ticks)
        ring[1].raft.wake()
        ring[1].turn()
        ticks += nap_ticks
        while ring[1].groups.awake:
            ring[1].groups.tick()
            jobs += compact(ring[1].groups)
            ring[1].turn()
            ticks += 1
    assert sum(isinstance(job, ScrubJob) for job in jobs) in (9, 10)
    assert compactor.scrubbed


def test_files_that_a_compaction_has_replaced_go() -> None:
    ring = with_files(policy=dataclasses.replace(POLICY, garbage_bytes=0))
    before = set(ring[1].files.list("tables"))
    ring[1].groups.use(0)
    sleep(ring, 4 * GARBAGE_TICKS)
    assert len(before & set(ring[1].files.list("tables"))) < len(before) / 2


def test_fewer_of_them_go_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("marble.replica.snapshots.GARBAGE_ASLEEP_BYTES", 0)
    ring = with_files(policy=dataclasses.replace(POLICY, garbage_ticks=10 * GARBAGE_TICKS))
    before = set(ring[1].files.list("tables"))
    ring[1].groups.use(0)
    sleep(ring, 8 * GARBAGE_TICKS)
    assert before <= set(ring[1].files.list("tables"))  # Their rows may have been deleted by mistake.
    sleep(ring, 8 * GARBAGE_TICKS)
    assert len(before & set(ring[1].files.list("tables"))) < len(before) / 2
