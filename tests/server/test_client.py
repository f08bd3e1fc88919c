"""The client against nodes that we hold in hand: silent, mistaken, or gone."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.flight as fl
import pytest
from server.cluster import eventually

from marble.client import small_reads
from marble.client.client import ClientOptions, ClusterClient
from marble.client.endpoints import SEARCHES_MAX
from marble.errors import ForbiddenError, MarbleError, UnauthenticatedError, UnavailableError, UsageError
from marble.model.requests import ScanRequest
from marble.model.schema import TableInfo
from marble.transport.wire.calls import call_options
from marble.transport.wire.codec import HELLO_VERSION
from marble.transport.wire.errors import to_flight_error

SCHEMA = pa.schema([pa.field("k", pa.int64(), nullable=False)])
TABLE = TableInfo(1, "t", SCHEMA, ("k",))
DEADLINE_S = 30.0


class Node(fl.FlightServerBase):
    """Says of itself what the test wants, and counts how often it was asked."""

    def __init__(self) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self.endpoint = f"127.0.0.1:{self.port}"
        self.status: Callable[[], dict] = dict
        self.asked = 0
        self.release = threading.Event()
        self.rows: list[pa.RecordBatch] = []
        self.silent_after: int | None = None
        self.hung = False

    def do_action(self, context, action):
        self.asked += 1
        if self.hung:
            self.release.wait(DEADLINE_S)
        yield json.dumps(self.status()).encode()

    def do_get(self, context, ticket):
        def batches() -> Iterator[pa.RecordBatch]:
            for number, batch in enumerate(self.rows):
                if number == self.silent_after:
                    self.release.wait(DEADLINE_S)
                yield batch

        return fl.GeneratorStream(SCHEMA, batches())

    def says(self, role: str, leader: str | None, nodes: list[str]) -> None:
        named = {str(number): endpoint for number, endpoint in enumerate(nodes, 1)}
        self.status = lambda: {
            "protocol_version": HELLO_VERSION,
            "role": role,
            "term": 1,
            "leader_endpoint": leader,
            "nodes": named,
        }


@pytest.fixture
def nodes() -> Iterator[list[Node]]:
    made = [Node() for _ in range(3)]
    yield made
    for node in made:
        node.release.set()
        node.shutdown()


@pytest.fixture
def make() -> Iterator[Callable[..., ClusterClient]]:
    made: list[ClusterClient] = []

    def backend(*endpoints: str, timeout_s: float = DEADLINE_S) -> ClusterClient:
        made.append(ClusterClient(endpoints, ClientOptions(timeout_s)))
        return made[-1]

    yield backend
    for each in made:
        each.close()


def test_it_follows_a_nodes_word_to_a_leader_that_it_was_not_given(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    follower, leader, _ = nodes
    everyone = [node.endpoint for node in nodes]
    follower.says("follower", leader.endpoint, everyone)
    leader.says("leader", leader.endpoint, everyone)
    backend = make(follower.endpoint)
    backend._locate(time.monotonic() + DEADLINE_S, False)
    assert (follower.asked, leader.asked) == (1, 1)


@pytest.mark.slow
def test_a_leader_that_only_this_client_does_not_reach_is_named_and_not_sought_for_each_look_up(
    nodes: list[Node], make: Callable[..., ClusterClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    follower, leader, _ = nodes
    follower.says("follower", leader.endpoint, [follower.endpoint, leader.endpoint])
    leader.hung = True
    backend = make(follower.endpoint, leader.endpoint)
    with pytest.raises(UnavailableError, match=f"the others follow {leader.endpoint}, which this client does not"):
        backend._locate(time.monotonic() + 4, False)
    monkeypatch.setattr(small_reads, "SEEK_AGAIN_S", DEADLINE_S)
    reads, sought = backend._small_reads, []
    locate = reads._locate
    reads._locate = lambda deadline: (sought.append(deadline - time.monotonic()), locate(deadline))
    for _ in range(3):
        assert reads.get_many(TABLE, pa.record_batch({"k": [1]}, schema=SCHEMA), "linearizable") is None
        assert backend.get_row(TABLE, ("k",), (1,), "linearizable") is False
    assert len(sought) == 1
    assert sought[0] <= small_reads.SILENT_S


def test_the_pause_after_a_search_in_vain_is_as_long_as_all_has_been_in_vain(
    nodes: list[Node], make: Callable[..., ClusterClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    reads, now, sought = make(nodes[0].endpoint)._small_reads, [1000.0], []

    def locate(_: float) -> None:
        sought.append(now[0] - 1000)
        now[0] += 1
        raise UnavailableError("they elect")

    monkeypatch.setattr(small_reads, "time", SimpleNamespace(monotonic=lambda: now[0]))
    reads._locate = locate
    while now[0] < 1100:
        assert reads.scan(TABLE, ScanRequest(lower=b"a", upper=b"b")) is None
        now[0] += 0.5
    assert sought == [0, 2, 6, 14, 30, 61, 92]


def test_threads_that_have_lost_the_leader_take_what_one_of_them_finds(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    leader = nodes[0]
    leader.says("leader", leader.endpoint, [leader.endpoint])
    backend, go_on, searches, come = make(leader.endpoint), threading.Event(), [], []
    seek, searching = backend._seek_leader, backend._tracker.presence.searching
    backend._tracker.presence.searching = lambda *args: (come.append(args), searching(*args))[1]
    backend._seek_leader = lambda deadline: (searches.append(go_on.wait(DEADLINE_S)), seek(deadline))[1]
    with ThreadPoolExecutor(100) as threads:
        found = [threads.submit(backend._locate, time.monotonic() + DEADLINE_S, True) for _ in range(100)]
        eventually(lambda: len(come) == 100, "all of them")
        go_on.set()
    assert {each.result() for each in found} == {backend._client(leader.endpoint)}
    assert len(searches) <= SEARCHES_MAX


def test_an_idle_client_hears_of_new_nodes_when_its_first_one_has_gone(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    gone, there, new = nodes
    there.says("follower", new.endpoint, [there.endpoint, new.endpoint])
    gone.shutdown()
    backend = make(gone.endpoint, there.endpoint)
    eventually(lambda: backend._refresh() or new.endpoint in backend._tracker.candidates(), "news of the other node")


def test_a_node_that_catches_up_is_waited_for_if_no_other_helps(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    behind, other = (node.endpoint for node in nodes[:2])
    backend, asked = make(behind, other), []
    backend._look_around = lambda: None

    def attempt(endpoint: str, left: float) -> None:
        asked.append((endpoint, (b"marble-choice", b"1") in call_options(left).headers))
        if asked[-1] != (behind, False):
            raise UnavailableError("not here")

    backend._watchdog.ask = lambda endpoint, call, share_s, watched: call(share_s)
    backend._call(attempt)
    assert asked == [(behind, True), (other, False), (behind, False)]


def test_a_search_that_time_cut_short_does_not_say_why_there_is_no_leader(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    backend, found = make(nodes[0].endpoint), ["none answers", "they elect"]

    def seek(deadline: float) -> tuple[None, str]:
        eventually(lambda: found[1:] or time.monotonic() > deadline, "the end of its time")
        return None, found.pop()

    backend._seek_leader, backend._look_around = seek, lambda: None
    with pytest.raises(UnavailableError, match="they elect"):
        backend._locate(time.monotonic() + 0.5, False)


@pytest.mark.parametrize("fault", ["hangs", "has gone"])
def test_who_waits_for_a_lease_leaves_a_node_that(
    nodes: list[Node], make: Callable[..., ClusterClient], fault: str
) -> None:
    first, second, _ = nodes
    second.status = lambda: {"free": True}
    first.hung = True
    if fault == "has gone":
        first.shutdown()
    backend = make(first.endpoint, second.endpoint)
    assert [backend.await_lease("it", 600.0, 0.5) for _ in range(2)] == [False, True]


def test_nodes_that_name_one_another_do_not_keep_it_busy(nodes: list[Node], make: Callable[..., ClusterClient]) -> None:
    first, second, _ = nodes
    first.says("follower", second.endpoint, [first.endpoint, second.endpoint])
    second.says("follower", first.endpoint, [first.endpoint, second.endpoint])
    backend = make(first.endpoint, second.endpoint)
    with pytest.raises(UnavailableError, match="no node took the write"):
        backend._locate(time.monotonic() + 0.5, False)
    # Each round asks a few times and then waits, longer and longer.
    assert first.asked + second.asked < 60


def test_what_asks_about_one_replica_stays_with_the_nodes_that_were_given(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    given, leader, _ = nodes
    everyone = [node.endpoint for node in nodes]
    given.says("follower", leader.endpoint, everyone)
    leader.says("leader", leader.endpoint, everyone)
    given.rows = [pa.record_batch({"k": [1]}, schema=SCHEMA)]
    backend = make(given.endpoint)
    backend._locate(time.monotonic() + DEADLINE_S, False)
    assert backend.status()["role"] == "follower"
    assert backend.scan(TABLE, ScanRequest(consistency="local")).read_all().num_rows == 1
    assert backend.scan(TABLE, ScanRequest()).read_all().num_rows == 0


def test_a_node_that_is_gone_is_passed_over(nodes: list[Node], make: Callable[..., ClusterClient]) -> None:
    gone, alive, _ = nodes
    alive.says("leader", alive.endpoint, [alive.endpoint])
    gone.shutdown()
    assert make(gone.endpoint, alive.endpoint).status()["role"] == "leader"


@pytest.mark.parametrize("read", ["status", "scan"])
def test_a_node_that_hangs_costs_its_share_of_one_read_and_is_then_asked_last(
    nodes: list[Node], make: Callable[..., ClusterClient], read: str
) -> None:
    hung, alive, _ = nodes
    hung.hung = True
    alive.says("leader", alive.endpoint, [alive.endpoint])
    backend = make(hung.endpoint, alive.endpoint, timeout_s=3.0)
    for _ in range(2):
        if read == "status":
            assert backend.status()["role"] == "leader"
        else:
            assert backend.scan(TABLE, ScanRequest()).read_all().num_rows == 0
    assert hung.asked == 1


def test_who_hangs_is_not_followed_to_by_those_who_still_name_it(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    """Followers name a leader for a while after it is gone; whoever was found silent is asked last then."""
    hung, follower, leader = nodes
    hung.hung = True
    everyone = [node.endpoint for node in nodes]
    follower.says("follower", hung.endpoint, everyone)
    leader.says("leader", leader.endpoint, everyone)
    backend = make(hung.endpoint, follower.endpoint, leader.endpoint)
    for _ in range(3):
        backend._locate(time.monotonic() + DEADLINE_S, True)
        assert backend._tracker.leader == leader.endpoint
    assert hung.asked < leader.asked


def test_close_after_ctrl_c_while_a_thread_was_started(
    nodes: list[Node], make: Callable[..., ClusterClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    backend = make(nodes[0].endpoint)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", mock.Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            backend.find("t")
    backend.close()


def test_a_scan_that_stands_still_is_given_up(nodes: list[Node], make: Callable[..., ClusterClient]) -> None:
    node = nodes[0]
    node.rows = [pa.record_batch({"k": [number]}, schema=SCHEMA) for number in range(3)]
    node.silent_after = 2
    reader = make(node.endpoint, timeout_s=0.5).scan(TABLE, ScanRequest(consistency="local"))
    assert [reader.read_next_batch()["k"][0].as_py() for _ in range(2)] == [0, 1]
    with pytest.raises(UnavailableError):
        reader.read_next_batch()


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("fate", ["dies", "hangs"])
def test_a_scan_begins_anew_if_its_node_goes_before_any_rows_have_come(
    nodes: list[Node], make: Callable[..., ClusterClient], fate: str
) -> None:
    first, second, _ = nodes

    def rows_of_first() -> Iterator[pa.RecordBatch]:
        first.hung = True
        if fate == "hangs":
            first.release.wait(DEADLINE_S)
        raise fl.FlightUnavailableError("gone")
        yield

    first.rows = rows_of_first()
    second.rows = [pa.record_batch({"k": [number]}, schema=SCHEMA) for number in range(3)]
    scan = make(first.endpoint, second.endpoint).scan(TABLE, ScanRequest())
    assert scan.read_all()["k"].to_pylist() == [0, 1, 2]
    assert first.hung


@pytest.mark.parametrize("refusal", [UnauthenticatedError, ForbiddenError, UsageError])
@pytest.mark.parametrize("gone", range(3))
def test_what_all_refuse_is_told_at_once_although_a_node_is_gone(
    nodes: list[Node], make: Callable[..., ClusterClient], refusal: type[MarbleError], gone: int
) -> None:
    """A token that nobody knows, say, or a partition of a table that was dropped."""

    def refuse() -> dict:
        raise to_flight_error(refusal("never"))

    for node in nodes:
        node.status = refuse
    nodes[gone].shutdown()
    with pytest.raises(refusal, match="never"):
        make(*(node.endpoint for node in nodes))._locate(time.monotonic() + 2, False)


def test_what_one_node_refuses_others_may_take(nodes: list[Node], make: Callable[..., ClusterClient]) -> None:
    """As while a new token goes round, and a leader is elected."""
    refusing, electing, gone = nodes

    def refuse() -> dict:
        if electing.asked:
            electing.says("leader", electing.endpoint, [])
        raise to_flight_error(UnauthenticatedError("not yet"))

    refusing.status = refuse
    electing.says("candidate", None, [])
    gone.shutdown()
    make(*(node.endpoint for node in nodes))._locate(time.monotonic() + DEADLINE_S, False)
    assert electing.asked > 1


def test_after_close_it_says_so(nodes: list[Node], make: Callable[..., ClusterClient]) -> None:
    backend = make(nodes[0].endpoint)
    backend.close()
    with pytest.raises(UsageError, match="closed"):
        backend.status()
    assert not [thread for thread in threading.enumerate() if thread.name == "marble-client-watch"]


def test_a_scan_with_a_limit_behind_a_filter_ends_when_it_has_enough(
    nodes: list[Node], make: Callable[..., ClusterClient]
) -> None:
    node = nodes[0]
    node.rows = [pa.record_batch({"k": [number]}, schema=SCHEMA) for number in range(4)]
    # What follows never comes, and nobody waits for it.
    node.silent_after = 3
    request = ScanRequest(filter=pc.field("k") > 0, limit=2, consistency="local")
    assert make(node.endpoint).scan(TABLE, request).read_all()["k"].to_pylist() == [1, 2]
