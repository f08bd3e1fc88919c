"""A client that outlives its cluster neither reads nor changes what the next one has under the same numbers."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually, free_endpoints
from transport.pki import Files

import marble
from marble.backup.operations import backup, restore
from marble.config import SecurityConfig
from marble.errors import MarbleError, OutcomeUnknownError, UsageError

PRICES = pa.schema([("k", pa.int64()), ("price", pa.int64())])
SALARIES = pa.schema([("user", pa.int64()), ("salary", pa.float64())])
PAID = [{"user": user, "salary": user + 0.5} for user in range(8)]


@contextlib.contextmanager
def running(
    place: Path, endpoint: str, name: str = "first", node: int = 1, security: SecurityConfig | None = None
) -> Iterator[None]:
    server = marble.create_raft_server(data_dir=place, node_id=node, security=security)
    server.initialize(marble.RaftClusterConfig(name, {node: endpoint}))
    server.start()
    with server:
        yield


def uses(db: marble.Database, prices: marble.Table) -> list[Callable[[], object]]:
    def transact() -> None:
        with db.transaction() as t:
            t.write(prices, {"k": 2, "price": 7})
            t.delete(prices, 0)

    return [
        lambda: prices.get(1),
        lambda: prices.get_many([1, 2]),
        lambda: prices.scan(limit=2).to_table(),
        lambda: prices.write({"k": 3, "price": 7}),
        lambda: prices.delete(1),
        transact,
    ]


@pytest.mark.parametrize("partitions", [None, 2])
def test_an_empty_cluster_at_the_same_address_refuses_it(tmp_path: Path, partitions: int | None) -> None:
    [endpoint] = free_endpoints(1)
    with marble.connect(f"grpc://{endpoint}") as old:
        with running(tmp_path / "old", endpoint):
            prices = old.create_table("t", PRICES, ["k"], partitions=partitions)
            for use in uses(old, prices):
                use()
        with running(tmp_path / "new", endpoint), marble.connect(f"grpc://{endpoint}") as new:
            salaries = new.create_table("t", SALARIES, ["user"], partitions=partitions)
            for row in PAID:
                salaries.write(row)
            for use in (*uses(old, prices), old.tables):
                with pytest.raises((UsageError, OutcomeUnknownError), match=r"another cluster.*connect again"):
                    use()
            assert salaries.scan().to_table().to_pylist() == PAID


@pytest.mark.parametrize("partitions", [None, 2])
def test_after_a_restore_it_goes_on_but_for_tables_that_the_backup_lacks(
    tmp_path: Path, partitions: int | None
) -> None:
    [endpoint] = free_endpoints(1)
    url = f"grpc://{endpoint}"
    with marble.connect(url) as old:
        with running(tmp_path / "old", endpoint):
            kept = old.create_table("kept", PRICES, ["k"], partitions=partitions)
            kept.write({"k": 1, "price": 1})
            backup(url, tmp_path / "backup")
            prices = old.create_table("prices", PRICES, ["k"], partitions=partitions)
            for use in uses(old, prices):
                use()
        restore(tmp_path / "backup", tmp_path / "new", cluster_id="second", nodes={1: endpoint})
        with running(tmp_path / "new", endpoint, "second"), marble.connect(url) as new:
            salaries = new.create_table("salaries", SALARIES, ["user"], partitions=partitions)
            salaries.write(PAID)
            for use in uses(old, prices):
                with pytest.raises(UsageError, match=r"dropped|no table"):
                    use()
            assert old.table("salaries").scan().to_table().to_pylist() == PAID
            kept.write({"k": 2, "price": 2})
            assert kept.count_rows() == 2


@pytest.mark.slow
def test_a_node_of_another_cluster_refuses_it_also_under_another_id(tmp_path: Path) -> None:
    [endpoint] = free_endpoints(1)
    with marble.connect(f"grpc://{endpoint}", timeout_s=3) as old:
        with running(tmp_path / "old", endpoint):
            prices = old.create_table("t", PRICES, ["k"])
            prices.get(1)
        with running(tmp_path / "new", endpoint, "other", 2), marble.connect(f"grpc://{endpoint}") as new:
            salaries = new.create_table("t", SALARIES, ["user"])
            salaries.write(PAID)
            for use in (lambda: prices.get(1), lambda: prices.delete_range(between=(0, 9))):
                with pytest.raises(MarbleError):
                    use()
            assert salaries.scan().to_table().to_pylist() == PAID


@pytest.mark.slow
@pytest.mark.parametrize("last", ["first", "third"], ids=["the old cluster", "a second restore"])
def test_it_stays_with_the_restored_cluster(tmp_path: Path, last: str) -> None:
    [endpoint] = free_endpoints(1)
    url = f"grpc://{endpoint}"
    with marble.connect(url, timeout_s=5) as db:
        with running(tmp_path / "first", endpoint):
            prices = db.create_table("t", PRICES, ["k"])
            backup(url, tmp_path / "backup")
        for name in ("second", "third"):
            restore(tmp_path / "backup", tmp_path / name, cluster_id=name, nodes={1: endpoint})
        with running(tmp_path / "second", endpoint, "second"):
            # Who led a moment ago is not asked who he is.
            eventually(lambda: not db._router.cluster._tracker.is_fresh(endpoint), "the time that a real restore takes")
            prices.write({"k": 1, "price": 1})
        with running(tmp_path / last, endpoint, last), pytest.raises(MarbleError):
            prices.write({"k": 2, "price": 2})
        with running(tmp_path / "second", endpoint, "second"):
            assert prices.get(1) == {"k": 1, "price": 1}


def test_an_alteration_that_a_restore_took_back_is_made_again(tmp_path: Path) -> None:
    [endpoint] = free_endpoints(1)
    url = f"grpc://{endpoint}"
    with marble.connect(url) as db, marble.connect(url) as other:
        with running(tmp_path / "old", endpoint):
            prices = db.create_table("t", PRICES, ["k"], partitions=2)
            backup(url, tmp_path / "backup")
            prices.alter(add={"more": pa.int8()}, exist_ok=True)
            unused = other.table("t")
        restore(tmp_path / "backup", tmp_path / "new", cluster_id="second", nodes={1: endpoint})
        with running(tmp_path / "new", endpoint, "second"):
            with pytest.raises(UsageError, match="look it up by name again"):
                unused.get(1)
            prices.alter(add={"more": pa.int8()}, exist_ok=True)
            assert other.table("t").schema.names == ["k", "price", "more"]


def more_uses(db: marble.Database, prices: marble.Table) -> list[Callable[[], object]]:
    def lease() -> None:
        with db.lease("mine", ttl_s=5):
            pass

    return [
        *uses(db, prices),
        lambda: prices.get(5, consistency="local"),
        lambda: prices.write({"k": secrets.randbits(60), "price": 7}, if_absent=True),
        lambda: list(prices.changes(timeout_s=0)),
        lambda: db.sql("select count(*) from t"),
        lambda: db.create_table(f"t{secrets.token_hex(4)}", PRICES, ["k"]),
        prices.count_rows,
        db.tables,
        db.status,
        lease,
    ]


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("partitions", [None, 4])
@pytest.mark.parametrize("name", ["test", "other", "locked"])
def test_a_stranger_at_one_address_does_not_keep_it_from_its_own_cluster(
    make_cluster: Callable[..., Cluster], tmp_path: Path, name: str, partitions: int | None
) -> None:
    """Addresses of containers are given out again, and most clusters have a node 1. Each use has a client that has not noticed yet."""
    cluster, files = make_cluster(3), Files(tmp_path)
    tokens = files.tokens('[tokens.ops]\ntoken = "a-token-of-somebody-else"\naccess = "admin"\n')
    security = SecurityConfig(tokens=tokens, secret_file=files.secret()) if name == "locked" else None
    url = "grpc://" + ",".join(cluster.config.endpoints.values())
    with contextlib.ExitStack() as clients:
        first = clients.enter_context(marble.connect(url))
        ready = []
        for number in range(len(more_uses(first, first.create_table("t", PRICES, ["k"], partitions=partitions)))):
            db = clients.enter_context(marble.connect(url))
            ready.append(more_uses(db, db.table("t"))[number])
        for use in ready:
            use()
        gone = cluster.leader()
        cluster.stop_node(gone)
        with running(tmp_path / "stranger", cluster.config.endpoints[gone], name, gone, security):
            failures = {}
            for number, use in enumerate(ready):
                try:
                    use()
                except MarbleError as error:
                    failures[number] = repr(error)
            assert failures == {}
            assert first.table("t").get_many([2, 3]).column("price").to_pylist() == [7, 7]
