"""A node that leads no more passes calls on to a leader that is gone, of which it has not heard yet: their clients find the new one."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator

import pytest
from server.cluster import SCHEMA, Cluster, rows

import marble
from marble.client import endpoints

TIMEOUT_S = 7.0
"""Less than the node would wait."""


@pytest.fixture
def silent() -> Iterator[str]:
    """Where connections are taken and nothing is answered: so a machine without power looks to those who had a connection to it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("what", ["action", "condition", "first write", "write", "large write", "transaction"])
def test_whoever_asked_the_former_leader_is_served_all_the_same(
    make_cluster: Callable[..., Cluster],
    silent: str,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
    what: str,
) -> None:
    cluster = make_cluster()
    former = cluster.servers[cluster.leader()]
    with marble.connect("grpc://" + ",".join(cluster.config.endpoints.values()), timeout_s=TIMEOUT_S) as db:
        table = db.create_table("t", SCHEMA, ["id"])
        table.write(rows(0, 1))
        other = db.create_table("other", SCHEMA, ["id"])
        monkeypatch.setattr(endpoints, "FRESH_S", 600.0)  # As if it had answered a moment ago.
        assert former._running is not None
        relays, over = former._running.groups.main._relays, threading.Event()
        monkeypatch.setattr(relays, "_find_leader", lambda timeout_s: silent)
        monkeypatch.setattr(relays, "action", lambda *arguments, **options: over.wait(2 * TIMEOUT_S))
        request.addfinalizer(over.set)
        former.transfer_leadership(cluster.follower())
        if what == "action":
            db.create_table("u", SCHEMA, ["id"])
        elif what == "condition":
            table.write(rows(1, 2), if_absent=True)
        elif what == "first write":
            table = other
            table.write(rows(1, 3))
        elif what == "write":
            table.write(rows(1, 2))
        elif what == "large write":
            table.write(rows(1, 20_000))
        else:
            with db.transaction() as t:
                t.write(table, rows(1, 2))
        assert table.count_rows() == {"action": 1, "large write": 20_000}.get(what, 2)
