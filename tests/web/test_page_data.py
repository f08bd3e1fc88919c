"""The page's tab with tables, in a real browser: what there is, first rows, a query, and clear words for what does not work."""

from __future__ import annotations

import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually, free_endpoints
from transport.pki import Files
from web.browser import chromium

import marble
from marble.config import HttpConfig, RaftClusterConfig, SecurityConfig, SqlConfig

ORDERS = pa.schema([("id", pa.int64()), ("city", pa.string()), ("at", pa.timestamp("ns"))])
TOKENS = """
[tokens.board]
token = "reader-0123456789"
access = "read"
tables = ["orders"]
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[marble.RaftServer]:
    directory = tmp_path_factory.mktemp("node")
    files = Files(directory)
    made = marble.create_raft_server(
        data_dir=directory / "data",
        security=SecurityConfig(None, files.tokens(TOKENS), files.secret()),
        http=HttpConfig("127.0.0.1:0"),
        sql=SqlConfig(),
    )
    made.initialize(RaftClusterConfig("shop", free_endpoints(1)))
    with made:
        made.start()
        made.wait_for_leader(30)
        orders = made.database.create_table("orders", ORDERS, key=["id"])
        cities = ["<b>Oslo</b>", None, "Zoë"] * 100
        orders.write(pa.table([range(300), cities, pa.array(range(300), pa.timestamp("ns"))], schema=ORDERS))
        made.database.create_table("secret", ORDERS, key=["id"])
        yield made


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    ports = {node: HttpConfig("127.0.0.1:0") for node in (1, 2, 3)}

    class Shown(Cluster):
        http = ports
        sql = SqlConfig()

    made = Shown(tmp_path_factory.mktemp("shown"))
    with marble.connect("grpc://" + ",".join(made.config.endpoints.values())) as db:
        spread = db.create_table("spread", ORDERS, key=["id"], partitions=4, replicas=1)
        spread.write(pa.table([range(300), ["Oslo"] * 300, pa.array(range(300), pa.timestamp("ns"))], schema=ORDERS))
        yield made
    made.stop()


@pytest.fixture(scope="module")
def browser(server: marble.RaftServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with chromium(tmp_path_factory.mktemp("profile")) as driver:
        driver.get(f"{server.page_url}")
        driver.execute_script("sessionStorage.setItem('marble-token', 'reader-0123456789')")
        driver.get(f"{server.page_url}#data")
        driver.refresh()
        yield driver


def texts(driver: Any, selector: str) -> list[str]:
    script = "return [...document.querySelectorAll(arguments[0])].map(e => e.textContent)"
    found: list[str] = driver.execute_script(script, selector)
    return found


def test_tables_and_their_first_rows(browser: Any) -> None:
    eventually(lambda: texts(browser, "#tables button") == ["orders"], "the tables that the token may read")
    browser.execute_script("document.querySelector('#tables button').click()")
    eventually(lambda: len(texts(browser, "#rows tbody tr")) == 100, "rows")
    assert texts(browser, "#rows th") == ["id", "city", "at"]
    assert texts(browser, "#rows tbody tr:first-child td") == ["0", "<b>Oslo</b>", "1970-01-01 00:00:00.000000000"]


def test_a_query(browser: Any) -> None:
    def run(text: str) -> None:
        browser.execute_script(
            "document.getElementById('query-text').value = arguments[0]; document.getElementById('query').requestSubmit()",
            text,
        )

    eventually(lambda: not browser.execute_script("return document.getElementById('query').hidden"), "the query's box")
    run("select city, count(*) as n from orders group by city order by city")
    eventually(lambda: texts(browser, "#rows th") == ["city", "n"], "the answer")
    assert texts(browser, "#rows tbody td") == ["<b>Oslo</b>", "100", "Zoë", "100", "null", "100"]
    for text, says in (
        ("delete from orders", "this page only reads"),
        ("select * from secret", "secret does not exist"),
        ("select * from read_text('/etc/hostname')", "disabled"),
        ("select count(*) from range(10_000_000_000) a where hash(a.range) = 1", "took longer than 4 s"),
    ):
        run(text)
        eventually(lambda says=says: says in texts(browser, "#rows-title")[0], says)
        assert texts(browser, "#rows td") == []


def test_a_table_with_partitions(browser: Any, cluster: Cluster) -> None:
    for node in (1, 2, 3):
        browser.get(f"{cluster.servers[node].page_url}#data")
        eventually(lambda: texts(browser, "#tables li") == ["spread4 partitions, key id"], "the table")
        browser.execute_script("document.querySelector('#tables button').click()")
        eventually(lambda: "300 rows" in texts(browser, "#places-title")[0], "the partitions")
        assert texts(browser, "#places-title")[0].startswith("4 partitions")
        assert len(texts(browser, "#places tbody tr")) == 4
        assert texts(browser, "#rows tbody td:first-child") == [str(number) for number in range(100)]
        browser.execute_script(
            "document.getElementById('query-text').value = 'select count(*) as n from spread';"
            "document.getElementById('query').requestSubmit()"
        )
        eventually(lambda: texts(browser, "#rows td") == ["300"], "the answer")
        assert browser.execute_script("return document.getElementById('where').hidden")


def test_partitions_are_for_who_may_read_the_table(server: marble.RaftServer) -> None:
    def ask(path: str) -> str:
        asked = urllib.request.Request(
            f"{server.page_url}api/{path}", headers={"Authorization": "Bearer reader-0123456789"}
        )
        with urllib.request.urlopen(asked, timeout=30) as answer:
            return str(answer.read().decode())

    assert ask("partitions?table=orders") == '{"partitions":[]}'
    with pytest.raises(urllib.error.HTTPError) as caught:
        ask("partitions?table=secret")
    with caught.value as refused:
        assert "there is no such table" in refused.read().decode()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("interval 1 day", "days=1"),
        ("['2020-01-01 00:00:00.000000001'::timestamp_ns]", "00:00:00.000000001"),
        ("{day: date '12000-01-01'}", "12000-01-01"),
    ],
)
def test_values_that_python_cannot_hold_are_shown(server: marble.RaftServer, value: str, text: str) -> None:
    asked = urllib.request.Request(
        f"{server.page_url}api/query?sql={urllib.parse.quote(f'select {value} as x')}",
        headers={"Authorization": "Bearer reader-0123456789"},
    )
    with urllib.request.urlopen(asked, timeout=30) as answer:
        assert text in answer.read().decode()


@pytest.mark.parametrize("path", ["tables", "rows?table=orders", "partitions?table=orders", "query?sql=select%201"])
def test_without_a_token_there_is_nothing(server: marble.RaftServer, path: str) -> None:
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(f"{server.page_url}api/{path}", timeout=30)
    with caught.value as answer:
        assert answer.code == 401


def test_an_embedded_database_shows_its_tables(tmp_path: Path) -> None:
    with marble.open(tmp_path / "data", http="127.0.0.1:0") as db:
        db.create_table("orders", ORDERS, key=["id"])
        page = db.status()["page"]
        with urllib.request.urlopen(f"{page}api/tables", timeout=30) as answer:
            said = answer.read().decode()
        assert '"name":"orders"' in said
        assert '"sql":false' in said
        with pytest.raises(urllib.error.HTTPError) as caught:
            urllib.request.urlopen(f"{page}api/query?sql=select%201", timeout=30)
        with caught.value as refused:
            assert "add [node.sql]" in refused.read().decode()
