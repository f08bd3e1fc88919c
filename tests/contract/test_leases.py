"""Leases: one holder at a time, growing tokens, and fencing."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import marble
from contract.support import PEOPLE, Create, ids, people, transact


@pytest.fixture
def table(create: Create) -> marble.Table:
    return create(PEOPLE, ["id"])


@pytest.fixture
def place(table: marble.Table, kind: str) -> dict[str, Any]:
    """Where the lease is kept: with a partitioned table, in the partition of key 1."""
    return {"table": table, "partition": table.partition_of(1)} if kind == "partitioned" else {}


def test_one_holder_at_a_time_with_growing_tokens(db: marble.Database, name: str, place: dict[str, Any]) -> None:
    held = threading.Lock()
    tokens = []

    def work(_: int) -> None:
        with db.lease(name, ttl_s=60, **place) as lease:
            assert held.acquire(blocking=False), "two threads hold the lease"
            assert lease.is_held
            tokens.append(lease.token)
            db.tables()  # gives other threads time to overlap
            held.release()
        assert not lease.is_held

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(12)))
    assert len(tokens) == 12
    assert tokens == sorted(set(tokens))


def test_a_held_lease_times_out_only_for_its_name(db: marble.Database, name: str, place: dict[str, Any]) -> None:
    with db.lease(name, ttl_s=60, **place) as lease:
        # OutcomeUnknownError: a busy node has not answered within the timeout.
        with pytest.raises((marble.UnavailableError, marble.OutcomeUnknownError)):
            with db.lease(name, timeout_s=0.05, **place):
                pass
        with db.lease(f"{name}other", **place) as other:
            assert (lease.is_held, other.is_held) == (True, True)


def test_a_former_holder_cannot_write(db: marble.Database, table: marble.Table, place: dict[str, Any]) -> None:
    def write(lease: marble.Lease, key: int) -> None:
        transact(db, lambda t: t.require(lease), lambda t: t.write(table, people([key])))

    with db.lease(table.name, ttl_s=60, **place) as old:
        write(old, 1)
    with pytest.raises(marble.ConditionError):
        write(old, 2)
    with db.lease(table.name, ttl_s=60, **place) as new:
        with pytest.raises(marble.ConditionError) as caught:
            write(old, 3)
        assert caught.value.row == {"name": table.name, "token": new.token}
        write(new, 4)
    assert ids(table) == [1, 4]


def test_bad_leases_are_refused(db: marble.Database, place: dict[str, Any]) -> None:
    for bad in ({"name": ""}, {"name": "a\n"}, {"name": "a", "ttl_s": 0.5}, {"name": "a", "ttl_s": "10"}):
        with pytest.raises(marble.UsageError):
            db.lease(**bad, **place)
    with pytest.raises(marble.UsageError), db.transaction() as t:
        t.require(db.lease("never entered", **place))
