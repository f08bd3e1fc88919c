"""A node runs its remote clients' SQL in child processes: limits, cancellation, isolation and the processes' lifetime."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import adbc_driver_flightsql.dbapi as adbc
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pytest
from server.cluster import eventually, free_endpoints

from marble.errors import UnavailableError, UsageError
from marble.sql import processes
from marble.sql.processes import Limits, QueryProcesses, limited_query

MEMORY = 64 << 20
GREEDY = "len(range(10_000_000))"
"""Constant folding takes several hundred MiB for this, outside DuckDB's buffer manager."""

ENDLESS = "levenshtein(repeat('a', 1_000_000), repeat('b', 1_000_000))"
"""One function call, which DuckDB cannot interrupt."""

# No `if __name__ == "__main__"`: a child that imported it would print twice, and find the port taken.
PROGRAM = """
import os, signal, sys
import pyarrow as pa
import marble

directory, endpoint, page, timeout_ms = sys.argv[1:]
sql = marble.SqlConfig(timeout_ms=int(timeout_ms), memory_bytes_max=64 << 20)
cluster = marble.RaftClusterConfig("test", [endpoint])
with marble.serve(cluster, directory, sql=sql, http=page) as db:
    rows = pa.table({"id": [1, 2], "n": [10, 20]})
    db.create_table("t", rows.schema, ["id"]).write(rows)
    print("ready", flush=True)
    if sys.stdin.readline() == "fork\\n":
        if os.fork() == 0:
            sys.stdin.readline()
            os._exit(0)
        print("forked", flush=True)
        signal.pause()
"""


class Node(NamedTuple):
    process: subprocess.Popen[str]
    cursor: adbc.Cursor
    page: str

    def ask(self, text: str) -> list[tuple[object, ...]]:
        self.cursor.execute(text)
        return self.cursor.fetchall()


@contextlib.contextmanager
def started(directory: Path, timeout_ms: int = 600_000) -> Iterator[Node]:
    endpoint, page = free_endpoints(2)
    (directory / "program.py").write_text(PROGRAM)
    command = [sys.executable, directory / "program.py", directory / "data", endpoint, page, str(timeout_ms)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            with adbc.connect(f"grpc://{endpoint}", autocommit=True) as connection:
                cursor = connection.cursor()
                yield Node(process, cursor, page)
        finally:
            process.kill()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with started(tmp_path_factory.mktemp("node")) as made:
        yield made


@pytest.fixture
def queries() -> Iterator[QueryProcesses]:
    made = QueryProcesses(Limits(60, MEMORY, 32 << 20))
    yield made
    made.stop()


def status(pid: int) -> dict[str, str]:
    """Empty if there is no such process."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:
        return {}
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}


def is_running(pid: int) -> bool:
    return not status(pid).get("State", "Z").startswith("Z")


def children(parent: int) -> set[int]:
    found = set()
    for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
        with contextlib.suppress(OSError):
            if (
                status(pid).get("PPid") == str(parent)
                and b"marble.sql.child" in Path(f"/proc/{pid}/cmdline").read_bytes()
            ):
                found.add(pid)
    return found


def wait_until_computing(pid: int) -> None:
    def ticks() -> int:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11])

    before = ticks()
    eventually(lambda: ticks() > before + 10, "the query runs")


def peak_bytes(pid: int) -> int:
    return int(status(pid)["VmHWM"].split()[0]) << 10


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize(
    "text",
    [
        f"select {GREEDY}",
        "from range(100_000_000) order by hash(range) limit 1 offset 90_000_000",
        f"update t set n = {GREEDY} where id = 1",
        f"insert into t values (3, {GREEDY})",
        f"delete from t returning {GREEDY}",
        pytest.param("select " + "1," * 500_000 + "1", id="syntax-tree"),
    ],
)
def test_a_statement_gets_no_more_memory_than_the_limit(node: Node, text: str) -> None:
    assert node.ask("from t") == [(1, 10), (2, 20)]
    before = peak_bytes(node.process.pid)
    with pytest.raises(adbc.Error, match=r"out of memory.*67,108,864 bytes.*memory_bytes_max"):
        node.ask(text)
    assert peak_bytes(node.process.pid) - before < MEMORY
    assert node.ask("from t") == [(1, 10), (2, 20)]


def test_the_page_has_the_same_limit(node: Node) -> None:
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(f"http://{node.page}/api/query?sql={urllib.parse.quote(f'select {GREEDY}')}")
    with caught.value as answer:
        assert "out of memory" in json.dumps(json.load(answer))


@pytest.mark.slow
def test_a_statement_is_killed_at_the_timeout(tmp_path: Path) -> None:
    with started(tmp_path, timeout_ms=2000) as node:
        node.ask("select 1")
        (child,) = children(node.process.pid)
        with pytest.raises(adbc.Error, match="took longer than 2 s"):
            node.ask(f"update t set n = {ENDLESS}")
        assert not is_running(child)
        assert node.ask("from t") == [(1, 10), (2, 20)]


def test_one_process_does_all_of_duckdbs_work(node: Node) -> None:
    node.ask("select 1")
    before = children(node.process.pid)
    assert node.ask("pivot t on id using sum(n)") == [(10, 20)]
    assert node.ask("select a.n as at from t a join t b using (id) order by 1 limit 1") == [(10,)]
    assert node.ask("insert into t values (3, default), (4, 1 + 1) returning n") == [(None,), (2,)]
    assert node.ask("update t set n = epoch_us(now()) where id = 3 returning n = epoch_us(now())") == [(True,)]
    node.cursor.execute("delete from t where id = any(?)", [[3, 4]])
    with pytest.raises(adbc.Error, match="CAST"):
        node.ask("update t set n = [1]")
    assert node.ask("select count(*) from t") == [(2,)]
    assert children(node.process.pid) == before
    assert "duckdb" not in Path(f"/proc/{node.process.pid}/maps").read_text()


def test_a_process_that_is_killed_while_idle_is_replaced(node: Node) -> None:
    node.ask("select 1")
    (child,) = children(node.process.pid)
    os.kill(child, signal.SIGKILL)
    eventually(lambda: not is_running(child) and status(child).get("Threads", "1") == "1", "it has ended")
    assert node.ask("select 2") == [(2,)]


@pytest.mark.slow
def test_a_killed_node_leaves_no_process_behind(tmp_path: Path) -> None:
    """Not even one that is busy, and not if the program has forked."""
    with started(tmp_path) as node, ThreadPoolExecutor(1) as pool:
        node.ask("select 1")
        (child,) = children(node.process.pid)
        print("fork", file=node.process.stdin, flush=True)
        assert node.process.stdout.readline() == "forked\n"
        asked = pool.submit(node.ask, f"select {ENDLESS}")
        wait_until_computing(child)
        node.process.kill()
        eventually(lambda: not is_running(child), "the query process has ended")
        node.process.stdin.close()  # Ends the fork, which has the node's sockets.
        assert isinstance(asked.exception(), adbc.Error)


def test_a_cancelled_query_is_killed(node: Node) -> None:
    node.ask("select 1")
    (child,) = children(node.process.pid)
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(node.ask, f"select {ENDLESS}")
        wait_until_computing(child)
        node.cursor.adbc_cancel()
        with pytest.raises(adbc.Error, match=r"(?i)cancel"):
            asked.result()
    eventually(lambda: not is_running(child), "the query process has ended")


@pytest.mark.parametrize("says", ["was cancelled", "is stopping"])
def test_a_query_ends_with_its_client_or_its_node(queries: QueryProcesses, says: str) -> None:
    cancelled, others = threading.Event(), children(os.getpid())

    def ask(text: str) -> None:
        with queries.serving(cancelled.is_set):
            limited_query(text, None, {})

    ask("select 1")
    (child,) = children(os.getpid()) - others
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(ask, f"select {ENDLESS}")
        wait_until_computing(child)
        cancelled.set() if "cancel" in says else queries.stop()
        with pytest.raises(UnavailableError, match=says):
            asked.result()
    assert not is_running(child)


class Recorded:
    """A dataset that records what is asked of it, and can pause at the end of its rows."""

    def __init__(self, rows: pa.Table) -> None:
        self.schema, self._rows = rows.schema, ds.dataset(rows)
        self.asked: list[tuple[object, object]] = []
        self.at_end, self.go_on = threading.Event(), threading.Event()

    def scanner(self, columns: list[str], where: pc.Expression) -> Recorded:
        self.asked.append((columns, where))
        return self

    def to_batches(self) -> Iterator[pa.RecordBatch]:
        yield from self._rows.to_batches(*self.asked[-1])
        self.at_end.set()
        assert self.go_on.wait(60)


def test_columns_and_filters_reach_the_scan(queries: QueryProcesses) -> None:
    table = Recorded(pa.table({"id": range(300_000), "n": range(300_000), "unused": range(300_000)}))
    table.go_on.set()
    with queries.serving():
        assert limited_query("select n from t where id = ?", [7], {"t": table}).to_pylist() == [{"n": 7}]
        ((columns, where),) = table.asked
        assert "unused" not in columns
        assert where.equals(pc.field("id") == 7)
        # A scan that is left unfinished does not disturb the next query.
        assert limited_query("from t limit 1", None, {"t": table}).num_rows == 1
        assert limited_query("select n from t", None, {"t": table})["n"].to_pylist() == list(range(300_000))


@pytest.mark.slow
def test_concurrent_queries_share_the_memory(queries: QueryProcesses) -> None:
    table = Recorded(pa.table({"id": range(1_000_000)}))
    large = "select strlen(repeat('x', 30_000_000 + range)) from range(1)"

    def ask(text: str, timeout_s: float | None = None) -> pa.Table:
        with queries.serving(timeout_s=timeout_s):
            return limited_query(text, None, {"t": table})

    assert ask(large)[0][0].as_py() == 30_000_000
    with ThreadPoolExecutor(1) as pool:
        holding = pool.submit(ask, "select count(distinct id) from t")
        try:
            assert table.at_end.wait(60)
            assert ask("select 1").num_rows == 1
            with pytest.raises(UsageError, match="out of memory"):
                ask(large)
        finally:
            table.go_on.set()
        holding.exception()  # It may have been short of memory, too.
    assert ask(large).num_rows == 1


def test_a_query_waits_for_a_process_only_until_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "PROCESSES_MAX", 1)
    queries, table = QueryProcesses(Limits(60, MEMORY, 1 << 20)), Recorded(pa.table({"id": [1]}))

    def ask(timeout_s: float) -> pa.Table:
        with queries.serving(timeout_s=timeout_s):
            return limited_query("from t", None, {"t": table})

    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        stack.callback(queries.stop)
        stack.callback(table.go_on.set)
        first = pool.submit(ask, 60)
        assert table.at_end.wait(60)
        with pytest.raises(UnavailableError, match=r"other queries.*retry later"):
            ask(0.1)
        table.go_on.set()
        assert first.result() == ask(60)


def test_a_query_sees_no_files_and_leaves_nothing_behind(queries: QueryProcesses, tmp_path: Path) -> None:
    (file := tmp_path / "x.csv").write_text("a\n1\n")
    with queries.serving():
        for text in ("from range(3)", "explain select 1", "from unnest([1, 2])", "values (1)", "show tables"):
            assert limited_query(text, None, {}).num_columns > 0
        assert limited_query("from private", None, {"private": pa.table({"a": [1]})}).num_rows == 1
        for text, says in (
            ("from private", "does not exist"),
            (f"from read_text('{file}')", "read_text is disabled"),
            (f"from '{file}'", "disabled|Permission|does not exist"),
            (f"with c as (copy (select 1) to '{file}') from c", "DuckDB calls it COPY_QUERY_NODE"),
            ("set memory_limit = '10GB'", "Only SELECT"),
            ("explain analyze create table x (a int)", "Only SELECT"),
            ("select 1 where exists (from duckdb_logs())", "duckdb_logs is disabled at a node"),
            ("pivot duckdb_logs() on type", "duckdb_logs is disabled at a node"),
            ("pivot range(3) on range in (select 1 from duckdb_logs())", "duckdb_logs is disabled at a node"),
            ("with x as (select * from query('select 1')) select * from x", "query is disabled at a node"),
        ):
            with pytest.raises(UsageError, match=says):
                limited_query(text, None, {})
    assert file.read_text() == "a\n1\n"
