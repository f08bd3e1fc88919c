"""The page's tab with tables, in a real browser: what there is, first rows, a query, and clear words for what does not work."""

from __future__ import annotations

import json
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from server.cluster import Cluster, eventually, free_endpoints
from transport.pki import Files
from web.browser import chromium

import marble
from marble.config import HttpConfig, RaftClusterConfig, SecurityConfig, SqlConfig
from marble.database.printed_values import printed

ORDERS = pa.schema([("id", pa.int64()), ("city", pa.string()), ("at", pa.timestamp("ns"))])
TOKENS = """
[tokens.board]
token = "reader-0123456789"
access = "read"
tables = ["orders"]

[tokens.audit]
token = "auditor-0123456789"
access = "read"
tables = ["secret", "new*"]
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


@pytest.mark.slow
def test_tables_and_their_first_rows(browser: Any) -> None:
    eventually(lambda: texts(browser, "#tables button") == ["orders"], "the tables that the token may read")
    browser.execute_script("document.querySelector('#tables button').click()")
    eventually(lambda: len(texts(browser, "#rows tbody tr")) == 100, "rows")
    assert texts(browser, "#rows th span") == ["id", "city", "at"]
    assert texts(browser, "#rows tbody tr:first-child td") == ["0", "<b>Oslo</b>", "1970-01-01 00:00:00"]
    assert texts(browser, "#rows th small") == ["int64", "string", "timestamp[ns]"]
    eventually(lambda: texts(browser, "#rows-title") == ["orders: first 100 of 300 rows"], "the count")


@pytest.mark.slow
def test_a_query(browser: Any) -> None:
    def run(text: str) -> None:
        browser.execute_script(
            "document.getElementById('query-text').value = arguments[0]; document.getElementById('query').requestSubmit()",
            text,
        )

    eventually(lambda: not browser.execute_script("return document.getElementById('query').hidden"), "the query's box")
    run("select city, count(*) as n from orders group by city order by city")
    eventually(lambda: texts(browser, "#rows th span") == ["city", "n"], "the answer")
    assert texts(browser, "#rows tbody td") == ["<b>Oslo</b>", "100", "Zoë", "100", "NULL", "100"]
    for text, says in (
        ("delete from orders", "this page only reads"),
        ("select city + 1 from orders", "No function matches"),
        ("select * from secret", "secret does not exist"),
        ("select * from read_text('/etc/hostname')", "disabled"),
        ("select count(*) from range(10_000_000_000) a where hash(a.range) = 1", "took longer than 4 s"),
    ):
        run(text)
        eventually(lambda says=says: says in "".join(texts(browser, "#error:not([hidden])")), says)
        assert texts(browser, "#rows td") == []
        assert len(texts(browser, "#error")[0]) <= 300
    run(f"select count(*) from orders where id in ({', '.join(str(10**9 * (id_ % 2) + id_) for id_ in range(1100))})")
    eventually(lambda: texts(browser, "#rows td") == ["150"], "the answer to a long query")


def sign_in(browser: Any, token: str) -> None:
    field = browser.find_element("id", "token-text")
    eventually(field.is_displayed, "the form")
    field.send_keys(token + "\n")


@pytest.mark.slow
def test_a_token_shows_its_own_tables_until_signing_out(browser: Any, server: marble.RaftServer) -> None:
    browser.get(f"{server.page_url}#data")
    eventually(lambda: texts(browser, "#tables button") == ["orders"], "the first token's tables")
    browser.execute_script("document.querySelector('#tables button').click()")
    eventually(lambda: texts(browser, "#rows td"), "rows")
    eventually(browser.find_element("id", "sign-out").is_displayed, "the button")
    browser.find_element("id", "sign-out").click()
    assert texts(browser, "#rows td") == texts(browser, "#tables button") == []
    for wrong in ("wrong-0123456789", "\u201cauditor-0123456789\u201d"):
        sign_in(browser, wrong)
        browser.refresh()  # The message of the attempt before is gone.
        eventually(lambda: texts(browser, "#token-label") == ["The token was not accepted."], "the refusal")
    sign_in(browser, "auditor-0123456789")
    eventually(lambda: texts(browser, "#tables button") == ["secret"], "the second token's tables")
    server.database.create_table("new", ORDERS, key=["id"]).write({"id": 1})
    eventually(lambda: texts(browser, "#tables button") == ["new", "secret"], "a new table")
    browser.execute_script("document.querySelector('#tables button').click()")
    eventually(lambda: texts(browser, "#rows-title") == ["new: 1 row"], "its row")
    server.database.drop_table("new")
    eventually(lambda: texts(browser, "#tables button") == ["secret"], "the dropped table to go")
    assert texts(browser, "#rows td") == []
    browser.find_element("id", "sign-out").click()
    sign_in(browser, "reader-0123456789")


def test_a_dead_node_shows_on_both_tabs(browser: Any, tmp_path: Path) -> None:
    class Shown(Cluster):
        http = dict.fromkeys((1, 2, 3), HttpConfig("127.0.0.1:0"))

    cluster = Shown(tmp_path)
    try:
        leader, dead = cluster.servers[cluster.leader()], cluster.follower()
        pairs = leader.database.create_table("pairs", ORDERS, key=["id"], partitions=3, replicas=2)
        pairs.write([{"id": id_} for id_ in range(300)])
        lost = [place.number for place in leader.database.partitions("pairs") if dead in place.nodes]
        cluster.stop_node(dead)
        browser.get(f"{leader.page_url}#data")
        eventually(lambda: "not reached" in "".join(texts(browser, f"#nodes [data-node='{dead}']")), "the loss")
        eventually(lambda: "offline" in "".join(texts(browser, "#lost-lines")), "offline partitions on Status")
        browser.execute_script("document.querySelector('#tables button').click()")
        eventually(lambda: texts(browser, "#places tbody tr"), "the partitions")
        assert texts(browser, "#places-title") == [f"3 partitions · row count unknown · {len(lost)} offline"]
        leaders = texts(browser, "#places td:nth-child(2)")
        assert [number for number, text in enumerate(leaders) if text == "offline"] == lost
        eventually(
            lambda: texts(browser, "#rows-title") == ["pairs: first 100 rows"], "rows of the replicas that are left"
        )
    finally:
        cluster.stop()


@pytest.mark.slow
def test_a_table_with_partitions(browser: Any, cluster: Cluster) -> None:
    for node in (1, 2, 3):
        browser.get(f"{cluster.servers[node].page_url}#data")
        eventually(lambda: texts(browser, "#tables li") == ["spread4 partitions, key id"], "the table")
        browser.execute_script("document.querySelector('#tables button').click()")
        eventually(lambda: "300 rows" in texts(browser, "#places-title")[0], "the partitions")
        assert texts(browser, "#places-title")[0].startswith("4 partitions")
        assert len(texts(browser, "#places tbody tr")) == 4
        first = eventually(lambda: texts(browser, "#rows tbody td:first-child"), "the rows")
        assert first == [str(number) for number in range(100)]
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

    assert ask("partitions?table=orders") == '{"partitions":[],"rows":300}'
    with pytest.raises(urllib.error.HTTPError) as caught:
        ask("partitions?table=secret")
    with caught.value as refused:
        assert "there is no such table" in refused.read().decode()


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("interval 1 day", "1 day"),
        ("0::decimal(12, 8)", "0.00000000"),
        ("['a b', null]", "[a b, NULL]"),
        ("'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'::uuid", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
        ("'infinity'::timestamp", "infinity"),
        ("['2020-01-01 00:00:00.000000001'::timestamp_ns]", "['2020-01-01 00:00:00.000000001']"),
        ("{day: date '12000-01-01'}", "{'day': 12000-01-01}"),
    ],
)
def test_values_are_shown_as_duckdb_prints_them(server: marble.RaftServer, value: str, text: str) -> None:
    asked = urllib.request.Request(
        f"{server.page_url}api/query?sql={urllib.parse.quote(f'select {value} as x')}",
        headers={"Authorization": "Bearer reader-0123456789"},
    )
    with urllib.request.urlopen(asked, timeout=30) as answer:
        assert json.load(answer)["rows"] == [[text]]


@pytest.mark.parametrize(
    ("column", "text"),
    [
        (pa.array([2**63 - 1], pa.timestamp("us", "Europe/Oslo")), "infinity"),
        (pa.array([2**63 - 2], pa.timestamp("s")), str(2**63 - 2)),
        (pa.array([[1500]], pa.list_(pa.duration("ms"))), "['00:00:01.5']"),
        (pa.array([Decimal(0)], pa.decimal256(20, 8)), "0.00000000"),
        (pa.array([Decimal(10**50)], pa.decimal256(60, 0)), str(10**50)),
        (pa.array([1.5], pa.float16()), "1.5"),
        (pa.array([bytes(range(16))], pa.binary(16)), "00010203-0405-0607-0809-0a0b0c0d0e0f"),
        (pa.array(["x" * 100]), "x" * 59 + "…"),
    ],
)
def test_values_that_duckdb_lacks_are_shown_too(column: pa.Array, text: str) -> None:
    assert printed(pa.table([column, column], ["same", "same"]), 60) == [[text, text]]


@pytest.mark.parametrize(("path", "body", "code"), [("query", b"\xff", 400), ("tables", b"", 405)])
def test_a_post_is_a_query_in_utf8(server: marble.RaftServer, path: str, body: bytes, code: int) -> None:
    asked = urllib.request.Request(f"{server.page_url}api/{path}", body, {"Authorization": "Bearer reader-0123456789"})
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(asked, timeout=30)
    with caught.value as answer:
        assert answer.code == code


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
