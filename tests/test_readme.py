"""README is run as it stands: its Python, and by CI its commands."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from confluent_kafka import Producer
from server.cluster import WAIT_S

import marble
from marble.commands.cli import main
from marble.commands.demo.processes import find_free_ports
from marble.config import load_config
from marble.server.server import server_from_config

ROOT = Path(__file__).resolve().parents[1]
README = (ROOT / "README.md").read_text()


def blocks(language: str) -> list[str]:
    found: list[str] = re.findall(rf"(?ms)^```{language}\n(.*?)^```$", README)
    assert found
    return found


def python(words: str) -> str:
    """The one Python example that contains `words`."""
    (found,) = (block for block in blocks("python") if words in block)
    return found


def test_the_embedded_example_prints_what_it_says(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    exec(python("data/orders"), {})
    out = capsys.readouterr().out
    assert out.startswith("{'id': 2, 'city': 'Roma', 'price': 7.5}\n")
    assert '["Oslo"]' in out


def test_the_worker_sums_a_topic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    kafka = Producer({"test.mock.num.brokers": 1})
    [broker] = kafka.list_topics(timeout=WAIT_S).brokers.values()
    for cents in (1, 10):
        kafka.produce("sales", f'{{"city": "Oslo", "cents": {cents}}}', partition=0)
    assert kafka.flush(WAIT_S) == 0
    program = python("marble.kafka").replace("localhost:9092", f"{broker.host}:{broker.port}")
    exec(program + '            if totals.get("Oslo")["cents"] >= 11: break', {})
    with marble.open("data/totals") as db:
        assert db.table("totals").get("Oslo")["cents"] == 11


def test_the_cluster_example_follows_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    endpoint = f"127.0.0.1:{find_free_ports(1)[0]}"
    names: dict[str, object] = {}
    exec(python("data/orders"), names)
    (init,) = (block.split() for block in blocks("sh") if block.startswith("marble init"))
    assert main([*init[1:3], endpoint]) == 0
    with server_from_config(load_config(f"{init[2]}/node-1.toml")) as server:
        server.start()
        server.wait_for_leader(WAIT_S)
        capsys.readouterr()
        exec(re.sub(r"(?<=grpc\+tls://)[^\"]+", endpoint, python("marble.connect")), names)
    assert capsys.readouterr().out == "{'id': 3, 'city': 'Bern', 'price': 2.0}\n"


def test_ci_runs_the_command_that_readme_gives() -> None:
    """README's second command installs and tests; the first line of ours that does anything is that one."""
    (command,) = (line for block in blocks("sh") for line in block.splitlines() if "pytest" in line)
    assert command in (ROOT / ".ci" / "run").read_text().splitlines()
