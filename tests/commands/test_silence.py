"""Commands whose cluster does not answer say so long before they give up, and those that get an answer say nothing."""

from __future__ import annotations

import argparse
import socket
from collections.abc import Callable

import pytest
from server.cluster import Cluster, eventually, free_endpoints

from marble.commands import silence
from marble.commands.cli import _parser
from marble.commands.silence import telling_of_silence


def run(url: str, until: Callable[[], bool]) -> None:
    """A command that is done as soon as `until` says so."""

    def command(options: argparse.Namespace) -> int:
        eventually(until, "a word")
        return 7

    assert telling_of_silence(command)(argparse.Namespace(url=url)) == 7


@pytest.mark.slow(sample=1)
@pytest.mark.parametrize("kind", ["refused", "unknown", "hangs"])
def test_who_waits_hears_that_nobody_answers(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    monkeypatch.setattr(silence, "print", lambda text, **_: said.append(text), raising=False)
    [endpoint] = free_endpoints(1)
    with socket.socket() as listener:
        if kind == "hangs":
            listener.bind(("127.0.0.1", 0))
            listener.listen()
            endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
        if kind == "unknown":
            endpoint = "node.invalid:5001"
        run(f"grpc://{endpoint}", lambda: bool(said))
    [text] = said
    assert text.startswith(f"marble: no node has answered yet, trying on: {endpoint}: ")


def test_one_node_that_answers_is_enough(
    make_cluster: Callable[..., Cluster], capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    [there] = make_cluster(1).config.endpoints.values()
    asked: list[list[str]] = []
    ask = silence._why_silent
    monkeypatch.setattr(silence, "_why_silent", lambda *arguments: asked.append(ask(*arguments)))
    run(f"grpc://{free_endpoints(1)[0]},{there}", lambda: bool(asked))
    assert asked == [[]]
    assert "no node" not in capfd.readouterr().err
    run(f"grpc+tls://{there}", lambda: len(asked) > 1)
    assert "it speaks without encryption" in asked[1][0]


def test_all_commands_that_wait_for_a_cluster_do_so() -> None:
    for line in (
        "tables U",
        "query U q",
        "load U t f",
        "export U t f",
        "changes U t",
        "members U",
        "transfer U --to 1",
        "snapshot U",
    ):
        command = _parser().parse_args(line.split()).command
        assert command.__code__ is telling_of_silence(command).__code__, line
